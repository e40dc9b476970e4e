"""Compares a running plan's loaded weights with a candidate: what it reuses, and how long the rest takes to load."""

from __future__ import annotations

from topology.cost.weights import Spans, attention_bytes, common_spans, mlp_bytes
from topology.network.paths import UNMEASURED_BANDWIDTH
from topology.plan import Plan
from topology.search.rings.candidate import Candidate
from topology.search.site_search import SiteSearch


class LoadedWeights:
    """The layer weights that a running plan has loaded, without embedding and LM head. Caches its results."""

    def __init__(self, search: SiteSearch, previous: Plan) -> None:
        model = previous.model
        self._search, self._sites = search, previous.sites
        self._head_bytes, self._kv_bytes = attention_bytes(model, 0, 1), attention_bytes(model, 1, 0)
        self._column_bytes = mlp_bytes(model, model.intermediate) / model.intermediate
        self.whole_bytes = model.layers * self._layer(((0, model.kv_heads), (0, model.heads), (0, model.intermediate)))
        #: By `site/device`: layers, KV heads, query heads and columns, of shards and of standbys.
        self._spans: dict[str, tuple[tuple[int, int], Spans]] = {}
        self._held_in: dict[str, str] = {}
        self.bytes_by_device: dict[str, float] = {}
        for stage in previous.stages:
            for shard in stage.shards:
                spans = shard.spans(model)
                self._spans[shard.key], self._held_in[shard.key] = ((stage.start, stage.end), spans), shard.held
                layer = self._layer(spans)
                self.bytes_by_device[shard.key] = (stage.end - stage.start) * layer
        for standby in previous.standbys:
            stage, shard = previous.stages[standby.stage], previous.held_by(standby)
            spans = shard.spans(model)
            self._spans[standby.key], self._held_in[standby.key] = ((stage.start, stage.end), spans), shard.held
        self._kept: dict[tuple[object, ...], dict[str, float]] = {}
        self._widest: dict[str, float] = {}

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
                if node.key in self._spans and self._held_in[node.key] == node.dtype:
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

    def moving_s(self, candidate: Candidate) -> float:
        """Seconds to transfer the candidate's missing weights, one device after another, each over its fastest path."""
        kept = self.kept_by_device(candidate)
        took_s = 0.0
        for each, layers in zip(candidate.fits, candidate.counts, strict=True):
            for rank, node in enumerate(each.nodes):
                size = layers * self._layer(each.spans(self._search.model, rank))
                took_s += (size - kept.get(node.key, 0.0)) / self._bandwidth(node.site)
        return took_s

    def _bandwidth(self, site: str) -> float:
        """The highest bandwidth to `site` from any site that has weights, in bytes/s."""
        if site not in self._widest:
            network = self._search.network
            sources = [name for name in self._sites if name in network.nodes] or list(network.sites)
            paths = [network.path(name, site) for name in sources]
            self._widest[site] = max((p.bandwidth for p in paths if p.reachable), default=UNMEASURED_BANDWIDTH)
        return self._widest[site]
