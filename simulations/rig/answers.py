"""A request to a real job, and its answer beside the expected one."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from mesh.client import aio
from mesh.errors import MeshError
from mesh.protocol.options import Prompt

#: Tokens before a fault: enough for a steady rate, few enough that most of the answer is still to come.
UNDER_WAY: Final = 12
#: A named drill's request has failed if no token arrives for this long.
IDLE_S: Final = 90.0


@dataclass(frozen=True, slots=True)
class Question:
    """The generation request that a drill sends to its job."""

    prompt: Prompt
    max_tokens: int
    #: The tokens of a run without faults.
    expected: Sequence[int] = ()
    #: Whether the answer stops at an end-of-sequence token.
    ends: bool = False


@dataclass(slots=True)
class Answer:
    """One request as its client saw it: the expected tokens, those that came, and their Unix times."""

    expected: Sequence[int]
    tokens: list[int] = field(default_factory=list)
    arrivals: list[float] = field(default_factory=list)
    text: str = ""
    error: str = ""
    #: How many tokens of the prompt came from the prefix cache.
    cached_tokens: int = 0
    began_s: float = field(default_factory=time.time)
    #: The client's site; empty for the job's first owner.
    site: str = ""

    @property
    def is_under_way(self) -> bool:
        """Whether the answer has `UNDER_WAY` tokens, and is at most half done."""
        return UNDER_WAY <= len(self.tokens) <= len(self.expected) // 2

    @property
    def fault(self) -> str:
        """How the tokens differ from the expected ones, or the request's error; empty if all is well."""
        pairs = zip(self.tokens, self.expected, strict=False)
        differing = next((i for i, (token, expected) in enumerate(pairs) if token != expected), None)
        if differing is not None:
            return f"token {differing} is {self.tokens[differing]}, not {self.expected[differing]}"
        if len(self.tokens) != len(self.expected):
            why = f": {self.error}" if self.error else ""
            return f"{len(self.tokens)} tokens of {len(self.expected)} came{why}"
        return self.error


async def ask(
    job: aio.Job, question: Question, answer: Answer, hear: Callable[[str], None] = lambda text: None, **options: Any
) -> None:
    """Stream one request into `answer`, which also gets its error. `options` are those of `Job.stream`."""
    options |= {"max_tokens": question.max_tokens, "ignore_eos": not question.ends}
    try:
        async with job.stream(question.prompt, **options) as stream:
            async for chunk in stream:
                answer.tokens += chunk.token_ids
                answer.arrivals += [time.time()] * len(chunk.token_ids)
                answer.text += chunk.text
                hear(chunk.text)
        answer.cached_tokens = stream.generation.timings.get("cached", 0)
    except MeshError as error:
        answer.error = str(error)
