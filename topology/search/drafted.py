"""Predicts the effect of speculative decoding on a plan, and places the draft model where it costs least.

A pass around a ring of distant sites is slow however many tokens it yields. So draft tokens gain most there, and a
split that is slower per pass than one device may be faster per token.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from itertools import islice
from typing import Final

from topology.cost.computing import PREFILL_TOKENS, overhead_s
from topology.cost.drafts import DraftCosts, Window, best_windows
from topology.cost.layer_balance import balance
from topology.cost.stage import POLICIES
from topology.model import HEAD_DRAFTS, ModelSpec
from topology.network.nodes import Node
from topology.plan import Plan
from topology.search.rings.assembler import ROTATIONS, Assembler
from topology.search.rings.candidate import Candidate
from topology.search.rings.objective import value

#: The longest speculation length that predictions assume. A worker may draft more when a text repeats itself.
MOST: Final = 16
#: Another plan is preferred if speculation makes it faster by this factor.
WORTH: Final = 1.05
#: The assumed acceptance rate of a model's own quantisation, and the most that is assumed of any draft model.
OWN_CHANCE: Final = 0.8


def billions(model: ModelSpec) -> float:
    """The number of a model's parameters, in billions."""
    ends = model.vocab * model.hidden * (1 if model.tied_embeddings else 2)
    return (model.layers * model.layer_parameters + ends) / 1e9


def assumed_chance(draft_billions: float, model_billions: float) -> float:
    """The acceptance rate to plan with until a job has counted its own: 0.6 for a draft of 135M, and 0.7 for 1B."""
    if draft_billions > 0.9 * model_billions:
        return OWN_CHANCE
    return min(max(0.7 + 0.05 * math.log(max(draft_billions, 1e-9)), 0.4), OWN_CHANCE)


def expected(candidate: Candidate, model: ModelSpec) -> Window:
    """The best number of draft tokens per step for a single request on this candidate plan, with its tokens/s.

    The number is 0 if speculative decoding does not pay.
    """
    drafting = model.drafting
    first = candidate.fits[0].nodes[0]
    stages = list(zip(candidate.fits, candidate.counts, strict=True))
    rows_s = [n * (each.prefill_layer_s + each.prefill_layer_network_s) / PREFILL_TOKENS for each, n in stages]
    if drafting is None:
        return _with_head(candidate, model, math.fsum(rows_s))
    row_s = math.fsum(rows_s) + candidate.carried_s
    costs = DraftCosts(
        pass_s=candidate.token_s,
        step_s=candidate.slowest_s if len(stages) > 1 else math.inf,
        row_s=row_s,
        draft_s=drafting.weight_bytes / _real_speed(first, model) + drafting.layers * overhead_s((first,)),
        row_share=max(*rows_s, candidate.slowest_link_s) / row_s,
    )
    return best_windows([drafting.chance] * MOST, MOST, costs)


def _with_head(candidate: Candidate, model: ModelSpec, row_s: float) -> Window:
    """`expected` for a model with a draft head or without any drafts. The stages compute a further row in `row_s`."""
    if (head := model.head) is None:
        return Window(0, 1 / candidate.token_s)
    last = candidate.fits[-1].nodes[0]
    lm_head_bytes = head.reads_lm_head * (model.embedding_bytes if last.format is None else last.format.head_bytes)
    head_s = (head.read_bytes + lm_head_bytes) / _real_speed(last, model) + (head.layers + 1) * overhead_s((last,))
    most = min(head.block_drafts or HEAD_DRAFTS, HEAD_DRAFTS)
    once_s, each_s = (head_s, 0.0) if head.block_drafts else (0.0, head_s)
    costs = DraftCosts(candidate.token_s + once_s, math.inf, row_s + candidate.carried_s, each_s)  # a window at a time
    return best_windows([head.chance] * most, most, costs)


def _real_speed(node: Node, model: ModelSpec) -> float:
    """The bytes that a device really reads in a second. `Node.speed` counts them in the model's dtype."""
    return node.speed * (node.scale if node.format is None else node.format.layer_bytes / model.layer_bytes)


def rough_gain(plan: Plan, chance: float, share: float) -> float:
    """The factor by which a draft model with `share` of the model's bytes would speed up one stream of `plan`.

    It needs no new plan, and errs on the high side: it knows neither the draft model's layers nor its memory.
    """
    predicted, stages = plan.predicted, len(plan.stages)
    costs = DraftCosts(
        pass_s=predicted.token_ms / 1e3,
        step_s=predicted.compute_ms / 1e3 / stages if stages > 1 else math.inf,
        row_s=max(predicted.first_token_ms - predicted.token_ms, 0.0) / 1e3 / PREFILL_TOKENS,
        draft_s=share * predicted.compute_ms / 1e3,
        row_share=1 / stages,
    )
    return best_windows([chance] * MOST, MOST, costs).tokens_per_s * costs.pass_s


def quickest(chosen: Candidate, others: Iterable[Candidate], model: ModelSpec) -> Candidate:
    """The fastest candidate for one stream with speculative decoding: `chosen`, unless another is clearly faster."""
    if model.drafting is None:
        return chosen
    best = max((chosen, *others), key=lambda each: expected(each, model).tokens_per_s)
    gain = expected(best, model).tokens_per_s / expected(chosen, model).tokens_per_s
    return best if gain >= WORTH else chosen


def arranged(assembler: Assembler, chosen: Candidate) -> Candidate:
    """The rotation and split of a ring that suit the draft model best; `chosen` itself without a draft model.

    The draft model runs beside the first stage, so that should be a fast device. Among rings that are about as fast,
    one that begins at the submitting site wins: the draft model's files are there. Windows of drafts follow one another
    at the pace of the slowest stage, so an even split may beat one with a shorter pass.
    """
    model, objective, origin = assembler.model, assembler.constraints.effective_objective, assembler.network.origin
    if model.drafting is None or len(chosen.fits) == 1:
        return chosen
    groups = [each.nodes for each in chosen.fits]
    begins = sorted(range(1, len(groups)), key=lambda i: (groups[i][0].site != origin, groups[i][0].rank))
    rings = [chosen]
    for begin in begins[:ROTATIONS]:
        found = (assembler.ordered(groups[begin:] + groups[:begin], policy) for policy in POLICIES)
        rings += islice(filter(None, found), 1)
    rings += filter(None, [_even(assembler, each) for each in rings])
    limit = math.inf if objective in ("latency", "fewest_sites") else WORTH * value(chosen, objective)
    rates = [
        (expected(each, model).tokens_per_s, each)
        for each in rings
        if each is chosen or not (each.excess or value(each, objective) > limit)
    ]
    best = max(rate for rate, _ in rates)
    fast = [(rate, each) for rate, each in rates if rate * WORTH >= best]
    return max(fast, key=lambda pair: (pair[1].fits[0].nodes[0].site == origin, pair[0]))[1]


def _even(assembler: Assembler, ring: Candidate) -> Candidate | None:
    """The same ring with the split of layers whose slowest stage is fastest."""
    layer_s = [each.layer_s + each.layer_network_s for each in ring.fits]
    extra_s = [each.head_s + each.head_network_s for each in ring.fits]
    counts = balance(layer_s, extra_s, [each.capacity for each in ring.fits], assembler.model.layers, slack=math.inf)
    return None if counts is None else assembler.priced(ring.fits, tuple(counts))
