"""The rules of `topology.survival.rules`, one example each."""

import pickle
from dataclasses import replace
from pathlib import Path

import pytest

from mesh.errors import PlanError
from mesh.scenarios import build_scenario, read_scenario
from mesh.scenarios.planning import plan_jobs
from topology import ConstraintError, Constraints, NoFeasiblePlan, Plan, RunningJob, partition
from topology.search.site_search import SiteSearch
from topology.survival.rings import beside, rings_of
from topology.weights.estimate import replay_s
from topology.whatif import PlacedJob, aftermath

FRA, DUB, PAR = "eu-central-1", "eu-west-1", "eu-west-3"
SMALL, LARGE = "llama-3-8b:Q4_K_M", "qwen3-32b:Q4_K_M"
EXAMPLE = Path(__file__).parents[2] / "examples" / "three-regions.toml"


def site(name, location, *devices, **more):
    return {"name": name, "location": location, "devices": list(devices or ["RTX 4090"]), **more}


def scenario(*sites, jobs=({},), model=SMALL, **more):
    """The first site owns the jobs, and alone has their model."""
    first = sites[0]["name"]
    entries = [
        {"name": f"job{number}", "model": model, "owner": first, "weights_at": [first], "constraints": asked}
        for number, asked in enumerate(jobs)
    ]
    return build_scenario({"sites": list(sites), "jobs": entries, **more})


def planned(mesh, previous=None, snapshot=None, more=None, **asked):
    job = mesh.jobs[0]
    return partition(snapshot or mesh.snapshot, job.model, asked, origin=job.owner, previous=previous, **more or {})


def places(plan):
    return [ring.sites for ring in rings_of(plan)], [standby.site for standby in plan.standbys]


def warnings(plan):
    return [line for line in plan.why if line.startswith("warning: ") and "survive=" in line]


TWO_REGIONS = scenario(site("a1", FRA, "RTX 5090"), site("a2", FRA, "RTX 5090"), site("b1", DUB))


def test_a_goal_is_a_level_and_a_pause_that_documents_keep():
    asked = Constraints.parse({"survive": "Region", "max_pause_s": 60})
    assert Constraints.parse(asked.to_dict()) == asked == Constraints(survive="region", max_pause_s=60.0)
    assert Constraints.parse({"survive": "site", "max_pause_s": 20}).to_dict() == {"survive": "site"}
    for wrong, message in [({"survive": "zone"}, "region, site, device"), ({"max_pause_s": 5}, "is for survive")]:
        with pytest.raises(ConstraintError, match=message):
            Constraints.parse(wrong)


@pytest.mark.parametrize(
    ("asked", "means"),
    [
        ({}, (1, 0, False, True)),
        ({"spare_weights": False}, (1, 1, False, False)),
        ({"max_pause_s": 5}, (1, 1, False, False)),
        ({"max_pause_s": 4.5, "context": 8192}, (1, 1, True, False)),
        ({"max_pause_s": 5, "replicas": 2}, (2, 0, False, False)),
    ],
)
def test_a_goal_takes_the_first_means_that_are_quick_enough(asked, means):
    mesh = scenario(site("a1", FRA), site("a2", FRA), site("b1", DUB))
    plan = planned(mesh, survive="region", **asked)
    found = plan.redundancy
    assert (found.rings, found.standbys, found.mirror, bool(found.spare_bytes)) == means
    assert found.pause_s <= asked.get("max_pause_s", 20) and not found.price_per_hour
    assert all(standby.site == "b1" for standby in plan.standbys) and Plan.from_dict(plan.to_dict()) == plan
    if not found.spare_bytes:
        job = PlacedJob("job", plan, "a1", constraints=Constraints.parse({"survive": "region", **asked}))
        job = replace(job, positions=plan.context)
        assert aftermath(beside(mesh.snapshot, [plan]), [job], ["a1", "a2"]).stall_s == pytest.approx(found.pause_s)


