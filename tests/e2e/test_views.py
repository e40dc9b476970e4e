"""The command line, the Python client and the dashboard tell the same of a cluster, in each state of a site."""

import json
import re
import time

import httpx
import pytest
from playwright.sync_api import expect

import mesh
from mesh.cli import main
from mesh.client.admin import Admin
from mesh.protocol.figures import per_second
from simulations.processes import SiteSpec, wait_converged
from tests.support.e2e.browser import PICTURES
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, NO_PROBES, READY_TIMEOUT_S, device
from tests.support.e2e.friends import Friends, until
from tests.support.e2e.views import _run, _tabs, assert_all_say, line_of, row_of  # noqa: F401 - fixtures


@pytest.fixture(scope="module", name="fleet")
def _fleet(tiny_gguf):
    """`hub` has the authority and a job whose one stage has a shard there and one at `kim`."""
    specs = [SiteSpec(name, device()) for name in ("hub", "kim", "ada")]
    with Friends(specs, http=True, settings={"download_drafts": False, **NO_PROBES}) as fleet:
        wait_converged(fleet, "hub", CONVERGE_TIMEOUT_S)
        with mesh.connect(fleet.address("hub")) as fleet.client:
            asked = {"shards": 2, "stages": 1, "sites": ["hub", "kim"], "context": 256}
            fleet.job = fleet.client.submit(tiny_gguf, constraints=asked, name="pet")
            fleet.job.wait(READY_TIMEOUT_S)
            yield fleet


def test_sites_that_are_online_have_their_processor_memory_and_path(fleet, tabs, run):
    assert_all_say(fleet, tabs, run, "kim", "online")
    (kim,) = (row for row in fleet.client.status()["sites"] if row["site"] == "kim")
    processor, shown = kim["devices"][0]["processor"], run("hub", "status")
    assert processor[:3] in line_of("kim", shown) and re.search(r"iB  online, .+, [\d.]+ ms$", line_of("kim", shown))
    assert f"dashboard: http://{fleet.http_address('hub')}" in shown and max(map(len, shown.splitlines())) <= 80
    expect(row_of(tabs["hub"], "kim")).to_contain_text(processor)
    expect(row_of(tabs["hub"], "kim").get_by_role("progressbar")).to_be_visible()
    assert "incarnation" not in shown and "incarnation" in run("hub", "status", "--verbose")


def test_one_answer_has_one_speed_and_the_ring_has_both_shards(fleet, tabs, run):
    def short(route):
        route.continue_(post_data=route.request.post_data_json | {"max_tokens": 12, "ignore_eos": True})

    # A site that a busy machine stalls counts as lost, and the job gets its second shard back a minute later.
    until(lambda: fleet.job.refresh().state == "ready" and len(fleet.job.plan.shards) == 2)
    tab = tabs["kim"]
    tab.view.route("**/v1/chat/completions", short)
    tab.view.get_by_label("Message").fill("Hello")
    tab.view.keyboard.press("Enter")
    footer = tab.view.locator(".turn.assistant small")
    expect(footer).to_contain_text("a second")
    expect(tab.view.locator("#ring .shard-dot"), fleet.log("hub")).to_have_count(2)
    assert sorted(tab.view.locator("#ring .shards").all_inner_texts()) == ["shard at hub/cpu0", "shard at kim/cpu0"]
    tab.view.screenshot(path=PICTURES / "shards.png")
    until(lambda: fleet.client.status()["jobs"][0]["measured_tokens_per_s"])
    (job,) = fleet.client.status()["jobs"]
    speed = per_second(job["measured_tokens_per_s"])
    assert f"12 tokens, {speed} a second" in footer.inner_text()
    for site in ("hub", "kim"):
        assert line_of("pet", run(site, "status")).split() == ["pet", "ready", "256", speed, fleet.job.id]
        explained = json.loads(run(site, "explain", "--json"))
        assert all(explained[key] == job[key] for key in ("context", "measured_tokens_per_s", "condition"))
        tabs[site].show("Models")
        expect(tabs[site].view.locator(".speed")).to_contain_text(f"256 tokens. {speed} tokens/s in the last answer")
    tab.view.screenshot(path=PICTURES / "model_ready.png")
    tab.show("Activity")
    expect(tab.view.locator(".requests td[data-title='tokens/s']")).to_have_text(speed)
    shown = run("kim", "explain")
    assert re.findall(r"^\S+", shown, re.MULTILINE) == ["where:", "why:", "context:", "speed:", "limit:", "loss:"]
    assert f"{speed} tokens/s measured" in shown and "shards=2" in shown


def test_a_friend_who_may_not_stop_a_model_is_told_whom_to_ask_and_no_way_round(fleet, capsys):
    assert main(["stop", "pet", "--peer", fleet.address("kim")]) != 0
    assert capsys.readouterr().err.endswith("ask local@hub or an administrator to end it\n")


def test_an_invitation_from_the_dashboard_is_audited_and_in_no_log_or_recording(fleet, tabs, run):
    tabs["kim"].show("Connect")
    expect(tabs["kim"].view.locator("#join")).to_contain_text("as an administrator at hub")
    tab = tabs["hub"]
    tab.show("Connect")
    tab.view.get_by_role("button", name="Invite a site").click()
    expect(tab.view.locator("#join pre")).to_have_count(2)
    invitation = tab.view.locator("#join pre").first.inner_text()
    with Admin(fleet.address("hub")) as admin:
        assert invitation.partition(".")[0] == admin.invite("", 60, []).partition(".")[0]
    tab.show("Activity")
    with tab.view.expect_download() as saved:
        tab.view.get_by_role("button", name="Save").click()
    files = [saved.value.path(), *(each for each in fleet.data_dir("hub").rglob("*") if each.is_file())]
    assert [each for each in files if invitation[-32:].encode() in each.read_bytes()] == []
    assert invitation[-32:] not in fleet.log("hub") + run("hub", "events")
    audit = fleet.data_dir("hub") / "authority" / "audit.jsonl"
    assert [json.loads(line)["act"] for line in audit.read_text().splitlines()][-2:] == ["Invite", "Invite"]


