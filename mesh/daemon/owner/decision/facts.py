"""What `decide` is told about a job, its rings and the mesh."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum, IntEnum, auto
from types import MappingProxyType
from typing import NamedTuple

from mesh.daemon.owner.decision.candidates import Candidate, Kind
from mesh.daemon.owner.decision.ranking import Patience, RingFacts
from mesh.daemon.owner.decision.wanted import JobFacts
from topology.constraints import Constraints
from topology.plan import Plan
from topology.snapshot import Snapshot
from topology.workers import Worker, WorkerState


class Phase(Enum):
    """What a ring does. It is `BETWEEN` while it carries out a step, or finds out why its epoch has ended."""

    BETWEEN = auto()
    DOWN = auto()
    LOADING = auto()
    SERVING = auto()


class Progress(IntEnum):
    """How far the target of a serving ring is prepared. Once `LOADED`, its workers catch up with the ring."""

    FETCHING = auto()
    FETCHED = auto()
    LOADING = auto()
    LOADED = auto()
    READY = auto()


class Searching(Enum):
    """What a ring's search does: it asks the planner, or waits for sleeping sites."""

    PLANNING = auto()
    WAKING = auto()


class Target(NamedTuple):
    """The candidate that a ring prepares, with its new `workers` (`site/device`).

    The `late` workers load only after the switch, which frees their memory.
    """

    candidate: Candidate
    progress: Progress
    workers: frozenset[str] = frozenset()
    late: frozenset[str] = frozenset()


class Setback(NamedTuple):
    """Why a ring has no plan. The ring fails with the `error` unless it has the patience that this `needs`."""

    error: Exception
    needs: Patience
    #: Whether the ring's workers may be the cause.
    blames_workers: bool = False
    #: Whether only an absent site can have the weights. Each attempt then takes a timeout.
    lacks_source: bool = False


class RingView(NamedTuple):
    """One ring."""

    facts: RingFacts
    phase: Phase
    #: The plan of its present or last epoch.
    plan: Plan | None = None
    #: The devices on which it computes or is about to, and the workers that it uses. Both are `site/device`.
    devices: frozenset[str] = frozenset()
    workers: frozenset[str] = frozenset()
    #: The context that its running requests need of the next plan.
    needed_context: int = 0
    is_idle: bool = True
    is_asleep: bool = False
    #: Whether a site of its plan goes to sleep.
    has_drowsy_site: bool = False
    patience: Patience = Patience.NONE
    #: When it last released any worker.
    released_s: float = -math.inf

    searching: Searching | None = None
    #: When it last searched, and whether the mesh has changed since.
    searched_s: float = -math.inf
    has_news: bool = False

    #: For a ring that is down: why, since when it has waited, and since when requests have depended on that wait.
    setback: Setback | None = None
    waits_since_s: float = math.inf
    needed_since_s: float = math.inf

    #: For a ring that loads: how long it still needs, and how long its transfer does. 0 if nothing may interrupt it.
    left_s: float = 0.0
    transfer_s: float = 0.0
    #: Whether it has just pardoned a site that is back.
    has_site_back: bool = False
    #: Whether it fetches before it touches any worker, and whether a site wants their spare memory back.
    fetches_first: bool = False
    is_reclaimed: bool = False

    #: For a ring that serves: the kind of move for which it has a reason to be planned again, and its target.
    wish: Kind | None = None
    target: Target | None = None

    @property
    def id(self) -> str:
        """The ring's id."""
        return self.facts.id


class JobView(NamedTuple):
    """A job: its specification, and its rings, the oldest first."""

    asked: Constraints
    rings: Sequence[RingView]
    #: How long requests wait for capacity, whether the job outlasts that time, and whether it has.
    timeout_s: float = math.inf
    is_desired: bool = False
    is_overdue: bool = False
    #: What its number of rings and its spares depend on; None before its first plan.
    load: JobFacts | None = None
    #: Its owner, which alone sees the text of a private job.
    origin: str | None = None


class Inventory(NamedTuple):
    """What sites report. The job's `workers` are by site, and may be newer than those of the `mesh`."""

    mesh: Snapshot
    workers: Mapping[str, Sequence[Worker]]
    #: Of the job's sites: those that are drained, those of them that are about to end their workers, and those that
    #: obey another owner.
    drained: frozenset[str] = frozenset()
    leaving: frozenset[str] = frozenset()
    foreign: frozenset[str] = frozenset()
    #: The sites that the job's constraints have come to forbid, each with the reason.
    excluded: Mapping[str, str] = MappingProxyType({})

    def of(self, ring: str) -> Iterator[tuple[str, WorkerState]]:
        """The name (`site/device`) and the state of each worker of a ring that is not ending."""
        for site, workers in self.workers.items():
            for worker in workers:
                if worker.ring == ring and worker.state is not WorkerState.ENDING:
                    yield f"{site}/{worker.device}", worker.state
