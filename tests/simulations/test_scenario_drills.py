"""A scenario's timeline on the real control plane in virtual time, from Python and from the command line."""

import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pydantic
import pytest

import simulations
from mesh.cli.constraints import parse
from mesh.errors import ConfigError, PlanError
from mesh.rpc.channel import IDLE_S
from simulations.peers.virtual.process import deterministic
from simulations.rehearsal.dictionaries import DrillReportDict
from simulations.rehearsal.virtual import Simulation
from simulations.rehearsal.words import placement
from tests.support.simulations.failures import drilled
from topology import partition
from topology.whatif import PlacedJob, aftermath, beside

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "three-regions.toml"
#: Its 4.9 GB take 4 s over the links below.
MODEL = "llama-3-8b:Q4_K_M"


def document(*faults, constraints=None, devices=("RTX 4090",), **more):
    """The job begins at "fast", which has its file. "home" owns it, and computes nothing."""
    link = {"rtt": "10 ms", "bandwidth": "10 Gbit/s"}
    return {
        "duration": "25 s",
        "sites": [
            {"name": "fast", "region": "north", "devices": list(devices)},
            {"name": "spare", "region": "south", "devices": ["L4"], "price_per_hour": 1.0},
            {"name": "home", "region": "south", "devices": [], "relays": True},
        ],
        "links": [{"from": a, "to": b, **link} for a, b in (("fast", "spare"), ("fast", "home"), ("home", "spare"))],
        "jobs": [
            {
                "model": MODEL,
                "owner": "home",
                "weights_at": ["fast", "home"],
                "constraints": {"min_latency": "low", "context": 1024, **(constraints or {})},
            }
        ],
        "load": [{"from": "home", "requests": "1/s", "prompt_tokens": 50, "answer_tokens": 8}],
        "faults": [{"at": "3 s", **fault} for fault in faults],
        **more,
    }


def served_at(report):
    """The sites of each placement that served, without repeats."""
    sites = [job.plan.sites for job in report.observations.jobs if job.state == "ready"]
    return [each for index, each in enumerate(sites) if sites[index - 1 : index] != [each]]


def command(*words):
    run = [sys.executable, "-m", "mesh.cli", "drill", "run", *map(str, words)]
    return subprocess.run(run, capture_output=True, text=True, timeout=600, check=False)


@pytest.mark.parametrize(
    "fault", [{"lose": "north"}, {"kill": "fast"}, {"freeze": "fast"}, {"cut": "fast"}, {"lose": "fast/gpu0"}], ids=str
)
@pytest.mark.in_ci(rows=1)
def test_a_loss_pauses_answers_for_the_transfer_and_the_load(fault):
    report = drilled(document(fault))
    (outcome,) = report.faults
    assert served_at(report) == [("fast",), ("spare",)]
    assert report.metrics["failed_requests"] == 0
    assert outcome.fetched_bytes == pytest.approx(4.9e9, rel=0.1)
    assert 6 < outcome.pause_s < 20
    assert outcome.jobs[0].tokens_per_s_during < outcome.jobs[0].tokens_per_s_before / 2
    assert outcome.price_per_hour_before == 0 < outcome.price_per_hour_during <= 1


@pytest.mark.parametrize("action", ["drain", "stop"])
@pytest.mark.in_ci(rows=1)
def test_a_site_that_gives_notice_serves_until_its_replacement_has_loaded(action):
    report = drilled(document({action: "fast"}))
    assert served_at(report) == [("fast",), ("spare",)]
    assert report.metrics["longest_pause"] < 1


def test_shards_take_the_planners_time_and_hang_while_one_is_frozen():
    given = document({"freeze": "fast/gpu1", "for": "3 s"}, devices=["2 x RTX 4090"], constraints={"shards": 2})
    report = drilled(given | {"duration": "8 s"})
    job = report.scenario.jobs[0]
    plan = partition(report.scenario.snapshot, job.model, job.constraints)
    assert "fast/gpu0+gpu1 (layers 0-31, tensor-parallel)" in str(report)
    assert report.metrics["tokens_per_s"] == pytest.approx(plan.predicted.tokens_per_s, rel=0.15)
    assert report.metrics["longest_pause"] == pytest.approx(3, abs=0.5)


def test_a_slow_device_is_as_much_slower_as_the_file_says():
    (impact,) = drilled(document({"slow": "fast/gpu0", "slowdown": 4, "for": "3 s"}, duration="9 s")).faults[0].jobs
    assert impact.tokens_per_s_before / impact.tokens_per_s_during == pytest.approx(4, rel=0.15)
    assert impact.tokens_per_s_after == pytest.approx(impact.tokens_per_s_before, rel=0.05)


