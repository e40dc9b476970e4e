"""Asks `topology.weights.estimate` with what a ring's owner knows beyond gossip."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from mesh.daemon.jobs.ids import job_of_ring
from mesh.daemon.owner.ring_state import RingState
from topology.plan import Plan, Stage
from topology.replan.inventory import Inventory, loaded_stages
from topology.snapshot import Snapshot
from topology.weights.disks import Disks, layers_by_site, with_layers
from topology.weights.estimate import Estimate, predicted_prefill, time_to_serve
from topology.workers import Worker, WorkerState


def loaded_workers(workers: Inventory, ring: RingState) -> Inventory:
    """Those workers that a ring would not have to load: its own that are ready, and its job's idle ones."""

    def is_at_hand(worker: Worker) -> bool:
        if worker.state is WorkerState.IDLE:
            return job_of_ring(worker.ring) == ring.job.id
        return worker.state is WorkerState.READY and worker.ring == ring.id

    return {site: list(filter(is_at_hand, own)) for site, own in workers.items()}


def with_served_layers(snapshot: Snapshot, ring: RingState, plan: Plan) -> Snapshot:
    """The snapshot with those layers of `plan` on disk that gossip may not list.

    They are the layers that workers have loaded, and the slices of a stage that has served over several sites.
    """
    workers = loaded_workers({site.name: site.workers for site in snapshot.sites}, ring)
    served = ring.home.stages if ring.home and ring.has_served else ()
    sliced = (each for each in served if each in plan.stages and len({shard.site for shard in each.shards}) > 1)
    stages = *loaded_stages(plan.model, plan.stages, workers), *sliced
    return with_layers(snapshot, plan.model, layers_by_site(replace(plan, stages=stages, standbys=())))


def estimate(
    snapshot: Snapshot,
    ring: RingState,
    plan: Plan,
    *,
    loaded: Iterable[Stage] = (),
    positions: int = 0,
    wake_s: float = 0.0,
) -> Estimate:
    """How long `plan` needs until it serves texts of so many `positions`. See `time_to_serve`."""
    return time_to_serve(
        Disks(with_served_layers(snapshot, ring, plan), plan.model),
        plan.stages,
        loaded=loaded,
        layer_prefill_s=predicted_prefill(plan, positions),
        wake_s=wake_s,
        fetching=with_stores(snapshot),
    )


def with_stores(snapshot: Snapshot) -> set[str]:
    """The sites that can fetch weights. Any other opens a model by its name."""
    return {site.name for site in snapshot.sites if site.disk is not None}


def usable_sites(snapshot: Snapshot) -> set[str]:
    """The sites that take work."""
    return {site.name for site in snapshot.sites if not site.drained}