def test_only_an_administrator_at_the_dashboards_own_origin_pauses_or_invites(fleet, run, monkeypatch):
    asks = {"/pause": {"paused": True}, "/invitations": {}}
    with Admin(fleet.address("hub")) as admin:
        monkeypatch.setenv("MESH_TOKEN", admin.create_token("sam", "submit", 60))
    user = {"authorization": f"Bearer {json.loads(run('hub', 'token', 'key', '--json'))['key']}"}
    others = ({"origin": "http://localhost:8080"}, {"origin": "null"}, {"sec-fetch-site": "same-site"}, user)
    with httpx.Client(base_url=f"http://{fleet.http_address('hub')}/page", timeout=30) as client:
        for path, body in asks.items():
            assert [client.post(path, json=body, headers=each).status_code for each in others] == [403] * 4
            assert client.post(path, content=json.dumps(body)).status_code == 400
            assert client.post(path, json={"paused": "yes"}).status_code == 400
        assert client.get("/site", headers=user).json() == {"may_pause": False, "may_invite": False, "issuer": "hub"}
    assert not fleet.client.status()["paused"]


def test_a_site_that_drains_and_then_stops_is_listed_until_it_is_forgotten(fleet, tabs, run):
    run("hub", "drain", "ada")
    assert_all_say(fleet, tabs, run, "ada", "draining")
    before_s = time.time()
    fleet.leave("ada")
    assert_all_say(fleet, tabs, run, "ada", "offline")
    ada = fleet.client.status()["sites"][0]
    assert before_s - 1 <= ada["offline_since"] <= time.time() + 1
    since = time.strftime("%H:%M", time.localtime(ada["offline_since"]))
    assert line_of("ada", run("hub", "status")).endswith(f"{since}, stopped")
    expect(row_of(tabs["hub"], "ada")).to_contain_text(f"{since} stopped")
    run("hub", "forget", "ada")
    expect(row_of(tabs["hub"], "ada")).to_have_count(0)
    assert [row["site"] for row in fleet.client.status()["sites"]] == ["hub", "kim"]


def test_a_pause_from_the_dashboard_is_seen_everywhere_and_its_cure_works(fleet, tabs, run):
    kim = tabs["kim"]
    kim.show("Mesh")
    kim.view.get_by_role("button", name="Pause").click()
    assert_all_say(fleet, tabs, run, "kim", "paused")
    expect(kim.view.locator("header.top .state")).to_have_text("paused")
    run("hub", "pause")
    cure = "next: `mesh resume` at hub, or `mesh resume` at kim"
    for site, tab in tabs.items():
        until(lambda site=site: cure in " ".join(run(site, "status").split()) and cure in run(site, "explain"))
        until(lambda site=site: line_of("pet", run(site, "status")).split()[1] == "waiting")
        tab.show("Chat")
        expect(tab.view.locator(".notice")).to_contain_text(
            re.compile("pet cannot answer: it waits.*mesh resume at kim")
        )
        expect(tab.view.locator(".notice progress")).to_have_count(0)
    kim.view.screenshot(path=PICTURES / "model_waiting.png")
    kim.show("Mesh")
    kim.view.get_by_role("button", name="Resume").click()
    assert_all_say(fleet, tabs, run, "kim", "online")
    until(lambda: line_of("pet", run("kim", "status")).split()[1] == "ready")


@pytest.mark.long
def test_a_site_that_sleeps_is_shown_since_when_and_with_its_processor(fleet, tabs, run, tmp_path):
    if fleet.alive("ada"):
        fleet.leave("ada")
    (in_use := tmp_path / "in_use").touch()
    sleeps = {"sleep_command": "sh -c 'kill $PPID'", "sleep_after_s": 5, "in_use_command": f"test -e {in_use}"}
    fleet.sites["ada"] = SiteSpec("ada", device(), settings=sleeps)
    fleet.start("ada")
    until(lambda: any("power" in row and row["devices"] for row in fleet.client.status()["sites"]))
    in_use.unlink()
    until(lambda: not fleet.alive("ada"))
    assert_all_say(fleet, tabs, run, "ada", "asleep")
    ada = fleet.client.status()["sites"][0]
    since = time.strftime("%H:%M", time.localtime(ada["power"]["seen_at"]))
    assert line_of("ada", run("hub", "status")).endswith(since)
    expect(row_of(tabs["hub"], "ada")).to_contain_text(re.compile(f"asleep since .*{since}"))
    expect(row_of(tabs["hub"], "ada")).to_contain_text(ada["devices"][0]["processor"])


def test_the_dashboard_has_a_line_for_each_api(tabs):
    tab = tabs["hub"]
    tab.show("Connect")
    for variable in ("OPENAI_BASE_URL", "ANTHROPIC_BASE_URL", "OLLAMA_HOST"):
        expect(tab.view.locator("#connect")).to_contain_text(f"{variable}=http://{tab.address}")
