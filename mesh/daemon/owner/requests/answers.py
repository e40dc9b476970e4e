"""Answers the questions of one server: see `mesh.daemon.serving.asks`."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping

import trio

from mesh.daemon.jobs.quotas import Meter
from mesh.daemon.serving.messages import Ask, Charge, Failure, Grow, MayHold
from mesh.errors import MeshError, QuotaExceeded


class Answers:
    """Charges the owner's `meter`, and has `decide` answer the questions that take time."""

    def __init__(self, meter: Meter, decide: Callable[[Grow | MayHold], Awaitable[bool]]) -> None:
        #: The answer to each open question that has one, by its key.
        self.given: dict[str, Failure | bool] = {}
        self.on_change: Callable[[], None] = lambda: None
        self._meter = meter
        self._decide = decide
        #: Each open question, with the scope in which it is being decided.
        self._open: dict[str, tuple[Ask, trio.CancelScope]] = {}
        #: The last charges that have ended. A report that was overtaken may still tell their use.
        self._ended: dict[str, Charge] = {}
        self._send, self._undecided = trio.open_memory_channel[str](math.inf)

    def take(self, asks: Mapping[str, Ask], used: Mapping[str, int]) -> None:
        """Follow a report: `asks` are all open questions, and `used` the tokens that former charges have used."""
        for key in [key for key in self._open if key not in asks]:
            self._close(key)
        for key, tokens in used.items():
            if (charge := self._ended.pop(key, None)) is not None:
                self._meter.spend(charge.user, tokens, trio.current_time(), used=True)
        for key in [key for key in asks if key not in self._open]:
            self._open[key] = (ask := asks[key]), trio.CancelScope()
            if isinstance(ask, Grow | MayHold):
                self._send.send_nowait(key)
            else:
                self.given[key] = self._charge(ask) if isinstance(ask, Charge) else True
                self.on_change()

    def _charge(self, charge: Charge) -> Failure | bool:
        now = trio.current_time()
        try:
            self._meter.begin(charge.user, now)
        except QuotaExceeded as error:
            return Failure.of(error)
        try:
            self._meter.spend(charge.user, charge.tokens, now)
        except QuotaExceeded as error:
            self._meter.end(charge.user, now)
            return Failure.of(error)
        return True

    def _close(self, key: str) -> None:
        ask, scope = self._open.pop(key)
        scope.cancel()
        if self.given.pop(key, None) is True and isinstance(ask, Charge):
            self._meter.spend(ask.user, -ask.tokens, trio.current_time(), used=True)
            self._meter.end(ask.user, trio.current_time())
        if isinstance(ask, Charge):
            self._ended[key] = ask
            if len(self._ended) > 1024:
                del self._ended[next(iter(self._ended))]

    async def run(self) -> None:
        """Decide the questions that take time. Runs until cancelled."""
        async with trio.open_nursery() as nursery:
            async for key in self._undecided:
                ask, scope = self._open.get(key, (None, None))
                if isinstance(ask, Grow | MayHold) and scope is not None:
                    nursery.start_soon(self._answer, key, ask, scope)

    async def _answer(self, key: str, ask: Grow | MayHold, scope: trio.CancelScope) -> None:
        answer: Failure | bool
        with scope:
            try:
                answer = await self._decide(ask)
            except MeshError as error:
                answer = Failure.of(error)
            if not scope.cancel_called:
                self.given[key] = answer
                self.on_change()
