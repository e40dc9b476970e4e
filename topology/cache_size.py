"""Chooses the default size of a plan's KV caches from the model and the free memory.

`topology.partition` places a model with minimum caches: `DEFAULT_CONTEXT` tokens and one request. `enlarged` then
raises context and concurrency on the same devices, so a default never changes a plan's sites or its speed. The added
memory is *spare*: other jobs plan as if it were free, and the job releases it when they need it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from topology.constraints import Constraints
from topology.cost import whole_stage
from topology.cost.memory import activation_bytes, copies_bytes
from topology.cost.weights import head_kv_bytes, kv_by_layer, states_by_layer
from topology.model import DEFAULT_CONTEXT, GGML, MAX_DRAFTED, WHOLE
from topology.plan import Elastic, Plan, Shard, Stage, Standby
from topology.slots import device_of
from topology.snapshot import Device, Snapshot
from topology.units import format_bytes

#: The default concurrency is one of these. Requests shorter than the context share the caches, so more of them fit.
CONCURRENCIES: Final = (8, 4, 2)
#: llama.cpp and JAX allocate and zero the whole cache up front, and llama.cpp prefills fewer rows at a time the larger
#: the cache is. So their defaults are capped: the context, the total positions (context * concurrency), and the spare
#: memory (at these bytes or at what the shard needs anyway, whichever is more).
PREALLOCATED_CONTEXT, PREALLOCATED_POSITIONS, PREALLOCATED_BYTES = 32_768, 8192, 256 << 20
#: llama.cpp pads a cache to a multiple of this.
_PAGE_TOKENS: Final = 256
#: The prefix of the sentence in `Plan.why` that describes the defaults.
_REASON: Final = "by default "


class CacheSize(NamedTuple):
    """A KV cache size: `concurrency` sequences of `context` tokens."""

    context: int
    concurrency: int

    @classmethod
    def of(cls, plan: Plan) -> CacheSize:
        """The KV cache size that a plan currently has."""
        return cls(plan.context, plan.concurrency)

    @classmethod
    def least(cls, plan: Plan) -> CacheSize:
        """The minimum KV cache size of a plan: what remains if it gives up its spare memory."""
        return cls.of(plan) if plan.elastic is None else cls(plan.elastic.context, plan.elastic.concurrency)


def is_elastic(asked: Constraints, plan: Plan) -> bool:
    """Whether the constraints and the model let the plan's context or concurrency grow with the free memory."""
    minimum = CacheSize.least(plan)
    return _may_add_requests(asked) or (asked.context is None and minimum.context < plan.model.context)


def _may_add_requests(requested: Constraints) -> bool:
    """Whether the planner may raise a job's concurrency to use free memory.

    It may not if the user set a short context, because that user wants to save memory.
    """
    return requested.concurrency is None and (requested.context is None or requested.context > DEFAULT_CONTEXT)


def with_defaults(plan: Plan, constraints: Constraints | Mapping[str, Any] | None, snapshot: Snapshot) -> Plan:
    """Enlarge the KV caches of a plan from `partition` to the default size that a job would get on this mesh."""
    requested = Constraints.parse(constraints)
    return enlarged(plan, requested, free_beside(plan, snapshot)) if is_elastic(requested, plan) else plan


