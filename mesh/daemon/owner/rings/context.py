"""What all rings of one job share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from mesh.daemon.jobs.model import Inspector
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.helpers import Helpers
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.requests.cache_keys import CacheKeys
from mesh.daemon.owner.requests.counters import RequestTotals
from topology import Plan

#: Checks a ring's first plan, and raises a MeshError to refuse it.
Admit = Callable[[Plan], None]


@dataclass(frozen=True, slots=True)
class JobContext:
    """A job, and the services of its owner's peer that its rings use."""

    job: OwnedJob
    view: ClusterView
    helpers: Helpers
    inspector: Inspector
    cache_keys: CacheKeys
    #: Counts the requests for the job's model.
    served: RequestTotals | None
    #: Runs an async function in the daemon's nursery, so that it can outlast the job.
    spawn: Callable[..., None]
    #: Returns the bytes that the job's user may still take, which are negative beyond the quota.
    quota_left: Callable[[], float]
    #: Publishes a change of the job.
    on_change: Callable[[], None]
    #: Starts and ends rings and spares now, without waiting for the reconciler's next pass.
    reconcile: Callable[[], None]
    #: Checks that the job's files were not replaced. Workers read them again to resize their caches or to move.
    can_reload: Callable[[], Awaitable[bool]]
    #: Holds new requests back, and returns whether the job may reload now. It ends an idle job that nobody holds.
    drain: Callable[[], bool]
