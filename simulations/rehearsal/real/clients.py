"""The client that sends one load of a scenario, from a process at the load's site."""

from __future__ import annotations

import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from typing import Any, Final, NamedTuple

import trio

import mesh
from mesh.client import aio
from simulations.processes import POLL_S, DrillError
from simulations.rehearsal.child import Channel
from simulations.rehearsal.conversations import AskTurn, begun_turn, send_conversations
from simulations.rehearsal.observations import ObservedRequest
from simulations.rehearsal.real.watching import Watcher
from simulations.rig.answers import Answer, Question, ask
from simulations.rig.prompts import COUNTING, diary
from simulations.wide_area import enter
from topology.scenario import ScenarioLoad

#: How long the requests that are open at the end of the timeline may take.
LAST_ANSWERS_S: Final = 180.0
#: A line of `diary` has at least so many tokens.
_LINE_TOKENS: Final = 8


class Entry(NamedTuple):
    """How a client reaches its site's peer. `space` is its network namespace, or empty for that of its parent."""

    address: str
    token: str | None
    space: str = ""


class Manner(NamedTuple):
    """How a client asks: the text with which its prompts end, and options of `Job.stream`."""

    ending: str = COUNTING
    #: Counting would accept far more draft tokens than prose does.
    options: Mapping[str, Any] = {"draft": "off"}


class Cue(Enum):
    """What a conductor may tell a client while its load runs."""

    #: Send a message once an answer is under way, or a request has failed.
    AWAIT_ANSWER = auto()
    #: Begin no further request.
    STOP = auto()


@contextlib.asynccontextmanager
async def loads_running(clients: Sequence[Channel], watcher: Watcher) -> AsyncIterator[trio.Nursery]:
    """Start the loads of `clients`, and the watcher. After the block, wait for the last answers, and add them to the
    watcher's observations. The nursery's tasks go on until then.
    """
    for client in clients:
        client.send(watcher.zero_s)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watcher.run)
        yield nursery
        for client in clients:
            await trio.lowlevel.wait_readable(client.fileno())
        nursery.cancel_scope.cancel()
    seen = watcher.observations
    seen.ended_s = time.time() - watcher.zero_s
    seen.members.sort()
    requests = (replace(each, load=number) for number, client in enumerate(clients) for each in client.receive())
    seen.requests = sorted(requests, key=lambda request: request.began_s)


def send_load(
    conductor: Channel, load: ScenarioLoad, entry: Entry, duration_s: float, manner: Manner
) -> list[ObservedRequest]:
    """Send a load for `duration_s`, and compare each answer with an undisturbed one. Raises that one's MeshError.

    The conductor first sends the job's id. It is told the first question, and the seconds that the devices computed
    for each token of its undisturbed answer but the first. Then `loads_running` sends the Unix time of the start.
    """
    if entry.space:
        enter(entry.space)
    job_id = conductor.receive()
    with mesh.Mesh(entry.address, token=entry.token) as client:
        job = client.job(job_id)
        questions, computed_s = _undisturbed(job, load, duration_s, manner.ending)
    conductor.send((questions[0], computed_s))
    sender = _Sender(load, questions, manner.options, duration_s, zero_s=conductor.receive())
    trio.run(sender.run, conductor, entry, job_id)
    return sender.requests


def _undisturbed(
    job: mesh.Job, load: ScenarioLoad, duration_s: float, ending: str
) -> tuple[list[Question], list[float]]:
    """Ask a conversation's turns without breaks. Also returns the seconds of computing in its first answer's tokens."""
    text = job.tokenize(diary(max(load.prompt_tokens, load.turn_tokens) // _LINE_TOKENS) + ending)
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
    def __init__(
        self,
        load: ScenarioLoad,
        questions: Sequence[Question],
        options: Mapping[str, Any],
        duration_s: float,
        zero_s: float,
    ) -> None:
        self.requests: list[ObservedRequest] = []
        self._load = load
        self._questions = questions
        self._options = options
        self._duration_s = duration_s
        self._zero_s = zero_s
        self._answers: list[Answer] = []

    async def run(self, conductor: Channel, entry: Entry, job_id: str) -> None:
        async with aio.Mesh(entry.address, token=entry.token) as client:
            job = await client.job(job_id)

            def begin() -> AskTurn:
                # All conversations have one text, but each has its own user, so that none finds another's prefix.
                return partial(self._ask, job, secrets.token_hex(8))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._take_cues, conductor)
                with trio.move_on_after(self._duration_s + LAST_ANSWERS_S):
                    await send_conversations(self._load, begin, lambda: self._duration_s - self._now_s())
                nursery.cancel_scope.cancel()

    async def _take_cues(self, conductor: Channel) -> None:
        with contextlib.suppress(DrillError):  # the conductor has ended, and this process is about to
            while True:
                await trio.lowlevel.wait_readable(conductor.fileno())
                if conductor.receive() is Cue.STOP:
                    break
                while not any(answer.is_under_way or answer.error for answer in self._answers):  # noqa: ASYNC110
                    await trio.sleep(POLL_S / 20)
                conductor.send(None)
        self._duration_s = 0.0

    async def _ask(self, job: aio.Job, user: str, turn: int) -> bool:
        request = begun_turn(self._load, turn, self._now_s())
        self.requests.append(request)
        self._answers.append(answer := Answer(self._questions[turn].expected))
        try:
            await ask(job, self._questions[turn], answer, user=user, **self._options)
            request.ended_s = self._now_s()
        finally:
            request.tokens_s = [at_s - self._zero_s for at_s in answer.arrivals]
            request.error, request.cached_tokens = answer.fault, answer.cached_tokens
        return not request.error

    def _now_s(self) -> float:
        return time.time() - self._zero_s
