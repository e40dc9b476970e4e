"""What computes a shard's layers, as `mesh.worker.backends.pytorch.stage` sees it.

`FusedModel` takes any batch at once, `GeneralModel` the parts that can share a forward pass.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch

from mesh.worker.backends.contract import BatchSlice, Progress
from mesh.worker.backends.kv import sequences as kv
from mesh.worker.backends.pytorch.passes import Batching
from topology.model import ModelSpec

#: Replaces a tensor [n, hidden] by its sum over the shards of the stage.
AllReduce = Callable[[torch.Tensor], None]


class ShardModel(Protocol):
    """The interface of one shard's weights and layers."""

    #: Whether a sequence can be cut back to any position and forked there. Recurrent states cannot.
    can_rewind: bool
    #: See `mesh.worker.backends.contract.StoringBackend`.
    cache_layout: str
    hidden: int
    vocab: int
    head_dim: int
    spec: ModelSpec

    @property
    def nbytes(self) -> int:
        """Bytes of weights held."""

    @property
    def sums(self) -> int:
        """The number of all-reduces in one forward pass through the layers."""

    @property
    def layers_computed(self) -> int:
        """Layers computed so far, also in a step that is under way."""

    def load(self, progress: Progress) -> None:
        """Load all of the shard's weights. Raises ModelError."""

    def embed(self, tokens: list[int]) -> torch.Tensor:
        """Return the layers' input [n, ...] for token ids; [n, hidden] if shards share it. Only on the first stage's
        rank 0.
        """

    def open(self, max_len: int) -> kv.Sequence:
        """Create an empty KV cache for a sequence of up to `max_len` positions."""


class GeneralModel(ShardModel, Protocol):
    """The interface of a shard that runs transformers' own modules, and may need several forward passes per step."""

    batching: Batching
    #: Whether its layers keep recurrent states: see `mesh.worker.backends.contract.RecurrentBackend`.
    takes_snapshots: bool

    #: Whether `run` gives hidden states after the final norm, and no logits. For the last stage only.
    gives_final_states: bool

    @property
    def modules(self) -> tuple[Any, Any, Sequence[torch.nn.Module]]:
        """For hooks: transformers' model, the decoder within it, and all layers of that."""

    def run(
        self,
        x: torch.Tensor,
        parts: Sequence[BatchSlice],
        sequences: Sequence[kv.Sequence],
        all_reduce: AllReduce | None,
    ) -> torch.Tensor:
        """Take the hidden states [n, hidden] of one of `batching.passes` through the layers.

        Returns hidden states [n, hidden], or at the last stage, if the parts want any, their logits [wanted rows, rows
        held of the vocabulary]. Each sequence is filled up to its part's position.
        """
