"""Predicts the effect of speculative decoding on a plan, and places its drafter where it costs least.

A pass around a ring of distant sites is slow however many tokens it yields. So draft tokens gain most there, and a
split that is slower per pass than one device may be faster per token.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from topology.cost.computing import PREFILL_TOKENS, overhead_s
from topology.cost.drafts import DraftCosts, Window, best_windows, head_windows
from topology.cost.stage import POLICIES
from topology.model import HEAD_DRAFTS, ModelSpec
from topology.network.network_model import Group
from topology.network.nodes import Node
from topology.plan import Plan
from topology.search.rings.assembler import ROTATIONS, Assembler
from topology.search.rings.candidate import Candidate
from topology.search.rings.cuts import balanced
from topology.search.rings.objective import FEW_SITES, value

#: The longest speculation length that predictions assume. A worker may draft more when a text repeats itself.
MOST: Final = 16
#: Another plan is preferred if speculation makes it faster by this factor.
WORTH: Final = 1.05
#: The assumed acceptance rate of a model's own quantisation, and the most that is assumed of any draft model.
OWN_CHANCE: Final = 0.8
#: `DraftCosts.early_rows` that is assumed of llama.cpp on a CPU, whose kernels for prompts take four rows at a time.
_CPU_EARLY_ROWS: Final = 1.5
#: Layers are balanced for the drafter's time with so many drafts in a window. That costs a full ring, which
#: hardly drafts, so only the objective latency does it.
_BALANCED_DRAFTS: Final = (0, 1, 2, 4)


class _Drafter(NamedTuple):
    """A draft model or head at a `stage`, which makes at `most` so many drafts with the acceptance rate `chance`."""

    stage: int
    chance: float
    most: int
    #: The seconds for any drafts at all, and for each.
    once_s: float
    each_s: float
    #: Whether it drafts while earlier drafts are verified. A head needs a result's hidden states.
    runs_ahead: bool

    def seconds(self, drafts: int) -> float:
        return self.once_s + drafts * self.each_s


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
    if (drafter := _drafter(candidate, model)) is None:
        return Window(0, 1 / candidate.token_s)
    costs = _costs(candidate, drafter.stage)
    if drafter.runs_ahead:
        return best_windows([drafter.chance] * drafter.most, drafter.most, costs._replace(draft_s=drafter.each_s))
    windows = (head_windows([drafter.chance] * n, costs, drafter.seconds(n)) for n in range(drafter.most + 1))
    return max(windows, key=lambda each: each.tokens_per_s)


def drafted_value(candidate: Candidate, model: ModelSpec, objective: str) -> float:
    """`value`, but for the objective latency the seconds of a token with the model's drafts."""
    if objective == "latency" and model.has_drafter:
        return 1 / drafted_rate(candidate, model)
    return value(candidate, objective)


def drafted_request_s(ring: Candidate, model: ModelSpec) -> float:
    """The time of a typical request with the model's drafts."""
    return ring.request_at(1 / drafted_rate(ring, model)) if model.has_drafter else ring.request_s


def _drafter(ring: Candidate, model: ModelSpec) -> _Drafter | None:
    """The model's draft model or head, on the device that it has in this ring."""
    first, last = ring.fits[0].nodes[0], ring.fits[-1].nodes[0]
    if (small := model.drafting) is not None:
        each_s = small.weight_bytes / _real_speed(first, model) + small.layers * overhead_s((first,))
        return _Drafter(0, small.chance, MOST, 0.0, each_s, runs_ahead=True)
    if (head := model.head) is None:
        return None
    lm_head_bytes = head.reads_lm_head * (model.embedding_bytes if last.format is None else last.format.head_bytes)
    head_s = (head.read_bytes + lm_head_bytes) / _real_speed(last, model) + (head.layers + 1) * overhead_s((last,))
    once_s, each_s = (head_s, 0.0) if head.block_drafts else (0.0, head_s)
    most = min(head.block_drafts or HEAD_DRAFTS, HEAD_DRAFTS)
    return _Drafter(len(ring.fits) - 1, head.chance, most, once_s, each_s, runs_ahead=False)