def test_free_devices_go_before_rented_ones_and_cheap_ones_before_dear_ones():
    rented = site("dear", DUB, "H100", price_per_hour=4), site("cheap", DUB, "L4", price_per_hour=1)
    asked = {"survive": "region", "max_pause_s": 6, "min_latency": "low", "exclude_sites": []}
    first = site("home", FRA, "H200")
    plan = planned(scenario(first, *rented), **asked)
    assert set(plan.memory_bytes) == {"home/gpu0", "cheap/gpu0"} and plan.redundancy.price_per_hour == 1
    assert "for 1 an hour more" in str(plan.why)
    plan = planned(scenario(first, *rented, site("free", PAR, "RTX 3090")), **asked)
    assert set(plan.memory_bytes) == {"home/gpu0", "free/gpu0"}


def test_a_ring_leaves_room_for_its_goal_only_if_it_has_to():
    mesh = scenario(site("lab", FRA, "2 x A100 80GB"), model="llama-3-8b")
    assert len(planned(mesh, min_latency="low", shards=2).shards) == 2
    plan = planned(mesh, objective="throughput", survive="device", max_pause_s=5)
    assert len(plan.shards) == 1 and len(plan.memory_bytes) == 2


def test_the_example_pays_for_a_ring_at_dub_and_shows_the_speed_that_remains():
    mesh = read_scenario(EXAMPLE)
    (job,) = mesh.jobs
    asked = {**job.constraints, "survive": "region", "max_pause_s": 60}

    def plan_with(**more):
        return partition(
            mesh.snapshot, job.model, asked | more, strategy=job.strategy, origin=job.owner, typical=job.typical
        )

    plan = plan_with()
    assert places(plan) == ([("fra",), ("dub", "office")], [])
    assert plan.redundancy.price_per_hour == pytest.approx(4.6) and 4 < plan.redundancy.tokens_per_s < 5
    with pytest.raises(NoFeasiblePlan, match="survive=region: without eu-central-1, memory: needs") as refusal:
        plan_with(exclude_sites="dub")
    assert refusal.value.missing_bytes and str(pickle.loads(pickle.dumps(refusal.value))) == str(refusal.value)
    with pytest.raises(NoFeasiblePlan, match="after the loss of eu-central-1, min_tokens_per_s: asks for 20"):
        plan_with(min_tokens_per_s=20)


@pytest.mark.parametrize(
    ("asked", "more", "message"),
    [
        ({"private": True}, {}, "it is private to a1"),
        ({}, {"weights": "withheld"}, "its weights are withheld"),
        ({"regions": FRA}, {}, "needs two regions, and all its sites are in eu-central-1"),
        ({"max_pause_s": 5, "max_sites": 1}, {}, "max_sites=1 allows no further ring"),
        ({"max_pause_s": 4.5, "context": 8192, "mirror": False}, {}, "possible with max_pause_s="),
        ({"max_token_latency_ms": 5}, {}, "max_token_latency_ms"),
    ],
)
def test_a_goal_overrides_nothing_and_the_refusal_says_what_is_in_the_way(asked, more, message):
    with pytest.raises(NoFeasiblePlan, match=f"survive=region: .*{message}"):
        planned(TWO_REGIONS, more=more, survive="region", **asked)


def test_a_gated_model_gets_no_spare_copy_outside_its_ring_for_its_goal():
    plan = planned(TWO_REGIONS, more={"weights": "restricted"}, survive="region")
    assert not plan.redundancy.spare_bytes and plan.standbys


def test_sites_without_a_region_are_one_region():
    sites = tuple(replace(each, region="") for each in TWO_REGIONS.snapshot.sites)
    snapshot = replace(TWO_REGIONS.snapshot, sites=sites)
    assert planned(TWO_REGIONS, snapshot=snapshot, survive="site").redundancy
    with pytest.raises(NoFeasiblePlan, match="--region"):
        planned(TWO_REGIONS, snapshot=snapshot, survive="region")


def test_the_loss_of_the_only_relay_between_the_owner_and_its_rings_counts():
    sites = {"name": "home", "location": FRA}, {"name": "hub", "location": DUB}, site("x", DUB), site("y", PAR)
    cut = [{"from": "home", "to": name, "reachable": False} for name in "xy"]
    with pytest.raises(NoFeasiblePlan, match="survive=site: without hub"):
        planned(scenario(*sites, links=cut), survive="site")
    assert planned(scenario(*sites, links=cut[:1]), survive="site").redundancy


