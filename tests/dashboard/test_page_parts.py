"""What the page is told: by topic, when it changed, at a bounded cost; and its files, which load nothing foreign."""

import json

import httpx
from starlette.applications import Starlette
from starlette.routing import Route

from mesh.daemon.dashboard.feed import PERIOD_S, SHARE, Feed
from mesh.daemon.dashboard.files import StaticFiles
from mesh.daemon.dashboard.journal import Journal, Seen


class Clock:
    def __init__(self):
        self.now_s = 100.0

    def __call__(self):
        return self.now_s


def told(text):
    """The documents by topic of a piece of the stream."""
    events = [event.split("\n") for event in text.split("\n\n") if event]
    return {name.removeprefix("event: "): json.loads(data.removeprefix("data: ")) for name, data in events}


def test_a_page_is_told_everything_once_and_then_what_changes():
    clock, jobs, seen = Clock(), ["a"], {}
    feed = Feed({"jobs": lambda: jobs, "sites": lambda: ["x"]}, clock, clock)
    assert told(feed.news(seen)) == {"jobs": ["a"], "sites": ["x"]}
    clock.now_s += PERIOD_S
    assert feed.news(seen) == ""
    jobs.append("b")
    clock.now_s += PERIOD_S
    assert told(feed.news(seen)) == {"jobs": ["a", "b"]}
    assert told(feed.news({})) == {"jobs": ["a", "b"], "sites": ["x"]}


def test_what_takes_long_to_tell_is_told_less_often_however_many_pages_are_open():
    clock, made = Clock(), []

    def slow():
        clock.now_s += 0.1
        made.append(clock.now_s)
        return len(made)

    feed, began_s = Feed({"links": slow}, clock, clock), clock.now_s
    pages = [{} for _ in range(10)]
    while clock.now_s < began_s + 1000:
        for seen in pages:
            feed.news(seen)
        clock.now_s += PERIOD_S
    assert 0.8 * SHARE < 0.1 * len(made) / 1000 <= 1.2 * SHARE


def test_neither_a_busy_machine_nor_one_slow_build_freezes_a_topic():
    clock, cpu, seen, costs_s = Clock(), Clock(), {}, [0.0, 0.0, 0.2, 0.0]

    def preempted():
        clock.now_s += 0.5
        cpu.now_s += costs_s.pop()
        return len(costs_s)

    feed = Feed({"jobs": preempted}, clock, cpu)
    for left in (3, 2, 1, 0):
        assert told(feed.news(seen)) == {"jobs": left}
        clock.now_s += PERIOD_S


def test_a_recovery_is_told_with_its_reason_and_its_length():
    wall = Clock()
    journal = Journal(wall)
    journal.member("joined", "rome")
    journal.member("updated", "rome")
    journal.jobs({"1": Seen("smol", "ready", 1)})
    journal.jobs({"1": Seen("smol", "recovering", 1, "rome was silent")})
    journal.jobs({"1": Seen("smol", "recovering", 2, "rome was silent")})
    wall.now_s += 0.8
    journal.jobs({"1": Seen("smol", "ready", 2)})
    journal.jobs({})
    assert [(event["who"], event["text"]) for event in journal.events] == [
        ("rome", "joined the mesh"),
        ("smol", "ready"),
        ("smol", "recovering: rome was silent"),
        ("smol", "ready again after 0.8 s"),
        ("smol", "ended"),
    ]


async def test_files_forbid_every_other_host_and_are_sent_once():
    files = StaticFiles()
    app = Starlette(routes=[Route("/", files.serve), Route("/page/{name:path}", files.serve)])
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://peer") as client:
        first = await client.get("/")
        assert first.headers["content-type"].startswith("text/html")
        assert "default-src 'none'" in first.headers["content-security-policy"]
        assert (await client.get("/", headers={"if-none-match": first.headers["etag"]})).status_code == 304
        script = await client.get("/page/vendor/uplot.js")
        assert script.headers["content-type"].startswith("text/javascript")
        assert script.num_bytes_downloaded < len(script.content) / 2
        plain = await client.get("/page/vendor/uplot.js", headers={"accept-encoding": "identity"})
        assert plain.content == script.content and "content-encoding" not in plain.headers
        for wrong in ("nothing.js", "../__init__.py", "vendor/", "..%2f__init__.py"):
            assert (await client.get(f"/page/{wrong}")).status_code == 404
