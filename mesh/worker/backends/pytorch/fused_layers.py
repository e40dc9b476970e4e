"""The fused path for `mesh.worker.loader.llama`: the decoder layers in as few operations as torch allows.

q, k and v are one matrix, gate and up another, each multiplied once for all rows of a batch; one row's norm is a dot
product; attention goes sequence by sequence (see `attention`). What it computes is what transformers' modules compute,
and the tests hold it to that. It exists because importing those modules costs a worker 130 MB and 2 s, and because a
step through them takes longer: `python -m benchmarks.compute.decode` measures how much.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch.nn import functional

from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.kv import sequences as kv
from mesh.worker.backends.kv.blocks import PagedSequence
from mesh.worker.backends.pytorch.accelerated.paged_attention import Kernel, OverBlocks, Table, tables, to_device
from mesh.worker.backends.pytorch.attention import Attention, OverBuffers
from mesh.worker.backends.pytorch.kv_cache import BlockPool, Buffer, CacheLayout
from mesh.worker.backends.pytorch.matrix import WeightMatrix
from mesh.worker.backends.pytorch.packed_weights import PackedMatrix
from mesh.worker.backends.pytorch.shard_model import AllReduce
from mesh.worker.loader.llama import TP_PLAN, Shape, inverse_frequencies
from mesh.worker.loader.packing import packing_of
from mesh.worker.loader.shard import TORCH_DTYPES, Cut, Held, Piece, cut_of, fill, read_packed
from mesh.worker.loader.source import ModelSource
from topology.cost.heads import blocks
from topology.model import PACKED, ModelSpec, Packing

if TYPE_CHECKING:
    from mesh.worker.backends.pytorch.accelerated.captured_steps import CapturedSteps
    from mesh.worker.backends.pytorch.accelerated.choice import Choose

_QKV = ("self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj")
_GATE_UP = ("mlp.gate_proj", "mlp.up_proj")
_OUT = ("self_attn.o_proj",)
_DOWN = ("mlp.down_proj",)


class FusedLayer:
    """One shard's weights of one decoder layer. `ranges` identifies its slice: `cut_to` of its assignment."""

    def __init__(self, index: int, shape: Shape, source: ModelSource, a: Assignment, held: Held) -> None:
        self.ranges = cut_to(a, shape)
        self._cuts: dict[str, Cut] = {}
        self._vectors: dict[str, torch.Tensor] = {}
        self._prefix = f"model.layers.{index}."
        self._shape = shape
        self.qkv = self._matrix(_QKV, source, a, held, biased=shape.qkv_bias)
        # Summed over the shards, a bias may be added only once.
        self.out = self._matrix(_OUT, source, a, held, biased=shape.out_bias and a.rank0)
        self.gate_up = self._matrix(_GATE_UP, source, a, held, biased=shape.mlp_bias)
        self.down = self._matrix(_DOWN, source, a, held, biased=shape.mlp_bias and a.rank0)
        self.input_norm = self._vector("input_layernorm", source, a, held)
        self.post_norm = self._vector("post_attention_layernorm", source, a, held)
        self.q_norm = self._vector("self_attn.q_norm", source, a, held) if shape.qk_norm else None
        self.k_norm = self._vector("self_attn.k_norm", source, a, held) if shape.qk_norm else None

    @property
    def nbytes(self) -> int:
        """Bytes of weights held."""
        matrices = (self.qkv, self.out, self.gate_up, self.down)
        return sum(m.nbytes for m in matrices) + sum(v.nbytes for v in self._vectors.values())

    def pieces(self) -> dict[str, Piece]:
        """Return this layer's weight slices by tensor name, for reuse when the layer is resharded."""
        found = {name: Piece(Cut(), lambda v=vector: v) for name, vector in self._vectors.items()}  # type: ignore[misc]
        stacks = ((_QKV, self.qkv), (_OUT, self.out), (_GATE_UP, self.gate_up), (_DOWN, self.down))
        for modules, matrix in stacks:
            if isinstance(matrix, PackedMatrix):
                continue  # another slice has other quantisation groups, so it is read again
            row = 0
            for module in modules:
                name = f"{self._prefix}{module}.weight"
                cut = self._cuts[name]
                rows = cut.stop - cut.start if cut.dim == 0 else matrix.shape[0]

                def block(matrix: WeightMatrix = matrix, row: int = row, rows: int = rows) -> torch.Tensor:
                    return matrix.dense()[row : row + rows]

                found[name] = Piece(cut, block)
                row += rows
        return found

    def _matrix(
        self, modules: tuple[str, ...], source: ModelSource, a: Assignment, held: Held, *, biased: bool
    ) -> WeightMatrix | PackedMatrix:
        bias = self._stack(modules, "bias", source, a, held) if biased else None
        slices = self._slices(modules, "weight", source, a)
        if not stays_packed(source, a, [name for name, _, _ in slices]) or not all(all(size) for *_, size in slices):
            return WeightMatrix(self._stack(modules, "weight", source, a, held), bias)
        found = [block for name, cut, _ in slices for block in read_packed(source, name, cut)]
        return PackedMatrix(found, TORCH_DTYPES[a.dtype], torch.device(a.device), bias)

    def _slices(
        self, modules: tuple[str, ...], kind: str, source: ModelSource, a: Assignment
    ) -> list[tuple[str, Cut, tuple[int, ...]]]:
        """Return the name, this shard's cut and the resulting shape of each module's tensor."""
        found = []
        for module in modules:
            name = f"{self._prefix}{module}.{kind}"
            whole = source.shape(name)
            plan, shape = TP_PLAN[f"layers.*.{module}"], self._shape
            cut = cut_of(module, kind, whole, plan=plan, kv_heads=shape.kv_heads, group=shape.group, a=a)
            self._cuts[name] = cut
            found.append((name, cut, cut.shape(whole)))
        return found

    def _stack(
        self, modules: tuple[str, ...], kind: str, source: ModelSource, a: Assignment, held: Held
    ) -> torch.Tensor:
        blocks = self._slices(modules, kind, source, a)
        rows = sum(size[0] for _, _, size in blocks)
        stack = torch.empty((rows, *blocks[0][2][1:]), dtype=TORCH_DTYPES[a.dtype], device=a.device)
        first = 0
        for name, cut, size in blocks:
            fill(stack[first : first + size[0]], source, name, cut, held)
            first += size[0]
        return stack

    def _vector(self, module: str, source: ModelSource, a: Assignment, held: Held) -> torch.Tensor:
        name = f"{self._prefix}{module}.weight"
        vector = torch.empty(source.shape(name), dtype=TORCH_DTYPES[a.dtype], device=a.device)
        fill(vector, source, name, Cut(), held)
        self._vectors[name] = vector
        return vector