def test_other_jobs_are_evicted_for_a_goal_only_if_nothing_else_meets_it():
    full = RunningJob("idle", -1, {"b1/gpu0": 22 << 30})
    snapshot = TWO_REGIONS.snapshot.with_freed({"b1/gpu0": -22 << 30})
    assert not planned(TWO_REGIONS, snapshot=snapshot, more={"running": [full]}, survive="site").displaces
    plan = planned(TWO_REGIONS, snapshot=snapshot, more={"running": [full]}, survive="region", max_pause_s=5)
    assert plan.displaces == ("idle",)


def test_two_jobs_do_not_count_on_the_same_memory():
    goal = {"survive": "site", "max_pause_s": 40, "context": 4096}
    sites = site("lab", FRA, "H100"), site("a", FRA), site("b", PAR, "RTX 3090")
    mesh = scenario(*sites, jobs=[goal, goal], model=LARGE)
    first, second = (each.plan.redundancy.fallbacks[0] for each in plan_jobs(mesh.snapshot, mesh.jobs))
    assert first.lost == second.lost == ("lab/gpu0",) and first.needed_bytes.keys().isdisjoint(second.needed_bytes)
    with pytest.raises(PlanError, match="other jobs count on some memory for that loss"):
        list(plan_jobs(mesh.snapshot.without(["b"]), mesh.jobs))


def test_a_further_ring_waits_rather_than_go_where_it_protects_nothing():
    first, further = rings_of(planned(TWO_REGIONS, survive="region", replicas=2))
    left = TWO_REGIONS.snapshot.without_devices(["a1/gpu0", "b1/gpu0"])
    with pytest.raises(NoFeasiblePlan, match="no further ring fits apart from a1"):
        planned(TWO_REGIONS, further, left, {"beside": [first]}, survive="region")
    near = planned(TWO_REGIONS, further, left, {"beside": [first]}, survive="region", replicas=2)
    assert near.sites == ("a2",)
    back = beside(TWO_REGIONS.snapshot, [first])
    assert planned(TWO_REGIONS, near, back, {"beside": [first]}, survive="region", replicas=2).sites == ("b1",)


@pytest.mark.parametrize("asked", [{"replicas": 2}, {"standbys": 1}])
@pytest.mark.parametrize(
    ("far", "more", "spreads"),
    [
        (site("b1", DUB), {}, True),
        (site("b1", DUB, "L4"), {}, False),
        (site("b1", DUB, price_per_hour=1), {}, False),
        (site("b1", DUB), {"exclude_sites": "b1"}, False),
    ],
    ids=["free", "too slow", "rented", "excluded"],
)
def test_without_a_goal_redundancy_spreads_where_that_is_free_and_warns_otherwise(asked, far, more, spreads):
    plan = planned(scenario(site("a1", FRA, "RTX 5090"), site("a2", FRA, "RTX 5090"), far), **asked, **more)
    assert plan.sites == ("a1",) and ("b1/gpu0" in plan.memory_bytes) == spreads
    assert bool(warnings(plan)) != spreads and all("-c survive=region" in line for line in warnings(plan))


def test_a_long_text_takes_longer_to_prefill_than_its_length_alone_says():
    plan = planned(TWO_REGIONS, context=8192)
    assert replay_s(plan, 512) == plan.predicted.first_token_ms / 1e3
    assert 1.1 < replay_s(plan, 8192) / (16 * replay_s(plan, 512)) < 1.2


def test_no_spare_ring_is_searched_whose_devices_together_prefill_too_slowly(monkeypatch):
    limits_ms, run = [], SiteSearch.run
    monkeypatch.setattr(
        SiteSearch, "run", lambda self: limits_ms.append(self.constraints.max_first_token_ms) or run(self)
    )
    mesh = scenario(site("a", FRA, "H100"), site("b", DUB, "L4"))
    with pytest.raises(NoFeasiblePlan, match="max_pause_s"):
        planned(mesh, survive="site", max_pause_s=4.5, context=8192)
    assert limits_ms and not any(limits_ms)
