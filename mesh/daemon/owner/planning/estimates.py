"""Asks `topology.weights.estimate` with what a ring's owner knows beyond gossip."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from mesh.daemon.owner.planning.inventory import loaded_workers
from mesh.daemon.owner.ring_state import RingState
from topology.plan import Plan, Stage
from topology.replan.inventory import loaded_stages
from topology.snapshot import Snapshot
from topology.weights.disks import Disks, layers_by_site, with_layers
from topology.weights.estimate import Estimate, predicted_prefill, time_to_serve


def with_served_layers(snapshot: Snapshot, ring: RingState, plan: Plan) -> Snapshot:
    """The snapshot with those layers of `plan` on disk that gossip may not list.

    They are the layers that workers have loaded, and the slices of a stage that has served over several sites.
    """
    workers = loaded_workers({site.name: site.workers for site in snapshot.sites}, ring.id)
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


def first_load_s(snapshot: Snapshot, plan: Plan, source: str) -> float:
    """How long the first ring of a new job needs until it serves. The site `source`, if any, has all its layers."""
    disks = Disks(with_layers(snapshot, plan.model, {source: range(plan.model.layers)}), plan.model)
    return time_to_serve(disks, plan.stages, fetching=with_stores(snapshot)).seconds


def with_stores(snapshot: Snapshot) -> set[str]:
    """The sites that can fetch weights. Any other opens a model by its name."""
    return {site.name for site in snapshot.sites if site.disk is not None}


def usable_sites(snapshot: Snapshot) -> set[str]:
    """The sites that take work."""
    return {site.name for site in snapshot.sites if not site.drained}