def _costs(ring: Candidate, drafting: int) -> DraftCosts:
    """What windows of drafts cost in a ring, without making them. They are made at the stage `drafting`."""
    stages, nodes = list(zip(ring.fits, ring.counts, strict=True)), [each.nodes[0] for each in ring.fits]
    rows_s = [n * ring.batching.draft_row_s(each) for each, n in stages]
    row_s = math.fsum(rows_s) + ring.carried_s
    on_cpus_s = math.fsum(s for s, node in zip(rows_s, nodes, strict=True) if node.kind == "cpu" and node.format)
    # Stages at one site slow each other down, now that they compute at the same time.
    sites = Counter(node.site for node in nodes)
    together = max(node.together if sites[node.site] > 1 else 1.0 for node in nodes)
    own, layers = stages[drafting]
    own_s = layers * (own.layer_s + own.layer_network_s) + own.head_s + own.head_network_s
    return DraftCosts(
        pass_s=ring.token_s + (together - 1) * (ring.compute_s - own_s),
        step_s=together * ring.slowest_s if round(ring.token_s / ring.slowest_s) > 1 else math.inf,
        row_s=row_s,
        row_share=max(*rows_s, ring.slowest_link_s) / row_s,
        early_rows=1 + (_CPU_EARLY_ROWS - 1) * on_cpus_s / row_s,
        idle_s=ring.slowest_s - own_s,
    )


def _real_speed(node: Node, model: ModelSpec) -> float:
    """The bytes that a device really reads in a second. `Node.speed` counts them in the model's dtype."""
    return node.speed * (node.scale if node.format is None else node.format.layer_bytes / model.layer_bytes)


def rough_gain(plan: Plan, chance: float, share: float) -> float:
    """The factor by which a draft model with `share` of the model's bytes would speed up one stream of `plan`.

    It needs no new plan, and errs on the high side: it takes the stages to be even, and knows neither the draft model's
    layers nor its memory.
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


def drafted_rate(ring: Candidate, model: ModelSpec) -> float:
    """The tokens/s of one stream with drafts, by which rings of different shapes are compared."""
    return expected(ring, model).tokens_per_s


def quickest(chosen: Candidate, others: Iterable[Candidate], model: ModelSpec) -> Candidate:
    """The fastest candidate for one stream with speculative decoding: `chosen`, unless another is clearly faster."""
    rate = partial(drafted_rate, model=model)
    best = max((chosen, *others), key=rate)
    return best if rate(best) >= WORTH * rate(chosen) else chosen


def arranged(assembler: Assembler, chosen: Candidate) -> Candidate:
    """The rotation and split of a ring that suit its drafter best; `chosen` itself without one.

    A draft model runs beside the first stage, so that should be a fast device. Among rings that are about as fast,
    one that begins at the submitting site wins: the draft model's files are there. Windows of drafts follow one another
    at the pace of the slowest stage, so a split that is even with the drafter's time may beat one with a shorter pass.
    """
    model, objective, origin = assembler.model, assembler.goal, assembler.network.origin
    if not model.has_drafter or len(chosen.fits) == 1:
        return chosen
    groups = [each.nodes for each in chosen.fits]
    begins = sorted(range(1, len(groups)), key=lambda i: (groups[i][0].site != origin, groups[i][0].rank))
    if model.drafting is None and objective != "latency":
        begins = []  # a head's weights come with the model's
    rings = [chosen, *filter(None, (in_order(assembler, groups[at:] + groups[:at]) for at in begins[:ROTATIONS]))]
    rings += [even for each in rings for even in _even(assembler, each)]
    limit = math.inf if objective in ("latency", *FEW_SITES) else WORTH * value(chosen, objective)
    rates = [
        (expected(each, model).tokens_per_s, each)
        for each in rings
        if each is chosen or not (each.excess or value(each, objective) > limit)
    ]
    best = max(rate for rate, _ in rates)
    fast = [(rate, each) for rate, each in rates if rate * WORTH >= best]
    return max(fast, key=lambda pair: (pair[1].fits[0].nodes[0].site == origin, pair[0]))[1]


def in_order(assembler: Assembler, groups: Sequence[Group]) -> Candidate | None:
    """The ring of these stages in this order, by the first policy with which they hold the model."""
    return next(filter(None, (assembler.ordered(groups, policy) for policy in POLICIES)), None)


def _even(assembler: Assembler, ring: Candidate) -> Iterator[Candidate]:
    """Yield the same ring with the splits of layers whose slowest stage is fastest, drafting included."""
    drafter = _drafter(ring, assembler.model)
    assert drafter is not None
    layer_s, seen = [each.layer_s + each.layer_network_s for each in ring.fits], {ring.counts}
    for drafts in _BALANCED_DRAFTS if assembler.constraints.effective_objective == "latency" else (0,):
        extra_s = [each.head_s + each.head_network_s for each in ring.fits]
        extra_s[drafter.stage] += drafter.seconds(drafts)
        counts = tuple(balanced(ring.fits, layer_s, extra_s, assembler.model.layers, slack=math.inf) or ring.counts)
        if counts not in seen and (even := assembler.priced(ring.fits, counts)) is not None:
            yield even
        seen.add(counts)
