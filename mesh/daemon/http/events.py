"""The events of streamed responses: their formats and their ids. Pure.

An event's id holds the response's id, and for each choice the number of its events so far and a checksum of what they
said: `RESPONSE:4-1c291ca3.7-0e8b7be4`. A client that repeats the request with the last id in `Last-Event-ID` gets the
remaining events, also from another peer (HTML standard, 9.2.4). That peer may have to compute the answer again, and
rounding may then change a token. The checksum shows this before the client gets the rest of another text.
"""

from __future__ import annotations

import re
import secrets
import zlib
from collections.abc import Callable
from typing import Any, NamedTuple

from pydantic_core import to_json

from mesh.errors import RequestError

LAST_EVENT_ID = "last-event-id"
_POSITION = r"[0-9]{1,9}-[0-9a-f]{8}"
_EVENT_ID = re.compile(rf"([0-9a-f]{{24}}):({_POSITION}(?:\.{_POSITION})*)")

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
    #: Where `idle` gives no event: makes one that adds nothing to the answer, for clients whose timeout counts only
    #: events. It is sent after `empty_event_s` without another.
    empty_event: Callable[[], Event] | None = None
    empty_event_s: float = 0.0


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
        self._positions = found[2].split(".") if found else [_position(0, 0)] * choices
        if (last_event_id and not found) or len(self._positions) != choices:
            raise RequestError(
                f"Last-Event-ID {last_event_id!r:.80} is none of a response to this request: leave it out"
            )
        self._response_id = response_id
        self._read = [int(position.partition("-")[0]) for position in self._positions]
        self._sent = [0] * choices
        self._checksums = [0] * choices

    def note(self, index: int, content: str) -> None:
        """Add to a choice's checksum what its next events say, without what differs by chance, such as times."""
        self._checksums[index] = zlib.crc32(content.encode(errors="surrogatepass"), self._checksums[index])

    def next(self, index: int) -> str:
        """Return the id for a choice's next server-sent event; empty if the resuming client has that event already.

        Raises RequestError if the choice has not said so far what that client has.
        """
        self._sent[index] += 1
        if self._sent[index] < self._read[index]:
            return ""
        position = _position(self._sent[index], self._checksums[index])
        if self._sent[index] == self._read[index]:
            if position != self._positions[index]:
                raise _differs()
            return ""
        self._positions[index] = position
        return f"{self._response_id}:{'.'.join(self._positions)}"

    def end(self, index: int) -> None:
        """Note that a choice has no further event. Raises RequestError if the resuming client has more."""
        if self._sent[index] < self._read[index]:
            raise _differs()


def _position(events: int, checksum: int) -> str:
    return f"{events}-{checksum:08x}"


def _differs() -> RequestError:
    return RequestError("this answer now begins differently from what you have: ask again without Last-Event-ID")
