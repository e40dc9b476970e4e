"""The time of any batch on a stage.

`topology.cost.stage` prices two batches: one token, and a prompt of `PREFILL_TOKENS`. This module splits those prices
into what a step pays once, for each row, for each position attended to, and for the experts that its rows reach. So it
gives those prices for those two batches, and interpolates for the others.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from topology.cost.computing import PREFILL_TOKENS, sampling_s
from topology.cost.ggml_shards import cache_read_s
from topology.cost.kernels import attended, other_experts_s, reached_share, score_s
from topology.cost.shares import width
from topology.cost.stage import Fit, beside
from topology.cost.weights import kv_bytes
from topology.model import LOGIT_BYTES, ModelSpec
from topology.offload import OffloadCost


class StepTime(NamedTuple):
    """The seconds of one step of a stage. They add up, because shards do not compute during an all-reduce."""

    compute_s: float
    all_reduce_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class StageCost:
    """The seconds that the parts of a step take, in all layers of a stage together."""

    model: ModelSpec
    #: A batch's first row, which reads the weights, and each further row.
    first_row: StepTime
    next_row: StepTime
    #: The same for the rows that get logits; 0 unless the stage is the last.
    first_logits: StepTime
    next_logits: StepTime
    #: A position that a sequence's first row reads from the KV cache, and one that a further row attends to.
    position_s: float
    score_s: float
    #: All the experts that the first row does not read.
    experts_s: float
    #: What the experts in host memory add, if there are any.
    offload: OffloadCost | None = None
    #: What a step takes longer after the stage has waited for another one. `step` leaves it out.
    waking_s: float = 0.0

    def step(self, parts: Sequence[tuple[int, int]], logit_rows: int) -> StepTime:
        """The time of a batch. Each part is (new tokens, cached positions) of one sequence."""
        rows = sum(tokens for tokens, _ in parts)
        if not rows:
            return StepTime(0.0, 0.0)
        compute_s = self.first_row.compute_s + (rows - 1) * self.next_row.compute_s
        compute_s += self.experts_s * reached_share(self.model, rows)
        compute_s += self.offload.row_s + self.offload.batch_s(rows) if self.offload else 0.0
        all_reduce_s = self.first_row.all_reduce_s + (rows - 1) * self.next_row.all_reduce_s
        for tokens, cached in parts:
            compute_s += self.position_s * attended(self.model, cached)
            compute_s += self.score_s * max(tokens - 1, 0) * attended(self.model, cached + tokens / 2)
        if logit_rows:
            compute_s += self.first_logits.compute_s + (logit_rows - 1) * self.next_logits.compute_s
            all_reduce_s += self.first_logits.all_reduce_s + (logit_rows - 1) * self.next_logits.all_reduce_s
        return StepTime(compute_s, all_reduce_s)


class RowCost(NamedTuple):
    """What further rows add to a step: the fields of `StageCost`, for one layer, and for the LM head."""

    next_row: StepTime
    next_logits: StepTime
    position_s: float
    score_s: float
    experts_s: float
    offload: OffloadCost | None

    def further_s(self, model: ModelSpec, rows: float, positions: float) -> tuple[float, float]:
        """The seconds that a layer, and the LM head, take longer to decode so many `rows` than one.

        Each further row has `positions` in its KV cache.
        """
        row_s = sum(self.next_row) + self.position_s * attended(model, positions)
        experts_s = self.experts_s * reached_share(model, rows) + (self.offload.batch_s(rows) if self.offload else 0.0)
        return (rows - 1) * row_s + experts_s, (rows - 1) * sum(self.next_logits)


def row_cost(model: ModelSpec, context: int, stage: Fit, bandwidth: float) -> RowCost:
    """The cost of further rows on a stage that was priced for `context`. Its shards are linked with `bandwidth`."""
    tokens = min(PREFILL_TOKENS, context)
    nodes = beside(stage.nodes)
    positions_s, scores_s, experts_s, logits_s = [], [], [], []
    for rank, node in enumerate(nodes):
        _, heads, columns = (stop - start for start, stop in stage.spans(model, rank))
        if node.format is None:
            positions_s.append(kv_bytes(model, width(stage.kv_heads[rank]), 1) / node.speed)
        else:
            positions_s.append(cache_read_s(model, node.format, node, positions=1) * heads / model.heads)
        scores_s.append(score_s(model, node) * heads / model.heads)
        experts_s.append(other_experts_s(model, node) * columns / model.intermediate)
        logits_s.append(2 * width(stage.vocabulary[rank]) * model.hidden / node.flops)
    further = max(tokens - 1, 1)
    first_row_s = stage.layer_s - max(positions_s) * (attended(model, stage.positions) - attended(model, tokens / 2))
    rows_s = (
        stage.prefill_layer_s - first_row_s - (further * max(scores_s) - max(positions_s)) * attended(model, tokens / 2)
    )
    offload = stage.offload.cost if stage.offload else None
    rows_s -= max(experts_s) * reached_share(model, tokens) + (offload.batch_s(tokens) if offload else 0.0)
    rows_network_s = stage.prefill_layer_network_s - stage.layer_network_s
    gathered_rows = model.vocab - (width(stage.vocabulary[0]) if stage.sharding else 0)
    gather_s = (
        gathered_rows * LOGIT_BYTES / bandwidth if stage.head_s and len(nodes) > 1 and not stage.is_group else 0.0
    )
    return RowCost(
        next_row=StepTime(max(rows_s, 0.0) / further, rows_network_s / further),
        next_logits=StepTime(min(max(logits_s) + sampling_s(model, nodes[0]), stage.head_s), gather_s),
        position_s=max(positions_s),
        score_s=max(scores_s),
        experts_s=max(experts_s),
        offload=offload,
    )
