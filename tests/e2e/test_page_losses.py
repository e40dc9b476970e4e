"""An open page in a real browser, while real peers are killed."""

import contextlib
import os
import re
import subprocess

import httpx
import pytest
from playwright.sync_api import expect

import mesh
from simulations.processes import MESH, Fleet, SiteSpec, wait_converged
from tests.support.e2e.browser import Tab, chromium
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, READY_TIMEOUT_S, device

pytestmark = pytest.mark.long

LOST_MS = 60_000
END_TOKEN = "2"


@pytest.fixture(scope="module", name="browser")
def _browser():
    with chromium() as browser:
        yield browser


@contextlib.contextmanager
def served(browser, model, sites, constraints):
    """Yields the fleet, a job that `a` owns, and a function that opens a site's page."""
    with Fleet([SiteSpec(name, device()) for name in sites], http=True) as fleet, contextlib.ExitStack() as opened:
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        job = opened.enter_context(mesh.connect(fleet.address("a"))).submit(model, constraints=constraints)
        job.wait(READY_TIMEOUT_S)

        def open_tab(site, view):
            tab = opened.enter_context(contextlib.closing(Tab(browser, fleet.http_address(site))))
            tab.show(view)
            return tab

        yield fleet, job, open_tab


def test_a_lost_ring_is_missing_on_every_page_and_a_page_without_its_peer_says_so(browser, tiny_gguf):
    asked = {"replicas": 2, "sites": ["a", "c"], "context": 512}
    with served(browser, tiny_gguf, "abc", asked) as (fleet, job, open_tab):
        tabs = own, other = open_tab("a", "Models"), open_tab("b", "Models")
        for tab in tabs:
            expect(tab.view.locator(".job .state")).to_have_text(["ready"] * 3, timeout=LOST_MS)
        fleet.kill("c")
        for tab in tabs:
            expect(tab.view.locator(".job .ring").filter(has_text="missing")).to_contain_text(
                "c was lost", timeout=LOST_MS
            )
            expect(tab.view.locator(".job header .state")).to_have_text("degraded")
            expect(tab.view.locator(".job .shard.down")).to_have_text("c cpu0: offline")
            assert tab.cut_off() == []
            tab.show("Mesh")
            expect(tab.view.get_by_label("Problems")).to_contain_text(f"job {job.id} lacks ring")
            tab.show("Activity")
            expect(tab.view.locator("#events .grave").filter(has_text="degraded: it lacks ring")).to_have_count(1)
        metrics = httpx.get(f"http://{own.address}/metrics").text
        assert f'isthmus_rings{{job="{job.id}",state="missing"}} 1.0' in metrics
        for words, expected in (
            (["ps"], "degraded"),
            (["status"], "1 of 2 rings"),
            (["explain", job.id], "is missing"),
        ):
            command = [*MESH, *words, "--peer", fleet.address("b")]
            said = subprocess.run(
                command, env=os.environ | {"MESH_TOKEN": fleet.token or ""}, capture_output=True, text=True, check=True
            ).stdout
            assert expected in said and "c was lost" in said
        own.view.reload()
        own.show("Models")
        expect(own.view.locator(".job .ring .state").filter(has_text="missing")).to_have_count(1)

        other.is_peer_gone = True
        fleet.kill("b")
        other.show("Mesh")
        expect(other.view.locator(".stale")).to_contain_text(re.compile(r"is from [\d.]+ s ago"))
        expect(other.view.locator("#mesh .sites .state")).to_have_text(["unknown"] * 3)
        other.show("Chat")
        other.view.get_by_label("Message").fill("Hello")
        expect(other.view.get_by_role("button", name="Send")).to_be_disabled()


def test_an_answer_names_the_lost_site_and_the_recovery_has_its_whole_length(browser, tiny_gguf):
    with served(browser, tiny_gguf, "abc", {"stages": 2, "context": 1024}) as (fleet, job, open_tab):
        tab = open_tab("a", "Chat")
        lost = next(site for site in job.plan.sites if site != "a")
        long = {"seed": 1, "logit_bias": {END_TOKEN: -100}}
        tab.view.route("**/v1/chat/completions", lambda to: to.continue_(post_data=to.request.post_data_json | long))
        tab.view.get_by_label("Message").fill("Hello")
        tab.view.keyboard.press("Enter")
        expect(tab.view.locator(".turn.assistant small")).to_contain_text("first token after")
        fleet.kill(lost)
        pause = tab.view.locator(".turn.assistant .pause")
        expect(pause).to_contain_text(f"Cause: the loss of {lost}.", timeout=2 * LOST_MS)
        (recovery,) = job.refresh().recoveries
        tab.show("Models")
        tab.view.get_by_text("1 recovery").click()
        shown = tab.view.locator("#jobs li").filter(has_text="noticed by")
        expect(shown).to_contain_text(f"first token {recovery['ms']['first_token']} ms")
        assert float(shown.inner_text().split()[0]) == pytest.approx(sum(recovery["ms"].values()) / 1e3, abs=0.06)
