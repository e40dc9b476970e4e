"""A whole shard on the fused path: embedding, layers, final norm and LM head. A reload can reuse its weights."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch
from torch.nn import functional

from mesh.errors import ModelError
from mesh.models.tensor_names import EMBEDDING, HEAD, NORM
from mesh.protocol.assignment import Assignment, weight_bytes
from mesh.worker.backends.contract import BatchSlice, Progress
from mesh.worker.backends.kv import sequences as kv
from mesh.worker.backends.pytorch.fused_layers import FusedLayer, FusedStack, cut_to, fused_packing, rms_norm
from mesh.worker.backends.pytorch.kv_cache import BlockPool
from mesh.worker.backends.pytorch.matrix import WeightMatrix, packs
from mesh.worker.backends.pytorch.shard_model import AllReduce
from mesh.worker.loader.llama import Shape
from mesh.worker.loader.shard import TORCH_DTYPES, Cut, Piece, fill
from mesh.worker.loader.source import ModelSource
from mesh.worker.log import tell

if TYPE_CHECKING:
    from mesh.worker.backends.pytorch.accelerated.choice import Choose


class FusedModel:
    """One shard of a llama-family model, computed with fused layers.

    `paged` selects a paged KV cache, and `choose` picks the accelerations for decode steps (see `FusedStack`).
    """

    can_rewind = True
    cache_layout = "fused"

    def __init__(
        self,
        shape: Shape,
        source: ModelSource,
        a: Assignment,
        *,
        keep: FusedModel | None = None,
        paged: bool | None = None,
        choose: Choose | None = None,
    ) -> None:
        self._shape = shape
        self._source = source
        self._a = a
        self.head_dim, self.hidden, self.vocab = shape.head_dim, shape.hidden, shape.vocab
        spec = shape.spec(a.dtype, tied=source.tied)
        self.spec = spec.with_packing(fused_packing(source, a, spec))
        if keep is not None:
            paged = keep.pool is not None
        self._stack = FusedStack(shape, a, paged=paged, choose=choose)
        if self._stack.log_line:
            tell(self._stack.log_line)
        self._embedding: torch.Tensor | None = None if keep is None else keep._embedding
        self._head: tuple[Cut, WeightMatrix] | None = None if keep is None or keep._one_tensor else keep._head
        self._norm: torch.Tensor | None = None
        self._kept: dict[int, FusedLayer] = {} if keep is None else keep._stack.layers

    def load(self, progress: Progress) -> None:
        """Load every weight slice: reused, copied from memory, or read from disk. `progress(done, total)`
        counts bytes.
        """
        a = self._a
        # What is no longer wanted goes first, so that old and new never lie in memory together.
        for index in [index for index in self._kept if not a.start <= index < a.end]:
            del self._kept[index]
        total = weight_bytes(self.spec, a)
        done = 0
        progress(done, total)
        for index in range(a.start, a.end):
            layer = self._kept.pop(index, None)
            if layer is None or layer.ranges != cut_to(a, self._shape):
                layer = FusedLayer(index, self._shape, self._source, a, {} if layer is None else layer.pieces())
            self._stack.layers[index] = layer
            done += layer.nbytes
            progress(min(done, total), total)
        if self._looks_up or not self._tied_here:
            self._load_head()
            self._load_embedding()
        else:
            self._load_embedding()
            self._load_head()
        progress(total, total)

    @property
    def pool(self) -> BlockPool | None:
        """The block pool of the paged KV cache, or None if the cache is not paged."""
        return self._stack.pool

    def share_weights(self) -> FusedModel:
        """Return a shallow copy that a reload can take weights from without affecting this model. It is not for
        computing.
        """
        other = copy.copy(self)
        other._stack = copy.copy(self._stack)
        other._stack.layers = dict(self._stack.layers)
        return other

    def join(self, other: FusedModel) -> None:
        """Add another shard's layers to this one, so that a reload can reuse them."""
        self._stack.layers |= other._stack.layers

    @property
    def nbytes(self) -> int:
        """Bytes of weights held."""
        parts = [layer.nbytes for layer in self._stack.layers.values()]
        parts += [part.nbytes for part in (self._norm, self._embedding) if part is not None]
        if self._head is not None and not self._one_tensor:
            parts.append(self._head[1].nbytes)
        return sum(parts)

    @property
    def layers_computed(self) -> int:
        """Layers computed so far, in all steps."""
        return self._stack.layers_computed

    @property
    def sums(self) -> int:
        """All-reduces of one step over the shards: after attention and after the MLP of every layer."""
        return 2 * (self._a.end - self._a.start)

    def embed(self, tokens: list[int]) -> torch.Tensor:
        """Hidden states [n, hidden] of token ids; on rank 0 of the first stage only."""
        if self._embedding is not None:
            return functional.embedding(torch.tensor(tokens, device=self._a.device), self._embedding)
        return self._source.look_up(EMBEDDING, tokens, TORCH_DTYPES[self._a.dtype])

    def open(self, max_len: int) -> kv.Sequence:
        """Create an empty KV cache for a sequence of up to `max_len` positions."""
        return self._stack.open(max_len)

    def run(
        self,
        x: torch.Tensor,
        parts: Sequence[BatchSlice],
        sequences: Sequence[kv.Sequence],
        all_reduce: AllReduce | None,
        *,
        caches_only: bool = False,
    ) -> torch.Tensor:
        """Take the hidden states [n, hidden] of a batch through the layers. See `FusedStack.run`."""
        return self._stack.run(x, parts, sequences, all_reduce, caches_only=caches_only)

    def final_states(self, x: torch.Tensor) -> torch.Tensor:
        """The last layer's hidden states [n, hidden] after the final norm; at the last stage only."""
        assert self._norm is not None
        return rms_norm(x, self._norm, self._shape.eps)

    def logits(self, x: torch.Tensor) -> torch.Tensor:
        """Return the logits for hidden states [n, hidden], as [n, this shard's slice of the vocabulary]."""
        if self._head is None or self._norm is None:
            return x.new_empty((x.shape[0], 0))
        return self._head[1](rms_norm(x, self._norm, self._shape.eps))

    @property
    def _embeds(self) -> bool:
        return self._a.first and self._a.rank0

    @property
    def _heads(self) -> bool:
        return self._a.last and self._a.shard.vocabulary[0] < self._a.shard.vocabulary[1]

    @property
    def _tied_here(self) -> bool:
        """Whether the LM head is tied to the embedding, and this shard needs both."""
        return self._source.tied and self._embeds and self._heads

    @property
    def _looks_up(self) -> bool:
        """Whether token embeddings are read from the file, row by row.

        Where the head is the same matrix and is packed, a second copy for some thousand bytes a token is not worth its
        memory; a row read from the page cache takes microseconds.
        """
        a = self._a
        return self._tied_here and torch.device(a.device).type == "cpu" and packs(TORCH_DTYPES[a.dtype])

    @property
    def _one_tensor(self) -> bool:
        """Whether the LM head shares the embedding's memory."""
        return self._tied_here and self._embedding is not None

    def _ends(self) -> dict[str, Piece]:
        """Return the loaded slices of the LM head and the embedding. If they are tied, either serves as both."""
        found = {}
        if self._head is not None:
            found[HEAD] = Piece(self._head[0], self._head[1].dense)
        if self._embedding is not None:
            whole = self._embedding
            found[EMBEDDING] = Piece(Cut(), lambda: whole)
        if self._source.tied and found:
            other = next(iter(found.values()))
            found = {HEAD: found.get(HEAD, other), EMBEDDING: found.get(EMBEDDING, other)}
        return found

    def _load_head(self) -> None:
        a = self._a
        low, high = a.shard.vocabulary
        self._load_norm()
        if not self._heads:
            self._head = None
            return
        cut, old = Cut(0, low, high), self._head
        if self._one_tensor and self._embedding is not None:
            self._head = (cut, WeightMatrix(self._embedding[low:high]))  # not packed here, so it is the same memory
        elif old is None or old[0] != cut:
            block = torch.empty((high - low, self.hidden), dtype=TORCH_DTYPES[a.dtype], device=a.device)
            fill(block, self._source, HEAD, cut, self._ends())
            self._head = (cut, WeightMatrix(block))

    def _load_norm(self) -> None:
        if self._a.last:
            self._norm = torch.empty(self.hidden, dtype=TORCH_DTYPES[self._a.dtype], device=self._a.device)
            fill(self._norm, self._source, NORM, Cut(), {})

    def _load_embedding(self) -> None:
        if not self._embeds or self._looks_up:
            shape = self._source.shape(EMBEDDING)
            if self._embeds and shape != (self.vocab, self.hidden):
                raise ModelError(f"{self._source.path}: {EMBEDDING} has shape {list(shape)}, unlike config.json")
            self._embedding = None
            return
        if self._embedding is None:
            table = torch.empty((self.vocab, self.hidden), dtype=TORCH_DTYPES[self._a.dtype], device=self._a.device)
            fill(table, self._source, EMBEDDING, Cut(), self._ends())
            self._embedding = table
