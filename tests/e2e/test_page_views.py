"""The page's views in a real browser, at a scripted peer: names and answers that no real peer gives on request."""

import base64
import contextlib
import io
import json
import re
import threading
from types import SimpleNamespace

import pytest
from PIL import Image
from playwright.sync_api import expect

from tests.support.e2e.browser import VIEWS, Tab, chromium
from tests.support.e2e.scripted_peer import GIB, ScriptedPeer

MARKUP = "<img/src=x/onerror=document.title='taken'><b>&amp;"
CODE = 'def greet(name):\n    return f"<b>Hello, {name}</b> &amp; welcome"'
ANSWER = f"""## Greeting

Use an **f-string**, as `str.format` is *longer*. See [the manual](https://docs.example/f?a=1&amp;b=2).

```python
{CODE}
```

1. Call it &amp; print it.
2. Test it:
   - [x] with a name

| way | speed |
|---|--:|
| f-string | 1.0 |

> Simple is better.
"""
PREFIX = "isthmus-conversation-"


@pytest.fixture(scope="module", name="browser")
def _browser():
    with chromium() as browser:
        yield browser


@pytest.fixture(name="visit")
def _visit(browser):
    """Opens a tab at a new scripted peer, and returns both. At the end the browser has no complaint."""
    with contextlib.ExitStack() as opened:

        def visit(*names, **options):
            peer = opened.enter_context(ScriptedPeer(*names))
            return peer, opened.enter_context(contextlib.closing(Tab(browser, peer.address, **options)))

        yield visit


def say(tab, text):
    """Send a message, and return its answer once that is complete."""
    before = tab.view.locator(".turn.assistant").count()
    tab.view.get_by_label("Message").fill(text)
    tab.view.keyboard.press("Enter")
    answer = tab.view.locator(".turn.assistant").nth(before)
    expect(answer.get_by_role("button", name="Retry")).to_be_visible()
    return answer


def test_an_answer_is_markdown_with_code_to_copy_its_reasoning_folded_and_the_way_of_each_token(visit):
    peer, tab = visit(permissions=["clipboard-read", "clipboard-write"])
    peer.answer = [{"reasoning_content": "They want Python."}, *({"content": each} for each in ANSWER.splitlines(True))]
    answer = say(tab, "Greet **me**")
    expect(tab.view.locator(".turn.user")).to_have_text("Greet **me**")
    shown = {"h4": "Greeting", "strong": "f-string", "em": "longer", "p code": "str.format", "td.right": "1.0"}
    for element, text in (shown | {"ol > li:first-child": "Call it & print it.", "ol ul li": "with a name"}).items():
        expect(answer.locator(element)).to_have_text(text)
    expect(answer.get_by_role("link")).to_have_attribute("href", "https://docs.example/f?a=1&b=2")
    expect(answer.locator("pre")).to_have_css("font-family", re.compile("monospace"))
    for what, text in (("code", CODE), ("answer", ANSWER)):
        answer.get_by_label(f"Copy: {what}").press("Enter")
        expect(answer.get_by_label(f"Copy: {what}")).to_have_text("Copied")
        assert tab.view.evaluate("navigator.clipboard.readText()") == text
    expect(answer.get_by_text("They want Python.")).to_be_hidden()
    answer.get_by_text("Reasoning").press("Enter")
    expect(answer.get_by_text("They want Python.")).to_be_visible()

    ring = tab.view.locator("#ring")
    expect(ring.locator(".passes g")).to_have_count(len(peer.answer))
    ring.get_by_label("Token", exact=True).fill("2")
    expect(ring.locator(".token")).to_contain_text("## Greeting")
    expect(ring.locator(".stop span")).to_have_text(
        ["frankfurt layers 0–29", "london layers 30–61", "virginia layers 62–63"]  # noqa: RUF001
    )
    expect(ring.locator("data")).to_have_text(["21.0 ms", "7.0 ms", "25.0 ms", "38.0 ms", "4.0 ms", "44.0 ms"])
    expect(ring.locator(".total")).to_have_text("139 ms")