def stays_packed(source: ModelSource, a: Assignment, names: Sequence[str]) -> bool:
    """Whether the shard keeps the matrix made of these tensors quantised in memory."""
    return a.format == PACKED and all(source.packed_bytes(name) is not None for name in names)


def fused_packing(source: ModelSource, a: Assignment, spec: ModelSpec) -> Packing | None:
    """Return the size of the shard's layers if they stay quantised, or None if they are dequantised on loading."""
    if a.format != PACKED:
        return None
    prefixes = [f"model.layers.{index}." for index in range(a.start, a.end)]
    matrices = [
        [f"{prefix}{module}.weight" for module in modules]
        for prefix in prefixes
        for modules in (_QKV, _OUT, _GATE_UP, _DOWN)
    ]
    packable = {name for names in matrices if stays_packed(source, a, names) for name in names}
    layers = [[name for name in source.names() if name.startswith(prefix)] for prefix in prefixes]
    return packing_of(source, spec, layers, packable)


def cut_to(a: Assignment, shape: Shape) -> tuple[object, ...]:
    """Return what determines a shard's slice of a layer: query heads, KV heads, MLP columns, and whether it adds
    biases.
    """
    return (a.query_heads(shape.group), a.shard.kv_heads, a.shard.columns, a.rank0)


