"""Has sites fetch a plan's weights to their disks, without touching any worker."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from functools import partial

import trio

from mesh.daemon.jobs.drafts import FILES
from mesh.daemon.jobs.peers import ClusterView, load_shard
from mesh.daemon.jobs.progress import LoadProgress, LoadStep, ShardListener, weight_sizes
from mesh.daemon.owner.deployment.deploy import on_all, pack
from mesh.daemon.owner.ring_state import RingState, wire_epoch
from mesh.protocol.assignment import Assignment, assignments
from mesh.weights.locate import shown
from mesh.wire.v1 import peer_pb2
from topology.plan import Plan, Shard


def changed_shards(plan: Plan, present: Plan, sites: Collection[str]) -> list[Shard]:
    """The shards of `plan` at these sites that may read other weights than their site does for the plan `present`."""
    alone = [each for each in present.stages if len(each.workers) == 1]
    return [
        shard
        for stage in plan.stages
        for shard in stage.workers
        if shard.site in sites and stage not in present.stages
        if not any(
            each.rank0.site == shard.site and each.start <= stage.start < stage.end <= each.end for each in alone
        )
    ]


async def prefetch(
    view: ClusterView,
    ring: RingState,
    plan: Plan,
    shards: Iterable[Shard],
    report: ShardListener,
    *,
    draft: Assignment | None = None,
    spare: bool = False,
) -> None:
    """Return once these shards of `plan` are on their sites' disks, the first with its `draft`. Raises ShardFailed."""
    parts = assignments(plan, job=ring.id, epoch=ring.epoch, model=shown(ring.model), content=ring.content)
    first, by_key = plan.stages[0].rank0.key, {each.key: each for each in shards if each.key in parts}
    parts[first] = parts[first].changed(draft=draft)

    async def fetch(key: str) -> None:
        request = peer_pb2.PrepareRequest(
            job=ring.id,
            epoch=wire_epoch(ring),
            device=by_key[key].device,
            assignment=pack(parts[key]),
            workload=FILES,
            spare=spare,
        )
        await load_shard(view, by_key[key].site, request, parts[key], partial(report, key))

    await on_all(by_key, fetch, math.inf, "fetching its weights")  # progress renews each shard's deadline


async def prefetch_first(view: ClusterView, ring: RingState, plan: Plan, sites: Collection[str]) -> LoadProgress:
    """Fetch what these sites lack of the plan that a ring waits for, and show the progress. Raises ShardFailed."""
    progress = LoadProgress(ring.owner, weight_sizes(plan), trio.current_time)

    def report(key: str, done: int, total: int, step: LoadStep = LoadStep.LOADING) -> None:
        progress.report(key, done, total, step)
        ring.set_progress(progress.snapshot())

    await prefetch(view, ring, plan, [each for each in plan.shards if each.site in sites], report)
    return progress


async def prefetch_beside(view: ClusterView, ring: RingState, plan: Plan, draft: Assignment | None) -> None:
    """Fetch the weights of a ring's next `plan` while the ring serves. Raises ShardFailed."""
    assert ring.plan is not None, "a ring that serves has a plan"
    if shards := changed_shards(plan, ring.plan, [site.name for site in view.snapshot().sites if site.disk]):
        with ring.in_background(plan) as report:
            await prefetch(view, ring, plan, shards, report, draft=draft)
