"""How a ring serves many streams: how many its KV caches hold, and how long each waits between its tokens.

One stream waits for the sum of the stages. Several streams form micro-batches, which keep several stages busy at once.
A further row costs far less than the first, which reads the weights, so throughput grows with the streams.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from typing import Final, Protocol

from topology.cache_size import CONCURRENCIES, CacheSize, default_size, most_spare_bytes, room_for_caches
from topology.constraints import Constraints
from topology.cost import whole_stage
from topology.cost.batch import RowCost, row_cost
from topology.cost.computing import PREFILL_TOKENS
from topology.cost.kernels import attended
from topology.cost.memory import gathered_positions
from topology.cost.shares import width
from topology.cost.stage import Fit, slowest_path
from topology.cost.weights import kv_bytes
from topology.model import GGML, WHOLE, ModelSpec
from topology.network.network_model import NetworkModel
from topology.search.rings.busy import by_processor, step_on_host_s

#: As `mesh.worker.backends.contract.MAX_SEQUENCES`.
MAX_STREAMS: Final = 128
#: Spare positions are rounded down to a multiple of this, so that rings share their results.
_GRAIN: Final = 256
#: The drafts of a usual window.
_FEW_DRAFTS: Final = 3


class Ring(Protocol):
    """The figures of a `topology.search.rings.candidate.Candidate` at one row a step."""

    @property
    def fits(self) -> Sequence[Fit]: ...
    @property
    def counts(self) -> Sequence[int]: ...
    @property
    def token_s(self) -> float: ...
    @property
    def slowest_s(self) -> float: ...
    @property
    def carried_s(self) -> float: ...
    @property
    def slowest_link_s(self) -> float: ...
    @property
    def hop_overhead_s(self) -> float: ...


class Batching:
    """The batches of one job's rings on one network."""

    def __init__(self, network: NetworkModel, model: ModelSpec, context: int, constraints: Constraints) -> None:
        self._network = network
        self._model = model
        self._context = context
        self._constraints = constraints
        self._text_tokens = min(network.typical.text_tokens, model.context, constraints.context or model.context)
        #: The positions of a stream's KV cache while it fills: half of its context, or its typical text.
        self._positions = context / 2
        if constraints.concurrency is None:
            self._positions = max(self._text_tokens - network.typical.answer_tokens / 2, self._text_tokens / 2)
        # By the stage's id. Each entry holds the stage, so that no other gets that id.
        self._row_costs: dict[int, tuple[Fit, RowCost]] = {}
        self._capacities: dict[tuple[int, int], tuple[Fit, int]] = {}
        self._spare: dict[tuple[int, int, int | None], tuple[Fit, float]] = {}
        self._streams: dict[tuple[int, bool], int] = {}

    def streams(self, ring: Ring) -> int:
        """The job's `concurrency`, or else how many typical requests fit into the KV caches that the ring will get."""
        starts = accumulate(ring.counts, initial=0)
        spare_positions = map(self._spare_positions, ring.fits, ring.counts, starts, strict=False)
        return self._streams_with(spare_positions, preallocates=self._preallocates(ring.fits))

    def most_streams(self, stages: Sequence[Fit]) -> int:
        """`streams` for a ring of such stages that has ample memory."""
        return self._streams_with([], preallocates=self._preallocates(stages))

    def _preallocates(self, stages: Sequence[Fit]) -> bool:
        return self._model.drafting is not None or any(stage.nodes[0].format for stage in stages)

    def _streams_with(self, spare_positions: Iterable[float], *, preallocates: bool) -> int:
        if self._constraints.concurrency is not None:
            return min(self._constraints.concurrency, MAX_STREAMS)
        spare = int(min([*spare_positions, CONCURRENCIES[0] * 2 * self._model.context]))
        spare -= spare % _GRAIN

        def has_room(size: CacheSize, beyond: CacheSize | None) -> bool:
            limit = spare if beyond is None else (spare + beyond.context - self._context) / 2
            return size.context * size.concurrency - self._context <= limit

        if (spare, preallocates) not in self._streams:
            sizes = CacheSize(self._context, 1), CacheSize(self._model.context, CONCURRENCIES[0])
            size = default_size(*sizes, self._constraints, has_room, preallocates=preallocates)
            fitting = size.context * size.concurrency // self._text_tokens
            most = size.concurrency if self._model.has_short_caches else MAX_STREAMS
            self._streams[spare, preallocates] = min(max(fitting, 1), most)
        return self._streams[spare, preallocates]

    def _spare_positions(self, stage: Fit, layers: int, start: int | None = None) -> float:
        """By how many positions the KV caches of a stage can grow. Without a `start` it has so many mean `layers`."""
        key = id(stage), layers, None if stage.is_even else start
        if key not in self._spare:
            self._spare[key] = stage, self._least_spare_positions(stage, layers, start)
        return self._spare[key][1]

    def _least_spare_positions(self, stage: Fit, layers: int, start: int | None) -> float:
        spare = math.inf
        for rank, node in enumerate(stage.nodes):
            room = stage.rooms[rank]
            layer_bytes = (
                layers * room.sums[-1] // room.layers if start is None else room.taken_bytes(start, start + layers)
            )
            needed_bytes = node.real_bytes(stage.fixed_bytes[rank] + layer_bytes)
            is_ggml_on_gpu = node.kind != "cpu" and node.format is not None and node.format.backend == GGML
            room_bytes: float = room_for_caches(
                node.free_bytes - needed_bytes, node.reserve_bytes, is_ggml_on_gpu=is_ggml_on_gpu
            )
            if node.format is not None:
                room_bytes = min(room_bytes, most_spare_bytes(needed_bytes))
            position_bytes = self._position_bytes(stage, rank)
            in_one_layer = max(room_bytes, 0) / position_bytes
            spare = min(spare, in_one_layer / (layers + self._scratch_bytes(stage, rank) / position_bytes))
            if node.format is None:  # PyTorch copies one layer's cache
                free = gathered_positions(self._model, node.kind, width(stage.kv_heads[rank])) - self._context
                spare = min(spare, (in_one_layer + max(free, 0)) / (layers + 1))
        return spare

    def roomy_capacities(self, stages: Sequence[Fit]) -> Iterator[list[int]]:
        """Yield the most layers of each stage that leave room for more streams: for the most, and for fewer."""
        if self._constraints.concurrency is not None:
            return
        layers = self._model.layers
        preallocates = self._preallocates(stages)

        def capacity(stage: Fit, streams: int) -> int:
            def lacks_room(count: int) -> bool:
                return self._streams_with([self._spare_positions(stage, count)], preallocates=preallocates) < streams

            if (id(stage), streams) not in self._capacities:
                counts = range(1, min(stage.capacity, layers) + 1)
                self._capacities[id(stage), streams] = stage, bisect_right(counts, False, key=lacks_room)
            return self._capacities[id(stage), streams][1]

        streams = self.most_streams(stages)
        left = 2
        while streams > 1 and left:
            if min(roomy := [capacity(stage, streams) for stage in stages]) and sum(roomy) >= layers:
                yield roomy
                left -= 1
            streams = streams * 2 // 3

    def _position_bytes(self, stage: Fit, rank: int) -> float:
        """The bytes of one position in one layer of a shard."""
        node = stage.nodes[rank]
        if node.format is None:
            return max(kv_bytes(self._model, width(stage.kv_heads[rank]), 1) * node.scale, 1)
        start, stop = stage.spans(self._model, rank)[1]
        share = (stop - start) / self._model.heads
        return max(share * whole_stage.position_bytes(self._model, node.format), 1)

    def _scratch_bytes(self, stage: Fit, rank: int) -> int:
        """The working memory that a shard needs for each position of its KV cache."""
        node = stage.nodes[rank]
        if node.format is None:
            return 0
        start, stop = stage.spans(self._model, rank)[1]
        part = WHOLE if stage.is_group else WHOLE._replace(attention=(stop - start) / self._model.heads)
        return whole_stage.scratch_bytes(self._model, node.format, node.kind, 1, last=stage.head_s > 0, part=part)

    def stage_s(self, stage: Fit, rows: float) -> tuple[float, float]:
        """The seconds of one layer, and those outside the layers, in a step that decodes so many rows."""
        layer_s = stage.layer_s + stage.layer_network_s
        head_s = stage.head_s + stage.head_network_s
        if rows <= 1:
            return layer_s, head_s
        further_layer_s, further_head_s = self._row_cost(stage).further_s(self._model, rows, self._positions)
        return layer_s + further_layer_s, head_s + further_head_s

    def deeper_prompt_s(self, stage: Fit, tokens: int, cached_tokens: int) -> float:
        """The seconds by which a layer's attention for a prompt exceeds that of as many tokens of a `Fit`'s prompt."""
        usual = attended(self._model, min(PREFILL_TOKENS, self._context) / 2)
        further = attended(self._model, cached_tokens + tokens / 2) - usual
        return tokens * further * self._row_cost(stage).score_s if further > 0 else 0.0

    def draft_row_s(self, stage: Fit) -> float:
        """The seconds that a draft adds to a layer. A prompt's rows share their experts, but a few drafts hardly do."""
        in_prompt_s = (stage.prefill_layer_s + stage.prefill_layer_network_s) / PREFILL_TOKENS
        further_s, _ = self._row_cost(stage).further_s(self._model, 1 + _FEW_DRAFTS, positions=0)
        return max(in_prompt_s, further_s / _FEW_DRAFTS) if self._model.active < 1 else in_prompt_s

    def _row_cost(self, stage: Fit) -> RowCost:
        if id(stage) not in self._row_costs:
            bandwidth = slowest_path(self._network, stage.nodes).bandwidth
            self._row_costs[id(stage)] = stage, row_cost(self._model, self._context, stage, bandwidth)
        return self._row_costs[id(stage)][1]

    def token_gap_s(self, ring: Ring, streams: int) -> float:
        """The seconds between a stream's tokens while so many `streams` run."""
        # As many micro-batches as the workers make (`mesh.worker.ring.scheduling.micro_batches`). They go by the
        # measured times of their batches, so the number follows from itself.
        batches = min(streams, max(round(ring.token_s / ring.slowest_s), 1))
        pass_s, slowest_s = self._times_s(ring, streams / batches)
        settled = min(streams, max(round(pass_s / slowest_s), 1))
        if settled != batches:
            pass_s, slowest_s = self._times_s(ring, streams / settled)
        return max(pass_s, settled * slowest_s)

    def _times_s(self, ring: Ring, rows: float) -> tuple[float, float]:
        """The seconds of a batch's pass around the ring, and of its slowest stage or link."""
        pass_s = ring.token_s + (rows - 1) * ring.carried_s
        stages_s, on_hosts_s = [], []
        for stage, layers in zip(ring.fits, ring.counts, strict=True):
            layer_s, head_s = self.stage_s(stage, rows)
            one_layer_s, one_head_s = self.stage_s(stage, 1)
            pass_s += layers * (layer_s - one_layer_s) + head_s - one_head_s
            stages_s.append(layers * layer_s + head_s + ring.hop_overhead_s)
            on_hosts_s.append(layers * step_on_host_s(stage, rows))
        return pass_s, max(ring.slowest_s, rows * ring.slowest_link_s, *by_processor(ring.fits, stages_s, on_hosts_s))
