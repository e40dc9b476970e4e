"""Intermediate plans of a migration: layers move to the workers that are ready, and the others stay. Pure.

A device may have no memory for its new layers until others have taken over some of its current ones. Then a ring
migrates over several epochs, so that nothing has to be loaded while requests wait.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from itertools import groupby, pairwise

from mesh.protocol.assignment import assignments, cache_bytes, weight_bytes
from mesh.protocol.stage_changes import extends, shortens
from topology.plan import Plan, Stage


def partial_step(plan: Plan, following: Plan, ready: Collection[str]) -> Plan | None:
    """An intermediate plan from `plan` to `following`, in which only stages whose rank 0 is `ready` gain layers.

    Returns None if nothing would change, or if a worker could not keep its state: PyTorch workers can give up their
    first layers, and other backends none.
    """
    if plan.model.head is not None and following.model.head is None:
        return None  # the step would keep the head, whose token ids the new sites may not read or must not see
    if len({stage.code for each in (plan, following) for stage in each.stages[:-1]}) > 1:
        return None  # a worker might get rows in an encoding that it was not loaded for
    now, then = ([stage for stage in each.stages for _ in range(stage.start, stage.end)] for each in (plan, following))
    owners = [new if new.rank0.key in ready else old for old, new in zip(now, then, strict=True)]
    runs = [[layer for layer, _ in run] for _, run in groupby(enumerate(owners), lambda each: each[1].rank0.key)]
    stages = tuple(_stage(owners[run[0]].rank0.key, run[0], run[-1] + 1, plan, following) for run in runs)
    had = {stage.rank0.key: stage for stage in plan.stages}
    seen = set()
    for stage in stages:
        old = had.get(stage.rank0.key, stage)
        if stage.rank0.key in seen or stage.end < old.end or (stage.start > old.start and old.rank0.backend):
            return None
        seen.add(stage.rank0.key)
    # The plan's standbys hold other layers, so they are dropped.
    return None if stages == plan.stages else replace(plan, stages=stages, standbys=())


def memory_freeing_step(plan: Plan, following: Plan) -> Plan | None:
    """A first step towards `following` that frees memory at a stage which loses its last layers and gains earlier ones.

    Only the last such boundary moves. Returns None if there is no such stage. Doing both changes at once would take
    memory for all of these layers, and for some of their KV caches twice.
    """
    now, then = (assignments(each, job="", epoch=(0, ""), model="") for each in (plan, following))
    for number, (giver, taker) in reversed(list(enumerate(pairwise(plan.stages)))):
        has, gives, takes = now[giver.rank0.key], then.get(giver.rank0.key), then.get(taker.rank0.key)
        if gives is None or takes is None or has.backend or not shortens(has, gives):
            continue
        if gives.start < has.start and takes.start == gives.end and extends(now[taker.rank0.key], takes):
            model, left = replace(plan.model, dtype=has.dtype), replace(has, end=gives.end)
            freed = sum(size(model, has) - size(model, left) for size in (weight_bytes, cache_bytes))
            less = replace(giver, end=left.end, shards=(replace(giver.rank0, memory_bytes=has.memory_bytes - freed),))
            more = _stage(taker.rank0.key, takes.start, taker.end, plan, following)
            return replace(plan, stages=(*plan.stages[:number], less, more, *plan.stages[number + 2 :]), standbys=())
    return None


def _stage(key: str, start: int, end: int, plan: Plan, following: Plan) -> Stage:
    """Build the stage of layers `start` to `end` at the worker `key`, from its stage in `plan` or in `following`."""
    old, new = (next((stage for stage in each.stages if stage.rank0.key == key), None) for each in (plan, following))
    if old is not None and old.start <= start and end <= old.end:
        return replace(old, start=start, end=end)
    assert new is not None, "a worker has the layers of one of the two plans"
    more = 0
    if old is not None:  # add the memory of the layers that it gives up only later
        more = old.rank0.memory_bytes * max(0, end - start - new.end + new.start) // (old.end - old.start)
    shards = tuple(replace(shard, memory_bytes=shard.memory_bytes + more) for shard in new.shards)
    if old is not None and end == old.end and len(old.shards) == len(shards) == 1:  # it may still be the last stage
        return replace(old, start=start, shards=(replace(shards[0], vocabulary=old.rank0.vocabulary),))
    return replace(new, start=start, end=end, shards=shards)
