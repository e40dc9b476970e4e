"""A scenario file can update its jobs, and seeds draw that."""

import pytest

from mesh.errors import ConfigError
from mesh.scenarios import build_scenario
from simulations.rehearsal.outcomes import outcomes
from simulations.rehearsal.virtual import simulate
from simulations.seeds.meshes import draw_mesh


def document(*faults, gpu="RTX 4090", sites="abc"):
    return {
        "duration": "6 min",
        "sites": [{"name": name, "location": "eu-central-1", "devices": [gpu], "line": "10 Gbit/s"} for name in sites],
        "jobs": [
            {"name": "chat", "model": "llama-3-8b", "owner": "a", "weights_at": ["a"], "constraints": {"context": 2048}}
        ],
        "load": [{"from": sites[-1], "requests": "12 a minute", "prompt_tokens": 50, "answer_tokens": 10}],
        "faults": list(faults),
    }


def drilled(*faults, **mesh):
    scenario = build_scenario(document(*faults, **mesh))
    seen = simulate(scenario)
    assert not seen.violations and not [each.error for each in seen.requests if each.error]
    return seen, list(outcomes(scenario, seen))


def test_a_drill_shows_what_updates_cost():
    seen, (first, second) = drilled(
        {"at": "20 s", "update": "chat", "constraints": {"replicas": 2, "context": 2048}},
        {"at": "3 min", "update": "chat", "new_weights": True},
    )
    assert (first.fault, second.fault) == ("update chat (replicas=2, context=2048)", "update chat (new weights)")
    assert [what for _, what in seen.notes] == ["chat serves revision 2", "chat serves revision 3"]
    assert seen.jobs[-1].plan.model.name.endswith("-v2") and len(seen.jobs[-1].ready_replicas) == 1
    assert max(first.pause_s, second.pause_s) < 2


def test_a_drill_says_why_an_update_is_refused():
    seen, _ = drilled({"at": "20 s", "update": "chat", "new_weights": True}, sites="a")
    ((_, what),) = seen.notes
    assert what.startswith("the update of chat fails: ") and "would pause it for about" in what


@pytest.mark.parametrize(
    ("entry", "why"),
    [
        ({"update": "chta", "new_weights": True}, "there is no job 'chta'"),
        ({"update": "chat"}, "needs constraints, or new_weights"),
        ({"update": "chat", "constraints": {"replica": 2}}, "unknown constraint 'replica'"),
        ({"update": "chat", "new_weights": True, "for": "1 min"}, "for.* does not go with update"),
        ({"lose": "a", "constraints": {}}, "update.* is missing"),
    ],
)
def test_a_wrong_update_is_refused_in_one_line(entry, why):
    with pytest.raises(ConfigError, match=why):
        build_scenario(document({"at": "1 min", **entry}))


def test_some_seeds_update_their_first_job():
    drawn = (draw_mesh(seed, 4, 60.0) for seed in range(40))
    updated = next(each for each in drawn if "update" in each["faults"][-1])
    assert updated["faults"][-1]["update"] == updated["jobs"][0]["name"]
    assert updated["faults"][-1]["constraints"] != updated["jobs"][0].get("constraints", {})