def enlarged(
    plan: Plan,
    asked: Constraints,
    room_bytes: Mapping[str, int],
    *,
    at_least: int = 0,
    at_most: CacheSize | None = None,
) -> Plan:
    """Grow a plan's KV caches as far as `room_bytes` (free bytes by `site/device`) allows, and return the new plan.

    Context grows first. Concurrency gets only half of the remaining memory, so that later jobs can grow their own
    context. The context is never below `at_least` tokens, even if that does not fit.
    """
    minimum = CacheSize.least(plan)
    floor = minimum._replace(context=max(minimum.context, at_least))

    def has_room(size: CacheSize, beyond: CacheSize | None) -> bool:
        room = room_bytes
        if beyond is not None:
            taken = resized(plan, beyond).spare_bytes
            room = {key: (free + taken.get(key, 0)) // 2 for key, free in room_bytes.items()}
        larger = resized(plan, size)
        shards = (shard for shard in _shards(larger) if shard.backend)
        is_quick = all(
            shard.spare_bytes <= most_spare_bytes(shard.memory_bytes - shard.spare_bytes) for shard in shards
        )
        return is_quick and fits(larger, room)

    preallocates = plan.model.drafting is not None or any(shard.backend for shard in _shards(plan))
    maximum = at_most or CacheSize(plan.model.context, CONCURRENCIES[0])
    return explained(resized(plan, default_size(floor, maximum, asked, has_room, preallocates=preallocates)), asked)


def default_size(
    floor: CacheSize,
    maximum: CacheSize,
    asked: Constraints,
    has_room: Callable[[CacheSize, CacheSize | None], bool],
    *,
    preallocates: bool,
) -> CacheSize:
    """The size of KV caches that a job gets. `has_room(size, beyond)` says whether a size fits.

    If `beyond` is a size, only half of the memory that this size leaves free counts.
    """
    longest = min(maximum.context, PREALLOCATED_CONTEXT) if preallocates else maximum.context
    contexts = _contexts(floor.context, longest) if asked.context is None else ()
    longer = (floor._replace(context=context) for context in contexts)
    size = next((size for size in longer if has_room(size, None)), floor)
    if not _may_add_requests(asked):
        return size
    most = min(maximum.concurrency, PREALLOCATED_POSITIONS // size.context) if preallocates else maximum.concurrency
    wider = (size._replace(concurrency=count) for count in CONCURRENCIES if count <= most)
    return next((larger for larger in wider if has_room(larger, size)), size)


def most_spare_bytes(needed_bytes: float) -> float:
    """The most memory by which the KV caches of a shard of llama.cpp or JAX grow by default."""
    return max(needed_bytes, PREALLOCATED_BYTES)


def room_for_caches(left_bytes: int, reserve_bytes: int, *, is_ggml_on_gpu: bool) -> int:
    """The bytes for larger KV caches on a device that has `left_bytes` beside its shards.

    A quantised model often fills a GPU into its reserve. On such a GPU the reserve takes at most half of what is left.
    """
    return left_bytes - (min(reserve_bytes, max(left_bytes, 0) // 2) if is_ggml_on_gpu else reserve_bytes)


def _contexts(above: int, longest: int) -> list[int]:
    """Context lengths to try, from `longest` down: ..., 6144, 4096, 3072.

    The steps are coarse, so that a small change in free memory does not change the result.
    """
    steps = {factor << power for power in range(longest.bit_length()) for factor in (2, 3)}
    return sorted((each for each in steps | {longest} if above < each <= longest), reverse=True)


def longer_contexts(context: int, longest: int) -> list[int]:
    """The contexts to try for `context` tokens: the next step, so that a growing chat seldom resizes, and the least."""
    step = _contexts(context - 1, longest)[-1]
    return sorted({step, min(step, -(-context // _PAGE_TOKENS) * _PAGE_TOKENS)}, reverse=True)


def _shards(plan: Plan) -> list[Shard]:
    """The shards of all rings, plus those of standbys that hold a whole stage (`Standby.whole`)."""
    replicas = (shard for replica in plan.replicas for stage in replica.stages for shard in stage.shards)
    return [*plan.shards, *replicas, *(each.whole for each in plan.standbys if each.whole)]


def fits(plan: Plan, room_bytes: Mapping[str, int]) -> bool:
    """Whether the plan's spare memory fits into `room_bytes`. An unlisted device counts as full."""
    return all(size <= max(0, room_bytes.get(key, 0)) for key, size in plan.spare_bytes.items())


def free_beside(plan: Plan, snapshot: Snapshot, *, reserve: bool = True) -> dict[str, int]:
    """The bytes left for larger KV caches on each device of a plan, by `site/device`.

    That is the free memory minus what the plan needs and, if `reserve`, minus the device's recovery reserve.
    """
    needed = plan.needed_bytes

    def room(device: Device, key: str) -> int:
        left = device.free_bytes - needed[key]
        kept = int(device.reserve * device.memory_bytes) if reserve else 0
        in_ggml = device.kind != "cpu" and any(
            device_of(each.key) == key and each.backend == GGML for each in plan.shards
        )
        return room_for_caches(left, kept, is_ggml_on_gpu=in_ggml)

    return {
        key: room(device, key)
        for site in snapshot.sites
        for device in site.devices
        if (key := f"{site.name}/{device.name}") in needed
    }


def smallest(plan: Plan) -> Plan:
    """The plan with minimum KV caches and no spare memory, as `partition` returned it."""
    return plan if plan.elastic is None else replace(resized(plan, CacheSize.least(plan)), elastic=None)


def without_spare(plan: Plan) -> Plan:
    """The plan with its present context as its minimum, which other jobs cannot reclaim."""
    elastic = plan.elastic and replace(plan.elastic, context=plan.context)
    return resized(replace(plan, elastic=elastic), CacheSize.of(plan))


def resized(plan: Plan, size: CacheSize) -> Plan:
    """The same plan with KV caches of another size, which must not be below the plan's minimum."""
    present, minimum = CacheSize.of(plan), CacheSize.least(plan)
    elastic = plan.elastic or Elastic(*minimum)

    def draft_bytes(each: CacheSize) -> int:
        return elastic.draft_token_bytes * each.context * min(each.concurrency, MAX_DRAFTED)

    def shard_of(shard: Shard, stage: Stage, drafts: bool) -> Shard:
        had, needs, has = (
            _cache_bytes(plan, stage, shard, each) + drafts * draft_bytes(each) for each in (present, minimum, size)
        )
        return replace(shard, memory_bytes=shard.memory_bytes - had + has, spare_bytes=has - needs)

    def stage_of(stage: Stage) -> Stage:
        shards = (shard_of(each, stage, not stage.start and not rank) for rank, each in enumerate(stage.shards))
        return replace(stage, shards=tuple(shards))

    def standby_of(standby: Standby) -> Standby:
        held = replace(plan.held_by(standby), memory_bytes=standby.memory_bytes)
        held = shard_of(held, plan.stages[standby.stage], not standby.stage and not standby.rank)
        whole = standby.whole and held
        return replace(standby, memory_bytes=held.memory_bytes, spare_bytes=held.spare_bytes, whole=whole)

    return replace(
        plan,
        model=replace(plan.model, beside_bytes=plan.model.beside_bytes - draft_bytes(present) + draft_bytes(size)),
        context=size.context,
        concurrency=size.concurrency,
        elastic=elastic,
        stages=tuple(map(stage_of, plan.stages)),
        standbys=tuple(map(standby_of, plan.standbys)),
        replicas=tuple(replace(each, stages=tuple(map(stage_of, each.stages))) for each in plan.replicas),
    )


def _cache_bytes(plan: Plan, stage: Stage, shard: Shard, size: CacheSize) -> int:
    """A shard's bytes, at least those that depend on the cache size: caches, states, their copies, and the mask."""
    layers = slice(stage.start, stage.end)
    tokens = size.context * size.concurrency
    if (form := plan.model.format(shard.held)) is not None:
        head = whole_stage.head_cache_bytes(plan.model, form, tokens) if stage.end == plan.model.layers else 0
        in_layers = whole_stage.memory_by_layer(plan.model, form, *size, shard.fractions(plan.model))
        margin = whole_stage.margin_bytes(plan.model, form, *size, is_whole=layers == slice(0, plan.model.layers))
        chunks = whole_stage.large_chunk_bytes(plan.model, form, shard.prefill_rows, tokens)
        part = WHOLE if shard.group_size else shard.fractions(plan.model)
        is_last = stage.end == plan.model.layers
        scratch = whole_stage.scratch_bytes(plan.model, form, shard.kind, tokens, last=is_last, part=part)
        return sum(in_layers[layers]) + margin + head + chunks + scratch
    model = replace(plan.model, dtype=shard.dtype) if shard.dtype else plan.model
    kv_heads = shard.kv_heads[1] - shard.kv_heads[0]
    working = activation_bytes(model, 0, 0, size.context) + copies_bytes(model, shard.kind, kv_heads, tokens)
    working += head_kv_bytes(model, tokens) if stage.end == model.layers else 0
    states = states_by_layer(model, size.concurrency)
    return sum(kv_by_layer(model, kv_heads, *size)[layers]) + sum(states[layers]) + working


def explained(plan: Plan, asked: Constraints) -> Plan:
    """Add a sentence to the plan's reasons that gives the default context and concurrency, and how to override them."""
    minimum, chosen, keys = CacheSize.least(plan), [], []
    if asked.context is None:
        whole = "the model's own" if plan.context == plan.model.context else f"the model allows {plan.model.context}"
        chosen.append(f"context {plan.context} ({whole})")
        keys.append("-c context=N")
    if _may_add_requests(asked):
        chosen.append(f"concurrency {plan.concurrency}")
        keys.append("-c concurrency=N")
    line = f"{_REASON}{' and '.join(chosen)}"
    if spare := sum(plan.spare_bytes.values()):
        line += (
            f": {format_bytes(spare)} of free memory, given up for later jobs down to context {minimum.context} and "
            f"concurrency {minimum.concurrency}"
        )
    line += (
        f"; {' and '.join(keys)} {'sets and keeps another value' if len(keys) == 1 else 'set and keep other values'}"
    )
    others = tuple(each for each in plan.why if not each.startswith(_REASON))
    return replace(plan, why=(*others, line) if chosen else others)
