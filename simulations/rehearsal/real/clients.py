"""The client that sends one load of a scenario, from a process at the load's site."""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

import trio

import mesh
from mesh.client import aio
from simulations.drills import record
from simulations.drills.play import Question, ask
from simulations.drills.prompts import COUNTING, diary
from simulations.rehearsal.child import Channel
from simulations.rehearsal.conversations import AskTurn, begun_turn, send_conversations
from simulations.rehearsal.observations import ObservedRequest
from simulations.wide_area import enter
from topology.scenario import ScenarioLoad

#: How long the requests that are open at the end of the timeline may take.
LAST_ANSWERS_S: Final = 180.0
#: A line of `diary` has at least so many tokens.
_LINE_TOKENS: Final = 8


class Entry(NamedTuple):
    """How a client reaches its site's peer. `space` is its network namespace, or empty on loopback."""

    address: str
    token: str | None
    space: str


def send_load(
    conductor: Channel, load: ScenarioLoad, number: int, entry: Entry, duration_s: float
) -> list[ObservedRequest]:
    """Send a load for `duration_s`, and compare each answer with an undisturbed one. Raises that one's MeshError.

    The conductor first sends the job's id. It is told the seconds that the devices computed for each token of the
    undisturbed answer but the first, and then sends the Unix time of the start.
    """
    if entry.space:
        enter(entry.space)
    job_id = conductor.receive()
    with mesh.Mesh(entry.address, token=entry.token) as client:
        job = client.job(job_id)
        questions, computed_s = _undisturbed(job, load, duration_s)
    conductor.send(computed_s)
    sender = _Sender(load, questions, zero_s=conductor.receive())
    trio.run(sender.run, entry, job_id, duration_s)
    return [replace(request, load=number) for request in sender.requests]


def _undisturbed(job: mesh.Job, load: ScenarioLoad, duration_s: float) -> tuple[list[Question], list[float]]:
    """Ask a conversation's turns without breaks. Also returns the seconds of computing in its first answer's tokens."""
    text = job.tokenize(diary(max(load.prompt_tokens, load.turn_tokens) // _LINE_TOKENS) + COUNTING)
    prompt = text[-load.prompt_tokens :]
    questions: list[Question] = []
    computed_s: list[float] = []
    while len(questions) < load.turns and len(questions) * load.break_s <= duration_s:
        with job.stream(prompt, max_tokens=load.answer_tokens, ignore_eos=True, draft="off", timings=True) as stream:
            passes = [chunk.timings for chunk in stream if chunk.timings]
        if not questions:
            computed_s = [sum(stage["compute_s"] for stage in timings["stages"]) for timings in passes[1:]]
        questions.append(Question(prompt, load.answer_tokens, stream.generation.token_ids))
        prompt = [*prompt, *stream.generation.token_ids, *text[len(text) - load.turn_tokens :]]
    return questions, computed_s


class _Sender:
    def __init__(self, load: ScenarioLoad, questions: Sequence[Question], zero_s: float) -> None:
        self.requests: list[ObservedRequest] = []
        self._load = load
        self._questions = questions
        self._zero_s = zero_s

    async def run(self, entry: Entry, job_id: str, duration_s: float) -> None:
        async with aio.Mesh(entry.address, token=entry.token) as client:
            job = await client.job(job_id)

            def begin() -> AskTurn:
                # All conversations have one text, but each has its own user, so that none finds another's prefix.
                return partial(self._ask, job, secrets.token_hex(8))

            with trio.move_on_after(duration_s + LAST_ANSWERS_S):
                await send_conversations(self._load, begin, lambda: duration_s - self._now_s())

    async def _ask(self, job: aio.Job, user: str, turn: int) -> bool:
        request = begun_turn(self._load, turn, self._now_s())
        self.requests.append(request)
        answer = record.ObservedRequest(self._questions[turn].expected)
        try:
            # Counting would accept far more draft tokens than prose does.
            await ask(job, self._questions[turn], answer, user=user, draft="off")
            request.ended_s = self._now_s()
        finally:
            request.tokens_s = [at_s - self._zero_s for at_s in answer.arrivals]
            request.error, request.cached_tokens = answer.fault, answer.cached_tokens
        return not request.error

    def _now_s(self) -> float:
        return time.time() - self._zero_s
