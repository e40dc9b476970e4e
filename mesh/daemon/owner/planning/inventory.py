"""Which of the workers that sites report are of use to a ring. Pure."""

from __future__ import annotations

from mesh.daemon.jobs.ids import job_of_ring
from topology.replan.inventory import Inventory
from topology.snapshot import Snapshot
from topology.workers import Worker, WorkerState


def reusable_workers(snapshot: Snapshot, ring: str) -> Inventory:
    """The workers whose weights a ring need not load: its own unless they end, and the idle ones of its job."""

    def is_reusable(worker: Worker) -> bool:
        if worker.state is WorkerState.IDLE:
            return job_of_ring(worker.ring) == job_of_ring(ring)
        return worker.ring == ring and worker.state is not WorkerState.ENDING

    return {site.name: own for site in snapshot.sites if (own := tuple(filter(is_reusable, site.workers)))}
