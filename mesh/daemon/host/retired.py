"""Keeps the weights that a ring has let go, so that any ring of its job may have them without a load.

A *retired* worker belongs to no ring. It is parked like those of `mesh.daemon.host.leases`, but has no KV caches.

Rules:

1. A worker retires instead of ending when its job goes on without it: after a move or a recovery, or when its ring
   ends. Its owner may forbid that, as for a worker that it suspects.
2. No worker retires that may not be parked, that still loads, or that is small enough to load again at once. Nor does
   one of a confined job, which may have left this site on purpose.
3. It ends after 90 s. By then a ring has decided whether to move back: a change has to last a minute for that. It ends
   sooner if its job ends, or for the same reasons as a parked worker.
4. A ring that starts a worker on a device takes a retired or parked one of its job that has some of the weights.

Example: a ring loses site a, and goes on at b. Site a returns, and its parked worker retires (rule 1). A minute later
the ring moves back to a, and loads nothing (rule 4).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from itertools import count
from typing import Final

import trio

from mesh.daemon.host.hosted import HostedJob
from mesh.daemon.host.site_load import SiteLoad
from mesh.daemon.host.workers import WorkerPool, overlaps
from mesh.daemon.jobs.ids import job_of_ring
from mesh.protocol.assignment import Assignment
from topology.plan import device_of

logger = logging.getLogger(__name__)

RETIRED_S: Final = 90.0
#: A smaller worker loads again within a second or two.
MIN_BYTES = 1 << 30


class RetiredWorkers:
    """Moves workers between the hosted jobs of `load`. Each retired worker has a `HostedJob` of its own."""

    def __init__(self, load: SiteLoad, pool: WorkerPool) -> None:
        self._load = load
        self._pool = pool
        self._numbers = count(1)

    def retire(self, job: HostedJob, slot: str) -> None:
        """Take a worker out of its ring, if its weights are worth keeping."""
        shard = job.shards.get(slot)
        is_large = shard is not None and shard.memory_bytes - shard.spare_bytes >= MIN_BYTES
        if not (is_large and self._pool.is_loaded(job.name, slot)):
            return
        logger.info("job %s: its worker on %s retires, and keeps its weights for %.0f s", job.id, slot, RETIRED_S)
        # No site has such a name, so no request can address the record.
        name, now = f"{job.first_owner}~{next(self._numbers)}/{job.id}", trio.current_time()
        record = HostedJob(name, (0, job.epoch[1]), orphaned_at=now, is_proven=True, is_retired=True, parked={slot})
        self._load.jobs.by_name[name] = record
        self._move(job, slot, record, slot)

    def fitting(self, job: HostedJob, slot: str, wanted: Assignment) -> list[tuple[HostedJob, str]]:
        """The parked workers of the same job that could fill an empty slot, each as its record and its slot."""
        return [
            (other, parked)
            for other in self._load.jobs
            if job_of_ring(other.id) == job_of_ring(job.id) and slot not in job.reserved_bytes
            for parked in sorted(other.parked)
            if device_of(parked) == device_of(slot) and overlaps(other.shards[parked], wanted)
            if self._pool.is_loaded(other.name, parked)
        ]

    def adopt(self, job: HostedJob, slot: str, wanted: Assignment, may_take: Callable[[HostedJob], bool]) -> None:
        """Fill an empty slot with the parked worker of the same job that has the most layers of `wanted`, if any."""
        fitting = [each for each in self.fitting(job, slot, wanted) if may_take(each[0])]

        def common_layers(found: tuple[HostedJob, str]) -> int:
            had = found[0].shards[found[1]]
            return min(had.end, wanted.end) - max(had.start, wanted.start)

        if fitting:
            other, parked = max(fitting, key=common_layers)
            logger.info("job %s takes over the worker on %s that has its weights", job.id, slot)
            self._move(other, parked, job, slot)
            if other is not job and not (other.reserved_bytes or other.listeners):
                self._load.jobs.drop(other)

    def _move(self, source: HostedJob, slot: str, target: HostedJob, new_slot: str) -> None:
        self._pool.forget_epoch(source.name, slot)
        self._pool.rename(source.name, slot, target.name, new_slot)
        target.reserved_bytes[new_slot] = source.reserved_bytes[slot]
        target.spare_bytes[new_slot] = source.spare_bytes.get(slot, 0)
        target.shards[new_slot] = source.shards.pop(slot).changed(job=target.name, epoch=(0, ""))
        target.begun[new_slot] += 1
        source.begun[slot] += 1
        source.forget_worker(slot)
        source.end_observers()
        self._load.activity.forget(source.name, slot)
        self._load.notify()
