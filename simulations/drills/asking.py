"""How the drills on a `TypedFleet` ask a model: by OpenAI's API at a site's own port, with no key and no retry."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from http import HTTPStatus
from http.client import HTTPException
from itertools import takewhile
from typing import Final

import mesh
from mesh.protocol.values import JobStatus
from simulations.drills.record import DrillRecord
from simulations.nat.typed import TypedFleet
from simulations.processes import POLL_S, DrillError
from simulations.rig.answers import Answer
from simulations.rig.prompts import COUNTING

#: The deadlines of a wait, and of an answer's next token.
WAIT_S, ANSWER_S = 120.0, 180.0
#: A whole answer has `ANSWER_S`, and this much more for each token that it asks for.
TOKEN_S: Final = 0.5
#: An answer is under way once it has so many characters.
UNDER_WAY: Final = 8


def complete(fleet: TypedFleet, site: str, model: str, answer: Answer, tokens: int) -> Answer:
    """Stream a completion into `answer`, whose tokens are its characters. An error is recorded there."""
    body = {"model": model, "prompt": COUNTING, "max_tokens": tokens, "temperature": 0, "stream": True}
    deadline = time.monotonic() + ANSWER_S
    final_deadline = deadline + TOKEN_S * tokens
    answer.site = site
    try:
        with fleet.post(site, "/v1/completions", body) as response:
            if response.status != HTTPStatus.OK:
                answer.error = f"{response.status} {response.read().decode()}"
            lines = takewhile(lambda line: time.monotonic() < deadline, response)  # keep-alives may go on for ever
            for event in (json.loads(line[5:]) for line in lines if line.startswith(b"data: {")):
                answer.error = str(event.get("error", answer.error))
                text = "".join(choice["text"] for choice in event.get("choices", ()))
                answer.arrivals += [time.time()] * len(text)
                answer.tokens += map(ord, text)
                if text:
                    deadline = min(time.monotonic() + ANSWER_S, final_deadline)
            if time.monotonic() >= deadline:
                answer.error = answer.error or "the answer did not end in time"
    except (OSError, HTTPException) as error:
        answer.error = repr(error)
    return answer


@contextlib.contextmanager
def in_mid_answers(record: DrillRecord, ask: Callable[[Answer], object], answers: Sequence[Answer]) -> Iterator[None]:
    """Run the block once all `answers` are under way, and then wait for the rest of them.

    The block does the record's last fault, whose time is set anew.
    """
    record.answers += answers
    with ThreadPoolExecutor(len(answers)) as threads:
        asking = [threads.submit(ask, answer) for answer in answers]
        for answer, future in zip(answers, asking, strict=True):
            while len(answer.tokens) < UNDER_WAY and not future.done():
                time.sleep(POLL_S / 10)
        record.faults[-1] = replace(record.faults[-1], at_s=record.now_s())
        yield
        for future in asking:
            future.result()


def ready_job(name: str = "") -> JobStatus:
    """The status of the job of this name, or of the mesh's only job, once it is ready. Call it at a site."""
    with mesh.Mesh() as client:
        (job,) = [each for each in client.jobs() if not name or name in each.names]
        return client.job(job.id).wait(WAIT_S).refresh()


def topology() -> mesh.Snapshot:
    """The mesh as a site sees it. Call it at that site."""
    with mesh.Mesh() as client:
        return client.topology()


def expect(holds: object, otherwise: str) -> None:
    """Raise DrillError unless something `holds`."""
    if not holds:
        raise DrillError(otherwise)


def until(holds: Callable[[], object], what: str) -> None:
    """Wait until something `holds`. Raises DrillError after `WAIT_S`."""
    deadline = time.monotonic() + WAIT_S
    while not holds():
        expect(time.monotonic() < deadline, f"waited {WAIT_S:g} s in vain until {what}")
        time.sleep(1.0)
