"""Keep-alives for an answer that is not streamed: white space before its JSON (RFC 8259, section 2).

The status has to go first, so they begin late, just before common proxies give up. Interim responses (102) would leave
it open, but Python's `http.client` takes one for the answer.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import trio
from pydantic_core import to_json
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from mesh.daemon.http.errors import Describe, described
from mesh.daemon.http.events import UNBUFFERED
from mesh.daemon.http.middleware import AuthenticatedRequest, Handler

#: The silence before the first keep-alive, and between later ones.
FIRST_S, EVERY_S = 25.0, 5.0
_BODY: Final = "http.response.body"


class SlowAnswer:
    """An ASGI application that sends the JSON response which `make` returns, and keep-alives until then.

    It raises what `make` raises. After a keep-alive it first sends the error as `describe` formats it, and
    leaves the body unfinished, so that the client sees a failure in spite of the status.
    """

    def __init__(self, make: Callable[[], Awaitable[ASGIApp]], describe: Describe) -> None:
        self._make, self._describe = make, describe
        self._begun = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one request."""
        made: ASGIApp | Exception
        is_made = trio.Event()
        async with trio.open_nursery() as nursery:
            if scope["http_version"] == "1.1":  # in 1.0 a late error would pass for a whole answer
                nursery.start_soon(self._keep_alive, send, is_made)
            try:
                made = await self._make()
            except Exception as error:
                made = error
            is_made.set()
        if isinstance(made, Exception):
            if self._begun:
                body = to_json(self._describe(made))
                await send({"type": _BODY, "body": body, "more_body": True})
            raise made

        async def send_rest(message: Message) -> None:
            if message["type"] == _BODY or not self._begun:
                await send(message)

        await made(scope, receive, send_rest)

    async def _keep_alive(self, send: Send, is_made: trio.Event) -> None:
        while True:
            with trio.move_on_after(EVERY_S if self._begun else FIRST_S):
                await is_made.wait()
                return
            if not self._begun:
                self._begun = True
                headers = [(b"content-type", b"application/json"), *UNBUFFERED]
                await send({"type": "http.response.start", "status": 200, "headers": headers})
            await send({"type": _BODY, "body": b" ", "more_body": True})  # Ollama's client parses each line


def kept_alive(handler: Handler, describe: Describe = described) -> Handler:
    """Give keep-alives to a handler that always answers with one JSON document."""

    async def handle(call: AuthenticatedRequest) -> ASGIApp:
        return SlowAnswer(partial(handler, call), describe)

    return handle
