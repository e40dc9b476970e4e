"""Writes an HTTP response. One task sends all of it, and handlers only tell that task what to send.

A response has *begun* once its status is sent, which cannot be taken back. A *keep-alive* is a part of the body that
adds nothing to the answer. Clients and proxies give up on a connection without any, commonly after 60 s.

1. The status and the headers go once, and first. Texts follow whole, in the order in which they were written. A task
   that is cancelled cannot tear one, because it does not send.
2. A response begins with its answer, and at the latest `STREAM_BEGINS_S` after its request was accepted, or without a
   stream `WHOLE_BEGINS_S`. Until then an error has its own status, by which clients decide whether to try again.
3. From then on, keep-alives fill every silence, whatever the request waits for. A stream has those of its `Framing`.
   Any other answer has spaces before its JSON (RFC 8259, section 2). Interim responses (102) would leave the status
   open, but Python's `http.client` takes one for the answer.
4. A later error is a stream's last event. Without a stream it is the body, and that stays unfinished, because clients
   take any whole body with status 200 for an answer. Only HTTP/1.1 shows them that, so only it gets the spaces.
5. Clients drop an unfinished body, and repeat their request. That repeat gets no spaces, so that its error has a
   status and is read (`mesh.daemon.http.late_errors`).

For example, a streamed chat names a model that has to wait for memory. If its user's quota is spent, it gets 429 at
once. Otherwise it gets 200 after 5 s, and a keep-alive each second. If the wait times out, the last event says so.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import Final

import trio
from pydantic_core import to_json
from starlette.responses import Response
from starlette.types import Send

from mesh.daemon.http.errors import Describe, failure
from mesh.daemon.http.events import Framing

REQUEST_ID: Final = "x-request-id"
STREAM_BEGINS_S: Final = 5.0
WHOLE_BEGINS_S: Final = 25.0
#: The longest silence of a response that has begun. By that of a stream a client notices a lost peer.
_STREAM_BEAT_S: Final = 1.0
_WHOLE_BEAT_S: Final = 5.0
#: How long a client may take to read an error. Its request holds no slot any more, so nothing else limits it.
_ERROR_S: Final = 20.0
#: With more unsent bytes than this, `write` waits for the client.
_MAX_UNSENT_BYTES: Final = 64 << 10
_UNBUFFERED: Final = (
    (b"cache-control", b"no-cache, no-store"),
    (b"x-accel-buffering", b"no"),  # otherwise nginx buffers the response
)


class ResponseWriter:
    """The only user of one request's ASGI `send`. Several tasks may call it, while `run` is running.

    `describe` formats errors outside a stream. Unless it `may_pad`, only a stream gets keep-alives. Every response
    has `request_id` in its headers.
    """

    def __init__(self, send: Send, describe: Describe, *, may_pad: bool, request_id: str = "") -> None:
        self.request_id = request_id
        #: What the request waits for, as keep-alives tell it.
        self.waiting_for = ""
        self._send = send
        self._describe = describe
        self._may_pad = may_pad
        self._framing: Framing | None = None
        #: The response, if it was complete before it had to begin.
        self._whole: Response | None = None
        self._unsent = bytearray()
        self._has_begun = False
        self._is_provisional = False
        self._is_complete = False
        self._is_cut_short = False
        #: When the last bytes and the last event were sent; at first, when the request was accepted.
        self._sent_at = math.inf
        self._event_at = math.inf
        self._changed = trio.lowlevel.ParkingLot()
        self._has_room = trio.lowlevel.ParkingLot()
        self._all_sent = trio.Event()

    async def run(self, answer: Callable[[], Awaitable[None]]) -> None:
        """Send what `answer` writes, or the error that it raises. It calls `finish`, unless its client has gone."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_all)
            try:
                await answer()
            except Exception as error:
                with trio.move_on_after(_ERROR_S):
                    await self._fail(error)
            nursery.cancel_scope.cancel()

    def accept(self) -> None:
        """Start the time within which the response begins: the request is authenticated, and has arrived whole."""
        self._sent_at = self._event_at = trio.current_time()
        self._changed.unpark_all()

    def stream(self, framing: Framing) -> None:
        """Make the response a stream. Call this before any wait."""
        self._framing = framing
        self._changed.unpark_all()

    def keep_status_open(self) -> None:
        """Send no spaces, so that an error outside a stream has its status however late. Call this before `accept`."""
        self._may_pad = False

    @property
    def is_padded(self) -> bool:
        """Whether the response has begun, and is no stream."""
        return self._has_begun and not self.is_stream

    @property
    def is_stream(self) -> bool:
        """Whether `stream` was called."""
        return self._framing is not None

    async def write(self, text: str, *, is_provisional: bool = False) -> None:
        """Add whole events to the stream. Waits only for a client that reads too slowly.

        While the last text `is_provisional`, a refusal may still come, so the response begins only when it must.
        """
        if text:
            self._unsent += text.encode()
            self._event_at = trio.current_time()
        self._is_provisional = is_provisional
        if self._unsent:
            self._changed.unpark_all()
        while len(self._unsent) > _MAX_UNSENT_BYTES:
            await self._has_room.park()

    async def finish(self, response: Response | None = None) -> None:
        """End the stream, or answer with a JSON `response`. Returns when all is sent."""
        if response is None:
            assert self._framing is not None, "only a stream ends without a response"
            self._unsent += self._framing.end.encode()
        elif self._has_begun:
            self._unsent += response.body
            self._unsent += b"\n"
        else:
            self._whole = response
        self._is_complete = True
        self._changed.unpark_all()
        await self._all_sent.wait()

    async def _fail(self, error: Exception) -> None:
        if self._is_complete:  # the caller was revoked while the answer's end was being sent
            return
        if not self._has_begun and not self._has_events:
            await self.finish(failure(error, self._describe))
        elif self._framing is not None:
            self._unsent += self._framing.event(self._framing.error(error), "").encode()
            await self.finish()
        else:
            self._is_cut_short = True
            await self.finish(Response(to_json(self._describe(error))))

    @property
    def _has_events(self) -> bool:
        return bool(self._unsent) and (self._has_begun or not self._is_provisional)

    @property
    def _keep_alive_at(self) -> float:
        if self._framing is not None:
            return self._sent_at + (_STREAM_BEAT_S if self._has_begun else STREAM_BEGINS_S)
        if self._may_pad:
            return self._sent_at + (_WHOLE_BEAT_S if self._has_begun else WHOLE_BEGINS_S)
        return math.inf

    def _keep_alive(self) -> str:
        framing = self._framing
        if framing is None:
            return " "  # no line break, since Ollama's client parses each line
        if framing.empty_event is not None and trio.current_time() >= self._event_at + framing.empty_event_s:
            self._event_at = trio.current_time()
            return framing.event(framing.empty_event(), "")
        return framing.idle(self.waiting_for)

    async def _wait_until_due(self) -> None:
        while not (self._is_complete or self._has_events) and trio.current_time() < self._keep_alive_at:
            with trio.move_on_at(self._keep_alive_at):
                await self._changed.park()

    async def _send_all(self) -> None:
        await self._wait_until_due()
        self._has_begun = True
        if (whole := self._whole) is not None:
            await self._begin(whole.status_code, whole.raw_headers)
            await self._send({"type": "http.response.body", "body": whole.body})
        else:
            await self._send_in_parts()
        self._all_sent.set()

    async def _begin(self, status: int, headers: list[tuple[bytes, bytes]]) -> None:
        headers = [*headers, (REQUEST_ID.encode(), self.request_id.encode())]
        await self._send({"type": "http.response.start", "status": status, "headers": headers})

    async def _send_in_parts(self) -> None:
        if not (self._unsent or self._is_complete):
            self._unsent += self._keep_alive().encode()  # now, so that a stream's opening event precedes any error
        content_type = "application/json" if self._framing is None else self._framing.content_type
        await self._begin(200, [(b"content-type", content_type.encode()), *_UNBUFFERED])
        while self._unsent or not self._is_complete:
            body = bytes(self._unsent) or self._keep_alive().encode()
            self._unsent.clear()
            self._has_room.unpark_all()
            await self._send({"type": "http.response.body", "body": body, "more_body": True})
            self._sent_at = trio.current_time()
            await self._wait_until_due()
        if not self._is_cut_short:
            await self._send({"type": "http.response.body", "body": b"", "more_body": False})
