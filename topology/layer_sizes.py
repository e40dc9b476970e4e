"""The sizes of a model's layers, one by one, for a model whose layers differ. Plain data.

A `ModelSpec` without these tables has equal layers. With them, its other fields still describe one layer, because
speeds are computed from that.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

#: A worker of llama.cpp computes so many rows at once, holds so many sequences at most, and pads caches to this.
_BATCH_ROWS: Final = 512
_MAX_SEQUENCES: Final = 128
_PADDING: Final = 256
#: The drafts of one request that may be on their way around a ring.
_UNVERIFIED_DRAFTS: Final = 64


@dataclass(frozen=True, slots=True)
class LayerWeights:
    """The weights of each layer: in bytes for a `Format`, and in elements for a `ModelSpec`."""

    total: tuple[int, ...]
    #: The parts of `total` that shards split by heads, and by columns. Each is empty if nothing is split so.
    attention: tuple[int, ...] = ()
    mlp: tuple[int, ...] = ()
    #: The part of `total` that is routed experts, which may be offloaded to host memory; empty if there are none.
    experts: tuple[int, ...] = ()

    @classmethod
    def if_unequal(
        cls, total: Sequence[int], attention: Sequence[int] = (), mlp: Sequence[int] = (), experts: Sequence[int] = ()
    ) -> LayerWeights | None:
        """The table of these sizes; None if all layers are alike."""
        parts = [tuple(sizes) if any(sizes) else () for sizes in (attention, mlp, experts)]
        return cls(tuple(total), *parts) if _differ(total, *parts) else None

    def describes(self, layers: int) -> bool:
        """Whether the table has so many layers. A program may have changed their number in a copy of the model."""
        return len(self.total) == layers and {len(self.attention), len(self.mlp), len(self.experts)} <= {0, layers}

    def of_shard(self, attention_share: float, mlp_share: float) -> list[float]:
        """What a shard holds of each layer, if it has these shares of attention and of the MLP, and all the rest."""
        zeros = (0,) * len(self.total)
        layers = zip(self.total, self.attention or zeros, self.mlp or zeros, strict=True)
        return [total - attention * (1 - attention_share) - mlp * (1 - mlp_share) for total, attention, mlp in layers]


@dataclass(frozen=True, slots=True)
class LayerCaches:
    """What each layer keeps of a sequence."""

    #: The elements of one position in the KV cache.
    widths: tuple[int, ...]
    #: The bytes of one sequence's recurrent state.
    state_bytes: tuple[int, ...]
    #: Whether each slot for a state has a KV cache of its own, as DeepSeek-V4 has in llama.cpp. Else all share one.
    is_per_slot: bool = False

    @classmethod
    def if_unequal(
        cls, widths: Sequence[int], state_bytes: Sequence[int], *, is_per_slot: bool = False
    ) -> LayerCaches | None:
        """The table of these sizes; None if a model's other fields say as much."""
        is_needed = is_per_slot or _differ(widths, state_bytes)
        return cls(tuple(widths), tuple(state_bytes), is_per_slot) if is_needed else None

    def describes(self, layers: int) -> bool:
        """Whether the table has so many layers."""
        return len(self.widths) == len(self.state_bytes) == layers


@dataclass(frozen=True, slots=True)
class SlidingLayers:
    """The layers that attend only to the last `window` positions, and so need not keep the others."""

    window: int
    #: The elements of one position that each layer caches in that way; 0 for a layer that attends to the whole text.
    widths: tuple[int, ...]

    def sequences(self, requests: int) -> int:
        """How many sequences have a window, at a concurrency of `requests`.

        The further ones are for the windows before unverified drafts, for the disk tier, and for a chat that goes back.
        """
        return min(requests + 1 + requests * _UNVERIFIED_DRAFTS // self.window, _MAX_SEQUENCES)

    def positions(self, context: int, requests: int) -> int:
        """The positions that a sliding layer keeps, for `requests` sequences of `context` tokens."""
        return window_positions(self.window, self.sequences(requests), context * requests)


def window_positions(window: int, sequences: int, whole: int) -> int:
    """The positions that llama.cpp gives a sliding layer, where the others have `whole`: windows, and a batch."""
    return min(whole, -(-(window * sequences + _BATCH_ROWS) // _PADDING) * _PADDING)


def mean_size(sizes: Sequence[int]) -> int:
    """The mean of layers' sizes, rounded up."""
    return -(-sum(sizes) // len(sizes))


def _differ(*columns: Sequence[int]) -> bool:
    return any(len(set(sizes)) > 1 for sizes in columns)
