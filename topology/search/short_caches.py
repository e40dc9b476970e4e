"""Decides whether llama.cpp keeps whole caches, or only what the running requests need. Pure.

Whole caches let any cached prefix be reused, and many short requests share them. So they come first. With *short
caches*, sliding layers keep only their windows, or recurrent layers few snapshots of their states. That takes about as
little memory as llama-server, but a worker then holds only `concurrency` sequences, and reuses each only near its end.

A plan takes short caches if whole ones do not fit, or only at a price: an eviction, an 8-bit cache, layers on a CPU,
more sites, or a plan that is clearly worse for the job's goal.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from topology.constraints import Constraints
from topology.cost.whole_stage import memory_by_layer
from topology.errors import NoFeasiblePlan
from topology.model import DEFAULT_CONTEXT, GGML, ModelSpec
from topology.plan import Plan
from topology.search.rings.objective import FEW_SITES, SHORT_CACHES_GAIN, goal_of, is_within_noise, value
from topology.snapshot import Snapshot
from topology.units import format_bytes

#: If whole caches fit, short ones are tried only if they save this share of the model's memory.
_MIN_SAVING: Final = 0.02
#: The `_price` of a plan that gives up nothing.
_FREE: Final = (0, False, 0, 1)


class _Figures(NamedTuple):
    """A plan's `topology.search.rings.objective.Figures`."""

    token_s: float
    prompt_s: float
    trip_s: float
    request_s: float
    rate: float
    price_per_hour: float


def with_whole_or_short_caches(
    plan_of: Callable[[ModelSpec], Plan],
    snapshot: Snapshot,
    model: ModelSpec,
    requested: Constraints,
    previous: Plan | None,
) -> Plan:
    """Plan a model with whole caches or with short ones. `plan_of` plans one of these, and raises NoFeasiblePlan.

    A running job keeps what it has for as long as that costs it nothing new, because a change loads every stage again.
    """
    whole = replace(model, windows=None, has_few_states=False) if model.has_short_caches else model
    short = _shortened(whole, requested)
    if short is None:
        return plan_of(whole)
    whole_bytes = _layers_bytes(whole, requested)
    saved_bytes = whole_bytes - _layers_bytes(short, requested)
    if previous is not None and previous.model.has_short_caches:
        with suppress(NoFeasiblePlan):  # the sites that are left may keep only whole caches
            return _explained(plan_of(short), saved_bytes)
        return plan_of(whole)
    if saved_bytes <= 0:
        return plan_of(whole)
    try:
        plan = plan_of(whole)
    except NoFeasiblePlan as refusal:
        try:
            return _explained(plan_of(short), saved_bytes)
        except NoFeasiblePlan as other:
            raise other if 0 < other.missing_bytes < refusal.missing_bytes else refusal from None
    accepted = _FREE if previous is None else _price(previous)
    may_gain = _price(plan) > accepted or (previous is None and _is_memory_scarce(snapshot, plan))
    if not may_gain or saved_bytes < _MIN_SAVING * whole_bytes:
        return plan
    try:
        smaller = plan_of(short)
    except NoFeasiblePlan:  # it leaves out devices without llama.cpp
        return plan
    return _explained(smaller, saved_bytes) if _is_worth_it(smaller, plan, goal_of(requested)) else plan


def _is_memory_scarce(snapshot: Snapshot, plan: Plan) -> bool:
    """Whether the mesh has an accelerator that could not hold all of a plan. Otherwise less memory changes nothing."""
    needed_bytes = sum(plan.needed_bytes.values())
    return any(
        device.kind != "cpu" and device.free_bytes - device.reserve * device.memory_bytes < needed_bytes
        for site in snapshot.sites
        for device in site.devices
    )


def _is_worth_it(short: Plan, whole: Plan, goal: str) -> bool:
    """Whether a plan with `short` caches gives up less than one with `whole` ones, or is clearly better."""
    own, other = _price(short), _price(whole)
    if own[:-1] != other[:-1] or (goal in FEW_SITES and own != other):
        return own < other
    figure, other_figure = _figure(short, goal), _figure(whole, goal)
    return SHORT_CACHES_GAIN * figure <= other_figure or (own < other and is_within_noise(figure, other_figure))


def _figure(plan: Plan, goal: str) -> float:
    own = plan.predicted
    times_s = (ms / 1e3 for ms in (own.token_ms, own.prefill_ms, own.trip_ms, own.request_ms))
    return value(_Figures._make((*times_s, own.saturated_tokens_per_s, own.price_per_hour)), goal)


def _shortened(model: ModelSpec, requested: Constraints) -> ModelSpec | None:
    """The model with short caches; None if it has no such caches, or cannot run so. A draft head needs whole ones."""
    form = next((form for form in model.formats if form.backend == GGML), None)
    if form is None or GGML not in (requested.backends or (GGML,)) or model.head is not None:
        return None
    if form.sliding is not None and len(form.sliding.widths) == model.layers:
        return replace(model, windows=form.sliding)
    return replace(model, has_few_states=True) if model.state_bytes else None


def _layers_bytes(model: ModelSpec, requested: Constraints) -> int:
    """The memory of the model's layers in llama.cpp, with their caches."""
    form = next(form for form in model.formats if form.backend == GGML)
    context = requested.context or min(model.context, DEFAULT_CONTEXT)
    return sum(memory_by_layer(model, form, context, requested.requests))


def _price(plan: Plan) -> tuple[int, bool, int, int]:
    """What a plan gives up for memory, the worst first."""
    on_cpus = sum(
        stage.end - stage.start if stage.rank0.kind == "cpu" else stage.rank0.host_experts for stage in plan.stages
    )
    return len(plan.displaces), bool(plan.model.kv_cache), on_cpus, len(plan.sites)


def _explained(plan: Plan, saved_bytes: int) -> Plan:
    kept = "sliding layers keep only their windows" if plan.model.windows else "recurrent layers keep few snapshots"
    reason = (
        f"memory is short, so {kept}, which saves {format_bytes(saved_bytes)}: no more requests than the concurrency "
        "run or stay cached, and a prefix is reused only near its end"
    )
    return replace(plan, why=(*plan.why, reason))
