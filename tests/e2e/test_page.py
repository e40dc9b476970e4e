"""The page in a real browser, at real peers: every view, what strangers name, a site that is killed."""

import base64
import contextlib
import json
import re
import shlex
import shutil
import subprocess
import zlib
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import expect

import mesh
from mesh.cli import main
from simulations.drills.recording import recording
from simulations.peers.identities import START_S
from simulations.processes import MESH, Fleet, SiteSpec, wait_converged
from simulations.seeds.faults import Fault
from simulations.seeds.toy import Scenario
from tests.support.e2e.browser import VIEWS, Tab, chromium
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, READY_TIMEOUT_S, device

#: What anybody may call a job.
MARKUP = "<img/src=x/onerror=document.title='taken'>"
MAX_BYTES = 400_000
LOST_MS, TOLD_MS = 30_000, 15_000
READY_MS = 1000 * READY_TIMEOUT_S
LEAVE_S = 30.0
END_TOKEN = "2"


@pytest.fixture(scope="module", name="browser")
def _browser():
    with chromium() as browser:
        yield browser


@pytest.fixture(scope="module", name="fleet")
def _fleet(browser, tiny_gguf):
    """Three sites; `a` owns a job that runs over two of them. Those have locations."""
    settings = {"a": {"location": "35.7,139.7"}, "b": {}, "c": {"location": "37.8,-122.4"}}
    with Fleet([SiteSpec(name, device(), settings=settings[name]) for name in "abc"], http=True) as fleet:
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        with mesh.connect(fleet.address("a")) as client:
            asked = {"stages": 2, "sites": ["a", "c"], "context": 8192}
            fleet.job = client.submit(tiny_gguf, constraints=asked, name=MARKUP)
            fleet.job.wait(READY_TIMEOUT_S)
            yield fleet


@pytest.fixture(name="open_tab")
def _open_tab(browser, fleet):
    """Opens tabs with a site's page; at the end of the test none of them has complained."""
    with contextlib.ExitStack() as opened:

        def tab(view, site="a", **options):
            new = opened.enter_context(contextlib.closing(Tab(browser, fleet.http_address(site), **options)))
            new.show(view)
            return new

        yield tab


def ask_for_a_long_answer(tab):
    """Send a message whose answer fills the context. With the page's random seed it could end after any token."""

    def seeded(route):
        route.continue_(post_data=route.request.post_data_json | {"seed": 1, "logit_bias": {END_TOKEN: -100}})

    tab.view.route("**/v1/chat/completions", seeded)
    tab.view.get_by_label("Message").fill("Hello")
    tab.view.keyboard.press("Enter")


def test_it_shows_sites_links_jobs_and_the_lines_to_copy(fleet, open_tab):
    tab = open_tab("Mesh")
    rows = tab.view.locator("#mesh table").filter(has_text="free memory").locator("tbody tr")
    expect(rows).to_have_count(3)
    assert [row.split()[0] for row in rows.all_inner_texts()] == ["a", "b", "c"]
    expect(tab.view.locator("#mesh svg .rtt")).to_have_count(3)
    expect(rows.locator(".load")).to_have_text(["1 job, idle", "no job", "1 job, idle"])
    tab.view.get_by_text("Links of a").click()
    expect(tab.view.locator(".links td:nth-child(2)")).to_have_text([re.compile(r"^[\d.]+$")] * 4, timeout=TOLD_MS)
    tab.show("Models")
    expect(tab.view.locator("#held tr").filter(has_text="tiny")).to_contain_text("ready")
    expect(tab.view.locator("#jobs .shard")).to_have_text(["a cpu0", "c cpu0"])
    tab.view.get_by_text("Why there").click()
    for reason in fleet.job.plan.why:
        assert reason in tab.text("#jobs")
    assert "b\tsites\tit is not among them" in tab.text("#jobs")
    tab.show("Activity")
    for event in ("ready", "loading", "planning"):
        assert f"{MARKUP} {event}" in tab.text("#events")
    tab.show("Connect")
    connect = tab.text("#connect")
    assert f"OPENAI_BASE_URL=http://{tab.address}/v1" in connect


