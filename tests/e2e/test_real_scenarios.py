"""Scenario files on real peers: `simulations.rehearsal.real`."""

import signal
import subprocess
import sys

import psutil
import pytest

from mesh.scenarios import build_scenario
from simulations.rehearsal.real import run_real
from simulations.rig.ground import gguf_file
from simulations.wide_area import Sites, WideAreaUnavailable

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def document(model, *faults, duration="20 s"):
    return {
        "duration": duration,
        "sites": [
            {"name": "a", "location": "eu-central-1", "devices": []},
            {"name": "b", "location": "eu-west-1", "devices": ["2 x L4"], "price_per_hour": 2, "disk": "500 GB"},
            {"name": "c", "location": "us-east-1", "devices": ["L4"]},
        ],
        "jobs": [{"model": model, "owner": "a", "weights_at": ["b", "c"]}],
        "load": [{"from": "c", "streams": 1, "prompt_tokens": 60, "answer_tokens": 48}],
        "faults": list(faults),
    }


def test_a_stand_in_outlives_every_kind_of_fault():
    try:
        with Sites(2):
            pass
    except WideAreaUnavailable as error:
        pytest.skip(str(error))
    faults = [
        {"at": "3 s", "slow": "b", "slowdown": 3, "for": "4 s"},
        {"at": "8 s", "freeze": "b/gpu0", "for": "2 s"},
        {"at": "11 s", "lose": "b/gpu0", "for": "5 s"},
        {"at": "18 s", "slow": "a - b", "delay": "50 ms", "for": "3 s"},
        {"at": "22 s", "cut": "a - c", "for": "3 s"},
        {"at": "28 s", "lose": "us-east-1", "for": "8 s"},
        {"at": "48 s", "drain": "b", "for": "14 s"},
        {"at": "56 s", "stop": "b"},
        {"at": "75 s", "kill": "c/gpu0"},
    ]
    ran, seen = run_real(build_scenario(document("llama-3-8b", *faults, duration="80 s")), progress=print)
    assert {(request.error, len(request.tokens_s)) for request in seen.requests} == {("", 48)}
    assert {("c", "dead"), ("c", "alive"), ("b", "left")} <= {event[2:] for event in seen.members}
    assert [job.plan.sites for job in seen.jobs if job.state == "ready"][-1] == ("c",)
    assert ran.jobs[0].plan == seen.jobs[0].plan
    assert [(len(site.devices), site.price_per_hour) for site in ran.snapshot.sites] == [(0, 0), (2, 2), (1, 0)]


@pytest.mark.parametrize(("number", "after"), [(signal.SIGINT, "SIGSTOP b"), (signal.SIGKILL, "calibrated")])
def test_an_interrupted_run_leaves_nothing_behind(number, after, tmp_path, monkeypatch):
    for name in ("TMPDIR", "XDG_DATA_HOME", "XDG_CACHE_HOME", "XDG_RUNTIME_DIR"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setenv("MESH_TOKEN", "the token of another mesh")
    scenario = document(str(gguf_file(None)), {"at": "1 s", "freeze": "b"})
    program = f"""
from mesh.scenarios import build_scenario
from simulations.rehearsal.real import run_real
run_real(build_scenario({scenario!r}), loopback=True, progress=print)
"""
    with subprocess.Popen([sys.executable, "-u", "-c", program], stdout=subprocess.PIPE, text=True) as caller:
        assert any(after in line for line in caller.stdout)
        started = psutil.Process(caller.pid).children(recursive=True)
        caller.send_signal(number)
    _, alive = psutil.wait_procs(started, timeout=30)
    assert [process for process in alive if process.status() != psutil.STATUS_ZOMBIE] == []
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []
