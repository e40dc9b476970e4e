"""Live migration of a serving ring. `mesh.daemon.owner.decision.decide` says when to migrate.

The next plan's new layers are loaded while the ring serves: by its own workers if they keep their current layers
(`mesh.daemon.owner.deployment.layer_migration`), else by standbys (`mesh.daemon.owner.deployment.standbys`). The new
layers mirror the ring until their KV caches are filled, and the next ring's channels are opened. Only then does the
epoch end. So requests wait only for the owner's calls and for their last positions to be computed. If a new worker is
lost before that, the ring serves on.

A new stage takes its inputs from the stage of the ring that ends where it begins, or else from the new stage before it.
Some stages cannot catch up, for example without the memory to load beside the ring. The ring then finishes its answers
before it moves, and no new stage mirrors it on one of its own devices meanwhile.

A site that is paused, preempted or stopping has only seconds. For it the ring waits only for stages that take over the
layers of one stage as they are.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple, cast

import trio

from mesh.common.concurrency import first_of
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.deployment.deploy import ShardChannel, shard_channels
from mesh.daemon.owner.deployment.intermediate_plans import memory_freeing_step, partial_step
from mesh.daemon.owner.deployment.layer_migration import inputs, migrate_layers, needs_inputs, tapped
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.deployment.readiness import NewWorkers, is_urgent, with_reported_standbys
from mesh.daemon.owner.deployment.standbys import Addresses, Standbys, spare
from mesh.daemon.owner.requests.ring_traffic import RingTraffic
from mesh.daemon.owner.timing import GLANCE_S, OUTAGE_S
from mesh.daemon.serving.messages import LiveRequest
from mesh.errors import MeshError
from mesh.protocol.assignment import assignments
from mesh.protocol.stage_changes import extends, lacking
from topology import Plan
from topology.plan import Shard, Stage, Standby
from topology.slots import SLOT, device_of
from topology.weights.estimate import replay_s
from topology.weights.rules import crawls

logger = logging.getLogger(__name__)

#: A ring does not wait for its answers if computing their texts again takes no longer than this.
SHORT_PAUSE_S: Final = 1.0
#: The longest that a ring waits for its answers before it moves.
FINISH_S: Final = 3 * OUTAGE_S


class Migration(NamedTuple):
    """The plan for a ring's next epoch, and the keys of rank 0 of its `cold` stages, whose KV caches are not filled."""

    plan: Plan
    cold: frozenset[str] = frozenset()


async def prepare_migration(
    present: Standbys,
    following: Plan,
    new: NewWorkers,
    nursery: trio.Nursery,
    *,
    in_steps: bool,
    must: bool,
    on_loaded: Callable[[], None],
    positions: Callable[[], int],
) -> Migration:
    """Preload the new shards of `following`, which tasks in `nursery` keep alive, and let them catch up with the ring.

    Their workers are added to `new`, and `on_loaded` is called once all have loaded or failed. If a device lacks the
    memory for both its old and new layers, `in_steps` returns an intermediate plan. Otherwise that device loads its
    layers at the switch. Only a ring that `must` move counts on the memory of jobs that it would evict.
    `positions()` counts the tokens of the ring's requests.
    """
    plan = present.plan
    new.has_migrated = True  # until that is known
    freeing = memory_freeing_step(plan, following) if in_steps else None
    if (
        freeing is not None and len(await migrate_layers(present, freeing, "room")) == 2
    ):  # the stage that gives layers, and the one that takes them
        return Migration(freeing)
    loaded: dict[str, Mapping[str, bytes]] = {}
    migrated = await migrate_layers(present, following)
    new.has_migrated = bool(migrated)
    beside_it = beside(following, plan, migrated)
    coming = present.of(beside_it)
    present.ring.retarget(beside_it)

    async def load(standby: Standby) -> None:
        try:
            loaded[standby.key] = cast(Mapping[str, bytes], await nursery.start(coming.preload, standby))
        except MeshError as error:
            logger.info("%s is not loaded yet: %s", standby.key, error)
            new.note_failure(standby.key, error, evicts=must and bool(following.displaces))

    new.keys |= {shard.key for shard in _new(beside_it, plan)} - migrated
    async with trio.open_nursery() as loading:
        for number, stage in enumerate(beside_it.stages):
            for rank, shard in enumerate(stage.workers):
                if shard.key in new.keys:
                    loading.start_soon(load, Standby(shard.site, shard.device, number, rank, shard.memory_bytes))
    late, addresses = new.keys - loaded.keys(), {**present.addresses, **loaded}
    ready = [stage.rank0.key for stage in beside_it.stages if not any(shard.key in late for shard in stage.shards)]
    step = partial_step(plan, beside_it, ready) if late and in_steps else None
    here = dict(zip((s.key for s in beside_it.shards), following.shards, strict=True))
    step = step or _with_slots(beside_it, lambda shard: here[shard.key].device if shard.key in late else shard.device)
    on_loaded()
    mirrors = loaded if is_urgent(present.view, plan) else worth_mirroring(plan, step, migrated, loaded, positions())
    caught_up = await _catch_up(present, coming, addresses, mirrors)
    await _connect_ahead(present, step, addresses)
    return Migration(step, _cold(plan, step, migrated, caught_up))


async def finish_answers(live: LiveEpoch, migration: Migration) -> None:
    """Wait until the answers under way have ended, if the cold stages of a migration would make them pause for long.

    New requests start meanwhile, until all answers should end sooner than that pause would. Then they are held back,
    or a ring in constant use would always stop somebody.
    """
    serving = live.serving
    awaited = _names(serving)
    try:
        with trio.move_on_after(FINISH_S):
            while awaited & _names(serving) and not is_urgent(live.view, live.plan):
                if not (pause_s := _avoided_pause_s(migration, serving.positions)):
                    return
                if time_left_s(live.plan, serving.live) < pause_s:
                    awaited = _names(serving)
                    serving.hold_back(True)
                await trio.sleep(GLANCE_S)
    finally:
        serving.hold_back(False)


def _avoided_pause_s(migration: Migration, positions: int) -> float:
    """The pause that a ring avoids by finishing its answers; 0 if that is short, or the ring crawls beside the next."""
    following = migration.plan
    cold_layers = sum(stage.end - stage.start for stage in following.stages if stage.rank0.key in migration.cold)
    pause_s = replay_s(following, positions) * cold_layers / following.model.layers
    return 0.0 if pause_s <= SHORT_PAUSE_S or crawls(1 + following.predicted.gain, 1.0) else pause_s


def _names(serving: RingTraffic) -> set[str]:
    return {each.name for each in serving.live}


def time_left_s(plan: Plan, requests: Collection[LiveRequest]) -> float:
    """The predicted time until all requests of a ring have ended, if each takes all the tokens that it may.

    Their answers decode side by side, but their prompts are prefilled one after the other.
    """
    prefill_s = replay_s(plan, sum(each.prompt_tokens for each in requests if not each.tokens))
    return prefill_s + max(each.max_tokens - each.tokens for each in requests) * plan.predicted.token_ms / 1e3


def feeds(plan: Plan, following: Plan, loaded: Collection[str]) -> dict[int, ShardChannel]:
    """The channel that brings each stage of `following` its inputs while the ring of `plan` serves, by stage. Pure.

    Only stages whose workers are all newly `loaded` get one, and none if the two rings' rows carry other taps.
    """
    found: dict[int, ShardChannel] = {}
    if len({each.model.head.taps if each.model.head else () for each in (plan, following)}) > 1:
        return found
    for number, stage in enumerate(following.stages):
        if not all(shard.key in loaded for shard in stage.workers):
            continue
        if (channel := tapped(plan, following, number, "previous")) is not None:
            found[number] = channel
        elif number - 1 in found:
            before = following.stages[number - 1].rank0
            found[number] = ShardChannel(before, stage.rank0, "shadow", "previous", connector_rank=number)
    return found


def worth_mirroring(
    plan: Plan, following: Plan, migrated: Collection[str], loaded: Collection[str], positions: int
) -> set[str]:
    """Those newly `loaded` workers of `following` that should catch up with the ring of `plan`. Pure.

    If the ring finishes its answers first because of other stages, a mirror on one of its devices would delay them.
    """
    fed = {following.stages[number].rank0.key for number in feeds(plan, following, loaded)}
    at_best = Migration(following, _cold(plan, following, migrated, fed))
    busy = plan.devices if _avoided_pause_s(at_best, positions) else ()
    return {key for key in loaded if device_of(key) not in busy}


async def _catch_up(present: Standbys, coming: Standbys, addresses: Addresses, loaded: Collection[str]) -> set[str]:
    """Let the newly `loaded` stages of the next ring mirror the present one. Returns rank 0 of each that caught up."""
    plan, following, view = present.plan, coming.plan, present.view
    channels = feeds(plan, following, loaded)
    twins = {number for number in channels if _has_twin(following.stages[number], plan)}
    caught_up: set[str] = set()

    async def follow(numbers: Collection[int]) -> None:
        """Connect these stages, and then wait for each in turn, since it can be no further than the one before."""
        try:
            for number in sorted(numbers):
                within = shard_channels(replace(following, stages=(following.stages[number],)))
                await present.open_channels([channels[number], *within], addresses, f"follow{number}")
            for number in sorted(numbers):
                rank0 = following.stages[number].rank0
                if not await coming.catch_up(Standby(rank0.site, rank0.device, number, 0, rank0.memory_bytes)):
                    return
                caught_up.add(rank0.key)
        except MeshError as error:
            logger.info("job %s: its new stages do not catch up with it: %s", present.ring.id, error)

    await follow(twins)
    if (others := channels.keys() - twins) and not is_urgent(view, plan):
        await first_of(partial(follow, others), partial(wait_urgent, view, plan))
    return caught_up


def taken_over_by_mirrors(live: LiveEpoch, standbys: Collection[str] = ()) -> Plan | None:
    """A ring's plan once mirrors, or these `standbys`, have replaced its sites that are leaving.

    None unless they are ready for all.
    """
    state = live.ring.standbys
    plan = with_reported_standbys(live.view, live.ring.id, state.with_mirrors(live.plan, ready=True))
    plan = state.without_failed(plan)
    leaving = set(filter(live.view.is_leaving, {*plan.sites, *(each.site for each in plan.standbys)}))
    mirrors = state.ready if live.ring.wanted.mirror else {each.offer.standby.key for each in state.mirrors}
    if leaving.isdisjoint(plan.sites) or (promoted := plan.promoted(leaving)) is None:
        return None
    new = {shard.key for shard in promoted.shards} - {shard.key for shard in plan.shards}
    return (
        replace(state.without_mirrors(promoted), displaces=())
        if new <= {*mirrors, *state.ready.intersection(standbys)}
        else None
    )


async def wait_urgent(view: ClusterView, plan: Plan) -> None:
    """Wait until `is_urgent`. The caller sets the timeout."""
    while not is_urgent(view, plan):  # noqa: ASYNC110 - the view has no event for it
        await trio.sleep(GLANCE_S)


def _cold(plan: Plan, step: Plan, migrated: Collection[str], caught_up: Collection[str]) -> frozenset[str]:
    """See `Migration.cold`. The workers in `migrated` have changed their layers, and those in `caught_up` are new."""
    now, then = (assignments(each, job="", epoch=(0, ""), model="") for each in (plan, step))
    receivers = {key: then[key] for key in migrated if key in then}
    fed = {each.acceptor.key for each in inputs(plan, step, now, receivers)}

    def is_warm(key: str) -> bool:
        if key in receivers:
            return key in fed or not needs_inputs(now[key], then[key])
        if key in now and extends(now[key], then[key]) and not lacking(now[key], then[key]):
            return now[key].start == then[key].start or not then[key].backend  # only PyTorch drops its first layers
        return key in caught_up or (key in now and now[key].same_shard(then[key]))

    return frozenset(stage.rank0.key for stage in step.stages if not is_warm(stage.rank0.key))