class FusedStack:
    """A shard's consecutive decoder layers on the fused path. Hidden states are [n, hidden] in the shard's dtype.

    `paged` selects a paged KV cache, the default on all devices but CPUs. With it, `choose` picks the accelerations for
    decode steps, by default `mesh.worker.backends.pytorch.accelerated.choice.choose`.
    """

    def __init__(self, shape: Shape, a: Assignment, *, paged: bool | None = None, choose: Choose | None = None) -> None:
        self.shape = shape
        self.layers: dict[int, FusedLayer] = {}
        #: Layers computed so far, in all steps.
        self.layers_computed = 0
        self._device = torch.device(a.device)
        self._frequencies = inverse_frequencies(shape).to(self._device)
        self._windows = shape.windows[a.start : a.end]
        heads = a.query_heads(shape.group)
        self._queries = heads[1] - heads[0]
        self._kv_heads = a.shard.kv_heads[1] - a.shard.kv_heads[0]
        self._blocks = blocks(heads, shape.group)
        self._layout = CacheLayout.of(a, shape.head_dim)
        paged = self._device.type != "cpu" if paged is None else paged
        self.pool = BlockPool(self._layout, a.context * a.requests) if paged else None
        self._kernel: Kernel | None = None
        self._captured: CapturedSteps | None = None
        #: What decoding steps use on an accelerator, for the log.
        self.log_line = ""
        if self.pool is not None and self._kv_heads:
            self._accelerate(self.pool, choose, a.size)

    def _accelerate(self, pool: BlockPool, choose: Choose | None, shards: int) -> None:
        from mesh.worker.backends.pytorch.accelerated import captured_steps, choice

        chosen = (choose or choice.choose)(self._layout, self._blocks, set(self._windows), shards)
        self._kernel, self.log_line = chosen.kernel, chosen.log_line
        if chosen.capture is not None:
            self._captured = captured_steps.CapturedSteps(
                pool, chosen.capture, attempt=chosen.attempt, gathers=chosen.kernel is None
            )

    def open(self, max_len: int) -> kv.Sequence:
        """Create an empty KV cache for a sequence of up to `max_len` positions."""
        return Buffer(self._layout, max_len) if self.pool is None else PagedSequence(self.pool, max_len)

    def run(
        self,
        x: torch.Tensor,
        parts: Sequence[BatchSlice],
        sequences: Sequence[kv.Sequence],
        all_reduce: AllReduce | None,
        *,
        caches_only: bool = False,
    ) -> torch.Tensor:
        """Take the hidden states of a batch through the layers; keys and values go to the parts' sequences.

        With `caches_only` nobody needs the result, so the last layer may stop at its keys and values.
        """
        if self.pool is None or not self._kv_heads:
            buffers = [sequence for sequence in sequences if isinstance(sequence, Buffer)]
            # A shard may hold MLP columns alone.
            attention = OverBuffers(parts, buffers, self._blocks) if self._kv_heads else None
            stops = caches_only and all_reduce is None
            return self._through(x, self._positions(parts), attention, all_reduce, caches_only=stops)
        pool = self.pool
        paged = [sequence for sequence in sequences if isinstance(sequence, PagedSequence)]
        for part, sequence in zip(parts, paged, strict=True):
            sequence.reserve(part.num_tokens)

        def layers(x: torch.Tensor, tables: Sequence[Table]) -> torch.Tensor:
            attention = OverBlocks(tables, pool, self._blocks, self._kernel)
            return self._through(x, attention.positions, attention, all_reduce)

        if self._captured is None or all_reduce is not None:  # a graph cannot wait for another process
            return layers(x, tables(parts, paged, self._device, gathers=self._kernel is None))
        done = self.layers_computed + len(self.layers)
        found = self._captured.run(x, parts, paged, layers)
        self.layers_computed = max(self.layers_computed, done)  # a replayed graph does not increment the counter
        return found

    def _through(
        self,
        x: torch.Tensor,
        positions: torch.Tensor,
        attention: Attention | None,
        all_reduce: AllReduce | None,
        *,
        caches_only: bool = False,
    ) -> torch.Tensor:
        """Run all layers on the rows at `positions` [n]."""
        rotation = self._rotation(positions, x.dtype)
        for offset, (layer, window) in enumerate(zip(self.layers.values(), self._windows, strict=True)):
            if caches_only and offset == len(self.layers) - 1 and isinstance(attention, OverBuffers):
                attention.store(offset, self._rows(layer, x, *rotation))
                self.layers_computed += 1
                break
            if attention is None:
                attended = x.new_empty((x.shape[0], 0))
            else:
                attended = attention(offset, window, self._rows(layer, x, *rotation))
            projected = layer.out(attended)
            if all_reduce is not None:
                all_reduce(projected)
            x = x + projected
            gate, up = layer.gate_up(rms_norm(x, layer.post_norm, self.shape.eps)).chunk(2, 1)
            projected = layer.down(functional.silu(gate).mul_(up))
            if all_reduce is not None:
                all_reduce(projected)
            x = x + projected
            self.layers_computed += 1
        return x

    def _rows(self, layer: FusedLayer, x: torch.Tensor, cos: torch.Tensor, sin: torch.Tensor) -> torch.Tensor:
        """Project hidden states to queries, keys and values [n, all their heads, head_dim], with RoPE on the
        first two.
        """
        queries, dim, eps = self._queries, self.shape.head_dim, self.shape.eps
        rows = layer.qkv(rms_norm(x, layer.input_norm, eps)).view(x.shape[0], -1, dim)
        turned = rows[:, : queries + self._kv_heads]
        straight = turned
        if layer.q_norm is not None and layer.k_norm is not None:
            straight = torch.cat(
                (_norm(turned[:, :queries], layer.q_norm, eps), _norm(turned[:, queries:], layer.k_norm, eps)), 1
            )
        # Rotary embedding: the half that rotate_half would negate is negated in `sin` instead.
        torch.addcmul(straight * cos, torch.roll(straight, dim // 2, -1), sin, out=turned)
        return rows

    def _positions(self, parts: Sequence[BatchSlice]) -> torch.Tensor:
        places = [place for part in parts for place in range(part.position, part.position + part.num_tokens)]
        return to_device(np.array(places, np.float32), self._device)

    def _rotation(self, positions: torch.Tensor, dtype: torch.dtype) -> tuple[torch.Tensor, torch.Tensor]:
        """Return RoPE's cos and sin [n, 1, head_dim] for all rows. Computed once per step and shared by all layers."""
        angles = torch.outer(positions.float(), self._frequencies)
        cos, sin = angles.cos(), angles.sin()
        return torch.cat((cos, cos), -1)[:, None].to(dtype), torch.cat((-sin, sin), -1)[:, None].to(dtype)


def rms_norm(x: torch.Tensor, weight: torch.Tensor, eps: float) -> torch.Tensor:
    """RMSNorm of [n, hidden], in float32 as transformers does it. One row on a CPU: a dot product, half the time."""
    if x.shape[0] == 1 and x.device.type == "cpu":
        row = x[0].float()
        scale = (torch.dot(row, row).item() / row.shape[0] + eps) ** -0.5
        scaled: torch.Tensor = x * scale if x.dtype == torch.float32 else (row * scale).to(x.dtype)[None]
        return scaled.mul_(weight)
    return _norm(x, weight, eps)


def _norm(x: torch.Tensor, weight: torch.Tensor, eps: float) -> torch.Tensor:
    wide = x.float()
    wide = wide * torch.rsqrt(wide.pow(2).mean(-1, keepdim=True) + eps)
    normed: torch.Tensor = weight * wide.to(x.dtype)
    return normed
