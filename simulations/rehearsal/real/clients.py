"""The client that sends one load of a scenario, from a process at the load's site."""

from __future__ import annotations

import math
import secrets
import time
from dataclasses import replace
from typing import Final, NamedTuple

import trio

import mesh
from mesh.client import aio
from simulations.drills import record
from simulations.drills.play import Question, ask
from simulations.drills.prompts import COUNTING, diary
from simulations.rehearsal.child import Channel
from simulations.rehearsal.observations import ObservedRequest
from simulations.wide_area import enter
from topology.scenario import ScenarioLoad

#: How long a stream waits after a request that failed.
RETRY_S: Final = 1.0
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
        prompt = job.tokenize(diary(load.prompt_tokens // _LINE_TOKENS) + COUNTING)[-load.prompt_tokens :]
        with job.stream(prompt, max_tokens=load.answer_tokens, ignore_eos=True, draft="off", timings=True) as stream:
            passes = [chunk.timings for chunk in stream if chunk.timings]
        undisturbed = stream.generation
    conductor.send([sum(stage["compute_s"] for stage in timings["stages"]) for timings in passes[1:]])
    sender = _Sender(load, Question(prompt, load.answer_tokens, undisturbed.token_ids), zero_s=conductor.receive())
    trio.run(sender.run, entry, job_id, duration_s)
    return [replace(request, load=number) for request in sender.requests]


class _Sender:
    def __init__(self, load: ScenarioLoad, question: Question, zero_s: float) -> None:
        self.requests: list[ObservedRequest] = []
        self._load = load
        self._question = question
        self._zero_s = zero_s

    async def run(self, entry: Entry, job_id: str, duration_s: float) -> None:
        async with aio.Mesh(entry.address, token=entry.token) as client:
            job = await client.job(job_id)
            with trio.move_on_after(duration_s + LAST_ANSWERS_S):
                async with trio.open_nursery() as nursery:
                    for _ in range(self._load.streams):
                        nursery.start_soon(self._stream, job, duration_s)
                    for number in range(math.ceil(round(duration_s * self._load.requests_per_s, 6))):
                        await trio.sleep(max(0.0, number / self._load.requests_per_s - self._now_s()))
                        nursery.start_soon(self._request, job)

    async def _stream(self, job: aio.Job, duration_s: float) -> None:
        while self._now_s() < duration_s:
            if (await self._request(job)).error:
                await trio.sleep(RETRY_S)

    async def _request(self, job: aio.Job) -> ObservedRequest:
        request = ObservedRequest(self._load.job, self._now_s(), prompt_tokens=self._load.prompt_tokens)
        self.requests.append(request)
        answer = record.ObservedRequest(self._question.expected)
        try:
            # All requests have one prompt, but each has its own user, so that none finds it in the prefix cache.
            # Counting would accept far more draft tokens than prose does.
            await ask(job, self._question, answer, user=secrets.token_hex(8), draft="off")
            request.ended_s = self._now_s()
        finally:
            request.tokens_s = [at_s - self._zero_s for at_s in answer.arrivals]
            request.error = answer.fault
        return request

    def _now_s(self) -> float:
        return time.time() - self._zero_s
