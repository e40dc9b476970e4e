"""The event stream for open web pages: documents by topic, built once for all pages, and only while one is open.

A page gets a topic's whole document when it has changed. So a slow reader skips versions but always ends up with the
latest one, and little is queued for it.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import trio

from mesh.daemon.http.errors import described
from mesh.daemon.http.events import Framing, server_sent
from mesh.daemon.http.writer import ResponseWriter

#: How often a page gets updates.
PERIOD_S = 1.0
#: The share of a core that building one topic's documents may take. In a large mesh they are built less often.
SHARE = 0.003
_FRAMING = Framing(server_sent, described, idle=lambda _: ": as before\n\n")


class _Version(NamedTuple):
    number: int
    text: str
    until: float
    took_s: float = 0.0


class Feed:
    """Streams changed documents to open pages. `topics` maps each topic to a function that returns its JSON
    document.
    """

    def __init__(
        self,
        topics: Mapping[str, Callable[[], Any]],
        clock: Callable[[], float] = time.perf_counter,
        cpu_clock: Callable[[], float] = time.thread_time,
    ) -> None:
        self._topics = topics
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._versions: dict[str, _Version] = {}

    def news(self, seen: dict[str, int]) -> str:
        """Server-sent events for the topics that changed since `seen`, a dict of versions by topic that is updated."""
        found = []
        for topic in self._topics:
            version = self._present(topic)
            if seen.get(topic) != version.number:
                seen[topic] = version.number
                found.append(f"event: {topic}\ndata: {version.text}\n\n")
        return "".join(found)

    def _present(self, topic: str) -> _Version:
        began = self._clock()
        former = self._versions.get(topic, _Version(0, "", -math.inf))
        if began < former.until:
            return former
        cpu_s = self._cpu_clock()
        text = json.dumps(self._topics[topic](), separators=(",", ":"))
        took_s = self._cpu_clock() - cpu_s
        # A little less than the period, so that a page that polls on time gets a fresh version. One slow build, with
        # an import or a garbage collection in it, is not to freeze the topic.
        until = began + max(0.9 * PERIOD_S, min(took_s, former.took_s) / SHARE)
        self._versions[topic] = _Version(former.number + (text != former.text), text, until, took_s)
        return self._versions[topic]

    async def stream(self, writer: ResponseWriter) -> None:
        """Stream updates for as long as the page is open."""
        writer.stream(_FRAMING)
        seen: dict[str, int] = {}
        while True:
            await writer.write(self.news(seen))
            await trio.sleep(PERIOD_S)
