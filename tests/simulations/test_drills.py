"""What a named drill declares, and how its record is judged. Drills themselves run in tests/e2e/test_drill_run.py."""

import subprocess
import sys
from itertools import combinations

import pytest

from mesh.cli import main
from mesh.protocol.values import JobStatus
from simulations.drills.catalogue import CODED, descriptions, read_drill
from simulations.drills.checks import CHECKS
from simulations.drills.earlier import earlier_command
from simulations.drills.record import DrillRecord
from simulations.drills.roles import Role, aimed, cast, most_lost, named_roles
from simulations.drills.routers import without_links
from simulations.processes import MESH
from simulations.rehearsal.page import page
from simulations.rig.answers import Answer
from simulations.rig.faults import described
from simulations.rig.ground import device_for, memory_for, sites_apart
from tests.support.paths import ROOT
from topology import Device, Link, ModelSpec, Site, Snapshot, partition
from topology.scenario import FaultAction, Metric, TimedFault

MODEL = ModelSpec("small", 30, 576, 9, 3, 64, 1536, 49152, True, "float32", 8192)
NAMES = ("a", "b", "c", "d", "e")


def cluster(memory_bytes, reserve, sites):
    device = Device("cpu0", "cpu", "", memory_bytes, memory_bytes, {"float32": 50e9}, 10e9, reserve)
    links = [Link(a, b, 0.02) for one, other in combinations(NAMES[:sites], 2) for a, b in ((one, other), (other, one))]
    return Snapshot(tuple(Site(name, "", (device,)) for name in NAMES[:sites]), tuple(links))


def plan_of(sites):
    return partition(cluster(1 << 34, 0.0, sites), MODEL, {"stages": sites})


def status(sites, epoch, state="ready", **details):
    return JobStatus("j", "small", state, "a", epoch, 0, 0, "", "", plan_of(sites).to_dict(), **details)


def record(answer, victim="c", **last):
    """A run in which `victim` is killed at 10 s, and the job goes from three sites to the first."""
    fault = TimedFault(FaultAction.KILL, victim, (victim,), 10.0)
    found = DrillRecord(cluster(1 << 34, 0.0, 3), status(3, 1), 0.0, [fault], [answer])
    found.last = status(1, 2, **last)
    return found


def answered(tokens, first_s=9.5, error=""):
    return Answer([1, 2, 3], tokens, [first_s + n for n in range(len(tokens))], error=error, began_s=0.0)


def failures(report):
    return [*report.errors, *filter(None, report.checks.values())]


@pytest.fixture(autouse=True)
def at_twenty_seconds(monkeypatch):
    monkeypatch.setattr(DrillRecord, "now_s", lambda self: 20.0)


@pytest.mark.parametrize(("sites", "lost"), [(2, 1), (3, 1), (3, 2), (4, 1), (4, 2)])
def test_a_job_needs_every_site_at_first_and_none_of_the_lost(sites, lost):
    memory_bytes, reserve = memory_for(MODEL, sites, lost, context=2048)
    snapshot = cluster(memory_bytes, reserve, sites)
    plan = partition(snapshot, MODEL, {"context": 2048})
    assert len(plan.sites) == sites
    rest = snapshot.without(plan.sites[:lost]).with_freed(plan.memory_bytes)
    assert len(partition(rest, MODEL, {"context": 2048}, previous=plan).sites) == sites - lost


@pytest.mark.parametrize("wrong", [("--transport", "pigeon"), ("--constraint", "backend=abacus")])
def test_a_wrong_option_is_refused_before_any_site_starts(wrong, capsys):
    assert main(["drill", "run", "kill-stage", *wrong]) == 2
    assert capsys.readouterr().err.startswith(f"error: {wrong[0]}")


