"""Runs the llama.cpp shards of one stage in threads of this process, so that they compute like one backend."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import Backend, BatchOutput, BatchSlice
from topology.cost.shares import cut
from topology.model import Sharding
from transport.channels.channel import Channel
from transport.collectives.ranks import Group
from transport.memory import MemoryFabric

TIMEOUT_S: Final = 60.0


def shards_of(whole: Assignment, sharding: Sharding, vocab: int, shares: Sequence[float]) -> list[Assignment]:
    """Split a stage's assignment in proportion to `shares`."""

    def spans(total: int, unit: int) -> list[tuple[int, int]]:
        if total // unit < len(shares):
            return [(0, total)] * len(shares)
        return [(first * unit, end * unit) for first, end in cut(total // unit, shares)]

    parts = spans(sharding.kv_heads, sharding.kv_head_unit), spans(sharding.columns, sharding.column_unit)
    whole = whole.changed(size=len(shares), totals=(sharding.kv_heads, sharding.columns))
    return [
        whole.changed(rank=rank, kv_heads=heads, columns=columns, vocabulary=tokens)
        for rank, (heads, columns, tokens) in enumerate(zip(*parts, cut(vocab, shares, unit=32), strict=True))
    ]


class LocalShards:
    """The loaded `shards` of a stage, with channels in memory between them."""

    def __init__(self, shards: Sequence[Backend]) -> None:
        self.shards = shards
        self.fabrics = [MemoryFabric() for _ in shards]
        channels: list[dict[int, Channel]] = [{} for _ in shards]
        for low, high in itertools.combinations(range(len(shards)), 2):
            listener = self.fabrics[high].listen()
            near, far = self.fabrics[low].connect(listener.address), listener.accept()
            assert far is not None
            far.trust()
            channels[low][high] = Channel(self.fabrics[low], near, (None, None), name=f"rank {high}")
            channels[high][low] = Channel(self.fabrics[high], far, (None, None), name=f"rank {low}")
        self.groups = [Group(rank, len(shards), own) for rank, own in enumerate(channels)]

    def close(self) -> None:
        """Free the shards and their channels."""
        for fabric, shard in zip(self.fabrics, self.shards, strict=True):
            fabric.close()
            shard.close()

    def forward(self, parts: Sequence[BatchSlice], **given: Any) -> BatchOutput:
        """Run one step on all shards, and return rank 0's output."""

        def step(shard: Backend, group: Group) -> BatchOutput:
            return shard.forward(parts, group=group, timeout_s=TIMEOUT_S, **({} if group.rank else given))

        return self.on_each(step)[0]

    def on_each(self, work: Callable[[Backend, Group], BatchOutput]) -> list[BatchOutput]:
        """Call `work` for all shards at the same time."""
        with ThreadPoolExecutor(len(self.shards)) as threads:
            return list(threads.map(work, self.shards, self.groups))
