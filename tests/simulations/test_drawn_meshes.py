"""Seeds draw the meshes that users have, as scenario files, and every kind of fault still happens in them."""

import json
import sys

import pytest

import simulations
from mesh.errors import ConfigError
from simulations.__main__ import main
from simulations.peers.oracle import waits
from simulations.rehearsal.real.fitting import check_limits
from simulations.rehearsal.virtual import simulate
from simulations.seeds.faults import KINDS, Fault
from simulations.seeds.meshes import draw_mesh
from simulations.seeds.run import play
from simulations.seeds.toy import Scenario
from tests.support.simulations.seeds import numbered
from topology.scenario import FaultAction

#: The only ring is lost, and its client waits for a load.
LOST_RING = {
    "duration": "10 s",
    "sites": [
        {"name": name, "location": "eu-central-1", "devices": own}
        for name, own in {"a": ["H100"], "b": ["L4"], "z": []}.items()
    ],
    "jobs": [{"model": "llama-3.1-8b:Q8_0", "owner": "z", "weights_at": ["a", "b"], "constraints": {"context": 512}}],
    "load": [{"from": "z", "requests": "12/min", "prompt_tokens": 10, "answer_tokens": 2}],
    "faults": [{"at": "1 s", "lose": "a"}],
}


@pytest.mark.parametrize("seed", numbered(30, in_suite=1))
def test_a_seed_of_a_users_mesh_shows_nothing_unexpected(seed):
    outcome = play(draw_mesh(seed, 4, 45.0))
    assert not outcome.wrongs, f"python -m simulations --seed {seed} --sites 4 --seconds 45"
    assert outcome.figures["tokens"]


@pytest.mark.long
def test_seeds_draw_what_users_have():
    drawn = [draw_mesh(seed, 4, 45.0) for seed in range(12)]
    sites, jobs = ([entry for each in drawn for entry in each[key]] for key in ("sites", "jobs"))
    assert {"location", "price_per_hour", "line"} <= {key for site in sites for key in site}
    assert any(" x " in device for site in sites for device in site.get("devices", ()))
    assert {"shards", "replicas", "context"} <= {key for job in jobs for key in job.get("constraints", ())}
    assert any("links" in each for each in drawn) and any("routers" in each["simulator"] for each in drawn)
    assert any(len(each["jobs"]) == 2 for each in drawn)
    assert all(each["load"][0]["from"] != each["jobs"][0]["owner"] for each in drawn)


def test_every_kind_of_fault_can_be_written_to_a_file_and_every_action_is_drawn():
    faults = tuple(Fault(kind, 1, 1, ("a", "b")) for kind in KINDS)
    scenario = simulations.build_scenario(Scenario(0, dict.fromkeys("abc", 6), faults).document())
    assert {fault.action for fault in scenario.faults} == set(FaultAction) - {FaultAction.UPDATE}, "which needs a job"


def test_a_failing_seed_is_written_as_a_file_that_a_drill_repeats(tmp_path, monkeypatch, capsys):
    (tmp_path / "given.json").write_text(json.dumps(LOST_RING))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    monkeypatch.setattr(waits, "WAY_BACK_S", -100.0)  # so any wait is too long, but only in this process
    monkeypatch.setattr("simulations.rehearsal.run.simulate_apart", lambda scenario, *_: simulate(scenario))
    monkeypatch.setattr("simulations.__main__.quiet", lambda: None)
    monkeypatch.setattr(sys, "argv", ["simulations", "--seed", "5", "--scenario", "given.json", "--json"])
    assert main() == 1
    printed = json.loads(capsys.readouterr().out)
    report = simulations.run_drill(printed["file"])
    first = report.violations[0]
    assert printed["wrongs"] == [{"check": first.check, "at_s": first.at_s, "what": first.what}]
    assert report.passed and first.what in str(report)


def test_a_toy_seeds_file_is_a_drill_too():
    toy = Scenario(1, {"a": 12, "b": 1}, (Fault("kill", 8, 1, ("b",)),), users=1, faulty_s=10)
    report = simulations.run_drill(simulations.build_scenario(toy.document()))
    assert report.passed and not report.violations and "kill b for 1 s" in str(report)


def test_a_one_way_cut_blocks_one_direction_only():
    simulation = Scenario(1, {"a": 1, "b": 1}, (Fault("one_way", 0, 5, ("b", "a")),)).simulation()
    simulation.inject(simulation.scenario.faults[0])
    assert (simulation.network.reaches("a", "b"), simulation.network.reaches("b", "a")) == (True, False)


def test_a_job_with_a_priority_can_be_drilled():
    job = {"model": "llama-3.2-1b:Q4_K_M", "constraints": {"priority": 10}}
    given = {"duration": "1 s", "sites": [{"name": "a", "devices": ["L4"]}], "jobs": [job]}
    assert simulate(simulations.build_scenario(given)).requests[0].tokens_s


def test_an_arrow_between_two_sites_is_said_to_hit_both_directions():
    scenario = simulations.build_scenario({**LOST_RING, "faults": [{"at": "1 s", "cut": "a -> b"}]})
    assert "the fault of a -> b hits both directions" in scenario.assumptions
    scenario = simulations.build_scenario({**LOST_RING, "faults": [{"at": "1 s", "cut": "a <-> b"}]})
    assert not any("directions" in line for line in scenario.assumptions)


@pytest.mark.parametrize(
    ("change", "told"),
    [
        ({"faults": [{"at": "1 s", "action": "flap"}]}, r"faults\[0\].sites: is missing"),
        ({"faults": [{"at": "1 s", "action": "flop", "sites": ["a"]}]}, r"faults\[0\].action: should be"),
        ({"faults": [{"at": "1 s", "action": "flap", "sites": ["c"]}]}, "no site is named 'c'"),
        ({"faults": [{"at": "1 s", "action": "one_way", "sites": ["a"]}]}, "the two ends of the link"),
        ({"faults": [{"at": "1 s", "action": "flap", "lose": "a"}]}, "cannot stand beside lose"),
        ({"faults": [{"at": "1 s", "lose": "a", "strength": 1}]}, "goes with the key action"),
        ({"simulator": {"sed": 1}}, "simulator: sed: no such key"),
        ({"simulator": {"tokens": "many"}}, "simulator: Expected `int`"),
        ({"simulator": {"weights": {"file_at": ["a"]}}}, "file_at"),
        ({"simulator": {"users": 1}}, "users is for a scenario without jobs"),
        ({"simulator": {"routers": {"c": "home"}}}, "no site is named c"),
        ({"simulator": {"routers": {"z": "home"}}}, "behind no router"),
    ],
)
def test_a_mistake_in_a_seeds_file_is_told_in_one_line(change, told):
    with pytest.raises(ConfigError, match=told):
        simulate(simulations.build_scenario({**LOST_RING, **change}))


def test_real_peers_refuse_a_fault_that_only_the_simulator_has():
    given = {**LOST_RING, "faults": [{"at": "1 s", "action": "flap", "sites": ["a"]}]}
    with pytest.raises(ConfigError, match="--real cannot play this fault of the simulator: flap a"):
        check_limits(simulations.build_scenario(given))
