"""Runs the store process, which stores and transfers a site's weights (`mesh.weights.process`)."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import trio

from mesh.common.codec import convert
from mesh.errors import DeadlineExceeded, ModelError, ModelMissing, WorkerError
from mesh.processes.pipe_calls import Message, PipeCalls
from mesh.processes.requests import ChildRequest
from mesh.weights.calls import BytesSent, ReleaseFetch, StillSending, StoreContents, StoredModel, StoreEvent, StoreNews


class StoreProcess(PipeCalls):
    """The daemon's client for the store process. A call starts the process if it is not running.

    The callback `on_held` receives the store's models and cache usage, `on_sent(site, bytes, seconds)` the throughput
    to a site, and `on_gave(site, bytes)` the total sent to a site once it has disconnected.
    """

    def __init__(
        self,
        command: Sequence[str],
        on_held: Callable[[list[StoredModel], dict[str, int]], None] = lambda rows, cache: None,
        on_sent: Callable[[str, int, float], None] = lambda site, count, seconds: None,
        on_gave: Callable[[str, int], None] = lambda site, count: None,
    ) -> None:
        super().__init__(command, "the store of weights", on_news=self._on_output)
        self._on_held = on_held
        self._on_sent = on_sent
        self._on_gave = on_gave
        #: When the store last reported on weights that it sends for a ring, on trio's clock.
        self.sent_at = -math.inf

    async def call[R](
        self, request: ChildRequest[R], deadline_s: float, on_event: Callable[[StoreEvent], None] = lambda event: None
    ) -> R:
        """Send a request of `mesh.weights.calls`, and return its result. Raises the store's error.

        Cancellation propagates to the store, which also releases a fetch that has already completed. Each report of
        progress renews the deadline.
        """
        try:
            answer = await self.ask(
                request.message(),
                deadline_s,
                lambda event: on_event(convert(event, StoreEvent)),
                lambda number: ReleaseFetch(number).message(),
                renews=True,
            )
        except DeadlineExceeded as error:
            raise WorkerError(str(error)) from None
        if "error" in answer:
            kind = ModelMissing if answer.get("missing") else ModelError
            raise kind(str(answer["error"]), reason=str(answer.get("reason", "")))
        return request.result(answer["ok"])

    def _on_output(self, message: Message) -> None:
        match convert(message, StoreNews):
            case StoreContents(models, cache):
                self._on_held(models, cache)
            case BytesSent(site, count, None):
                self._on_gave(site, count)
            case BytesSent(site, count, float(seconds)):
                self.sent_at = trio.current_time()
                self._on_sent(site, count, seconds)
            case StillSending():
                self.sent_at = trio.current_time()