@pytest.mark.parametrize(
    ("version", "refusal"),
    [
        ('THIS_RELEASE = ("0.6.0", 3, 5)', "Isthmus 0.6.0 (protocols 3 to 5) shares no protocol"),
        ("", "it has no build"),
    ],
)
def test_an_upgrade_from_a_build_without_a_common_protocol_is_refused_in_one_line(tmp_path, capsys, version, refusal):
    for package in ("mesh", "topology", "transport"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").touch()
    (tmp_path / "mesh" / "version.py").write_text(version)
    assert main(["drill", "run", "rolling-upgrade", "--earlier", str(tmp_path)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"error: --earlier {tmp_path}: {refusal}")


def test_an_upgrade_begins_with_this_build_or_with_any_that_shares_its_protocol():
    assert earlier_command(None) == MESH
    assert f"PYTHONPATH={ROOT}" in earlier_command(ROOT)


@pytest.mark.parametrize("wrong", [("--earlier", "/no/such/python"), ("--sites", "3")])
def test_an_upgrade_that_cannot_be_drilled_is_refused_before_any_site_starts(wrong, capsys):
    assert main(["drill", "run", "rolling-upgrade", *wrong]) == 2
    assert capsys.readouterr().err.startswith(f"error: {wrong[0]}")


@pytest.mark.parametrize("wrong", ["kill-stage", "--loopback"])
def test_a_drill_of_routers_takes_no_other_kind_of_sites(wrong, capsys):
    assert main(["drill", "run", "kill-relay", wrong]) == 2
    assert "drills of routers and relays start sites of their own" in capsys.readouterr().err


def test_every_file_is_a_scenario_that_expects_whole_answers_and_finds_its_sites_on_three():
    for drill in map(read_drill, descriptions().keys() - CODED.keys()):
        scenario = drill.scenario
        plan = partition(cluster(1 << 34, 0.0, 5), MODEL, {"stages": 3, **scenario.jobs[0].constraints})
        owner = plan.standbys[0].site if Role.MIRRORED in named_roles(scenario) else "a"
        assert named_roles(scenario) <= cast(plan, owner).keys()
        assert most_lost(scenario.faults) < 3
        assert scenario.expectations[Metric.FAILED_REQUESTS] == 0 and set(drill.checks) <= CHECKS.keys()


@pytest.mark.parametrize(
    ("name", "lost", "line"),
    [
        ("kill-two", 2, "kill -9 c, b"),
        ("stop-workers", 0, "SIGSTOP of the workers at c/cpu0"),
        ("rolling-restart", 1, "SIGTERM c"),
        ("one-way", 1, "nothing passes on c -> a, b"),
        ("narrow", 0, "1 Mbit/s to and from c"),
        ("full-disk", 1, "the disk is full at a, b, c"),
        ("kill-relay", 0, "kill -9 a relay"),
    ],
)
def test_a_named_drill_is_a_timeline_for_roles(name, lost, line):
    faults = read_drill(name).scenario.faults
    first = aimed(faults[0], {"owner": "a", "other": "b", "last": "c", "relay": "c"}, "abc")
    assert (most_lost(faults), described(first)[0]) == (lost, line)


def test_a_file_keeps_its_own_constraints_and_the_common_load():
    scenario = read_drill("stop-entry").with_job("m.gguf", {"standbys": 0, "context": 4096}, text=3000).scenario
    (job,), (load,) = scenario.jobs, scenario.loads
    assert (job.source, job.constraints) == ("m.gguf", {"standbys": 1, "context": 4096})
    assert (load.site, load.streams, load.prompt_tokens, load.answer_tokens) == ("standby", 1, 3000, 64)


def test_no_victim_is_the_owner():
    roles = cast(plan_of(2), "a")
    assert roles[Role.LAST] == "b" and roles.keys().isdisjoint({Role.OTHER, Role.MIRRORED, Role.STANDBY})


def test_three_sites_do_for_a_mirror_unless_it_follows_the_owner():
    plan = partition(cluster(1 << 34, 0.0, 3), MODEL, {"stages": 2, "standbys": 1, "mirror": True})
    (standby,) = plan.standbys
    followed = plan.ring[standby.stage]
    assert cast(plan, standby.site)[Role.MIRRORED] == followed
    assert Role.MIRRORED not in cast(plan, followed)


def test_the_pause_is_the_longest_wait_that_ended_after_the_fault():
    answer = Answer([1, 2, 3, 4, 5], [1, 2, 3, 4, 5], [5.0, 9.5, 9.5, 12.0, 12.5], began_s=4.0)
    report = record(answer).report("kill-stage", checks=["left"])
    assert (report.passed, report.faults[0].pause_s) == (True, 2.5)
    assert report.summary == "5 of 5 expectations met (on real peers)"


@pytest.mark.parametrize(
    ("tokens", "error", "fault"),
    [
        ([1, 2, 3], "", ""),
        ([1, 3, 3], "", "token 1 is 3, not 2"),
        ([1, 2, 2, 3], "", "token 2 is 2, not 3"),
        ([1, 2, 3, 3], "", "4 tokens of 3 came"),
        ([1, 2], "", "2 tokens of 3 came"),
        ([1, 2], "no ring", "2 tokens of 3 came: no ring"),
    ],
)
def test_any_other_token_is_a_fault(tokens, error, fault):
    report = record(answered(tokens, error=error)).report("kill-stage")
    assert (report.passed, failures(report)) == (not fault, [fault] if fault else [])


def test_a_drill_that_came_too_late_has_not_passed():
    report = record(answered([1, 2, 3], first_s=1.0)).report("kill-stage")
    assert (report.passed, failures(report)) == (False, ["no answer was under way when it happened"])


def test_a_failed_step_or_job_fails_the_drill_in_its_text_and_on_its_page():
    found = record(answered([1, 2, 3]), state="recovering")
    found.problems.append("<b> does not leave")
    report = found.report("leave")
    assert (report.passed, failures(report)) == (False, ["<b> does not leave", "it is recovering"])
    assert "FAIL  every step has succeeded\n        <b> does not leave" in str(report)
    assert "leave on real peers" in page([report]) and "&lt;b&gt; does not leave" in page([report])


def test_checks_hold_a_job_to_where_it_runs():
    report = record(answered([1, 2, 3]), victim="a").report("x", checks=CHECKS)
    assert failures(report) == [
        "it still uses a",
        "it was deployed 1 times more, though nothing was lost",
        "the job tells of no recovery",
    ]


@pytest.mark.parametrize(("replayed", "holds"), [(3, True), (50, False)])
def test_a_mirror_spares_the_positions_of_a_stage(replayed, holds):
    last = status(2, 2, recoveries=({"replayed": replayed, "cached": 150 - replayed},))
    assert (not CHECKS["mirrored"][1](status(3, 1), last, set())) == holds


def test_sites_are_regions_unless_a_file_says_otherwise(tmp_path):
    assert sites_apart(3, None).names == ("frankfurt", "london", "virginia")
    assert len(set(sites_apart(8, None).names)) == 8
    matrix = tmp_path / "rtt.csv"
    matrix.write_text("from,x,y\nx,,30\ny,30,\n")
    assert sites_apart(2, matrix).names == ("x", "y")
    assert device_for(1 << 20).startswith("cpu,threads=1,memory=1048576B,")


def test_a_drill_reuses_no_thread_from_outside_its_network():
    program = """
import threading, trio
from simulations.rig.surroundings import join_trio_threads
trio._core._thread_cache.IDLE_TIMEOUT = 0.5
before = trio.run(trio.to_thread.run_sync, threading.current_thread)
join_trio_threads()
assert trio.run(trio.to_thread.run_sync, threading.current_thread) is not before
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_sites_behind_routers_may_open_a_model_in_the_cache_of_the_hub(tmp_path):
    snapshot, blob = tmp_path / "snapshot", tmp_path / "blob"
    snapshot.mkdir()
    blob.write_text("weights")
    (snapshot / "m.gguf").symlink_to(blob)
    with without_links(snapshot) as folder, without_links(snapshot / "m.gguf") as file, without_links(file) as again:
        assert again == file
        for copy in folder / "m.gguf", file:
            assert (copy.resolve().name, copy.read_text()) == ("m.gguf", "weights")