def test_conversations_and_their_system_prompts_survive_a_reload_also_in_mid_answer(visit):
    peer, tab = visit()
    tab.view.get_by_role("button", name="System prompt").click()
    tab.view.get_by_label("System prompt").fill("Be brief.")
    peer.answer = [{"error": {"message": "the ring broke"}}]
    expect(say(tab, "Lost")).to_contain_text("the ring broke")
    peer.answer = [{"reasoning_content": "Hm."}, {"content": "One."}]
    say(tab, "First")
    tab.view.get_by_role("button", name="New chat").click()
    peer.answer = [{"content": "Half"}]
    peer.may_end.clear()
    tab.view.get_by_label("Message").fill("Other")
    tab.view.keyboard.press("Enter")
    expect(tab.view.locator(".markdown")).to_have_text("Half")
    damaged = {f"{PREFIX}later": '{"format": 2}', f"{PREFIX}torn": "{"}
    tab.view.evaluate("(entries) => Object.assign(localStorage, entries) && null", damaged)

    tab.view.reload()
    peer.may_end.set()
    expect(tab.view.locator(".turn.assistant")).to_contain_text(re.compile("Half.*stopped"))
    chats = tab.view.locator("#conversations")
    expect(chats.locator(".title")).to_have_text(["Other", "Lost"])
    expect(chats).to_contain_text("2 stored chats are damaged or of a later release")
    chats.get_by_role("button", name="Lost", exact=True).click()
    expect(tab.view.locator(".turn.user")).to_have_text(["Lost", "First"])
    say(tab, "Second")
    sent = [(each["role"], each["content"]) for each in peer.chats[-1]["messages"]]
    assert sent == [("system", "Be brief."), ("user", "First"), ("assistant", "One."), ("user", "Second")]

    chats.get_by_label("Delete the chat Lost").click()
    chats.get_by_role("button", name="Delete", exact=True).click()
    tab.view.reload()
    expect(chats.locator(".title")).to_have_text(["Other"])
    assert damaged.items() < tab.view.evaluate("({ ...localStorage })").items()


def stored(view):
    """The questions and answers of each conversation in local storage."""
    chats = [json.loads(text) for key, text in view.evaluate("({ ...localStorage })").items() if key.startswith(PREFIX)]
    return [[(each["question"], each["answer"]["content"]) for each in chat["exchanges"]] for chat in chats]


def test_a_retry_replaces_an_answer_only_with_a_complete_one(visit):
    peer, tab = visit()
    answer = say(tab, "First")
    peer.answer = [{"content": "A longer one that"}, {"error": {"message": "the ring broke"}}]
    answer.get_by_role("button", name="Retry").click()
    expect(answer).to_contain_text(re.compile("Hello.*the ring broke"))
    peer.answer = [{"content": "Half of another"}]
    peer.may_end.clear()
    answer.get_by_role("button", name="Retry").click()
    expect(answer).to_contain_text("Half of another")
    tab.view.reload()
    expect(answer).to_contain_text("Hello.")
    peer.may_end.set()
    answer.get_by_role("button", name="Retry").click()
    expect(answer).to_contain_text(re.compile("Half of another.*Retry"))
    assert stored(tab.view) == [[("First", "Half of another")]]