def test_a_ring_goes_on_over_a_relay_when_its_link_is_lost():
    given = document({"lose": "fast - spare"}, constraints={"stages": 2, "min_latency": "medium"}, duration="35 s")
    for site in given["sites"][:2]:
        site["devices"] = [{"type": "L4", "memory": "4.5 GB"}]
    report = drilled(given)
    (impact,) = report.faults[0].jobs
    assert served_at(report) == [("fast", "spare")]
    assert impact.failed_requests == 0 and report.metrics["longest_pause"] < 10
    assert impact.tokens_per_s_during < 0.9 * impact.tokens_per_s_before


@pytest.mark.parametrize("away", ["20 s", pytest.param("12 min", marks=pytest.mark.long)])
def test_the_last_replica_serves_on_while_the_first_ring_has_no_room(away):
    given = document({"lose": "fast", "for": away}, constraints={"replicas": 2, "context": 512})
    given["sites"][0]["devices"] = [{"type": "RTX 4090", "memory": "7 GB"}]
    given["sites"][1]["devices"] = [{"type": "L4", "memory": "7 GB"}]
    given["duration"] = "40 s" if away == "20 s" else "13 min"
    report = drilled(given)
    first, last = (report.observations.jobs[index] for index in (0, -1))
    predicted = aftermath(beside(report.scenario.snapshot, [first.plan]), [PlacedJob("", first.plan, "home")], ["fast"])
    assert (report.metrics["failed_requests"], last.state, last.plan.index) == (0, "ready", first.plan.index)
    assert report.metrics["longest_pause"] < 3 and predicted.stall_s < 3


def test_a_job_whose_replica_answers_is_ready_at_any_site_and_its_context_still_grows():
    given = document({"lose": "fast"}, constraints={"replicas": 2}, duration="15 s")
    del given["jobs"][0]["constraints"]["context"]
    given["sites"][0]["devices"] = [{"type": "RTX 4090", "memory": "6.2 GB"}]
    given["sites"][1]["devices"] = [{"type": "L4", "memory": "8 GB"}]

    async def ask(client):
        job = await client.job((await client.jobs())[0].id)
        await job.wait(5)
        assert len((await job.generate([20] * 8000, max_tokens=2, ignore_eos=True)).token_ids) == 2

    with deterministic(0), closing(Simulation(simulations.build_scenario(given))) as run:
        run.prepare()
        waiting = run.play().jobs[-1]
        assert (waiting.state, waiting.plan.sites) == ("ready", ("spare",)) and waiting.plan.context < 8000
        run.call(ask, "spare")


def test_a_request_that_comes_while_weights_travel_outlasts_its_idle_timeout():
    given = document({"lose": "fast", "at": "1 s"}, duration="11 s")
    given["load"][0]["requests"] = "6/min"
    given["sites"][1]["line"] = "120 Mbit/s"
    report = drilled(given)
    assert report.metrics["longest_pause"] > IDLE_S and report.metrics["failed_requests"] == 0


def test_a_job_leaves_a_broken_device_for_another_at_the_same_site():
    report = drilled(document({"lose": "fast/gpu0"}, devices=["RTX 4090", "RTX 3090"], constraints={"shards": 1}))
    assert [shard.key for shard in report.observations.jobs[-1].plan.shards] == ["fast/gpu1"]
    assert (report.metrics["failed_requests"], report.faults[0].fetched_bytes) == (0, 0)


def test_shards_at_two_sites_keep_their_weights_through_a_brief_loss_of_their_cable():
    given = {
        "duration": "20 s",
        "sites": [{"name": name, "devices": ["M3 Ultra 256GB"]} for name in "abc"],
        "links": [{"from": a, "to": b, "interconnect": "Thunderbolt 5 RDMA"} for a, b in ("ab", "bc", "ac")],
        "jobs": [{"model": "deepseek-r1:671b:Q4_K_M", "weights_at": ["a", "b", "c"], "owner": "a"}],
        "load": [{"requests": "12/min", "prompt_tokens": 20, "answer_tokens": 5}],
        "faults": [{"at": "4 s", "lose": "a - b", "for": "10 s"}],
    }
    report = drilled(given)
    assert served_at(report) == [("a", "b")] and 5 < report.metrics["longest_pause"] < 20


def test_replicas_share_the_devices_of_one_site_and_a_drill_begins_with_the_files_plan():
    job = {"model": "llama-3-70b:Q4_K_M", "constraints": {"replicas": 2, "context": 2048}}
    report = drilled({"duration": "2 s", "sites": [{"name": "dc", "devices": ["4 x H100"]}], "jobs": [job]})
    plan = partition(report.scenario.snapshot, report.scenario.jobs[0].model, job["constraints"])
    assert len(plan.replicas) == 1 and list(report.placements.values()) == [placement(plan)]