@pytest.mark.parametrize("site", ["a", "b"], ids=["at the owner", "at another peer"])
@pytest.mark.in_ci(rows=1)
def test_it_tells_what_a_loss_would_do(open_tab, site):
    tab = open_tab("Mesh", site)
    losses = tab.view.locator("#losses")
    losses.get_by_role("button", name="b", exact=True).click()
    expect(losses.locator("article")).to_contain_text("would notice nothing", timeout=TOLD_MS)
    expect(losses.locator(".shard")).to_have_text(["a cpu0", "c cpu0"])
    losses.get_by_role("button", name="c", exact=True).click()
    expect(losses.locator("article")).to_contain_text("its streams would wait", timeout=TOLD_MS)
    expect(losses.locator(".shard")).to_have_text(["a cpu0"])
    losses.get_by_role("button", name="a", exact=True).click()
    expect(losses.locator("article")).to_contain_text("no longer fits", timeout=TOLD_MS)
    losses.get_by_role("button", name="Rank all").click()
    rows = losses.locator("tbody tr")
    expect(rows).to_have_count(2, timeout=TOLD_MS)
    rows.first.get_by_role("button").click()
    expect(losses.locator("article")).to_have_count(1)


@pytest.mark.parametrize("site", ["a", "b"], ids=["at the owner", "at another peer"])
@pytest.mark.in_ci(rows=1)
def test_one_can_chat_with_any_job(open_tab, site):
    tab = open_tab("Chat", site)
    expect(tab.view.locator(".picker span")).to_have_text(MARKUP)
    ask_for_a_long_answer(tab)
    expect(tab.view.locator(".turn.assistant small")).to_contain_text("first token after", timeout=TOLD_MS)
    expect(tab.view.locator("#ring .stop b")).to_have_text(["a", "c"])
    expect(tab.view.locator("#ring data")).to_have_text([re.compile(r"^[\d.]+ ms$")] * 4)
    tab.view.keyboard.press("Escape")
    expect(tab.view.locator(".turn.assistant small")).to_contain_text("stopped")
    assert tab.text(".turn.assistant .markdown")
    tab.show("Activity")
    request = tab.view.locator(".requests tbody tr").first
    expect(request).to_contain_text("client left", timeout=TOLD_MS)
    request.get_by_role("button").click()
    for part in ("a/cpu0: model", "a/cpu0 → c/cpu0", "c/cpu0: model"):
        expect(tab.view.locator(".waterfall")).to_contain_text(part)


def test_a_model_is_planned_started_asked_and_stopped_from_the_page(open_tab, tiny_gguf, tmp_path):
    tab, other = open_tab("Models", "b"), open_tab("Models", "a")
    name, outcome = tab.view.get_by_label("Name of a model"), tab.view.locator("#start .outcome")
    name.fill(str(tmp_path / "absent"))
    tab.view.get_by_role("button", name="Start", exact=True).click()
    expect(outcome.locator(".error")).to_contain_text("absent", timeout=TOLD_MS)
    name.fill(str(shutil.copy(tiny_gguf, tmp_path / "second.gguf")))
    tab.view.get_by_role("button", name="Check the fit").click()
    expect(outcome).to_contain_text("fits, with a context of", timeout=READY_MS)
    name.press("Enter")
    job, seen = (each.view.locator("#jobs article").filter(has_text="second") for each in (tab, other))
    expect(job.locator(".state")).to_have_text("ready", timeout=READY_MS)
    job.get_by_label("Chat with second").click()
    ask_for_a_long_answer(tab)
    expect(tab.view.locator(".turn.assistant small")).to_contain_text("second.gguf · first token", timeout=TOLD_MS)
    tab.view.get_by_role("button", name="Stop").click()
    tab.show("Models")
    seen.get_by_label("Stop second").click()
    seen.get_by_role("button", name="Stop for everybody").click()
    for each in (job, seen):
        expect(each).to_have_count(0, timeout=LOST_MS)
    expect(tab.view.locator("#held").get_by_label("Start second")).to_be_visible(timeout=TOLD_MS)
    assert "400" in tab.complaints.pop()  # the browser logs the refusal


