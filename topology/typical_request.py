"""The request by which plans are compared: its lengths, and the sites where such requests enter the mesh."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from topology.errors import TopologyError

#: The lengths of a request if nothing is known of a job's requests.
PROMPT_TOKENS: Final = 512
ANSWER_TOKENS: Final = 128
#: Only so many sites count as entries, those with the most requests. Each adds a path to every plan's trip.
_MAX_ENTRIES: Final = 8


class RequestSample(NamedTuple):
    """One request, or `weight` equal ones. `prompt_tokens` leaves out the `cached_tokens` before them."""

    #: Where it entered the mesh; empty for the job's owner.
    site: str
    prompt_tokens: float
    answer_tokens: float
    cached_tokens: float = 0.0
    weight: float = 1.0


@dataclass(frozen=True, slots=True)
class TypicalRequest:
    """The mean request of a job, whose time the planner minimises by default.

    Attributes:
        prompt_tokens: The tokens that are prefilled. Those that the prefix cache has do not count.
        answer_tokens: The tokens that are decoded.
        cached_tokens: The tokens before the prompt that the prefix cache has. All later tokens attend to them.
        entries: Each site where requests enter, with its share of them. Without any they enter at the submitting site.

    Raises:
        TopologyError: A length or a share is impossible.

    Example:
        from topology import TypicalRequest

        agent = TypicalRequest(prompt_tokens=4000, answer_tokens=200, entries=(("syd", 1.0),))
    """

    prompt_tokens: int = PROMPT_TOKENS
    answer_tokens: int = ANSWER_TOKENS
    cached_tokens: int = 0
    entries: tuple[tuple[str, float], ...] = ()

    def __post_init__(self) -> None:
        if not (self.prompt_tokens >= 1 and self.answer_tokens >= 1 and self.cached_tokens >= 0):
            raise TopologyError("a typical request has at least one token of prompt and one of answer")
        object.__setattr__(self, "entries", tuple((site, share) for site, share in self.entries))
        if not all(0 < share < math.inf for _, share in self.entries):
            raise TopologyError("each site where requests enter needs a share above 0")

    @property
    def text_tokens(self) -> int:
        """The positions that the request takes in the KV caches at its end."""
        return self.cached_tokens + self.prompt_tokens + self.answer_tokens


DEFAULT_REQUEST: Final = TypicalRequest()


def answer_depth(typical: TypicalRequest, longest: int) -> float:
    """The positions before the middle of a request's answer; 0 if its text has more than the `longest` allowed."""
    return typical.text_tokens - typical.answer_tokens / 2 if typical.text_tokens <= longest else 0.0


def mean_request(samples: Iterable[RequestSample]) -> TypicalRequest:
    """The typical request of these samples, or the default one if there are none.

    A request's time is nearly linear in its lengths, so the time of the mean request is the mean time.
    """
    counted = [sample for sample in samples if sample.weight > 0]
    if not counted:
        return DEFAULT_REQUEST
    total = math.fsum(sample.weight for sample in counted)
    by_site = defaultdict[str, float](float)
    for sample in counted:
        by_site[sample.site] += sample.weight
    entries = sorted(by_site.items(), key=lambda entry: (-entry[1], entry[0]))[:_MAX_ENTRIES]
    listed = math.fsum(weight for _, weight in entries)
    return TypicalRequest(
        prompt_tokens=max(round(math.fsum(sample.prompt_tokens * sample.weight for sample in counted) / total), 1),
        answer_tokens=max(round(math.fsum(sample.answer_tokens * sample.weight for sample in counted) / total), 1),
        cached_tokens=round(math.fsum(sample.cached_tokens * sample.weight for sample in counted) / total),
        entries=tuple((site, weight / listed) for site, weight in entries),
    )