def test_a_list_from_a_remedy_can_be_pasted_into_the_command_line():
    assert parse(['exclude_sites = ["a", "b"]']) == {"exclude_sites": ["a", "b"]}


def test_clients_outlive_their_site_and_find_the_new_owner():
    report = drilled(document({"lose": "home"}))
    assert report.metrics["failed_requests"] == 0
    assert any("over from home" in event.what for event in report.faults[0].events)


def test_a_site_returns_only_when_the_last_of_its_faults_ends():
    report = drilled(document({"kill": "spare", "for": "2 s"}, {"lose": "spare", "for": "15 s"}))
    assert min(seen.at_s for seen in report.observations.members if seen.state == "alive") > 18


def test_each_job_fetches_its_own_model():
    given = document({"lose": "fast"})
    given["jobs"].append({**given["jobs"][0], "model": "llama-3.2-1b:Q4_K_M"})
    del given["load"]
    report = drilled(given)
    assert report.faults[0].fetched_bytes == pytest.approx(4.9e9 + 0.8e9, rel=0.15)
    assert (len(report.placements), report.metrics["failed_requests"]) == (2, 0)


def test_a_trusted_job_does_not_recover_at_an_untrusted_site():
    given = document(
        {"lose": "fast", "for": "10 s"}, constraints={"trusted_only": True}, expect={"longest_pause": "5 s"}
    )
    given["sites"][1]["trusted"] = False
    report = drilled(given)
    assert served_at(report) == [("fast",)]
    assert "has no way to go on" in report.verdicts[0].advice[1]


def test_quiet_hours_are_skipped_while_requests_count_and_spare_copies_travel():
    given = document({"lose": "fast", "at": "12 h"}, constraints={"spare_weights": True}, duration="721 min")
    given["load"][0]["requests"] = "2/min"
    given["sites"][1] |= {"spare_weights": True, "line": {"down": "20 Mbit/s", "up": "20 Mbit/s"}}
    report = drilled(given)
    seen = report.observations
    assert report.requests == 2 * 721 and len(seen.requests) < 30
    assert seen.transfers[-1].at_s == pytest.approx(4.9e9 * 8 / 20e6, rel=0.2)
    assert report.faults[0].fetched_bytes == 0 and 4 < report.metrics["longest_pause"] < 9


def test_what_cannot_run_is_told_in_one_line():
    with pytest.raises(PlanError, match="memory"):
        drilled(document(jobs=[{"model": "llama-3-70b"}]))
    with pytest.raises(ConfigError, match="a drill needs a job"):
        simulations.run_drill(simulations.build_scenario(document(jobs=[], load=[])))
    with pytest.raises(ConfigError, match="a peer refuses 'my pc'"):
        drilled({"sites": [{"name": "my pc", "devices": ["L4"]}], "jobs": [{"model": MODEL}]})


@pytest.mark.long
def test_the_command_reports_what_python_does_for_a_seed_and_exits_with_1(tmp_path):
    given = document({"lose": "fast"}, expect={"longest_pause": "1 s", "failed_requests": 0}, duration="8 s")
    given["jobs"][0]["name"] = "<i>chat"
    path, page, recording = (tmp_path / name for name in ("mesh.json", "page.html", "run.jsonl"))
    path.write_text(json.dumps(given))
    done = command(path, "--seed", 3, "--json", "--html", page, "--record", recording)
    printed = json.loads(done.stdout)
    assert (done.returncode, done.stderr, printed["simulated"], printed["passed"]) == (1, "", True, False)
    assert printed["runs"] == [json.loads(json.dumps(simulations.run_drill(path, seed=3).to_dict()))]
    assert pydantic.TypeAdapter(list[DrillReportDict]).validate_python(printed["runs"], strict=True) == printed["runs"]
    assert printed["runs"][0]["faults"][0]["at_s"] > 3
    assert "Simulated drill" in page.read_text() and "&lt;i&gt;chat" in page.read_text()
    assert "<i>" not in page.read_text()
    assert "lose fast" in recording.read_text() and "simulated" in recording.read_text()


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["--site", "fra"], "a file never touches"),
        (["--sites", "4"], "is for named drills"),
        (["--html", EXAMPLE], "that is the scenario itself"),
    ],
)
def test_an_option_that_does_not_suit_a_file_is_refused(words, told):
    done = command(EXAMPLE, *words)
    assert (done.returncode, done.stderr.count("\n")) == (ConfigError.exit_code, 1)
    assert told in done.stderr