def test_two_tabs_lose_nothing_of_one_chat(visit):
    peer, tab = visit()
    old = {"format": 1, "id": "old", "changed": 1, "model": "", "system": "", "temperature": 0.2}
    old["exchanges"] = [{"question": "Stored by 0.6", "answer": {"content": "Yes.", "finish": "stop"}}]
    tab.view.evaluate("([key, text]) => localStorage.setItem(key, text)", [f"{PREFIX}old", json.dumps(old)])
    tab.view.reload()
    peer.may_end.clear()
    tab.view.get_by_label("Message").fill("From A")
    tab.view.keyboard.press("Enter")
    expect(tab.view.locator(".markdown")).to_have_text(["Yes.", "Hello."])
    of_a, peer.may_end = peer.may_end, threading.Event()
    peer.may_end.set()
    other = SimpleNamespace(view=tab.context.new_page())
    other.view.goto(tab.view.url)
    expect(other.view.locator(".turn.user")).to_have_count(2)
    other.view.get_by_role("button", name="System prompt").click()
    other.view.get_by_label("System prompt").fill("Be brief.")
    say(other, "From B")
    of_a.set()
    expect(tab.view.get_by_role("button", name="Retry")).to_be_visible()
    questions = ["Stored by 0.6", "From A", "From B"]
    expect(tab.view.locator(".turn.user")).to_have_text(questions)
    assert stored(tab.view) == [list(zip(questions, ("Yes.", "Hello.", "Hello."), strict=True))]
    # A write that was made without knowing of the others, as when two tabs write at the same moment.
    other.view.evaluate("([key, text]) => localStorage.setItem(key, text)", [f"{PREFIX}old", json.dumps(old)])
    other.view.reload()
    expect(other.view.locator(".turn.user")).to_have_text(questions)
    say(tab, "Again")
    assert peer.chats[-1]["messages"][0] == {"role": "system", "content": "Be brief."}


def test_a_draft_and_a_chat_survive_a_reload_although_local_storage_is_full(visit):
    _, tab = visit()
    say(tab, "First")
    tab.view.evaluate("""() => {
      for (let size = 1 << 22, count = 0; size > 0; ) try { localStorage.setItem(count++, "x".repeat(size)) }
      catch { size >>= 1 }
    }""")
    say(tab, "Second")
    tab.view.get_by_label("Message").fill("Not sent yet")
    tab.view.evaluate("import('/page/overflow.js').then(({ overflow }) => overflow.all())")  # after earlier writes
    tab.view.reload()
    expect(tab.view.locator(".turn.user")).to_have_text(["First", "Second"])
    expect(tab.view.locator(".markdown")).to_have_text(["Hello."] * 2)
    expect(tab.view.get_by_label("Message")).to_have_value("Not sent yet")
    assert stored(tab.view) == [[("First", "Hello.")]]
    tab.view.get_by_label("Delete the chat First").click()
    tab.view.get_by_role("button", name="Delete", exact=True).click()
    assert tab.view.evaluate("import('/page/overflow.js').then(({ overflow }) => overflow.all())") == []


def test_a_model_that_reads_images_gets_them_scaled_down_and_they_survive_a_reload(visit, tmp_path):
    peer, tab = visit(width=390, height=844)
    expect(tab.view.locator(".welcome")).to_contain_text("It runs at")
    expect(tab.view.get_by_label("Attach an image")).to_have_count(0)
    peer.vision_elements = 1
    tab.view.reload()
    Image.new("RGB", (2560, 640), "red").save(tmp_path / "wide.png")
    (tmp_path / "notes.png").write_text("no image")
    with tab.view.expect_file_chooser() as chooser:
        tab.view.get_by_label("Attach an image").press("Enter")
    chooser.value.set_files([tmp_path / "notes.png", tmp_path / "wide.png"])
    expect(tab.view.get_by_label("Remove image 1")).to_be_visible()
    expect(tab.view.get_by_role("alert")).to_have_text("notes.png is no image that this browser can read.")
    say(tab, "What is it?")
    tab.view.reload()
    expect(tab.view.locator(".turn.user canvas")).to_have_attribute("width", "1280")
    assert tab.cut_off() == []
    say(tab, "Sure?")
    first, _, second = (each["content"] for each in peer.chats[-1]["messages"])
    assert (first[1], second) == ({"type": "text", "text": "What is it?"}, "Sure?")
    sent = Image.open(
        io.BytesIO(base64.b64decode(first[0]["image_url"]["url"].removeprefix("data:image/jpeg;base64,")))
    )
    assert sent.size == (1280, 320) and sent.getpixel((9, 9)) == pytest.approx((255, 0, 0), abs=3)


