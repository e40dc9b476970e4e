"""What a daemon needs of `topology.prefillers`, apart from it because a daemon does not import the search."""

from __future__ import annotations

from dataclasses import dataclass

from topology.constraints import Constraints
from topology.model import GGML
from topology.plan import Plan, Prefiller


@dataclass(frozen=True, slots=True)
class PrefillerOffer:
    """The prefiller for a ring, or none. `why` is its line of a plan's reasons, and may be empty."""

    prefiller: Prefiller | None = None
    why: str = ""


def wants_prefiller(asked: Constraints) -> bool:
    """Whether a job's constraints allow a prefiller, and its objective can gain from one."""
    is_default = asked.objective is None and asked.effective_objective == "fewest_sites"
    return asked.prefiller and (is_default or asked.effective_objective in ("latency", "first_token"))


def obstacle(plan: Plan) -> str:
    """Why a ring cannot take a prefiller's KV entries; empty if it can."""
    first, caches = plan.stages[0], plan.model.unequal_caches
    if first.rank0.backend != GGML:
        return "only llama.cpp takes another device's KV entries; serve a GGUF file"
    if len(first.shards) > 1:
        return "the first stage has several devices"
    if any(shard.host_experts for shard in plan.shards):
        return "experts in host memory cross the bus for each chunk, and a prefiller's chunks are short"
    if caches is not None and caches.is_per_slot:
        return "llama.cpp copies this model's KV cache only whole"
    return "the first stage has only one layer" if first.end < 2 else ""
