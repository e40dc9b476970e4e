"""The order and the times of a load's requests, for simulated and for real clients.

A *conversation* has the load's `turns`, and a request without further turns is a conversation of one. A turn's prompt
is the prompt before it, that prompt's answer, and `turn_tokens` new ones. Each answer is followed by a break.

A stream is one client: it asks again after a failure, and begins a new conversation after its last turn. A conversation
that began at the load's rate ends at its first failure. No turn begins after the end of the timeline.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from simulations.rehearsal.observations import ObservedRequest
from topology.scenario import ScenarioLoad

#: How long a stream waits after a failed request.
RETRY_S: Final = 1.0

#: Sends the turn with this index, and returns whether it got the right answer.
AskTurn = Callable[[int], Awaitable[bool]]


def begun_turn(load: ScenarioLoad, turn: int, now_s: float) -> ObservedRequest:
    """The record of a turn that begins now."""
    repeated_tokens = load.prompt_tokens_at(turn - 1) if turn else 0
    return ObservedRequest(load.job, now_s, prompt_tokens=load.prompt_tokens_at(turn), repeated_tokens=repeated_tokens)


async def send_conversations(load: ScenarioLoad, begin: Callable[[], AskTurn], left_s: Callable[[], float]) -> None:
    """Send a load until its last answer. `begin` opens a conversation, and `left_s` is the rest of the timeline."""

    async def goes_on_after(seconds: float) -> bool:
        if left_s() <= seconds:
            return False
        if seconds:
            await trio.sleep(seconds)
        return left_s() > 0

    async def converse() -> None:
        ask = begin()
        for turn in range(load.turns):
            if (turn and not await goes_on_after(load.break_s)) or not await ask(turn):
                return

    async def stream() -> None:
        ask, turn, wait_s = begin(), 0, 0.0
        while await goes_on_after(wait_s):
            has_answer = await ask(turn)
            wait_s = load.break_s if has_answer else RETRY_S
            turn = (turn + has_answer) % load.turns
            if not turn:
                ask = begin()

    async with trio.open_nursery() as nursery:
        for _ in range(load.streams):
            nursery.start_soon(stream)
        if load.requests_per_s:
            nursery.start_soon(converse)
            while await goes_on_after(1 / load.requests_per_s):
                nursery.start_soon(converse)
