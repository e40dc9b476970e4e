"""Streamed responses. A response starts with the first event, so that earlier errors still have an HTTP status.

An event's id holds the response's id and the number of events sent for each choice: `RESPONSE:4.7`. A client that
repeats the request with the last id in `Last-Event-ID` gets the remaining events, also from another peer (HTML
standard, 9.2.4).
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import trio
from pydantic_core import to_json
from starlette.types import Send

from mesh.errors import RequestError

LAST_EVENT_ID = "last-event-id"
#: The key of a request's ASGI scope that holds its `EventStream`, so that a revocation can end that with an error.
OPEN_STREAM = "isthmus.stream"
_EVENT_ID = re.compile(r"([0-9a-f]{24}):([0-9]{1,9}(?:\.[0-9]{1,9})*)")
UNBUFFERED = [
    (b"cache-control", b"no-cache"),
    (b"x-accel-buffering", b"no"),  # otherwise nginx buffers the stream
]
#: After this long without an event, the response starts with a keep-alive comment.
_SILENT_S = 5.0
#: The keep-alive interval once the response has started, by which a client sees that its peer is alive.
BEAT_S = 1.0
#: The deadline for sending the headers. A connection gives up on a client that reads nothing before that.
_HEADERS_S = 60.0


#: One event of a stream, before JSON encoding.
Event = dict[str, Any]


class Framing(NamedTuple):
    """The wire format of one API's streams."""

    #: Formats an event with its id, which may be empty.
    event: Callable[[Event, str], str]
    #: Turns an error into an event.
    error: Callable[[Exception], Event]
    #: Formats a keep-alive that says what the request waits for, and that clients ignore.
    idle: Callable[[str], str]
    #: The text that ends the stream.
    end: str = ""
    content_type: str = "text/event-stream; charset=utf-8"


def server_sent(document: Event, event_id: str) -> str:
    """A server-sent event, with `event_id` as its id if that is given. Its `type`, if it has one, is also its name."""
    head = f"id: {event_id}\n" if event_id else ""
    name = f"event: {document['type']}\n" if "type" in document else ""
    return f"{head}{name}data: {to_json(document).decode()}\n\n"


def comment(for_what: str) -> str:
    """A comment between server-sent events, used as a keep-alive.

    No empty line follows it: after an `id`, openai's client takes each empty line for the end of an event, and fails
    because that event has no data.
    """
    return f": waiting for {for_what}\n" if for_what else ": waiting\n"


def response_id_of(last_event_id: str) -> str:
    """Extract the response id from a `Last-Event-ID`, or make a new id if the text is not an event id."""
    found = _EVENT_ID.fullmatch(last_event_id)
    return found[1] if found else secrets.token_hex(12)


class EventIds:
    """Numbers the events of a response, and skips those up to `last_event_id` when a client resumes."""

    def __init__(self, response_id: str, last_event_id: str, choices: int) -> None:
        """Raises RequestError unless `last_event_id` is empty or from a response with this number of `choices`."""
        found = _EVENT_ID.fullmatch(last_event_id)
        self._counts = found[2].split(".") if found else ["0"] * choices
        if (last_event_id and not found) or len(self._counts) != choices:
            raise RequestError(
                f"Last-Event-ID {last_event_id!r:.80} is none of a response to this request: leave it out"
            )
        self._response_id = response_id
        self._read = list(map(int, self._counts))
        self._sent = [0] * choices

    def next(self, index: int) -> str:
        """Return the id for a choice's next server-sent event; empty if the resuming client has that event already."""
        self._sent[index] += 1
        if self._sent[index] <= self._read[index]:
            return ""
        self._counts[index] = str(self._sent[index])
        return f"{self._response_id}:{'.'.join(self._counts)}"


class EventStream:
    """Writes a streamed response to one client. Several tasks may use it."""

    def __init__(self, send: Send, framing: Framing) -> None:
        self.begun = False
        self._headers_sent = trio.Event()
        self._send = send
        self._framing = framing
        #: When the next keep-alive is due.
        self._due_s = trio.current_time() + _SILENT_S

    async def events(self, documents: Iterable[Event]) -> None:
        """Send stream events to the client, without event ids."""
        for document in documents:
            await self.event(document)

    async def event(self, document: Event, event_id: str = "") -> None:
        """Send an event, with `event_id` as its id if that is given."""
        await self._write(self._framing.event(document, event_id))

    async def waiting(self, for_what: str = "") -> None:
        """Send a keep-alive, so that neither the client nor a proxy closes an idle connection."""
        if self.begun or trio.current_time() >= self._due_s:
            await self._write(self._framing.idle(for_what))

    async def beat(self) -> None:
        """Send a keep-alive whenever nothing else was sent for `BEAT_S`, until cancelled."""
        while True:
            await trio.sleep_until(self._due_s)
            if trio.current_time() >= self._due_s:
                await self.waiting()

    async def fail(self, error: Exception) -> None:
        """Finish the response with an error event."""
        await self.event(self._framing.error(error))
        await self.end()

    async def end(self) -> None:
        """Finish the streamed HTTP response."""
        if self._framing.end:
            await self._write(self._framing.end)
        await self._begin()
        await self._send({"type": "http.response.body", "body": b"", "more_body": False})

    async def _write(self, text: str) -> None:
        self._due_s = trio.current_time() + BEAT_S
        await self._begin()
        await self._send({"type": "http.response.body", "body": text.encode(), "more_body": True})

    async def _begin(self) -> None:
        """Return once the status line and the headers are sent, by this task or by another."""
        if not self.begun:
            self.begun = True
            headers = [(b"content-type", self._framing.content_type.encode()), *UNBUFFERED]
            # Shielded, because other tasks go on writing the body when this one is cancelled.
            with trio.fail_after(_HEADERS_S, shield=True):
                await self._send({"type": "http.response.start", "status": 200, "headers": headers})
            self._headers_sent.set()
        elif not self._headers_sent.is_set():
            await self._headers_sent.wait()
