"""A candidate plan: tensor-parallel groups in ring order, the layers of each, and the predicted figures."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from functools import cached_property

from topology.cost.stage import HOP_OVERHEAD_S, Fit
from topology.cost.whole_stage import experts_by_layer
from topology.model import ModelSpec
from topology.offload import left_in_host
from topology.plan import Choice, Plan, Predicted, Shard, Stage
from topology.search.rings.batching import Batching


@dataclass(frozen=True)
class Candidate:
    """A candidate plan: its stages (`fits`) in ring order, their layer `counts`, and the predicted times in seconds."""

    fits: tuple[Fit, ...]
    counts: tuple[int, ...]
    compute_s: float
    network_s: float
    first_token_s: float
    slowest_s: float
    batching: Batching = field(compare=False, repr=False)
    #: A typical request's trip to the ring and back, its prefill, and the passes that decode its other tokens.
    trip_s: float
    prompt_s: float
    passes: int
    #: Whether its sites are close (`topology.search.rings.objective`).
    is_close: bool
    price_per_hour: float = 0.0
    requests: int | None = None
    excess: float = 0.0
    codes: tuple[str, ...] = ()
    #: What `first_token_s` is shorter than the sum of its stages and hops, which work at the same time.
    overlap_s: float = 0.0
    #: What the links between the stages take for one more row, and what the slowest link or relay does.
    carried_s: float = 0.0
    slowest_link_s: float = 0.0
    #: See `Predicted.bottleneck_share`.
    bottleneck_share: float = 1.0

    @property
    def serial_first_token_s(self) -> float:
        """The time to the first token if no two stages worked at once, which a search can add up stage by stage."""
        return self.first_token_s + self.overlap_s

    @property
    def token_s(self) -> float:
        """The predicted decode latency in seconds per token, at batch size one."""
        return self.compute_s + self.network_s

    @property
    def request_s(self) -> float:
        """The time of a typical request that has the ring to itself."""
        return self.request_at(self.token_s)

    def request_at(self, token_s: float) -> float:
        """The time of a typical request whose tokens take `token_s` each."""
        return self.trip_s + self.prompt_s + self.passes * token_s

    @property
    def hop_overhead_s(self) -> float:
        """The time for which each batch occupies a stage beside its step."""
        return HOP_OVERHEAD_S if len(self.fits) > 1 else 0.0

    @cached_property
    def devices(self) -> int:
        """How many devices take part."""
        return sum(len(stage.nodes) for stage in self.fits)

    @cached_property
    def sites(self) -> frozenset[str]:
        """Names of the sites that take part."""
        return frozenset(node.site for each in self.fits for node in each.nodes)

    @cached_property
    def identity(self) -> tuple[object, ...]:
        """A key made of each stage's devices and layer count, which breaks ties between plans deterministically."""
        return tuple((tuple(node.key for node in f.nodes), n) for f, n in zip(self.fits, self.counts, strict=True))

    @cached_property
    def streams(self) -> int:
        """How many streams the ring's KV caches hold."""
        return self.batching.streams(self)

    @cached_property
    def rate(self) -> float:
        """The predicted tokens/s of all those `streams` together."""
        return self.streams / self.token_gap_s(self.streams)

    def token_gap_s(self, streams: int) -> float:
        """The seconds between a stream's tokens while so many `streams` run."""
        return self.batching.token_gap_s(self, streams)

    @property
    def layout(self) -> str:
        """The plan's devices as text, with "+" within a stage and "|" between stages: "a/gpu0 + a/gpu1 | b/gpu0"."""
        return " | ".join(" + ".join(node.key for node in each.nodes) for each in self.fits)

    @property
    def in_flight(self) -> int:
        """The number of micro-batches in flight that keeps the slowest stage busy, by Little's law."""
        return max(math.ceil(self.token_s / self.slowest_s * (1 - 1e-9)), 1)

    def choice(self, *, chosen: bool = False, costs: str = "") -> Choice:
        """Summarise the candidate as a `Choice`, for a plan's list of alternatives."""
        return Choice(
            layout=self.layout,
            counts=self.counts,
            token_ms=self.token_s * 1e3,
            tokens_per_s=self.rate,
            first_token_ms=self.first_token_s * 1e3,
            price_per_hour=self.price_per_hour,
            chosen=chosen,
            costs=costs,
        )

    @cached_property
    def stages(self) -> tuple[Stage, ...]:
        """The candidate's stages in the form that a `Plan` holds."""
        stages: list[Stage] = []
        start = 0
        for each, layers in zip(self.fits, self.counts, strict=True):
            code = self.codes[len(stages)] if self.codes else ""
            stages.append(Stage(start, start + layers, shards_of(each, start, start + layers), code))
            start += layers
        return tuple(stages)

    def plan(self, model: ModelSpec, context: int, why: tuple[str, ...], objective: str = "fewest_sites") -> Plan:
        """Convert the candidate into a `Plan`, without standbys, replicas and alternatives."""
        predicted = Predicted(
            token_ms=self.token_s * 1e3,
            compute_ms=self.compute_s * 1e3,
            network_ms=self.network_s * 1e3,
            first_token_ms=self.first_token_s * 1e3,
            tokens_per_s=1 / self.token_s,
            saturated_tokens_per_s=self.rate,
            price_per_hour=self.price_per_hour,
            trip_ms=self.trip_s * 1e3,
            prefill_ms=self.prompt_s * 1e3,
            request_ms=self.request_s * 1e3,
            bottleneck_share=self.bottleneck_share,
        )
        return Plan(
            model,
            self.strategy,
            context,
            self.stages,
            predicted,
            why,
            objective=objective,
            concurrency=self.requests or 1,
            in_flight=self.in_flight,
        )

    @property
    def strategy(self) -> str:
        """The kind of plan: "single", "tensor_parallelism", "pipeline" or "hybrid"."""
        widths = [len(each.nodes) for each in self.fits]
        if len(widths) == 1:
            return "single" if widths[0] == 1 else "tensor_parallelism"
        return "pipeline" if max(widths) == 1 else "hybrid"


def shards_of(fit: Fit, start: int, end: int) -> tuple[Shard, ...]:
    """Build the shards of a group that holds the layers from `start` up to `end`."""
    shards = tuple(
        Shard(
            site=node.site,
            device=node.name,
            kv_heads=fit.kv_heads[rank],
            columns=fit.columns[rank],
            vocabulary=fit.vocabulary[rank],
            memory_bytes=node.real_bytes(fit.fixed_bytes[rank] + fit.rooms[rank].taken_bytes(start, end)),
            dtype="" if node.format else node.dtype,
            heads=fit.heads[rank] if fit.heads else None,
            backend=node.format.backend if node.format else "",
            format=node.format.name if node.format else "",
            kind=node.kind,
            group_size=fit.group_size,
        )
        for rank, node in enumerate(fit.nodes)
    )
    offload, form, shard = fit.offload, fit.nodes[0].format, shards[0]
    if offload is None or form is None or shard.memory_bytes <= offload.own_bytes:
        return shards
    experts = experts_by_layer(form, fit.rooms[0].layers)[start:end]
    count, size = left_in_host(experts, shard.memory_bytes - offload.own_bytes)
    shard = replace(shard, memory_bytes=shard.memory_bytes - size, host_experts=count, host_bytes=size)
    return (replace(shard, host=offload.host, prefill_rows=offload.prefill_rows, offload_rows=offload.offload_rows),)
