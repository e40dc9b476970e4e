"""Compares a running plan's loaded weights with a candidate, to find what the candidate reuses."""

from __future__ import annotations

from topology.cost.weights import Spans, attention_bytes, common_spans, mlp_bytes
from topology.plan import Plan
from topology.search.rings.candidate import Candidate
from topology.search.site_search import SiteSearch


class LoadedWeights:
    """The layer weights that a running plan has loaded, without embedding and LM head. Caches its results."""

    def __init__(self, search: SiteSearch, previous: Plan) -> None:
        model = previous.model
        self._search = search
        self._head_bytes, self._kv_bytes = attention_bytes(model, 0, 1), attention_bytes(model, 1, 0)
        self._column_bytes = mlp_bytes(model, model.intermediate) / model.intermediate
        self.whole_bytes = model.layers * self._layer(((0, model.kv_heads), (0, model.heads), (0, model.intermediate)))
        #: By `site/device`: layers, KV heads, query heads and columns, of shards and of standbys.
        self._spans: dict[str, tuple[tuple[int, int], Spans]] = {}
        #: By `site/device`: the weights' format, and the size of the GPU group, whose one worker shares with no other.
        self._held_as: dict[str, tuple[str, int]] = {}
        self.bytes_by_device: dict[str, float] = {}
        for stage in previous.stages:
            for shard in stage.shards:
                spans = shard.spans(model)
                self._spans[shard.key] = (stage.start, stage.end), spans
                self._held_as[shard.key] = shard.held, shard.group_size
                layer = self._layer(spans)
                self.bytes_by_device[shard.key] = (stage.end - stage.start) * layer
        for standby in previous.standbys:
            stage, shard = previous.stages[standby.stage], previous.held_by(standby)
            spans = shard.spans(model)
            self._spans[standby.key] = (stage.start, stage.end), spans
            self._held_as[standby.key] = shard.held, shard.group_size
        self._kept: dict[tuple[object, ...], dict[str, float]] = {}

    def _layer(self, spans: Spans) -> float:
        sizes = self._kv_bytes, self._head_bytes, self._column_bytes
        return sum(size * max(stop - start, 0) for size, (start, stop) in zip(sizes, spans, strict=True))

    def kept_by_device(self, candidate: Candidate) -> dict[str, float]:
        """Weight bytes that the candidate would reuse in place, by `site/device`."""
        known = self._kept.get(candidate.identity)
        if known is not None:
            return known
        total: dict[str, float] = {}
        start = 0
        for each, layers in zip(candidate.fits, candidate.counts, strict=True):
            for rank, node in enumerate(each.nodes):
                if node.key in self._spans and self._held_as[node.key] == (node.dtype, each.group_size):
                    (old_start, old_end), spans = self._spans[node.key]
                    common = min(start + layers, old_end) - max(start, old_start)
                    if common > 0:
                        layer = self._layer(common_spans(each.spans(self._search.model, rank), spans))
                        total[node.key] = common * layer
            start += layers
        self._kept[candidate.identity] = total
        return total

    def kept_bytes(self, candidate: Candidate) -> float:
        """The total weight bytes that the candidate would reuse in place."""
        return sum(self.kept_by_device(candidate).values())