def test_markup_in_answers_and_in_the_names_of_sites_and_models_stays_text(visit):
    peer, tab = visit([f"{MARKUP}{index}" for index in range(3)], MARKUP.replace("/", " "))
    verbatim = [
        "<script>document.title='taken'</script>",
        "a <img src=/page/icon.svg onerror=alert(1)> <a href=https://stranger.invalid>b</a> <style>*{}</style>",
        "[a](javascript:alert(1)) [b](JaVa&#9;Script:alert(1)) [c](data:text/html,x) [d](//stranger.invalid) [e](/)",
        "<javascript:alert(1)> ![f](/page/icon.svg) ![g](data:image/png,x)",
        "<svg onload=alert(1)><iframe srcdoc=x>",
    ]
    image = "![secret](https://stranger.invalid/leak.png)"
    text = "\n\n".join([*verbatim, image, f"```{MARKUP}\n{MARKUP}\n```"])
    peer.answer = [{"reasoning_content": verbatim[0]}, {"content": text}]
    answer = say(tab, MARKUP)
    expect(tab.view.locator(".turn.user")).to_have_text(MARKUP)
    expect(answer.locator("> .markdown > p")).to_have_text([*verbatim, "image: secret"])
    expect(answer.locator(".code span, .code pre")).to_have_text([MARKUP] * 2)
    links = answer.locator("a").evaluate_all("(all) => all.map((each) => [each.href, each.rel])")
    assert links == [["https://stranger.invalid/leak.png", "noopener noreferrer"]]
    peer.answer = [{"content": ">" * 20_000}]
    expect(say(tab, "Nest")).to_contain_text(">" * 19_000)
    for view in VIEWS:
        tab.show(view, unfolded=True)
        expect(tab.view.locator("body")).to_contain_text(peer.model if view != "Mesh" else peer.sites[1] + " ")
        assert tab.view.locator("main :is(img, script, iframe, style, b b, [onerror], [onload])").count() == 0
    assert tab.view.title() == "Isthmus"


@pytest.mark.parametrize(("width", "height", "long"), [(1440, 900, True), (390, 844, True), (390, 844, False)])
@pytest.mark.in_ci(rows=2)
def test_nothing_is_cut_off_in_any_view(visit, width, height, long):
    names = ([f"{letter * 62}{index}" for index, letter in enumerate("wmx")], f"owner/{'Model' * 30}") if long else ()
    peer, tab = visit(*names, width=width, height=height)
    peer.answer = [{"reasoning_content": "w" * 300}, {"content": f"{ANSWER}\n{'w' * 300}\n```\n{'w' * 300}\n```"}]
    say(tab, "w" * 300)
    assert tab.cut_off() == []
    field = tab.view.get_by_label("Message").bounding_box()
    assert field["y"] + field["height"] < height
    expect(tab.view.locator(".picker span")).to_have_text(peer.model.rpartition("/")[2])
    if not long:
        assert tab.view.locator("header.top").bounding_box()["height"] < 80
        assert "lab, seen from frankfurt" in tab.text("header.top")
    for panel in ("System prompt", *(("Chats", "Ring") if width == 390 else ())):
        tab.view.get_by_role("button", name=panel).click()
        assert tab.cut_off() == [], panel
    for view in VIEWS[1:]:
        tab.show(view)
        if view == "Models":
            tab.view.get_by_label("Name of a model").fill(peer.model[:2])
            tab.view.get_by_role("button", name="Check the fit").click()
            expect(tab.view.locator("#start .shard")).to_have_count(3)
            expect(tab.view.locator("#held tbody tr")).to_have_count(1)
        elif view == "Mesh":
            expect(tab.view.locator(".land")).to_be_visible()
        elif view == "Activity":
            expect(tab.view.locator("#usage table")).to_have_count(3)
            tab.view.locator(".requests").get_by_role("button").click()
        tab.show(view, unfolded=True)
        assert tab.cut_off() == [], view
    # The measurement does notice a line that is too long.
    line = tab.view.locator("#connect pre").first
    line.evaluate("(line) => { line.style.whiteSpace = 'pre'; line.append('w'.repeat(300)) }")
    assert tab.cut_off() != []


