"""The steps that `decide` returns. `mesh.daemon.owner.rings.reconciler` has them carried out."""

from __future__ import annotations

from dataclasses import dataclass

from mesh.daemon.owner.decision.candidates import Candidate, Kind
from mesh.daemon.owner.decision.wanted import Part


@dataclass(frozen=True, slots=True)
class Search:
    """The step that asks the planner for a candidate of some kind."""

    ring: str
    kind: Kind


@dataclass(frozen=True, slots=True)
class Prepare:
    """The step that makes a candidate the target of a serving ring, and fetches its weights."""

    ring: str
    candidate: Candidate


@dataclass(frozen=True, slots=True)
class Load:
    """The step that loads the workers of a ring's target beside the ring."""

    ring: str


@dataclass(frozen=True, slots=True)
class Switch:
    """The step that ends a ring's epoch, if it has one, and begins the next on a candidate, if there is one."""

    ring: str
    candidate: Candidate | None


@dataclass(frozen=True, slots=True)
class Drop:
    """The step that gives a candidate up. `missing` are the new workers (`site/device`) that it has lost."""

    ring: str
    candidate: Candidate
    why: str
    missing: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class Lose:
    """The step that treats a site of a ring as lost, although it answers."""

    ring: str
    site: str
    why: str


@dataclass(frozen=True, slots=True)
class Release:
    """The step that lets a ring's workers at some `sites` become idle, except those to `keep` (`site/device`).

    If it `ends` them, the ring's idle workers end too, or those of `all_rings` of the job.
    """

    ring: str
    sites: frozenset[str]
    keep: frozenset[str] = frozenset()
    ends: bool = False
    all_rings: bool = False


@dataclass(frozen=True, slots=True)
class Wait:
    """The step that says what a ring waits for. If the job `is_overdue`, its requests fail."""

    ring: str
    is_overdue: bool = False


@dataclass(frozen=True, slots=True)
class Fail:
    """The step that ends a ring with an error, and its job unless the ring follows load."""

    ring: str
    error: Exception


@dataclass(frozen=True, slots=True)
class Start:
    """The step that starts a further ring or a spare worker, unless it runs."""

    part: Part


@dataclass(frozen=True, slots=True)
class End:
    """The step that ends a ring or a mirror which the job should not have."""

    part: Part
    why: str


RingStep = Search | Prepare | Load | Switch | Drop | Lose | Release | Wait | Fail
Step = RingStep | Start | End
