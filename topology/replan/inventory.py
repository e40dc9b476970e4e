"""Matches the stages of a plan with the workers that have their weights. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from topology.model import ModelSpec
from topology.plan import Plan, Shard, Stage
from topology.slots import device_of
from topology.workers import Worker, WorkerState

#: By site, the workers that a ring may take over. They all run the ring's model.
type Inventory = Mapping[str, Sequence[Worker]]
type _Span = tuple[int, int]


def workers_of(plan: Plan) -> Inventory:
    """What sites would report while a plan's first ring and its standbys run, without their memory.

    It stands in wherever no host can be asked, as for a loss that has not happened.
    """
    standbys = (replace(plan.stages[each.stage], shards=(plan.held_by(each),)) for each in plan.standbys)
    found = defaultdict(list)
    for stage in (*plan.stages, *standbys):
        start, end = plan.model.file_layer(stage.start), plan.model.file_layer(stage.end)
        for shard in stage.workers:
            held, kv_heads, columns, heads, members = _cuts(plan.model, stage, shard)
            worker = Worker("", shard.device, WorkerState.READY, start=start, end=end, held=held, members=members)
            found[shard.site].append(replace(worker, kv_heads=kv_heads, columns=columns, heads=heads))
    return dict(found)


def loaded_stages(model: ModelSpec, stages: Iterable[Stage], workers: Inventory) -> list[Stage]:
    """Those `stages` whose workers are all there, each with the layers that these have.

    A worker counts on its device, whatever its slot. Of several, the one with the most of the stage's layers does.
    """
    found = []
    for stage in stages:
        first, *others = (_layers_at(model, stage, shard, workers) for shard in stage.workers)
        if common := first.intersection(*others):
            _, start, end = max((min(end, stage.end) - max(start, stage.start), start, end) for start, end in common)
            found.append(replace(stage, start=start, end=end))
    return found


def loaded_parts(model: ModelSpec, stages: Iterable[Stage], workers: Inventory) -> list[Stage]:
    """The `loaded_stages`, and the loaded `Stage.parts` of the other `stages`: `loaded` of `time_to_serve`."""
    found = []
    for stage in stages:
        whole = loaded_stages(model, [stage], workers)
        found += whole if whole or len(stage.workers) == 1 else loaded_stages(model, stage.parts, workers)
    return found


def layers_of(model: ModelSpec, worker: Worker) -> tuple[int, int]:
    """A worker's layers `[start, end)`, as plans number them."""
    return model.layers_between(0, worker.start), model.layers_between(0, worker.end)


def _layers_at(model: ModelSpec, stage: Stage, shard: Shard, workers: Inventory) -> set[_Span]:
    """The layers of each worker that differs in nothing else from the one which a shard needs."""
    device, cuts = device_of(shard.device), _cuts(model, stage, shard)
    return {
        layers_of(model, each)
        for each in workers.get(shard.site, ())
        if (each.held, each.kv_heads, each.columns, each.heads, each.members) == cuts
        and device_of(each.device) == device
    }


def _cuts(model: ModelSpec, stage: Stage, shard: Shard) -> tuple[str, _Span, _Span, _Span | None, tuple[str, ...]]:
    """The fields of a shard's `Worker` from `held` on. That of a GPU group has the whole stage."""
    if not stage.is_group:
        return shard.held, shard.kv_heads, shard.columns, shard.heads, ()
    members = tuple(device_of(each.device) for each in stage.shards[1:])
    return shard.held, (0, model.kv_heads), (0, model.intermediate), (0, model.heads), members