def test_the_page_and_the_list_say_that_a_model_fits_only_if_it_would_start(browser, tiny_gguf, tmp_path, capsys):
    """Both files are far smaller than the device. The KV cache and buffers are not, and one file cannot be planned."""
    shutil.copy(tiny_gguf, tmp_path / "small.gguf")
    (tmp_path / "torn.gguf").write_bytes(tiny_gguf.read_bytes()[:-1000])
    site = SiteSpec("a", device("4MiB"), settings={"model_stores": [str(tmp_path)]})
    with Fleet([site], http=True) as fleet, contextlib.ExitStack() as opened:
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        tab = opened.enter_context(contextlib.closing(Tab(browser, fleet.http_address("a"))))
        tab.show("Models")
        expect(tab.view.locator("#held td[data-title=fits]")).to_have_text(["no", "probably"])
        assert main(["list", "--json", "--peer", fleet.address("a")]) == 0
        rows = json.loads(capsys.readouterr().out)["models"]
        assert [(row["fits"], row["in_doubt"]) for row in rows] == [(False, False), (True, True)]
        tab.view.get_by_label("Start small").click()
        expect(tab.view.locator("#start .error")).to_contain_text("no feasible plan for small: memory")
        assert "/page/jobs" in tab.complaints.pop()  # the browser logs the refusal


def test_no_other_origin_starts_or_stops_a_model(fleet, tiny_gguf):
    with httpx.Client(base_url=f"http://{fleet.http_address('a')}/page", timeout=30) as client:
        body, job = {"model": str(tiny_gguf)}, f"/jobs/{fleet.job.id}"
        for foreign in ({"origin": "https://stranger.invalid"}, {"origin": "null"}, {"host": "stranger.invalid"}):
            for method, path in (("POST", "/jobs"), ("POST", "/plans"), ("DELETE", job), ("GET", "/models")):
                assert client.request(method, path, json=body, headers=foreign).status_code == 403
        # Another port of this machine can send a form or plain text unasked, and nothing else.
        local = {"origin": "http://localhost:8080"}
        assert client.post("/jobs", content=json.dumps(body), headers=local).status_code == 400
        for method, path in (("POST", "/jobs"), ("DELETE", job)):
            preflight = client.options(path, headers={**local, "access-control-request-method": method})
            assert "access-control-allow-origin" not in preflight.headers
        for wrong in ([], {}, {"model": 1}, {"model": " "}, {"model": "a\0"}, {**body, "constraints": {}}):
            assert "the body must be" in client.post("/jobs", json=wrong).json()["error"]["message"]
        assert client.post("/jobs", json={"model": "a" * 10_000}).status_code == 413
        assert client.delete("/jobs/0123456789ab").status_code == 404
    assert [job.id for job in fleet.job.mesh.jobs() if job.state != "cancelled"] == [fleet.job.id]


def test_the_line_that_lets_another_site_join_does_so(open_tab, tmp_path):
    tab = open_tab("Connect")
    line = tab.view.locator("#join pre").filter(has_text="mesh up").inner_text().replace("NAME", "newcomer")
    assert line.startswith("mesh up ")
    options = [*shlex.split(line)[2:], "--device", *device("64MiB"), "--http", "off"]
    joining = subprocess.Popen([*MESH, "up", *options], cwd=tmp_path, stdout=subprocess.DEVNULL)
    try:
        tab.show("Mesh")
        row = tab.view.locator("#mesh tr").filter(has=tab.view.get_by_role("button", name="newcomer"))
        expect(row).to_contain_text("online", timeout=LOST_MS)
        joining.terminate()
        assert joining.wait(LEAVE_S) == 0
        expect(row).to_contain_text(re.compile("offline since .* stopped"))
    finally:
        joining.kill()
        joining.wait()


def test_the_map_takes_the_short_way_over_the_date_line_and_names_who_is_missing(open_tab):
    tab = open_tab("Mesh")
    tab.view.get_by_role("button", name="Show map").click()
    expect(tab.view.locator("#mesh figcaption")).to_contain_text("No location: b")
    tokyo, san_francisco = (each.bounding_box() for each in tab.view.locator("#mesh circle").all())
    assert tokyo["x"] < san_francisco["x"] and tokyo["y"] > san_francisco["y"]


