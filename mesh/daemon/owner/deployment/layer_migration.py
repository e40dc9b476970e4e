"""Live layer migration: serving stages load their layers of the next epoch (`mesh.worker.ring.migration`).

This needs no second worker, and only the memory of the new layers. Each worker reports when it has loaded them and
their KV caches have nearly caught up. A stage that gains layers in front of its own is sent those layers' inputs. So is
a stage that gives up its last layers: it recomputes the remaining ones into a second set of KV caches.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace

import trio

from mesh.daemon.jobs.peers import load_shard, unheard
from mesh.daemon.owner.deployment.deploy import ShardChannel, pack
from mesh.daemon.owner.deployment.standbys import Standbys
from mesh.daemon.owner.ring_state import wire_epoch
from mesh.errors import MeshError
from mesh.protocol.assignment import Assignment, assignments, cache_bytes
from mesh.protocol.stage_changes import extends, lacking, shortens
from mesh.weights.locate import shown
from mesh.wire.v1 import peer_pb2
from topology import Plan

logger = logging.getLogger(__name__)

Parts = Mapping[str, Assignment]


async def migrate_layers(present: Standbys, following: Plan, name: str = "growth") -> frozenset[str]:
    """Have the running workers load the layers that they gain in `following`, and return the keys of those now ready.

    `name` distinguishes this migration's channels from the epoch's other channels.
    """
    ring, plan = present.ring, present.plan
    now, then = (
        assignments(each, job=ring.id, epoch=ring.epoch, model=shown(ring.model), content=ring.content)
        for each in (plan, following)
    )
    receivers = {
        key: replace(part, memory_bytes=part.memory_bytes + _twice_bytes(plan, now[key], part))
        for key, part in then.items()
        if key in now and _can_migrate(now[key], part)
    }
    channels = inputs(plan, following, now, receivers)
    answered = {key: trio.Event() for key in receivers}
    sources = {each.acceptor.key: answered[each.connector.key] for each in channels if each.connector_role == "growth"}
    ready = set()

    async def one(key: str, part: Assignment) -> None:
        site, _, _ = key.partition("/")
        request = peer_pb2.PrepareRequest(
            job=ring.id, epoch=wire_epoch(ring), device=part.device, assignment=pack(part), grows=True
        )
        try:
            await load_shard(present.view, site, request, part, unheard)
            if key in sources and not sources[key].is_set():  # it may have given up waiting for its inputs
                await sources[key].wait()
                await load_shard(present.view, site, request, part, unheard)
            ready.add(key)
        except MeshError as error:
            ring.feedback.note_refusal(key, error)
            logger.info("no layers migrate to %s while it serves: %s", key, error)
        answered[key].set()

    try:
        await present.open_channels(channels, present.addresses, name)
    except MeshError as error:
        logger.info("job %s: migrated layers will have to prefill its requests again: %s", ring.id, error)
    async with trio.open_nursery() as nursery:
        for key, part in receivers.items():
            nursery.start_soon(one, key, part)
    return frozenset(ready)


def _can_migrate(now: Assignment, then: Assignment) -> bool:
    """Whether a worker can change its layers from the assignment `now` to `then` while it serves.

    Only a PyTorch worker can give up its last layers.
    """
    return (extends(now, then) and bool(lacking(now, then))) or (shortens(now, then) and not now.backend)


def _twice_bytes(plan: Plan, now: Assignment, then: Assignment) -> int:
    """The extra bytes of KV cache that a worker holds during a migration in which it gives up its last layers."""
    return cache_bytes(plan.model, replace(then, start=max(now.start, then.start))) if shortens(now, then) else 0


def inputs(plan: Plan, following: Plan, now: Parts, receivers: Parts) -> list[ShardChannel]:
    """List the extra channels for a layer migration.

    Each feeds a migrating stage the inputs of its future first layer, from a stage that has those inputs.
    """
    found = []
    for number, stage in enumerate(following.stages):
        end = stage.rank0
        if end.key not in receivers or not needs_inputs(now[end.key], receivers[end.key]):
            continue
        before = following.stages[number - 1].rank0
        if stage.start and before.key in receivers and receivers[before.key].end != now[before.key].end:
            found.append(ShardChannel(before, end, "growth", "inputs"))
        elif (channel := tapped(plan, following, number, "inputs")) is not None:
            found.append(channel)
    return found


def needs_inputs(now: Assignment, then: Assignment) -> bool:
    """Whether a stage that migrates has to be sent the inputs of its future first layer."""
    return then.start < now.start or (then.end < now.end and then.start > 0)


def tapped(plan: Plan, following: Plan, number: int, role: str) -> ShardChannel | None:
    """The channel on which the ring of `plan` can send the stage `number` of `following` its inputs, as its `role`.

    They come from the stage that ends where that one begins, or from the first, which has the tokens. Returns None if
    there is no such stage, or if it encodes its outputs otherwise.
    """
    stage, cuts = following.stages[number], [0, *(each.end for each in plan.stages)]
    if stage.start not in cuts:
        return None
    position = cuts.index(stage.start)
    if position and plan.stages[position - 1].code != following.stages[number - 1].code:
        return None
    return ShardChannel(plan.stages[max(0, position - 1)].rank0, stage.rank0, "shadow", role, connector_rank=position)
