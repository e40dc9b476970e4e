"""Which running jobs a ring's plan may evict, and in which order."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import replace

from mesh.daemon.jobs.ids import job_of_ring
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.priority import effective_priority
from topology.constraints import PRIORITIES
from topology.explain.eviction import RunningJob

#: Among the jobs of the lowest priority the planner takes idle ones first, and then replicas that follow load.
_IDLE, _BUSY_REPLICA, _LOWEST = range(PRIORITIES[0] - 2, PRIORITIES[0] + 1)


def victims(view: ClusterView, job: OwnedJob, own: Container[str]) -> list[RunningJob]:
    """The jobs of a lower priority than `job`, except for its `own` rings. See `OwnedJob.evicts_only_idle`."""
    lower = [
        other
        for name, (owner, other) in view.running().items()
        if name not in own and other.priority < effective_priority(job.evicting_priority, job.owner, owner)
    ]
    idle = view.idle_jobs() if lower else frozenset()

    def ranked(other: RunningJob) -> RunningJob:
        if other.priority > _LOWEST:
            return other
        is_replica = other.id != job_of_ring(other.id)
        return replace(other, priority=_IDLE if other.id in idle else _BUSY_REPLICA if is_replica else _LOWEST)

    found = list(map(ranked, lower))
    if job.evicts_only_idle:
        return [each for each in found if each.priority == _IDLE]
    return found
