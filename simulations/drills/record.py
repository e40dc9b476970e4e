"""The observations of one drill run, and what is derived from them: failed checks, stall, time line. No I/O."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

from mesh.protocol.values import JobStatus
from simulations.drills.drill import Drill, Role
from topology.plan import Plan

#: A wait that is this many times the usual one gets its own line in the time line.
STALLED = 4.0
#: On slow links a longer pause means that weights have travelled during it.
WITHOUT_TRANSFER_S = 15.0


class DrillEvent(NamedTuple):
    """An entry of a drill's time line. `at_s` is Unix time."""

    at_s: float
    who: str
    what: str


@dataclass(slots=True)
class ObservedRequest:
    """One request as its client saw it: its tokens, their arrival times, and the expected tokens."""

    expected: Sequence[int]
    tokens: list[int] = field(default_factory=list)
    arrivals: list[float] = field(default_factory=list)
    text: str = ""
    error: str = ""
    #: Whether the client cancelled the request.
    broken_off: bool = False
    #: The end time and the `timings` of each pass around the ring.
    turns: list[tuple[float, Mapping[str, Any]]] = field(default_factory=list)
    #: How many tokens of the prompt came from the prefix cache.
    cached_tokens: int = 0

    def gaps(self, since_s: float) -> list[tuple[float, int]]:
        """(seconds, index of the later token) of every gap between two tokens that ended after `since_s`."""
        pairs = enumerate(pairwise(self.arrivals), 1)
        return [(later - earlier, number) for number, (earlier, later) in pairs if later > since_s]

    @property
    def fault(self) -> str:
        """How the tokens differ from the expected ones, or the request's error; empty if all is well."""
        pairs = zip(self.tokens, self.expected, strict=False)
        differing = next((i for i, (token, expected) in enumerate(pairs) if token != expected), None)
        if differing is not None:
            return f"token {differing} is {self.tokens[differing]}, not {self.expected[differing]}"
        if len(self.tokens) > len(self.expected) or (len(self.tokens) < len(self.expected) and not self.broken_off):
            why = f": {self.error}" if self.error else ""
            return f"{len(self.tokens)} tokens of {len(self.expected)} came{why}"
        return self.error


