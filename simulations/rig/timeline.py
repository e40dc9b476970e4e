"""Plays a timeline of faults in real time."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Protocol

import trio

from mesh.errors import MeshError
from simulations.rig.faults import described
from topology.scenario import TimedFault


class Injector(Protocol):
    """Does faults to running sites. Both methods block, may run in several threads at once, and raise MeshError."""

    def begin(self, fault: TimedFault) -> None:
        """Inject a fault."""

    def end(self, fault: TimedFault) -> None:
        """Undo a fault that has begun."""


async def play_timeline(
    faults: Iterable[TimedFault], injector: Injector, *, note: Callable[[str], None], on_error: Callable[[str], None]
) -> None:
    """Begin each fault `at_s` from now, and end it `for_s` later. Returns once only endless faults are left.

    `note` is told what is about to be done, and `on_error` why something could not be done.
    """
    zero_s = trio.current_time()

    async def apply(action: Callable[[TimedFault], None], fault: TimedFault, at_s: float, words: str) -> None:
        await trio.sleep_until(zero_s + at_s)
        note(words)
        try:
            await trio.to_thread.run_sync(action, fault, abandon_on_cancel=True)
        except MeshError as error:
            on_error(str(error))

    async def play(fault: TimedFault) -> None:
        beginning, end = described(fault)
        await apply(injector.begin, fault, fault.at_s, beginning)
        if fault.for_s < math.inf:
            await apply(injector.end, fault, fault.at_s + fault.for_s, end)

    async with trio.open_nursery() as nursery:
        for fault in faults:
            nursery.start_soon(play, fault)
