"""Sleep and wake, prices and marks on real peers: a site with an engine, and a site of the release before."""

import contextlib

import httpx
import pytest

import mesh
from mesh.cli import main
from simulations.drills.earlier import PREVIOUS_RELEASE, MixedFleet, earlier_command
from simulations.processes import Fleet, SiteSpec
from tests.support.e2e.history import in_history
from tests.support.e2e.small import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
DEVICE = "cpu,threads=1,memory=1GiB,flops=1e9,bandwidth=10e9"


def row(fleet, site, at):
    with contextlib.suppress(mesh.MeshError), mesh.connect(fleet.address(at), token=fleet.token) as peer:
        return next((each for each in peer.status()["sites"] if each["site"] == site), {})
    return {}


def until_state(fleet, site, state, at):
    eventually(lambda: row(fleet, site, at).get("state") == state, what=f"{site} to be {state}")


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


def test_a_site_of_the_release_before_wakes_a_model_by_asking_and_owns_no_job_that_needs_marks(tiny_gguf, tmp_path):
    if not in_history(PREVIOUS_RELEASE):
        pytest.skip(f"this copy of the source has no git history with {PREVIOUS_RELEASE}")
    sites = [SiteSpec("hub", ("none",)), SiteSpec("old", ("none",)), SiteSpec("pc", (DEVICE,))]
    later = {
        "hub": {"wake": {"pc": {"command": ["touch", str(woken := tmp_path / "woken")]}}, "budget_per_day": 50},
        "pc": {
            "sleep_command": "sh -c 'kill $PPID'",
            "sleep_after_s": 10,
            "in_use_command": "false",
            "price_per_hour": 1,
        },
    }
    with earlier_command(None) as command, MixedFleet(sites, command, http=True) as fleet:
        with eventually(lambda: connected(fleet, "old")) as old:
            eventually(lambda: len(old.topology().sites) == 3, what="all sites")
        for site, settings in later.items():
            fleet.leave(site)
            fleet.sites[site] = SiteSpec(site, fleet.sites[site].devices, settings=settings)
            fleet.upgrade(site)
            until_state(fleet, site, "online", at="hub")
        with connected(fleet, "hub") as peer:
            job = peer.submit(str(tiny_gguf), name="pet", users=["@members"]).wait()
            assert main(["trust", "pc", "--peer", fleet.address("hub")]) == 0
            with connected(fleet, "old") as old, pytest.raises(mesh.RequestError, match="old is too old to know"):
                old.submit(str(tiny_gguf), constraints={"trusted_only": True})
            eventually(lambda: not fleet.alive("pc") and job.refresh().condition == "asleep", what="pc to sleep")
        body = {"model": "pet", "prompt": "hi", "max_tokens": 3, "ignore_eos": True, "stream": True}
        url, key = f"http://{fleet.http_address('old')}/v1/completions", {"Authorization": f"Bearer {fleet.token}"}
        with httpx.stream("POST", url, json=body, headers=key, timeout=120, trust_env=False) as response:
            eventually(woken.exists, what="pc to be woken")
            fleet.start("pc")
            assert response.status_code == 200 and b'"length"' in response.read()


def connected(fleet, site):
    with contextlib.suppress(mesh.MeshError):
        return mesh.connect(fleet.address(site), token=fleet.token)
    return None
