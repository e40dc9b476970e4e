"""The last release, from the git history, meets this one, with which it shares no protocol, and is then upgraded."""

import json
import subprocess
import time

import pytest

import mesh
from simulations.drills.earlier import MixedFleet, build_command
from simulations.processes import DrillError, SiteSpec, wait_converged
from tests.support.e2e.fleets import NO_PROBES, ON_GGML, READY_TIMEOUT_S, device
from tests.support.e2e.friends import WAIT_S, until
from tests.support.paths import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

LAST_RELEASE = "954f4ff7"
STEP = "stop all peers, install, and start them; jobs then come back"
MIXED_S = 60


@pytest.fixture
def last_release(tmp_path):
    """Its command line."""
    export = ["git", "-C", ROOT, "archive", LAST_RELEASE, "mesh", "topology", "transport"]
    archive = subprocess.run(export, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this copy of the source has no git history with {LAST_RELEASE}")
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive.stdout, check=True)
    return build_command(tmp_path)


def test_a_site_that_is_upgraded_alone_harms_nothing_and_jobs_come_back_once_all_are(last_release, exact_gguf):
    with MixedFleet([SiteSpec(name, device()) for name in "abc"], last_release, settings=NO_PROBES) as fleet:

        def earlier(*arguments, at="a"):
            return json.loads(fleet.run_earlier(*arguments, "--peer", fleet.address(at), "--json"))

        def answer():
            return earlier("generate", "pet", "Once upon a time", "--max-tokens", "8", "--ignore-eos")["token_ids"]

        def job():
            (row,) = earlier("status")["jobs"]
            return {key: row[key] for key in ("job", "state", "epoch")}

        def restart(upgraded):
            assert [fleet.leave(site) for site in "abc"] == [0, 0, 0]
            fleet.upgraded = set(upgraded)
            for site in "abc":
                fleet.start(site)

        until(lambda: sum(bool(site["devices"]) for site in earlier("status")["sites"]) == 3)
        wanted = {"stages": 2, "sites": "a,b", "context": 128, **ON_GGML}
        earlier("submit", str(exact_gguf), "--name", "pet", "--wait", *(f"-c{k}={v}" for k, v in wanted.items()))
        expected, before = answer(), job()

        fleet.leave("c")
        fleet.upgrade("c")
        until(lambda: [row["site"] for row in earlier("status")["incompatible"]] == ["c"])
        end = time.monotonic() + MIXED_S
        while time.monotonic() < end:
            assert answer() == expected
            time.sleep(5)
        assert job() == before

        (problem,) = earlier("status")["problems"]
        assert problem["where"] == "c" and problem["advice"].endswith("share no protocol: upgrade a")
        with pytest.raises(DrillError, match=STEP):
            earlier("status", at="c")
        with pytest.raises(mesh.RequestError, match=STEP), mesh.connect(fleet.address("a"), token=fleet.token) as old:
            old.status()
        with mesh.connect(fleet.address("c"), token=fleet.token) as new:
            assert {each["where"] for each in new.status()["problems"] if STEP in each["advice"]} == {"a", "b"}
            with pytest.raises(mesh.RequestError, match=STEP):
                new.job("pet").generate("Once upon a time", max_tokens=8)

        # The owner comes back upgraded, and its successor does not. Neither may lose the job that both have stored.
        restart(upgraded="ac")
        time.sleep(MIXED_S / 3)
        restart(upgraded="abc")
        wait_converged(fleet, "a", WAIT_S)
        with mesh.connect(fleet.address("a"), token=fleet.token) as client:
            back = client.job(before["job"]).wait(READY_TIMEOUT_S)
            assert back.generate("Once upon a time", max_tokens=8, ignore_eos=True).token_ids == expected
        assert not any("Traceback" in fleet.log(site) for site in "abc")
