"""Whether hosts report the workers that a ring is about to rely on: those of a move, and its standbys."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from mesh.daemon.jobs.peers import ClusterView
from mesh.errors import MeshError, PlanError
from topology.plan import Plan, Standby
from topology.slots import device_of
from topology.workers import Worker, WorkerState, slots_of


@dataclass
class NewWorkers:
    """The workers (`site/device`) that load beside the ring of `present`, for a move."""

    present: Plan
    keys: set[str] = field(default_factory=set)
    #: Those that load only after the switch, which frees their memory.
    late: set[str] = field(default_factory=set)
    #: Whether the ring's own workers may have loaded their next layers instead.
    has_migrated: bool = False

    def note_failure(self, key: str, error: MeshError, *, evicts: bool) -> None:
        """Record why a worker has not loaded, for a plan that `evicts` other jobs at the switch or does not."""
        lacks_memory = isinstance(error, PlanError) or "out of memory" in str(error)
        if lacks_memory and (evicts or device_of(key) in self.present.needed_bytes):
            self.late.add(key)


def is_urgent(view: ClusterView, plan: Plan) -> bool:
    """Whether a site of a ring is about to end its workers, whether or not the ring has moved."""
    return any(map(view.is_leaving, plan.sites))


def reported(view: ClusterView, ring: str, sites: set[str]) -> dict[str, Worker]:
    """The workers of a ring that these sites report, by `site/device`, without those that are ending."""
    return {
        f"{site}/{device}": worker
        for site in sorted(sites)
        for device, worker in slots_of(ring, view.workers(site)).items()
        if worker.state is not WorkerState.ENDING
    }


def with_reported_standbys(view: ClusterView, ring: str, plan: Plan) -> Plan:
    """The plan without the standbys that their sites do not report with their layers: they would take nothing over."""
    found = reported(view, ring, {each.site for each in plan.standbys})

    def is_there(standby: Standby) -> bool:
        worker, stage = found.get(standby.key), plan.stages[standby.stage]
        layers = plan.model.file_layer(stage.start), plan.model.file_layer(stage.end)
        return worker is not None and (worker.start, worker.end) == layers

    return replace(plan, standbys=tuple(filter(is_there, plan.standbys)))


def loading_target(view: ClusterView, ring: str, target: Plan | None) -> Plan | None:
    """The `target` of a ring's move, if sites report a worker for each of its shards; else None."""
    if target is None:
        return None
    return target if reported(view, ring, set(target.sites)).keys() >= {each.key for each in target.workers} else None
