"""Decides whether a plan runs its model's draft head. Pure."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, Final

from topology.errors import NoFeasiblePlan, TopologyError
from topology.explain.plan_reasons import USES_RESERVE
from topology.model import GGML, DraftHeadSpec, ModelSpec
from topology.placement import may_run_head
from topology.units import format_bytes

if TYPE_CHECKING:
    from topology.constraints import Constraints
    from topology.plan import Plan

#: A head must leave this share of the rate of a full ring, where that is the objective: drafts gain nothing there.
_KEPT_THROUGHPUT: Final = 0.9
_UNUSED: Final = "the model's draft head is not used: "
_NEEDS_GGML: Final = "it needs llama.cpp at every stage"


def with_or_without_head(
    plan_of: Callable[[ModelSpec], Plan],
    model: ModelSpec,
    requested: Constraints,
    previous: Plan | None,
) -> Plan:
    """Plan a model with its draft head if that can run and pays, else without. The plan's reasons say which.

    `plan_of` plans one variant, and raises what it raises for the model without its head. A running job gets no head
    that it did not have, because its last stage would have to load again. A head that the user named need not pay, and
    nor need one with taps in a running job: without it all stages would load again.
    """
    without, why = cache(partial(plan_of, replace(model, head=None))), model.no_head
    if requested.draft == "off" or model.drafting is not None:
        why = ""
    elif model.head is not None and previous is not None and previous.model.head is None:
        why = why_headless(previous)
    elif model.head is not None and model.head.taps and not _allows_ggml(model, requested):
        why = _NEEDS_GGML
    elif model.head is not None:
        is_settled = requested.draft_model or (model.head.taps and previous is not None)
        try:
            plan = plan_of(model)
        except NoFeasiblePlan:
            why = "there is no memory for it"
        except TopologyError:
            if not model.head.taps:
                raise
            why = _NEEDS_GGML  # any other fault is raised by the plan without the head
        else:
            why = head_obstacle(plan, requested)
            why = why or ("" if is_settled else _drawback(plan, without(), requested))
            if not why:
                return replace(plan, why=(*plan.why, _reason(plan, model.head)))
    plan = without()
    return replace(plan, why=(*plan.why, _UNUSED + why)) if why else plan


def why_headless(plan: Plan) -> str:
    """Why a plan leaves its model's draft head out; empty if it does not say."""
    return next((line.removeprefix(_UNUSED) for line in plan.why if line.startswith(_UNUSED)), "")


def for_taps(model: ModelSpec, requested: Constraints) -> Constraints:
    """Restrict `backend` to llama.cpp if the model's head reads taps, which no other backend hands on."""
    return replace(requested, backend=GGML) if model.head is not None and model.head.taps else requested


def _allows_ggml(model: ModelSpec, requested: Constraints) -> bool:
    return GGML in (requested.backends or (GGML,)) and any(each.backend == GGML for each in model.formats)


def head_obstacle(plan: Plan, requested: Constraints) -> str:
    """Why a plan's rings cannot run the head; empty if they can."""
    rings = (plan.stages, *(replica.stages for replica in plan.replicas))
    if not all(may_run_head(len(stages), requested) for stages in rings):
        return "it needs the prompt's token ids, which would pass the stages in between"
    if any(len(stages[-1].workers) > 1 for stages in rings):
        return "the last stage is split over several devices"
    return ""


def _drawback(plan: Plan, without: Plan, requested: Constraints) -> str:
    """What speaks against a plan with the head, beside one `without`; empty for nothing. The model comes first."""
    own, other = plan.predicted, without.predicted
    if requested.effective_objective == "throughput":
        is_slower = own.saturated_tokens_per_s < _KEPT_THROUGHPUT * other.saturated_tokens_per_s
    else:
        is_slower = own.tokens_per_turn <= 1 or own.drafted_tokens_per_s <= other.tokens_per_s
    has_fewer_spares = len(plan.standbys) < len(without.standbys) or len(plan.replicas) < len(without.replicas)
    drawbacks = {
        "it would need more sites": len(plan.sites) > len(without.sites) and plan.objective != "latency",
        "it would cost more": own.price_per_hour > other.price_per_hour,
        "it would evict another job": not set(plan.displaces) <= set(without.displaces),
        "it would take the reserve": USES_RESERVE in plan.why and USES_RESERVE not in without.why,
        "it would leave no room for a standby or a replica": has_fewer_spares,
        "the plan is predicted to be faster without it": is_slower,
    }
    return next((text for text, applies in drawbacks.items() if applies), "")


def _reason(plan: Plan, head: DraftHeadSpec) -> str:
    predicted, sizes = plan.predicted, f"{format_bytes(head.weight_bytes)} of weights"
    if plan.model.tap_bytes and len(plan.stages) > 1:
        sizes += f", and up to {format_bytes(plan.model.tap_bytes)} more for each token between stages"
    named = f"the draft head {head.name}" if head.name else "the model's draft head"
    return (
        f"{plan.stages[-1].rank0.key} also runs {named} ({sizes}): "
        f"{predicted.tokens_per_turn:.1f} tokens a turn and {predicted.drafted_tokens_per_s:.3g} tokens/s expected; "
        "draft=off leaves it out"
    )