async def _connect_ahead(present: Standbys, following: Plan, addresses: Addresses) -> None:
    """Open the inter-stage channels that `following` adds ahead of time, because each takes two round trips."""
    had = {(each.connector.key, each.acceptor.key) for each in shard_channels(present.plan)}
    channels = [
        spare(each)
        for each in shard_channels(following)
        if each.connector_role == "next"
        and (ends := (each.connector.key, each.acceptor.key)) not in had
        and all(end in addresses for end in ends)
    ]
    try:
        await present.open_channels(channels, addresses, "next")
    except MeshError as error:
        logger.info("job %s opens its next channels only when it migrates: %s", present.ring.id, error)


def _has_twin(stage: Stage, plan: Plan) -> bool:
    """Whether `stage` is one device, and `plan` has such a stage with the same layers and weight format."""
    alike = (each for each in plan.stages if (each.start, each.end) == (stage.start, stage.end))
    return any(each.rank0.held == stage.rank0.held and len(each.shards) == len(stage.shards) == 1 for each in alike)


def displaced_standbys(plan: Plan, following: Plan) -> list[Standby]:
    """The standbys of `plan` whose workers have another part in the stages of `following` than they hold now."""
    return [
        standby
        for standby in plan.standbys
        if any(shard.key == standby.key for shard in _new(following, plan.taken_over_by(standby)))
    ]


def in_place(plan: Plan, former: Plan) -> Plan:
    """Return `plan` with each device renamed to the worker that the plan `former` already runs on that device.

    After a migration, the worker on `cpu0` may be called `cpu0#1`.
    """
    had: dict[str, list[str]] = {}
    for shard in former.shards:
        had.setdefault(f"{shard.site}/{device_of(shard.device)}", []).append(shard.device)
    count = Counter(f"{shard.site}/{device_of(shard.device)}" for shard in plan.shards)

    def slot(shard: Shard) -> str:
        device = f"{shard.site}/{device_of(shard.device)}"
        workers = had.get(device, [])
        return workers[0] if len(workers) == count[device] == 1 else shard.device

    return _with_slots(plan, slot)


def by_device(plan: Plan) -> Plan:
    """Return `plan` with worker names such as `cpu0#1` replaced by plain device names: the inverse of `in_place`.

    The planner would read `cpu0#1` as one half of a device with two stages.
    """
    count = Counter(device_of(shard.key) for shard in plan.shards)
    return _with_slots(plan, lambda shard: shard.device if count[device_of(shard.key)] > 1 else device_of(shard.device))


def beside(plan: Plan, present: Plan, migrated: Collection[str] = ()) -> Plan:
    """Give a new worker name to each shard of `plan` whose worker is busy with another shard in `present`.

    Workers that have already `migrated` their layers keep their names.
    """
    new = {shard.key for shard in _new(plan, present)}.difference(migrated)
    taken = {shard.key for shard in (*present.shards, *plan.shards)}

    def slot(shard: Shard) -> str:
        if shard.key not in new or shard.key not in {each.key for each in present.workers}:
            return shard.device
        names = (f"{device_of(shard.device)}{SLOT}{number}" for number in range(1, len(taken) + 2))
        free = next(name for name in names if f"{shard.site}/{name}" not in taken)
        taken.add(f"{shard.site}/{free}")
        return free

    return _with_slots(plan, slot)


def _new(plan: Plan, present: Plan) -> list[Shard]:
    """The shards of `plan` that no worker of the running plan `present` already holds unchanged."""
    had = {_part(stage, shard) for stage in present.stages for shard in stage.workers}
    return [shard for stage in plan.stages for shard in stage.workers if _part(stage, shard) not in had]


def _part(stage: Stage, shard: Shard) -> tuple[object, ...]:
    cuts = shard.kv_heads, shard.columns, shard.vocabulary, shard.heads
    members = tuple(device_of(each.key) for each in stage.shards) if stage.is_group else ()
    return shard.key, stage.start, stage.end, shard.held, cuts, members


def _with_slots(plan: Plan, slot: Callable[[Shard], str]) -> Plan:
    stages = tuple(
        replace(stage, shards=tuple(replace(shard, device=slot(shard)) for shard in stage.shards))
        for stage in plan.stages
    )
    return replace(plan, stages=stages)