def test_what_strangers_name_is_text_and_nothing_is_cut_off(open_tab):
    tab = open_tab("Models")
    expect(tab.view.get_by_role("heading", name=MARKUP)).to_be_visible()
    for width in (1440, 390):
        tab.view.set_viewport_size({"width": width, "height": 844})
        for view in VIEWS:
            tab.show(view, unfolded=True)
            assert tab.cut_off() == [], view
            assert tab.view.locator("main img").count() == 0
    assert tab.view.title() == "Isthmus"


def test_it_is_small_fits_a_phone_and_needs_no_mouse(open_tab):
    tab = open_tab("Mesh", width=390, height=844, has_touch=True)
    tab.view.get_by_role("button", name="Show map").press("Enter")
    expect(tab.view.locator("#mesh .land")).to_be_visible()
    loaded = tab.view.evaluate("performance.getEntries().reduce((sum, each) => sum + (each.transferSize || 0), 0)")
    assert 10_000 < loaded < MAX_BYTES
    assert tab.view.evaluate("document.documentElement.scrollWidth") == 390
    tab.view.locator("#mesh").get_by_role("button", name="b", exact=True).focus()
    tab.view.keyboard.press("Enter")
    expect(tab.view.locator(".links summary")).to_have_text("Links of b")
    for scheme in ("light", "dark"):
        tab.view.emulate_media(color_scheme=scheme)
        style = tab.view.evaluate("({ ...getComputedStyle(document.body) })")
        ground, text = (sum(map(int, re.findall(r"\d+", style[name]))) for name in ("backgroundColor", "color"))
        assert (text - ground if scheme == "dark" else ground - text) > 3 * 128


def test_a_stranger_is_asked_for_a_key(browser, fleet):
    """A request that a proxy forwards is not the account's own."""
    tab = Tab(browser, fleet.http_address("a"), extra_http_headers={"x-forwarded-for": "192.0.2.1"})
    expect(tab.view.get_by_label("API key")).to_be_visible()
    assert tab.view.get_by_role("navigation").count() == 0
    tab.context.close()
    assert tab.foreign == []


def test_it_replays_a_simulation_with_why_a_job_waits_and_how_it_recovers(fleet, tiny_gguf, open_tab, tmp_path):
    crash = Fault("kill", 6, 8, ("s1",))
    simulation = Scenario(1, {"s0": 6.0, "s1": 6.0}, (crash,), users=1, faulty_s=20.0).simulation()
    simulation.run(record=tmp_path / "run.jsonl")
    # The model fits these sites in one way only, so other plans are added. The counts of drafts get a known ratio.
    others = fleet.job.mesh.plan(tiny_gguf, constraints={"context": 64}).to_dict()["alternatives"]
    told = (tmp_path / "run.jsonl").read_text().replace('"alternatives":[]', f'"alternatives":{json.dumps(others)}')
    (tmp_path / "run.jsonl").write_text(re.sub(r'"drafted":\d+,"accepted":\d+', '"drafted":8,"accepted":6', told))
    lines = [json.loads(line) for line in told.splitlines()[1:]]
    busy_s = next(line[0] for line in lines if line[1] == "serving" and '"running": 1' in json.dumps(line))
    tab = open_tab("Activity")
    tab.view.get_by_label("A recording").set_input_files(tmp_path / "run.jsonl")
    expect(tab.view.locator("header.top")).to_contain_text("simulated, seen from s0")
    tab.view.get_by_label("Replay").fill(f"{busy_s:.0f}")
    tab.show("Mesh")
    expect(tab.view.locator("#mesh .load")).to_have_text(["1 job, 1 request"] * 2)
    tab.show("Models")
    tab.view.get_by_text("Why there").click()
    beaten = tab.view.get_by_role("table", name="The next best plans").locator("td:first-child")
    assert beaten.all_inner_texts() == [each["layout"] for each in others] != []
    tab.view.get_by_label("Replay").fill(f"{START_S + 13:.0f}")
    for words in ("it waits for", "Next: bring s1 back online"):
        expect(tab.view.locator("#jobs")).to_contain_text(words)
    tab.view.get_by_label("Replay").fill(f"{START_S + 19:.0f}")
    expect(tab.view.locator("#jobs .figures")).to_contain_text("75 % of recent drafts right")
    tab.view.get_by_text("1 recovery").click()
    expect(tab.view.locator("#jobs li").filter(has_text="noticed by")).to_contain_text("s1")
    tab.show("Activity")
    tab.view.locator("#serving tr").filter(has_text="recovered once").get_by_role("button").click()
    expect(tab.view.locator(".waterfall li").filter(has_text="recovery, ").locator(".gap")).to_be_visible()


