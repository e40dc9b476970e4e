"""What was seen while a scenario ran, on simulated or on real peers. Times are seconds on the scenario's timeline."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from mesh.protocol.job_states import JobState
from topology.plan import Plan, Replica

#: The state of a job whose owner is lost or frozen, until a peer has the job again.
OWNERLESS: Final = "without an owner"


@dataclass
class ObservedRequest:
    """One request as its client saw it."""

    job: str
    began_s: float
    #: When each token arrived.
    tokens_s: list[float] = field(default_factory=list)
    #: None if the run ended first.
    ended_s: float | None = None
    #: Why it failed, which includes wrong tokens; empty if it did not.
    error: str = ""
    prompt_tokens: int = 0
    #: How many requests it stands for: itself, and those of skipped time. 1 if it has failed.
    count: int = 1
    #: The index of its load in the scenario.
    load: int = 0
    #: In a conversation: the length of the prompt before, with which this one begins.
    repeated_tokens: int = 0
    #: How many tokens of its prompt came from the prefix cache.
    cached_tokens: int = 0

    @property
    def has_lost_prefix(self) -> bool:
        """Whether the request is a turn for which the text so far had to be computed again, or a part of it."""
        return self.cached_tokens < self.repeated_tokens


class ObservedJob(NamedTuple):
    """A job from `at_s` until its next record."""

    at_s: float
    job: str
    owner: str
    #: One of `mesh.protocol.job_states` or `OWNERLESS`, and the owner's explanation.
    state: str
    detail: str
    plan: Plan | None
    #: The replicas that answer.
    ready_replicas: tuple[Replica, ...] = ()
    #: The standbys that have loaded, as `site/device`.
    ready_standbys: tuple[str, ...] = ()
    #: The sites that receive weights while no ring is ready, and those whose workers load them.
    fetching_at: tuple[str, ...] = ()
    loading_at: tuple[str, ...] = ()
    #: The sites that relay between its stages, or between its owner and its workers.
    relays: tuple[str, ...] = ()

    @property
    def serves(self) -> bool:
        """Whether its owner has a ring that is ready."""
        return self.state == JobState.READY

    @property
    def sites(self) -> set[str]:
        """Its owner, its relays, and every site where its plan holds memory."""
        used = (key.partition("/")[0] for key in (self.plan.memory_bytes if self.plan else ()))
        return {self.owner, *self.relays, *used}


class ObservedMember(NamedTuple):
    """The moment at which the gossip of `observer` came to hold `site` "suspect", "dead", "left" or "alive"."""

    at_s: float
    observer: str
    site: str
    state: str


class ObservedTransfer(NamedTuple):
    """Weights that `target` has received from `source` since the last such record. The hub's name is empty."""

    at_s: float
    source: str
    target: str
    size_bytes: int
    is_spare: bool


class Violation(NamedTuple):
    """A rule that Isthmus should keep in any run, and has broken in a simulated one.

    Attributes:
        check: The name of the invariant.
        at_s: When it was noticed, in seconds of the timeline.
        what: What happened.
    """

    check: str
    at_s: float
    what: str


@dataclass
class Observations:
    """Everything that a report is made from. Each list is in the order of time, and `jobs` has every job at time 0."""

    requests: list[ObservedRequest] = field(default_factory=list)
    jobs: list[ObservedJob] = field(default_factory=list)
    members: list[ObservedMember] = field(default_factory=list)
    transfers: list[ObservedTransfer] = field(default_factory=list)
    ended_s: float = 0.0
    #: The start and the end of each stretch of quiet time that a simulation has skipped.
    skipped: list[tuple[float, float]] = field(default_factory=list)
    violations: list[Violation] = field(default_factory=list)
    #: The jobs at their further owners, while each side of a cut has one.
    rivals: list[ObservedJob] = field(default_factory=list)
    #: What an update or a named drill adds to the timeline: a time, and words.
    notes: list[tuple[float, str]] = field(default_factory=list)
