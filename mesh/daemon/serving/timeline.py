"""When things happened to one request, and where its time went: by stage, by link, and in recoveries."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Final

import trio
from msgspec import Meta

from mesh.common.codec import decode
from mesh.protocol.limits import MAX_TOKENS

#: The upper bound for a duration that another site reports: longer than any pass through a ring.
_MAX_S: Final = 1e6
Seconds = Annotated[float, Meta(ge=0, le=_MAX_S)]
#: The maximum number of a request's pauses that are listed individually. Further ones count only in the totals.
MAX_PAUSES: Final = 8
_COUNTED: Final = ("drafted", "accepted", "cached", "prefilled")


@dataclass
class Timeline:
    """The timing measurements of one request, in seconds of trio's clock.

    `ring` names rank 0 of each stage of the current plan, in order.
    """

    started: float = field(default_factory=trio.current_time)
    ring: Sequence[str] = ()
    first: float | None = None
    last: float | None = None
    longest_gap_s: float = 0.0
    #: How long after the start the longest gap began.
    gap_after_s: float = 0.0
    #: How long the request was queued before the ring admitted it.
    queued_s: float = 0.0
    turns: int = 0
    #: The model's compute time in the last pass, summed over stages.
    computed_s: float = 0.0
    code_rms: float = 0.0
    code_worst: float = 0.0
    #: Tokens `drafted`, those of them `accepted`, and tokens of the prompt that were `cached` or `prefilled`.
    counted: Counter[str] = field(default_factory=Counter)
    #: The passes that verified draft tokens, and the tokens for which every draft was wrong.
    drafts: int = 0
    missed: int = 0
    #: By rank 0 of the stage: the seconds spent waiting, in the model, and in collectives.
    stages: dict[str, list[float]] = field(default_factory=dict)
    #: Seconds on the way from one stage's rank 0 to the next one's.
    links: dict[tuple[str, str], float] = field(default_factory=dict)
    #: For each recovery: when the last token before it came, from the start, the gap to the next token, and why.
    pauses: list[tuple[float, float, str]] = field(default_factory=list)
    #: The cause of the pause under way.
    paused_by: str | None = None
    _held_s: float = 0.0

    def token(self, now: float) -> float:
        """Record the arrival of a token, after `add`. Returns its time, less what it waited in its worker's batch."""
        before = self.started if self.last is None else self.last
        now, self._held_s = max(before, now - self._held_s), 0.0
        if self.paused_by is not None and len(self.pauses) < MAX_PAUSES:
            self.pauses.append((before - self.started, now - before, self.paused_by))
        self.paused_by = None
        if self.first is None:
            self.first = now
        elif now - before > self.longest_gap_s:
            self.longest_gap_s, self.gap_after_s = now - before, before - self.started
        self.last = now
        return now

    def lost(self, cause: str) -> None:
        """Record that the ring has failed, so that the gap until the next token counts as a recovery pause."""
        self.paused_by = self.paused_by or cause

    def add(self, timings: bytes) -> dict[str, Any]:
        """Add the workers' measurements of one pass: msgpack of `mesh.protocol.worker.TokenEvent.timings`.

        Returns them labelled as in `Timeline.summary`; empty for a further token of the same pass, and for malformed
        data.
        """
        try:
            measured = decode(timings) if timings else {}
            self._held_s = _seconds(measured.get("held_s", 0.0))
            following = (*self.ring[1:], *self.ring[:1])
            stages = dict(zip(self.ring, map(_spent, measured.get("stages", ())), strict=False))
            links = dict(zip(zip(self.ring, following, strict=True), map(_seconds, measured["links"]), strict=False))
            rms, worst = (_seconds(measured.get(name, 0.0)) for name in ("code_rms", "code_worst"))
            counted = {name: _count(measured[name]) for name in _COUNTED if name in measured}
        except ValueError, TypeError, KeyError, AttributeError, OverflowError:
            return {}
        self.turns += 1
        self.computed_s = sum(compute_s for _, compute_s, _ in stages.values())
        for name, spent in stages.items():
            self.stages[name] = [a + b for a, b in zip(self.stages.get(name, [0.0] * 3), spent, strict=True)]
        for ends, seconds in links.items():
            self.links[ends] = self.links.get(ends, 0.0) + seconds
        self.code_rms, self.code_worst = max(self.code_rms, rms), max(self.code_worst, worst)
        self.counted.update(counted)
        self.drafts += counted.get("drafted", 0) > 0
        self.missed += bool(measured.get("rejected"))
        return {**_named(stages, links), **counted}

    def summary(self, tokens: int) -> dict[str, Any]:
        """Summarise the request's timings for its client: time to first token, decode speed, and time by stage and
        link.

        `mesh.protocol.values.Generation.timings` describes the keys.
        """
        first, last = self.first or self.started, self.last or self.started
        decode_s = last - first
        waited_s, compute_s, network_s = (sum(each[index] for each in self.stages.values()) for index in range(3))
        return {
            "first_token_s": first - self.started,
            "total_s": last - self.started,
            "decode_tokens_per_s": (tokens - 1) / decode_s if tokens > 1 and decode_s > 0 else 0.0,
            "longest_gap_s": self.longest_gap_s,
            "queued_s": self.queued_s,
            "compute_s": compute_s,
            "network_s": network_s,
            "waiting_s": waited_s + sum(self.links.values()),
            **_named(self.stages, self.links),
            "turns": self.turns,
            **({"drafts": self.drafts} if self.drafts else {}),
            "pauses": [dict(zip(("after_s", "seconds", "cause"), pause, strict=True)) for pause in self.pauses],
            **({"code_rms": self.code_rms, "code_worst": self.code_worst} if self.code_rms else {}),
            **self.counted,
        }


def _seconds(value: Any) -> float:
    """Validate a duration that another site reported. Raises ValueError or TypeError."""
    if not 0 <= value <= _MAX_S:
        raise ValueError(f"{value} s")
    return float(value)


def _count(value: Any) -> int:
    """Bound a number of tokens that another site reported, so that sums of them fit into a message."""
    return min(max(0, int(value)), MAX_TOKENS)


def _spent(stage: Any) -> list[float]:
    waited_s, compute_s, network_s = map(_seconds, stage[:3])
    return [waited_s, compute_s, network_s]


def _named(stages: dict[str, list[float]], links: dict[tuple[str, str], float]) -> dict[str, Any]:
    names = ("waiting_s", "compute_s", "network_s")
    return {
        "stages": [{"device": name, **dict(zip(names, spent, strict=True))} for name, spent in stages.items()],
        "links": [{"from": source, "to": target, "seconds": value} for (source, target), value in links.items()],
    }
