"""Which of the workers that sites report are of use to a ring. Pure."""

from __future__ import annotations

from mesh.daemon.jobs.ids import job_of_ring
from topology.replan.inventory import Inventory
from topology.snapshot import Snapshot
from topology.workers import Worker, WorkerState


def reusable_workers(snapshot: Snapshot, ring: str) -> Inventory:
    """The workers whose weights a ring need not load: its own unless they end, and the idle ones of its job."""
    return _reusable({site.name: site.workers for site in snapshot.sites}, ring)


def loaded_workers(workers: Inventory, ring: str) -> Inventory:
    """Those of the `reusable_workers` among these that have finished loading."""
    loaded = {site: [each for each in own if each.state is not WorkerState.LOADING] for site, own in workers.items()}
    return _reusable(loaded, ring)


def _reusable(workers: Inventory, ring: str) -> Inventory:
    def is_reusable(worker: Worker) -> bool:
        if worker.state is WorkerState.IDLE:
            return job_of_ring(worker.ring) == job_of_ring(ring)
        return worker.ring == ring and worker.state is not WorkerState.ENDING

    return {site: kept for site, own in workers.items() if (kept := tuple(filter(is_reusable, own)))}
