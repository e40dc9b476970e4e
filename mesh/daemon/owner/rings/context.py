"""What all rings of one job share: the job's state, the services of its owner, and the way back to its coordinator."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from mesh.daemon.jobs.model import Inspector
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.helpers import Helpers
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.requests.cache_keys import CacheKeys
from mesh.daemon.owner.requests.counters import RequestTotals
from topology import Plan

#: Checks a ring's first plan, and raises a MeshError to refuse it.
Admit = Callable[[Plan], None]


class JobControl(Protocol):
    """What a ring may ask of its job as a whole. `Coordinator` implements it."""

    def on_change(self) -> None:
        """Publish a change of the job or of one of its rings."""

    def reconcile(self) -> None:
        """Start and end replicas and spares now, without waiting for the reconciler's next pass."""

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
    #: Reads a model's shape from its files.
    inspector: Inspector
    #: The keys of the job's prefix caches on disk.
    cache_keys: CacheKeys
    #: Counts the requests for the job's model.
    served: RequestTotals | None
    #: Runs an async function in the daemon's nursery, so that it can outlast the job.
    spawn: Callable[..., None]
    #: Returns the bytes that the job's user may still take, which are negative beyond the quota.
    quota_left: Callable[[], float]
