"""All views also agree on the states that pass within seconds. The peers stay in each until the test lets them go."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect

import mesh
from simulations.processes import MESH, SiteSpec, wait_converged
from tests.support.e2e.browser import PICTURES
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, READY_TIMEOUT_S, device
from tests.support.e2e.friends import Friends, until
from tests.support.e2e.views import _run, _tabs, assert_all_say, line_of  # noqa: F401 - fixtures

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

#: Makes a job wait while a file in `gates` has the name of its next step, and lets a suspicion last.
GATED = """
import pathlib, trio
from mesh.daemon.host.service import PeerService
from mesh.daemon.owner.planning.opening import ModelOpener
from mesh.daemon.owner.rings.runner import RingRunner
from mesh.errors import ModelError
from mesh.gossip.membership import suspects
gates = pathlib.Path({gates!r})
deploy, prepare, suspicion = RingRunner._deploy_and_serve, PeerService.prepare, suspects.Suspicion

async def wait(gate, meanwhile=lambda: None):
    while (gates / gate).exists():
        meanwhile()
        await trio.sleep(0.2)

async def opened(opener, ring, waking, *, has_served):
    await wait("plan")
    await wait("fetch", lambda: opener._report_fetch(ring, 1, 2))

async def deployed(*arguments):
    await wait("deploy")
    return await deploy(*arguments)

async def prepared(*arguments):
    if (gates / "fail").exists():
        raise ModelError("the file is damaged")
    return await prepare(*arguments)

ModelOpener._wake_source, RingRunner._deploy_and_serve, PeerService.prepare = opened, deployed, prepared
suspects.Suspicion = lambda now, **given: suspicion(now, **given | dict(min_s=300, max_s=300, lone_s=300))
"""


@pytest.fixture(scope="module", name="gates")
def _gates(tmp_path_factory):
    return tmp_path_factory.mktemp("gates")


@pytest.fixture(scope="module", name="fleet")
def _fleet(gates):
    (in_use := gates / "sleep").touch()
    sleeps = {"sleep_command": "sh -c 'kill $PPID'", "sleep_after_s": 5, "in_use_command": f"test -e {in_use}"}
    specs = [
        SiteSpec("hub", ("none",), settings={"wake": {"ada": {"command": ["true"]}}}),
        SiteSpec("kim", device()),
        SiteSpec("ada", device(), settings=sleeps),
    ]
    command = (*MESH[:-1], GATED.format(gates=str(gates)) + MESH[-1])
    with Friends(specs, http=True, settings={"download_drafts": False}, command=command) as fleet:
        wait_converged(fleet, "hub", CONVERGE_TIMEOUT_S)
        with mesh.connect(fleet.address("hub")) as fleet.client:
            yield fleet


@contextlib.contextmanager
def closed(gate):
    gate.touch()
    try:
        yield
    finally:
        gate.unlink()


@pytest.fixture(name="assert_model_is")
def _assert_model_is(fleet, tabs, run):
    """Checks the views of a job, at its owner and at another site."""

    def check(name, state):
        until(lambda: [job.condition for job in fleet.client.jobs() if name in job.names] == [state])
        (named,) = (job.id for job in fleet.client.jobs() if name in job.names)
        for site, tab in tabs.items():
            until(lambda site=site: f" {name} {state} " in " ".join(run(site, "status").split()))
            with mesh.connect(fleet.address(site)) as client:
                assert [job.condition for job in client.jobs() if job.id == named] == [state]
            tab.show("Models")
            expect(tab.view.locator(".job header", has_text=name).locator(".state")).to_have_text(state)
        tabs["kim"].view.screenshot(path=PICTURES / f"model_{state}.png")

    return check


def test_a_site_that_stops_answering_is_silent_until_it_answers_again(fleet, tabs, run):
    fleet.pause("ada")
    assert_all_say(fleet, tabs, run, "ada", "silent")
    fleet.resume("ada")
    assert_all_say(fleet, tabs, run, "ada", "online")


def test_a_model_that_fails_to_load_is_shown_with_the_reason(fleet, tabs, run, gates, tiny_gguf):
    with closed(gates / "fail"), pytest.raises(mesh.MeshError, match="damaged"):
        fleet.client.submit(tiny_gguf, name="bad").wait(READY_TIMEOUT_S)
    (job,) = fleet.client.jobs()
    assert job.condition == "failed" and "failed" in line_of(job.id, run("hub", "ps", "--all"))
    tabs["hub"].show("Models")
    expect(tabs["hub"].view.locator(".job", has_text="damaged").locator(".state")).to_have_text("failed")


def test_a_model_has_one_state_in_all_views_from_its_submission_to_its_end(
    fleet, tabs, run, gates, tiny_gguf, assert_model_is
):
    with ThreadPoolExecutor() as threads:
        run("ada", "pause")
        assert_all_say(fleet, tabs, run, "ada", "paused")
        with closed(gates / "deploy"):
            with closed(gates / "fetch"):
                with closed(gates / "plan"):
                    submitted = threads.submit(fleet.client.submit, tiny_gguf, name="pet")
                    assert_model_is("pet", "planning")
                assert_model_is("pet", "fetching")
            assert_model_is("pet", "loading")
        job = submitted.result().wait(READY_TIMEOUT_S)
        with closed(gates / "deploy"):
            fleet.workers("kim")[0].kill()
            assert_model_is("pet", "recovering")
        assert_model_is("pet", "ready")
        run("ada", "resume")
        with closed(gates / "deploy"), mesh.connect(fleet.address("kim")) as kim:
            kim.drain()
            assert_model_is("pet", "moving")
        assert_model_is("pet", "ready")
        (gates / "sleep").unlink()
        assert_model_is("pet", "asleep")
        card = tabs["hub"].view.locator(".job", has_text=job.id)
        expect(card).to_contain_text("1 recovery, 1 move")
        expect(card.locator("progress")).to_have_count(0)
        until(lambda: not fleet.alive("ada"))
        threads.submit(job.generate, "hi")
        assert_all_say(fleet, tabs, run, "ada", "waking")
        job.cancel()
    assert job.refresh().condition == "cancelled" and "cancelled" in line_of(job.id, run("hub", "ps", "--all"))
    tabs["hub"].show("Models")
    expect(tabs["hub"].view.locator(".former p", has_text=job.id).locator(".state")).to_have_text("cancelled")
