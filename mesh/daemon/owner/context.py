"""What all rings of one job share: the job's state, the services of its owner, and the way back to its coordinator."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from mesh.daemon.jobs.helpers import Helpers
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.planning.opening import ModelOpener
from mesh.daemon.owner.planning.planning import PlanningAids
from mesh.daemon.owner.planning.waking import ModelSources
from mesh.daemon.owner.requests.counters import RequestTotals
from mesh.daemon.owner.requests.job_traffic import JobTraffic
from mesh.daemon.owner.ring_state import RingState
from topology import Plan

#: Checks a ring's first plan, and raises a MeshError to refuse it.
Admit = Callable[[Plan], None]


class JobControl(Protocol):
    """What a ring may ask of its job as a whole. `Coordinator` implements it."""

    @property
    def requests(self) -> JobTraffic:
        """The requests of the job, on all of its rings."""

    def deal(self, plan: Plan) -> Plan:
        """See `JobRings.deal`."""

    async def vacate(self, ring: RingState, plan: Plan) -> None:
        """See `JobRings.vacate`."""

    def on_change(self) -> None:
        """Publish a change of the job or of one of its rings."""

    def reconcile(self) -> None:
        """Have `decide` run as soon as possible, because something has changed that the job's status does not show."""

    async def can_reload(self) -> bool:
        """Check that the job's files were not replaced. Workers read them again to resize their caches or to move."""

    def drain(self) -> bool:
        """Hold new requests back, and return whether the job may reload now. An idle job that nobody holds ends."""


@dataclass(frozen=True, slots=True)
class JobContext:
    """A job, and the services of its owner's peer that its rings use."""

    job: OwnedJob
    control: JobControl
    #: The mesh's sites, devices and links, and the way to call their peers.
    view: ClusterView
    #: The processes that plan and tokenise, so that the daemon's loop does not.
    helpers: Helpers
    opener: ModelOpener
    #: What the rings' plans depend on beyond the mesh.
    aids: PlanningAids
    #: Tells whether a model's files were replaced, or lie only at sleeping sites.
    sources: ModelSources | None
    #: Counts the requests for the job's model.
    served: RequestTotals | None
    #: Runs an async function in the daemon's nursery, so that it can outlast the job.
    spawn: Callable[..., None]
    #: Returns the bytes that the job's user may still take, which are negative beyond the quota.
    quota_left: Callable[[], float]
