"""The order in which the planner tries the ways to run one model. Pure.

A *variant* is the model with or without its vision encoder, with packed or dequantised weights, with or without its
draft head, with whole or short caches, and on one choice of backends.
Each needs other memory, so each gets a search of its own. The first that
fits is the plan.

Example: a quantised model with a vision encoder is tried in each form of its weights with the encoder. Only if none of
these fits, it is tried without, and serves text alone.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from topology.constraints import Constraints
from topology.draft_head import for_taps, with_or_without_head
from topology.errors import ConstraintError, NoFeasiblePlan
from topology.model import GGML, QUANTISED_CACHE, ModelSpec
from topology.plan import Plan
from topology.search.formats import backend_choices
from topology.search.packing import variants
from topology.search.short_caches import with_whole_or_short_caches
from topology.search.vision import encoder_reason, with_and_without_encoder
from topology.snapshot import Snapshot
from topology.weights.room import within_disks


def first_that_fits(
    place: Callable[[Snapshot, ModelSpec, Constraints], Plan],
    snapshot: Snapshot,
    model: ModelSpec,
    requested: Constraints,
    previous: Plan | None,
) -> Plan:
    """The plan that `place` makes of the first variant that fits, within the room on the sites' disks.

    Raises the NoFeasiblePlan of the smallest variant, which lacks the least.
    """

    def plan_of(variant: ModelSpec) -> Plan:
        return on_any_backend(place, snapshot, variant, requested, previous)

    def with_any_caches(variant: ModelSpec) -> Plan:
        return with_whole_or_short_caches(plan_of, snapshot, variant, requested, previous)

    refusals: dict[tuple[int, float], NoFeasiblePlan] = {}
    for kind in with_and_without_encoder(model, requested, previous):
        for variant in variants(snapshot, kind, requested, previous):
            try:
                plan = with_or_without_head(with_any_caches, variant, requested, previous)
            except NoFeasiblePlan as refusal:
                refusals.setdefault((variant.vision_elements, variant.weight_bytes), refusal)
            else:
                return replace(plan, why=(*plan.why, *encoder_reason(model, plan), *_guess(model)))
    raise refusals[min(refusals)]


def on_any_backend(
    place: Callable[[Snapshot, ModelSpec, Constraints], Plan],
    snapshot: Snapshot,
    variant: ModelSpec,
    requested: Constraints,
    previous: Plan | None,
) -> Plan:
    """The plan that `place` makes of one variant, on the first choice of backends that fits. Raises NoFeasiblePlan."""

    def on_backend(choice: Constraints) -> Plan:
        return within_disks(snapshot, lambda mesh: place(mesh, variant, choice))

    allowed = for_taps(variant, with_able_backends(variant, requested))
    *preferred, last = backend_choices(snapshot, variant, allowed, previous)
    for choice in preferred:
        with suppress(NoFeasiblePlan):
            return on_backend(choice)
    return on_backend(last)


def _guess(model: ModelSpec) -> tuple[str, ...]:
    return (f"the model's size is a guess: {model.guess}",) if model.guess else ()


def with_able_backends(model: ModelSpec, requested: Constraints) -> Constraints:
    """Restrict `backend` to llama.cpp if PyTorch cannot run the model, keep short caches, or quantise the KV cache."""
    if not model.no_pytorch and not model.has_short_caches and requested.kv_cache != QUANTISED_CACHE:
        return requested
    if requested.backends and GGML not in requested.backends:
        raise ConstraintError(f"backend is {requested.backend!r}, and {model.no_pytorch}: leave it out")
    return replace(requested, backend=GGML)
