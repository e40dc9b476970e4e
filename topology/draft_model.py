"""Whether a draft model pays on a plan, and what it may cost the model. Peers and plans of files both ask here."""

from __future__ import annotations

from typing import Final

from topology.cache_size import PREALLOCATED_CONTEXT
from topology.constraints import Constraints
from topology.explain.plan_reasons import USES_RESERVE
from topology.plan import Plan
from topology.search.drafted import billions

#: A ring is far if this share of a pass is spent between sites.
_FAR: Final = 1 / 3
#: The minimum predicted speed-up of one stream. It is less for a large model in a pipeline, whose stages would be idle.
WORTH, WORTH_IN_PIPELINE = 1.25, 1.1
#: From this many billion parameters a model is large. Only then are files moved for its draft model, or is one tried on
#: a ring that is not far: finding and loading one takes seconds, in which a small model writes hundreds of tokens.
LARGE_BILLIONS: Final = 1.0


def is_large(plan: Plan) -> bool:
    """Whether a plan's model is large enough to fetch a draft model for."""
    return billions(plan.model) >= LARGE_BILLIONS


def _is_far(plan: Plan) -> bool:
    return plan.predicted.network_ms >= _FAR * plan.predicted.token_ms


def worth(plain: Plan) -> float:
    """The factor by which a draft model has to speed up the plan `plain`."""
    return WORTH_IN_PIPELINE if len(plain.stages) > 1 and is_large(plain) else WORTH


def seeks_draft_model(plain: Plan, constraints: Constraints) -> bool:
    """Whether a job with this plan looks for a draft model by itself."""
    is_for_one_stream = is_large(plain) and constraints.effective_objective in ("latency", "fewest_sites", "balanced")
    return constraints.draft == "auto" and plain.model.head is None and (_is_far(plain) or is_for_one_stream)


def crowding(plain: Plan, drafted: Plan) -> str:
    """What the model would lose to its draft model, given its plans without and with one; empty for nothing."""
    context = min(plain.context, PREALLOCATED_CONTEXT) // 2 if _is_far(plain) else plain.context

    def on_cpus(plan: Plan) -> float:
        return sum(
            (each.end - each.start) * (each.rank0.kind == "cpu") + each.rank0.host_experts for each in plan.stages
        )

    def formats(plan: Plan) -> set[str]:
        return {plan.model.kv_cache, *(shard.held for shard in plan.shards)}

    is_frugal = plain.objective != "latency"  # which takes any number of devices
    losses = {
        "it would need more devices": is_frugal and len(drafted.memory_bytes) > len(plain.memory_bytes),
        "it would need more sites": is_frugal and len(drafted.sites) > len(plain.sites),
        "it would cost more": drafted.predicted.price_per_hour > plain.predicted.price_per_hour,
        "it would move layers to a CPU": on_cpus(drafted) > on_cpus(plain),
        "it would change the format of weights or caches": not formats(drafted) <= formats(plain),
        "it would take the reserve": USES_RESERVE in drafted.why and USES_RESERVE not in plain.why,
        "it would evict another job": not set(drafted.displaces) <= set(plain.displaces),
        "it would leave no room for images": drafted.model.vision_elements < plain.model.vision_elements,
        "it would leave no room for a standby": len(drafted.standbys) < len(plain.standbys),
        "it would leave no room for a replica": len(drafted.replicas) < len(plain.replicas),
        f"it would shorten the context to {drafted.context} tokens": drafted.context < context,
    }
    return next((text for text, is_lost in losses.items() if is_lost), "")


def objection(plain: Plan, drafted: Plan) -> str:
    """Why a job is better off with the plan `plain` than with a draft model and the plan `drafted`; else empty."""
    gain = drafted.predicted.drafted_tokens_per_s / plain.predicted.tokens_per_s
    pays = gain >= worth(plain)
    return crowding(plain, drafted) or ("" if pays else f"it would gain only {max(gain - 1, 0):.0%}")
