"""A job's rings and standbys as their hosts report them, and what the job lacks. Pure.

The job's owner decides it (`mesh.daemon.owner.observing`), and gossip takes it to the other sites.
"""

from __future__ import annotations

from typing import Annotated, Any, Final

from msgspec import Meta, Struct, json, structs, to_builtins

from mesh.protocol.job_states import JOB_CAUSES, shown_condition

#: A ring or a standby that the job should have, and that has no workers or no place.
MISSING: Final = "missing"
#: What is said of a worker in place of a `WorkerState`: its site reports none, is not in the mesh, or nobody knows.
ABSENT: Final = "absent"
OFFLINE: Final = "offline"
UNKNOWN: Final = "unknown"
RING, STANDBY, GOAL, OWNER = JOB_CAUSES


class SeenWorker(Struct, frozen=True):
    """See `mesh.protocol.documents.WorkerReport`."""

    device: str
    start: int
    end: int
    state: str


class SeenRing(Struct, frozen=True):
    """See `mesh.protocol.documents.RingReport`."""

    id: str
    state: str
    why: str
    workers: tuple[SeenWorker, ...]
    follows_load: bool


class SeenStandby(Struct, frozen=True):
    """See `mesh.protocol.documents.StandbyReport`."""

    ring: str
    state: str
    why: str
    worker: SeenWorker | None
    automatic: bool
    prefills: bool = False


class Shortfall(Struct, frozen=True):
    """See `mesh.protocol.documents.ShortfallReport`."""

    cause: str
    found: str


class Observed(Struct, frozen=True):
    """The fields of the same names in `JobStatus`."""

    rings: tuple[SeenRing, ...] = ()
    standbys: tuple[SeenStandby, ...] = ()
    shortfalls: tuple[Shortfall, ...] = ()
    as_of: Annotated[float, Meta(ge=0, le=1 << 40)] | None = None

    def condition(self, doing: str) -> str:
        """The `JobStatus.condition` of a job that is `doing` this."""
        return shown_condition(doing, self.shortfalls)

    def without_owner(self, owner: str, lost_at: float) -> Observed:
        """What remains true once the job's `owner`, which told this, was lost at the Unix time `lost_at`."""

        def unknown[T: (SeenWorker, SeenRing, SeenStandby)](part: T, **more: Any) -> T:
            return part if part.state in (MISSING, OFFLINE) else structs.replace(part, state=UNKNOWN, **more)

        return Observed(
            tuple(unknown(ring, why="", workers=tuple(map(unknown, ring.workers))) for ring in self.rings),
            tuple(unknown(each, why="", worker=each.worker and unknown(each.worker)) for each in self.standbys),
            (Shortfall(OWNER, f"has lost its owner {owner}, and no other site has taken it over yet"),),
            lost_at,
        )

    def to_dict(self) -> dict[str, Any]:
        """The fields as plain values."""
        document: dict[str, Any] = to_builtins(self)
        return document

    def to_json(self) -> str:
        """The text of `JobStatus.observed_json`."""
        return json.encode(self).decode()