@dataclass(slots=True)
class DrillRecord:
    """The record of one run of a drill."""

    drill: Drill
    cast: Mapping[Role, str]
    plan: Plan
    epoch: int
    answers: list[ObservedRequest] = field(default_factory=list)
    #: The events of the drill, the job and the peers, in any order.
    events: list[DrillEvent] = field(default_factory=list)
    #: The Unix time of the first step.
    struck_s: float = 0.0
    plan_after: Plan | None = None
    epoch_after: int = 0
    owner_after: str = ""
    state: str = ""
    #: The job's own recovery reports, as `mesh explain` shows them.
    recoveries: tuple[Mapping[str, Any], ...] = ()
    #: The errors of steps that failed.
    problems: list[str] = field(default_factory=list)

    def ended(self, status: JobStatus) -> None:
        """Record the job's final status."""
        self.plan_after, self.epoch_after, self.state = status.plan, status.epoch, status.state
        self.owner_after, self.recoveries = status.owner, status.recoveries

    @property
    def victims(self) -> frozenset[str]:
        """The sites that the drill's faults are applied to."""
        return frozenset(self.cast[role] for role in self.drill.harmed)

    @property
    def stall_s(self) -> float:
        """The longest wait for a token, in seconds, after the drill's first fault."""
        return max((gap for answer in self.answers for gap, _ in answer.gaps(self.struck_s)), default=0.0)

    @property
    def _slowest(self) -> ObservedRequest:
        """The request that had the longest wait for a token."""
        return max(self.answers, key=lambda answer: max(answer.gaps(self.struck_s), default=(0.0, 0)))

    @property
    def usual_s(self) -> float:
        """The median wait for a token before the drill's first fault. Draft tokens that arrive together do not
        count.
        """
        before = [
            later - earlier
            for answer in self.answers
            for earlier, later in pairwise(at for at in answer.arrivals if at <= self.struck_s)
            if later > earlier
        ]
        return statistics.median(before) if before else 0.0

    @property
    def turn_s(self) -> float:
        """The median time of a pass around the ring before the first step, as the stages measured it. Without
        prefill.
        """
        turns = [
            sum(stage[part] for stage in turn["stages"] for part in ("waiting_s", "compute_s", "network_s"))
            + sum(link["seconds"] for link in turn["links"])
            for answer in self.answers
            for at_s, turn in answer.turns[1:]
            if at_s <= self.struck_s
        ]
        return statistics.median(turns) if turns else 0.0

    def counted(self, what: str) -> int:
        """The total of a token counter over all answers: "drafted", "accepted" or "cached"."""
        return sum(turn.get(what, 0) for answer in self.answers for _, turn in answer.turns)

    @property
    def faults(self) -> list[str]:
        """All failed checks, as text; empty if the drill has passed."""
        found = self.problems + [answer.fault for answer in self.answers if answer.fault]
        if not any(
            answer.arrivals and answer.arrivals[0] < self.struck_s < answer.arrivals[-1] for answer in self.answers
        ):
            found.append("no answer was under way when it happened")
        if self.state != "ready":
            found.append(f"the job is {self.state or 'unknown'} at the end, not ready")
        return found + [fault for promise in self.drill.holds if (fault := promise(self))]

    def timeline(self) -> list[DrillEvent]:
        """The drill's events from its first fault on, in order of time.

        An event is added for the token that ended the longest stall, and for similar stalls of other requests.
        """
        found = [event for event in self.events if event.at_s >= self.struck_s]
        like_s = max(STALLED * self.usual_s, self.stall_s / 2)
        for number, answer in enumerate(self.answers, 1):
            gap_s, token = max(answer.gaps(self.struck_s), default=(0.0, 0))
            if gap_s and (gap_s == self.stall_s or gap_s > like_s):
                who = "client" if len(self.answers) == 1 else f"client {number}"
                found.append(
                    DrillEvent(answer.arrivals[token], who, f"token {token + 1}, {gap_s:.2f} s after the last")
                )
        return sorted(found)

    def to_dict(self) -> dict[str, Any]:
        """This run of the drill as JSON. Times are in seconds after its first fault."""
        return {
            "ring": list(self.plan.ring),
            "ring_after": list(self.plan_after.ring) if self.plan_after else None,
            "epochs": [self.epoch, self.epoch_after],
            "tokens": sum(len(answer.tokens) for answer in self.answers),
            "stall_s": round(self.stall_s, 3),
            "usual_s": round(self.usual_s, 4),
            "faults": self.faults,
            "recoveries": list(self.recoveries),
            "token_times_s": [round(at - self.struck_s, 3) for at in self._slowest.arrivals],
            "timeline": [
                {"at_s": round(event.at_s - self.struck_s, 3), "who": event.who, "what": event.what}
                for event in self.timeline()
            ],
        }


def noticed(reported: Mapping[str, Iterable[Mapping[str, Any]]], since_s: float) -> list[DrillEvent]:
    """Merge the peers' `mesh events`, given by site. Each event is attributed to the peer that reported it first."""
    first: dict[str, DrillEvent] = {}
    for site, events in reported.items():
        for event in events:
            at_s, what = float(event["at"]), f"{event['who']} {event['text']}"
            if event["text"].startswith("recovered: "):
                continue  # the job's own report, which `DrillRecord.recoveries` has
            kind = what.partition(": ")[0]  # only the job's owner adds a reason
            if at_s >= since_s and (kind not in first or at_s < first[kind].at_s):
                first[kind] = DrillEvent(at_s, site, what)
    return list(first.values())


def left(record: DrillRecord) -> str:
    """Check that the job's plan after the drill uses none of the lost sites. Returns the problem, or ""."""
    still = record.victims & set(record.plan_after.sites if record.plan_after else ())
    return f"the job still uses {', '.join(sorted(still))}" if still else ""


def stayed(record: DrillRecord) -> str:
    """Check that the job was not redeployed during the drill. Returns the problem, or ""."""
    times = record.epoch_after - record.epoch
    return f"the job was deployed {times} times more, though nothing was lost" if times else ""


def waited_for_no_weights(record: DrillRecord) -> str:
    """Check that no pause was as long as a transfer of weights. Returns the problem, or ""."""
    is_long = record.stall_s > WITHOUT_TRANSFER_S
    return f"an answer waited {record.stall_s:.0f} s, as if weights had to travel first" if is_long else ""


def mirrored(record: DrillRecord) -> str:
    """Check that a standby had mirrored the lost stage: fewer positions were recomputed than one stage's share."""
    if not record.recoveries:
        return "the job tells of no recovery"
    replayed, cached = record.recoveries[0]["replayed"], record.recoveries[0]["cached"]
    followed = replayed < (replayed + cached) / len(record.plan.stages)
    return "" if followed else f"{replayed} positions were computed again, as if no standby had followed"
