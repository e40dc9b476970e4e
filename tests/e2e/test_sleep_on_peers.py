"""Sleep and wake on real peers: a priced machine, and a site with an engine."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

import mesh
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, NO_PROBES
from tests.support.e2e.small import eventually

DEVICE = "cpu,threads=1,memory=1GiB,flops=1e9,bandwidth=10e9"


def row(fleet, site, at):
    with contextlib.suppress(mesh.MeshError), mesh.connect(fleet.address(at), token=fleet.token) as peer:
        return next((each for each in peer.status()["sites"] if each["site"] == site), {})
    return {}


def until_state(fleet, site, state, at):
    eventually(lambda: row(fleet, site, at).get("state") == state, what=f"{site} to be {state}")


@pytest.mark.long
def test_a_request_wakes_a_priced_machine_and_its_waker_stops_it_when_it_cannot_stop_itself(tiny_gguf, tmp_path):
    away, woken, stopped = (tmp_path / name for name in ("away", "woken", "stopped"))
    wake = {"pc": {"command": ["touch", str(woken)], "stop_command": ["touch", str(stopped)]}}
    sleeper = {
        "sleep_command": ["sh", "-c", 'test ! -e "$0" && kill $PPID', str(woken)],  # it works until the wake
        "in_use_command": ["test", "!", "-e", str(away)],
        "sleep_after_s": 3,
        "price_per_hour": 3600,
    }
    hub = SiteSpec("hub", ("none",), settings={"wake": wake, "budget_per_day": 500})
    with Fleet([hub, SiteSpec("pc", (DEVICE,), settings=sleeper)], identities=True, settings=NO_PROBES) as fleet:
        wait_converged(fleet, "hub", CONVERGE_TIMEOUT_S)
        with mesh.connect(fleet.address("hub")) as peer, ThreadPoolExecutor(1) as thread:
            job = peer.submit(tiny_gguf).wait()
            away.touch()
            eventually(lambda: not fleet.alive("pc") and job.refresh().condition == "asleep", what="pc to sleep")
            away.unlink()
            answer = thread.submit(job.generate, "hi", max_tokens=4, ignore_eos=True)
            eventually(woken.exists, what="the start command")
            fleet.start("pc")
            assert len(answer.result().token_ids) == 4 and not stopped.exists()
        away.touch()
        eventually(stopped.exists, 120, "the stop command")
        assert 0 < row(fleet, "hub", at="hub")["power"]["spent"] < 500


@pytest.mark.long
def test_a_site_with_an_engine_gives_its_nodes_back_and_a_request_or_a_task_gets_new_ones(tiny_gguf):
    engine = {"engine": "slurm", "engine_options": {"cluster": "local"}, "tasks": "trusted", "sleep_after_s": 8}
    engine |= {"price_per_hour": 36, "budget_per_day": 50}
    with Fleet([SiteSpec("home", ("none",)), SiteSpec("lab", (DEVICE,), settings=engine)], identities=True) as fleet:
        until_state(fleet, "lab", "asleep", at="home")
        with mesh.connect(fleet.address("home"), token=fleet.token) as peer:
            job = peer.submit(str(tiny_gguf))
            first = job.wait().generate("hi", max_tokens=4, temperature=0).token_ids
            until_state(fleet, "lab", "asleep", at="home")
            eventually(lambda: job.refresh().condition == "asleep", what="the job to sleep")
            assert job.generate("hi", max_tokens=4, temperature=0).token_ids == first
            until_state(fleet, "lab", "asleep", at="home")
            assert not job.refresh().recoveries and not peer.status()["problems"]
        with mesh.Executor(fleet.address("home"), token=fleet.token) as executor:
            assert executor.task(len, "abc").result(120) == 3
        assert 0 < row(fleet, "lab", at="home")["power"]["spent"] < 5
