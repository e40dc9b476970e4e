"""Compares the weights that workers have loaded with a candidate, to find what the candidate reuses."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from topology.cost.weights import Spans, attention_bytes, common_spans, mlp_bytes
from topology.model import ModelSpec
from topology.plan import Shard, Stage
from topology.replan.inventory import Inventory, layers_of
from topology.slots import device_of


class Part(NamedTuple):
    """What one device holds of a worker's weights."""

    start: int
    end: int
    held: str
    #: The worker's KV heads, query heads and columns.
    spans: Spans
    #: For a GPU group, whose one worker shares with no other: its devices (`site/device`), and the rank of this one.
    group: tuple[str, ...] = ()
    rank: int = 0


class LoadedWeights:
    """The layer weights that some workers have loaded, without embedding and LM head. Caches its results."""

    def __init__(self, model: ModelSpec, workers: Inventory) -> None:
        self._model = model
        column_bytes = mlp_bytes(model, model.intermediate) / model.intermediate
        self._sizes = attention_bytes(model, 1, 0), attention_bytes(model, 0, 1), column_bytes
        self._layer_bytes = self._bytes(((0, model.kv_heads), (0, model.heads), (0, model.intermediate)))
        parts = defaultdict(list)
        for site, worker in ((site, worker) for site, own in workers.items() for worker in own):
            shard = Shard(site, worker.device, worker.kv_heads, worker.columns, (0, 0), 0, worker.held, worker.heads)
            devices = tuple(f"{site}/{device}" for device in (device_of(worker.device), *worker.members))
            part = Part(*layers_of(model, worker), worker.held, shard.spans(model), devices if worker.members else ())
            for rank, device in enumerate(devices):
                parts[device].append(part._replace(rank=rank))
        #: By `site/device`, without the slot.
        self.parts: Mapping[str, Sequence[Part]] = dict(parts)
        self._known: dict[Stage, list[float | None]] = {}

    def kept_bytes(self, stages: Iterable[Stage], only: Collection[str] | None = None) -> float:
        """The weight bytes that these stages would reuse in place, or `only` some of their shards (`site/device`)."""
        sizes = (pair for stage in stages for pair in zip(stage.shards, self._by_rank(stage), strict=True))
        return sum(size or 0.0 for shard, size in sizes if only is None or shard.key in only)

    def kept_share(self, stages: Iterable[Stage]) -> float:
        """The share of the model that a ring would reuse in place. At most 1, though shards may share KV heads."""
        return min(1.0, round(self.kept_bytes(stages) / (self._model.layers * self._layer_bytes), 9))

    def displaced(self, stages: Iterable[Stage]) -> int:
        """How many shards would take a device whose workers have only other weights, such as a standby's."""
        return sum(self._by_rank(stage).count(0.0) for stage in stages)

    def _by_rank(self, stage: Stage) -> list[float | None]:
        """The bytes that each shard of a stage would reuse; None for a device without workers."""
        if (found := self._known.get(stage)) is None:
            devices = tuple(device_of(shard.key) for shard in stage.shards)
            found = self._known[stage] = [None] * len(devices)
            for rank, device in enumerate(devices):
                if device in self.parts:
                    parts = (part for part in self.parts[device] if not part.group or part.group == devices)
                    found[rank] = self.common_bytes(stage, rank, parts)
        return found

    def common_bytes(self, stage: Stage, rank: int, parts: Iterable[Part]) -> float:
        """The most bytes that one of these parts has of a stage's shard."""
        shard, most = stage.shards[rank], 0.0
        for part in parts:
            layers = min(stage.end, part.end) - max(stage.start, part.start)
            if layers <= 0 or (part.held, len(part.group)) != (shard.held, shard.group_size):
                continue
            if not part.group:
                most = max(most, layers * self._bytes(common_spans(shard.spans(self._model), part.spans)))
            elif part.rank == rank:
                most = max(most, layers * self._layer_bytes / len(part.group))
        return most

    def _bytes(self, spans: Spans) -> float:
        return sum(size * max(stop - start, 0) for size, (start, stop) in zip(self._sizes, spans, strict=True))
