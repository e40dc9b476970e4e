"""The views of a module's `fleet`, which has the sites `hub` and `kim`: commands, dashboards and the Python client."""

import contextlib

import pytest
from playwright.sync_api import expect

from mesh.cli import main
from tests.support.e2e.browser import PICTURES, Tab, chromium
from tests.support.e2e.friends import until


@pytest.fixture(scope="module", name="tabs")
def _tabs(fleet):
    with chromium() as browser, contextlib.ExitStack() as opened:
        tabs = {site: Tab(browser, fleet.http_address(site)) for site in ("hub", "kim")}
        yield {site: opened.enter_context(contextlib.closing(tab)) for site, tab in tabs.items()}


@pytest.fixture(name="run")
def _run(fleet, capsys, terminal):
    """Runs a command at a site in a terminal of 80 columns, and returns its output."""
    terminal(80)

    def run(site, *words):
        assert main([*words, "--peer", fleet.address(site)]) == 0
        return capsys.readouterr().out

    return run


def line_of(name, output):
    (line,) = (line for line in output.splitlines() if line.startswith(f"{name} "))
    return line


def row_of(tab, site):
    return tab.view.locator(".sites tr").filter(has=tab.view.get_by_role("button", name=site, exact=True))


def assert_all_say(fleet, tabs, run, site, state):
    until(lambda: {row["site"]: row["state"] for row in fleet.client.status()["sites"]}[site] == state)
    until(lambda: f"  {state}" in line_of(site, run("hub", "status")))
    tabs["hub"].show("Mesh")
    expect(row_of(tabs["hub"], site).locator(".state")).to_have_text(state)
    tabs["hub"].view.screenshot(path=PICTURES / f"site_{state}.png")
