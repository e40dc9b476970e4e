"""What all proposers of one ring share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.context import JobContext
from mesh.daemon.owner.planning.capacity import Shortage
from mesh.daemon.owner.planning.losses import RingLosses
from mesh.daemon.owner.planning.planning import RingPlanner
from mesh.daemon.owner.planning.time_to_serve import TimeToServe
from mesh.daemon.owner.proposals.table import CandidateTable
from mesh.daemon.owner.requests.ring_traffic import RingTraffic
from mesh.daemon.owner.ring_state import RingState


@dataclass(frozen=True, slots=True)
class RingContext:
    """A ring, the `shared` services of its job, and those parts of the ring that outlast its epochs."""

    ring: RingState
    shared: JobContext
    serving: RingTraffic
    planning: RingPlanner
    losses: RingLosses
    shortage: Shortage
    time_to_serve: TimeToServe
    candidates: CandidateTable
    #: Returns the model as the ring runs it.
    model: Callable[[], ModelInfo]

    @property
    def view(self) -> ClusterView:
        """The mesh's sites, devices and links, and the way to call their peers."""
        return self.shared.view