def test_it_says_why_a_pair_is_relayed_and_what_would_help(fleet, open_tab, tmp_path):
    routers = {"s0": "home", "s1": "home", "s2": "symmetric"}
    simulation = Scenario(1, dict.fromkeys((*routers, "s3"), 6.0), users=1, faulty_s=10.0, routers=routers).simulation()
    simulation.run(record=tmp_path / "run.jsonl")
    tab = open_tab("Activity")
    tab.view.get_by_label("A recording").set_input_files(tmp_path / "run.jsonl")
    expect(tab.view.locator("header.top")).to_contain_text("simulated, seen from s0")
    tab.view.get_by_label("Replay").fill(f"{START_S + 9:.0f}")
    tab.show("Mesh")
    tab.view.locator("#mesh").get_by_role("button", name="s0").click()
    paths = tab.view.get_by_role("table", name="Paths of s0")
    expect(paths.locator("td:nth-child(2)")).to_have_text(["punched", "relayed via s3", "direct"])
    for words in ("symmetric NAT", "port_mapping"):
        expect(paths).to_contain_text(words)


def test_it_opens_a_recording_of_an_earlier_release_and_refuses_one_of_a_later_format(fleet, open_tab, tmp_path):
    pin = json.loads((Path(__file__).parent.parent / "releases" / "1cbf9761" / "stored.json").read_text())
    earlier = zlib.decompress(base64.b64decode(pin["files"]["recording.jsonl"])).decode()
    tab = open_tab("Activity")
    for text, place, words in (
        ('[0, "format", 2]\nlater', ".replay .error", "has format 2, and this peer reads up to 1"),
        ("{}", ".replay .error", "is no recording"),
        (earlier, "header.top", "simulated, seen from s0"),
    ):
        (tmp_path / "run.jsonl").write_text(text)
        tab.view.get_by_label("A recording").set_input_files(tmp_path / "run.jsonl")
        expect(tab.view.locator(place)).to_contain_text(words)
    tab.view.get_by_label("Replay").press("End")
    for view, words in (("Activity", "toy ready"), ("Mesh", "8.4 of 16.0 GiB"), ("Models", "s0 gpu0")):
        tab.show(view)
        expect(tab.view.locator("main")).to_contain_text(words)


def test_a_killed_site_and_the_recovery_are_seen_also_later(fleet, open_tab, tmp_path):
    tab = open_tab("Mesh")
    expect(tab.view.locator("#mesh .hop")).to_have_count(2)
    lost, events = (
        tab.view.locator("#mesh tr").filter(has_text=re.compile("^c\\s*offline")),
        tab.view.locator("#events"),
    )
    with recording([fleet.http_address("a")], tmp_path / "drill.jsonl"):
        fleet.kill("c")
        expect(lost).to_contain_text("c", timeout=LOST_MS)
        expect(tab.view.get_by_label("Problems")).to_contain_text("c does not answer", timeout=LOST_MS)
        tab.show("Activity")
        expect(events).to_contain_text("recovering: ", timeout=LOST_MS)
    tab.view.get_by_label("Replay").focus()
    tab.view.keyboard.press("Home")
    expect(events).not_to_contain_text("recovering: ")
    with tab.view.expect_download() as saved:
        tab.view.get_by_role("button", name="Save").click()
    tab.view.get_by_role("button", name="Now").click()
    expect(events).to_contain_text("recovering: ")
    for file in (saved.value.path(), tmp_path / "drill.jsonl"):
        tab.view.get_by_label("A recording").set_input_files(file)
        expect(tab.view.locator("header.top")).to_contain_text("as of")
        tab.show("Mesh")
        expect(lost).to_have_count(0)
        tab.view.get_by_label("Replay").focus()
        tab.view.keyboard.press("End")
        expect(lost).to_contain_text("c")