def test_a_slow_answer_has_a_steady_rate_and_each_site_its_progress(visit):
    peer, tab = visit()
    tab.view.clock.set_fixed_time(2e9)
    tab.view.reload()
    tab.show("Models")
    figures = tab.view.locator("p.figures")
    peer.count(2, 7, running=0)
    expect(figures).to_have_text("Idle")
    for second in range(1, 10):  # a token every four seconds
        peer.count(2 + second, 7 + second // 4)
        peer.publish("here", {"site": peer.sites[0], "state": f"second {second}"})
        expect(tab.view.get_by_role("status").first).to_have_text(f"second {second}")
        assert figures.inner_text().startswith("0.25 tokens/s" if second >= 4 else "Waiting for a token")

    for second, words in ((2, "5.0 of 20.0 GiB, 512 MiB/s, 30 s left"), (4, "6.0 of 20.0 GiB, 512 MiB/s, 28 s left")):
        tab.view.clock.set_fixed_time(2e9 + second)
        peer.jobs[1] |= peer.loading(second * GIB // 2)
        peer.publish("jobs", peer.jobs)
        expect(tab.view.locator("#jobs .progress li").filter(has_text="london receiving")).to_contain_text(words)
    expect(tab.view.locator("#jobs")).to_contain_text("no plan is left after the loss of virginia")


def test_usage_shows_tokens_by_user_and_device_time_by_site(visit):
    _, tab = visit()
    tab.view.get_by_role("link", name="Activity").click()
    used, given = (tab.view.locator("#usage table").nth(index).locator("td") for index in (0, 1))
    expect(used).to_have_text(["2026-01-02", "<b>sam</b>", "2", "30", "400"])
    expect(given.nth(2)).to_have_text("2.5 h")
    expect(given.nth(4)).to_have_text("1.50")
    expect(tab.view.locator("#usage table").nth(2).locator("td")).to_have_text(["2026-01-02", "1.50", "3750.00"])


def ring(name, state, *workers, why=""):
    """A ring of a job's document, whose `workers` have 32 layers each."""
    reported = "ready" if state == "ready" else "offline"
    listed = [{"device": at, "start": 32 * i, "end": 32 * i + 32, "state": reported} for i, at in enumerate(workers)]
    return {"id": name, "state": state, "why": why, "workers": listed, "follows_load": False}


def test_chat_and_mesh_show_every_ring_and_standby_and_an_unmet_goal_is_not_green(visit):
    peer, tab = visit()
    one, two, three = (f"{site}/gpu0" for site in peer.sites)
    rings = [ring("1", "ready", "virginia/gpu1", "london/gpu1"), ring("2", "ready", one, two, three)]
    rings.append(ring("3", "missing", "oslo/gpu0", why="it waits for memory"))
    standby = {"ring": "1", "state": "ready", "why": "", "worker": ring("", "ready", "london/gpu2")["workers"][0]}
    unmet = {"cause": "goal", "found": "misses its goal: survive=site is unmet"}
    observed = {"condition": "degraded", "rings": rings, "standbys": [standby], "shortfalls": [unmet]}
    peer.publish("jobs", [peer.jobs[0] | observed])
    expect(tab.view.locator(".notice")).to_contain_text("It misses its goal")
    expect(tab.view.locator(".welcome")).to_contain_text("virginia, london and frankfurt")
    say(tab, "Hi")
    expect(tab.view.locator("#ring .ring").filter(has_text="gave this answer")).to_contain_text("Ring 2")
    for view, place in (("Chat", "#ring"), ("Mesh", "#mesh"), ("Models", "#jobs")):
        tab.show(view)
        expect(tab.view.locator(f"{place} .ring .state")).to_have_text(["ready", "ready", "missing"])
        expect(tab.view.locator(f"{place} .standby")).to_contain_text("Standby on london/gpu2")
        assert "it waits for memory" in tab.text(place) and tab.cut_off() == []
        expect(tab.view.locator(".hop")).to_have_count(4 if view == "Mesh" else 0)  # the rings share one of five
    expect(tab.view.locator(".job header .state:not(.good)")).to_have_text("degraded")


def test_a_page_whose_peer_is_gone_promises_nothing_and_says_how_old_it_is(browser):
    with ScriptedPeer() as peer:
        peer.publish("jobs", [peer.jobs[0] | {"state": "recovering"}])
        tab = Tab(browser, peer.address)
        expect(tab.view.locator(".notice")).to_contain_text("Messages wait")
        tab.is_peer_gone = True
    with contextlib.closing(tab):
        expect(tab.view.locator(".notice")).to_have_text(re.compile("no message can be sent"))
        tab.view.get_by_label("Message").fill("Hi")
        tab.view.keyboard.press("Enter")
        expect(tab.view.get_by_role("button", name="Send")).to_be_disabled()
        expect(tab.view.get_by_label("Message")).to_have_value("Hi")
        tab.show("Mesh")
        expect(tab.view.locator(".stale")).to_contain_text(re.compile(r"is from [1-9][\d.]* s ago"))
        expect(tab.view.locator(".sites .state")).to_have_text(["unknown"] * 3)
        assert "online" not in tab.text("#mesh")


def test_a_forecast_follows_the_mesh_and_forgets_a_site_that_is_gone(visit):
    peer, tab = visit()
    tab.show("Mesh")
    losses = tab.view.locator("#losses")
    forecast = losses.locator("[aria-live]")

    def lose(*sites):
        peer.publish("members", {site: "dead" if site in sites else "alive" for site in peer.sites})
        expect(losses.get_by_role("group").get_by_role("button")).to_have_count(4 - len(sites))

    losses.get_by_role("button", name="london").click()
    expect(forecast).to_contain_text("forecast 1 without london")
    peer.publish("jobs", [peer.jobs[0] | {"epoch": 2}])
    expect(forecast).to_contain_text("forecast 2 without london")
    losses.get_by_role("button", name="virginia").click()
    expect(forecast).to_contain_text("forecast 3 without london and virginia")
    lose("london")
    expect(forecast).to_contain_text("forecast 4 without virginia")
    lose("london", "virginia")
    expect(forecast).to_be_empty()
    lose()
    expect(losses.get_by_role("button", pressed=True)).to_have_count(0)
    expect(forecast).to_be_empty()


def test_each_chat_has_its_own_answer_to_wait_for_and_to_stop(visit):
    peer, tab = visit()
    message, footer = tab.view.get_by_label("Message"), tab.view.locator(".turn.assistant small")
    peer.may_end.clear()
    for question in ("First", "Second"):
        tab.view.get_by_role("button", name="New chat").click()
        message.press("Escape")
        message.fill(question)
        message.press("Enter")
        expect(tab.view.locator(".turn.user")).to_have_text(question)
        expect(tab.view.locator(".markdown")).to_have_text("Hello.")
    message.press("Escape")
    expect(footer).to_contain_text("stopped")
    tab.view.get_by_role("button", name="First", exact=True).click()
    expect(tab.view.get_by_role("button", name="Stop")).to_be_visible()
    expect(tab.view.locator("#ring .total")).to_be_visible()
    peer.may_end.set()
    expect(tab.view.get_by_role("button", name="Retry")).to_be_visible()
    expect(footer).not_to_contain_text("stopped")


#: The boxes of the lines that an element's text takes.
LINES = """(each) => {
  const range = new Range();
  range.selectNodeContents(each);
  return [...range.getClientRects()].filter((box) => box.width > 0).map((box) => box.toJSON());
}"""


def test_an_answer_keeps_its_sources_its_direction_and_the_words_of_its_table(visit):
    peer, tab = visit(width=390, height=844)
    arabic, words = "مرحبا بالعالم", ("Internationalisation", "Interoperability", "Maintainability", "Responsiveness")
    sources = ["[1]: https://example.com/paper", "[2]: javascript:alert(1)", "[^3]: Wikipedia"]
    table = ["|".join(words), "|".join("-" * 4), "|".join(words)]
    blocks = ["See [1].", f"`pip` {arabic}", f"- {arabic}", f"> {arabic}", "\n".join(table), "\n".join(sources)]
    peer.answer = [{"content": "\n\n".join(blocks)}]
    answer = say(tab, f"{arabic}\n{'Hello ' * 5}")
    expect(answer.locator(".verbatim")).to_have_text(sources)
    assert [each.get_attribute("href") for each in answer.locator("a").all()] == ["https://example.com/paper"] * 2
    shown = answer.locator(".markdown > *, code").evaluate_all("(all) => all.map((each) => each.matches(':dir(rtl)'))")
    assert shown == [False, True, False, True, True, *[False] * 4]
    first, *_, second = tab.view.locator(".turn.user .verbatim").evaluate(LINES)
    assert first["left"] > second["left"] and first["right"] == pytest.approx(second["right"], abs=1)
    assert [len(cell.evaluate(LINES)) for cell in answer.locator("th, td").all()] == [1] * 8
    assert tab.view.get_by_role("log").evaluate("(log) => log.scrollWidth === log.clientWidth")


def test_a_colour_of_the_requests_means_one_thing(visit):
    _, tab = visit()
    tab.show("Activity")
    tab.view.locator(".requests").get_by_role("button").click()
    expect(tab.view.locator(".waterfall i")).to_have_count(6)
    colours = "(all) => all.map((each) => getComputedStyle(each).backgroundColor)"
    key, parts = (set(tab.view.locator(f"{place} i").evaluate_all(colours)) for place in (".key", ".waterfall"))
    assert (len(key), len(parts), key & parts) == (3, 2, set())


def test_a_site_keeps_its_colour_when_others_join(visit):
    peer, tab = visit()
    tab.show("Mesh")
    dots, colours = (
        tab.view.locator(".sites .dot"),
        "(all) => all.map((each) => getComputedStyle(each).backgroundColor)",
    )
    expect(dots).to_have_count(3)
    before = dots.evaluate_all(colours)
    peer.publish("members", dict.fromkeys((*"abcde", *peer.sites), "alive"))
    expect(dots).to_have_count(8)
    after = dots.evaluate_all(colours)
    assert after[5:] == before and len(set(after)) == 8
    tab.show("Models")
    expect(tab.view.locator(".job .shard")).to_have_count(6)
    assert tab.view.locator(".job .shard").evaluate_all(colours) == before * 2


def test_the_focus_outlasts_a_button_that_goes_or_waits(visit):
    _, tab = visit()
    view = tab.view
    say(tab, "First")
    view.get_by_label("Delete the chat First").press("Enter")
    view.get_by_role("button", name="Delete", exact=True).press("Enter")
    expect(view.locator("#conversations li")).to_have_count(0)
    expect(view.get_by_role("button", name="New chat")).to_be_focused()
    tab.show("Mesh")
    view.get_by_role("button", name="Rank all").press("Enter")
    view.locator("#losses td").get_by_role("button").press("Enter")
    expect(view.get_by_role("heading", name="What if")).to_be_focused()
    pause = view.get_by_role("button", name="Pause")
    view.route("**/page/pause", lambda route: None)  # no answer comes
    pause.press("Enter")
    expect(pause).to_be_disabled()
    view.evaluate("new Promise((drawn) => requestAnimationFrame(() => requestAnimationFrame(drawn)))")
    expect(pause).to_be_focused()
    tab.show("Activity")
    view.get_by_label("Replay").press("Home")
    view.get_by_role("button", name="Now").press("Enter")
    expect(view.get_by_label("Replay")).to_be_focused()


def test_a_job_of_a_named_service_shows_its_revision(visit):
    peer, tab = visit()
    jobs = [*peer.jobs, peer.job("d1b2c3d4e5f6", peer.model, "cancelled")]
    named = [job | {"service": MARKUP, "revision": 4 - index} for index, job in enumerate(jobs)]
    peer.publish("jobs", [*named, peer.job("e1b2c3d4e5f6", "plain", "ready", service="", revision=0)])
    tab.show("Models")
    expect(tab.view.locator("#jobs .revision")).to_have_text([f"{MARKUP}, revision {each}" for each in (4, 3, 2, 1)])
    expect(tab.view.locator(".job header").filter(has_text="plain")).to_have_text(re.compile(r"^plain\s*ready"))
