"""The general path: runs one shard's layers with transformers' own modules and forward pass.

The model is built without weights, and only the parts that this shard runs are loaded. Layers of other stages are
stubs, so that masks, positions and per-layer settings match the whole model. The stubs return the previous stage's
states (`boundary_rows`), and the forward pass exits after this shard's last layer. Tensors are sharded by the
family's own tensor-parallel plan (`cuts`), and hooks all-reduce the outputs of modules that are split by columns.
"""

from __future__ import annotations

import copy
import inspect
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import torch
import transformers
from torch import nn

from mesh.errors import ModelError, RequestError
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.kv import sequences as kv
from mesh.worker.backends.pytorch.accelerated.paged_attention import to_device
from mesh.worker.backends.pytorch.adapters.current_pass import CurrentPass
from mesh.worker.backends.pytorch.adapters.table import adapt_modules
from mesh.worker.backends.pytorch.boundary_rows import BoundaryRows
from mesh.worker.backends.pytorch.experts import ExpertsChoice
from mesh.worker.backends.pytorch.packed_weights import PackedExperts, PackedLinear, PackedMatrix
from mesh.worker.backends.pytorch.passes import MAX_SHARED_ROWS, Batching
from mesh.worker.backends.pytorch.request_rope import RequestRope, rope_depends_on_length
from mesh.worker.backends.pytorch.shard_model import AllReduce
from mesh.worker.backends.pytorch.time_step_floor import TimeStepFloor
from mesh.worker.backends.pytorch.transformers_cache import BatchCache, CachePool, GeneralSequence, cache_keyword
from mesh.worker.loader.shard import TORCH_DTYPES, Cut, Piece, fill, read_packed
from mesh.worker.loader.skeleton import keep_in_float32, look
from mesh.worker.loader.source import ModelSource
from topology.cost.heads import blocks
from topology.model import PACKED

#: Recurrent families whose modules treat a multi-token input as the start of a sequence, and discard its state.
_FORGETS: Final = ("falcon_mamba", "jamba", "mamba", "zamba")
#: Families that take no `position_ids`, and work positions out from the padding mask.
_POSITIONS_BY_MASK: Final = ("bloom", "mpt")


class _Left(Exception):
    """Raised to exit the forward pass after the shard's last layer. Carries rows [sequences, count, columns]."""

    def __init__(self, states: torch.Tensor) -> None:
        super().__init__()
        self.states = states


class _Wanted(NamedTuple):
    """A tensor that the shard has to load: the checkpoint tensor `name`, of which it needs the slices `cuts`.

    The result goes into `tensors[kind]` of `module`. `empty` is an unfilled tensor for it.
    """

    module: nn.Module
    tensors: dict[str, Any]
    kind: str
    name: str
    cuts: tuple[Cut, ...]
    empty: torch.Tensor


class NativeModel:
    """One shard of a transformers model: its layers, plus the modules before and after them if the shard has those."""

    def __init__(self, source: ModelSource, a: Assignment, keep: NativeModel | None = None) -> None:
        where = str(source.path)
        self._source, self._a = source, a
        self._kept = {} if keep is None else keep._held
        self._held: dict[tuple[str, int], Piece] = {}
        self._kept_packed = {} if keep is None else keep._packed
        self._packed: dict[tuple[str, tuple[Cut, ...]], PackedMatrix | PackedExperts] = {}
        looked = look(source, TORCH_DTYPES[a.dtype], where, a.device)
        self._model, self._parts, self._plan = model, parts, _ = looked.model, looked.parts, looked.plan
        self.spec = looked.spec(name="", dtype=a.dtype, tied=source.tied, where=where)
        keep_in_float32(model, TORCH_DTYPES[a.dtype])
        self._packable = looked.packable(source) if a.format == PACKED else frozenset()
        if self._packable:
            self.spec = self.spec.with_packing(looked.packing(source, self.spec))
        if not 0 <= a.start < a.end <= self.spec.layers and not parts.whole:
            raise ModelError(f"{where} has {self.spec.layers} layers; {a.start}:{a.end} was asked for")
        if parts.whole and (a.stages > 1 or a.size > 1):
            raise ModelError(f"{where}: {model.config.model_type} runs on one device only: {parts.whole}")
        if self._plan.why and a.size > 1:
            raise ModelError(f"{where}: {model.config.model_type} runs as whole layers only: {self._plan.why}")
        # A stored plan that began with release 0.1.0 has one layer for a model that it could not split.
        uncut = parts.whole or (not parts.boundary.plain and (a.stages, a.start, a.end) == (1, 0, 1))
        self._own = (0, len(parts.layers)) if uncut else (a.start, a.end)
        self.kv_heads, self.head_dim = self.spec.kv_heads, self.spec.head_dim
        self.vocab, self.hidden = self.spec.vocab, self.spec.hidden
        self._pool = CachePool(model.config, a.context * a.requests, torch.device(a.device))
        self._current = CurrentPass()
        self._adapted = adapt_modules(model, self._current)
        self.can_rewind, self.takes_snapshots = self._pool.can_rewind, self._pool.takes_snapshots
        can_save = self._pool.has_fixed_rope and (self.can_rewind or self.takes_snapshots)
        self.cache_layout = f"transformers {transformers.__version__}" if can_save else ""
        #: All-reduces of one step over the shards: one for each module whose output is summed.
        self.sums = 0
        #: Layers computed so far, in all steps.
        self.layers_computed = 0
        self._all_reduce: AllReduce | None = None
        self._experts = ExpertsChoice((), self._pool.device)
        self._rows = BoundaryRows(parts.boundary, parts.layers[slice(*self._own)] if a.stages > 1 else (), self.vocab)
        self._leaves = False
        self.gives_final_states = False
        self._embedding, self._output = model.get_input_embeddings(), model.get_output_embeddings()
        self._takes = set(inspect.signature(model.forward).parameters)
        if "kwargs" in self._takes:  # they are handed on to the model within
            self._takes |= {"position_ids"} & set(inspect.signature(self._around.forward).parameters)
        self._cache_keyword = cache_keyword(model)
        self._rope = self._length_rope()
        self._time_steps = TimeStepFloor(parts.layers[slice(*self._own)])
        self.batching = self._batching()
        self._hook()

    def _batching(self) -> Batching:
        config, pool = self._model.config.get_text_config(decoder=True), self._pool
        heads = max(int(getattr(each, "num_attention_heads", None) or 1) for each in config.per_layer_config)
        width = 2 * self.kv_heads * self.head_dim
        if getattr(config, "kv_lora_rank", None):  # latent attention expands keys and values for every head
            width = heads * sum(getattr(config, f"{name}_head_dim", 0) for name in ("qk_nope", "qk_rope", "v"))
        elif config._attn_implementation == "eager":  # it repeats them for every query head
            width *= heads // int(getattr(config, "num_key_value_heads", None) or heads)
        attends = any(kind.paged for kind in pool.kinds)
        positioned = "position_ids" in self._takes or self._adapted or config.model_type in _POSITIONS_BY_MASK
        return Batching(
            rows=0 if not pool.batches else MAX_SHARED_ROWS if self.can_rewind else 1,
            position_bytes=2 * width if attends else 0,
            pads=not attends or positioned,
        )

    @property
    def _around(self) -> Any:
        """The module that contains the list of layers."""
        return self._model.get_submodule(self._parts.path.rpartition(".")[0])

    @property
    def modules(self) -> tuple[Any, Any, Sequence[nn.Module]]:
        """For hooks: transformers' model, the decoder within it, and all layers of that."""
        return self._model, self._around, list(self._parts.layers)

    def _length_rope(self) -> RequestRope | None:
        """Wrap the rotary embedding in a `RequestRope` if it depends on the sequence length; otherwise return None."""
        around, config = self._around, self._model.config
        if not rope_depends_on_length(config.get_text_config(decoder=True)) or not hasattr(around, "rotary_emb"):
            return None
        rope = RequestRope(around.rotary_emb, config.get_text_config(decoder=True))
        around.rotary_emb = rope
        return rope

    def _hook(self) -> None:
        """Stub out other stages' layers, and hook the modules that need an all-reduce and the shard's last layer."""
        start, stop = self._own
        for place, layer in enumerate(self._parts.layers):
            if not start <= place < stop:
                layer.forward = self._elsewhere
                continue
            layer.register_forward_hook(self._count)
            if self._a.size > 1:
                for path, module in layer.named_modules():
                    if self._plan.summed(path):
                        module.register_forward_hook(self._sum)
                        self.sums += 1
                    if hasattr(module, "num_key_value_groups"):
                        self._regroup(module)
        self._model.get_submodule(self._parts.path.rpartition(".")[0]).register_forward_hook(self._leave_before_head)
        if not self._parts.whole:
            self._parts.layers[stop - 1].register_forward_hook(self._leave)

    def _regroup(self, attention: Any) -> None:
        """Adjust an attention module to this shard's heads, including GQA groups that are split across shards.

        If the shard's groups differ in size, the cache repeats keys and values for every query head.
        """
        plan = self._plan
        group = plan.heads // plan.kv_heads
        first, last = self._a.query_heads(group)
        for name, heads, count in (("q", (first, last), plan.heads), ("k", self._a.shard.kv_heads, plan.kv_heads)):
            norm, matrix = getattr(attention, f"{name}_norm", None), getattr(attention, f"{name}_proj", None)
            weight = getattr(norm, "weight", None)
            if weight is not None and matrix is not None:
                width = matrix.out_features
                if weight.shape == (width,) != (attention.head_dim,):
                    # A KV head on two shards counts on the one that has its first query head.
                    mine = heads if name == "q" else (-(-first // group), heads[1])
                    self._norm_over_all(norm, width, [width // count * each for each in (*heads, *mine)])
        if hasattr(getattr(attention, "indexer", None), "topk_blocks"):  # it chooses keys for each KV head

            def own_heads(module: nn.Module, inputs: Any, chosen: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
                heads = slice(first, last, attention.num_key_value_groups)
                return tuple(each.repeat_interleave(group, 1)[:, heads] for each in chosen)

            attention.indexer.register_forward_hook(own_heads)
        if hasattr(attention, "qkv_proj"):  # it finds keys and values by the numbers of heads
            attention.config = copy.copy(attention.config)
            attention.config.num_attention_heads = last - first
            attention.num_key_value_heads = self._a.shard.kv_heads[1] - self._a.shard.kv_heads[0]
        found = blocks((first, last), group)
        groups = {block.group for block in found}
        if hasattr(attention, "kv_b_proj") or groups <= {group}:
            return
        if len(groups) > 1:
            counts = [block.group for block in found for _ in range(*block.kv_heads)]
            self._pool.repeats = torch.repeat_interleave(
                torch.arange(len(counts), device=self._a.device), torch.tensor(counts, device=self._a.device)
            )
        attention.num_key_value_groups = 1 if len(groups) > 1 else groups.pop()

    def _norm_over_all(self, norm: Any, width: int, spans: list[int]) -> None:
        """Patch a norm that spans all heads, so that it assembles its input [n, width] by all-reduces of [n, hidden].

        `spans` are the start and end of the columns that this shard has, then of the columns that it contributes.
        """
        low, high, first, last = spans
        hidden, forward = self.hidden, norm.forward
        rounds = -(-width // hidden)
        self.sums += rounds

        def gathered(x: torch.Tensor) -> torch.Tensor:
            rows = x.reshape(-1, high - low)
            padded = rows.new_zeros((rows.shape[0], rounds * hidden))
            padded[:, first:last] = rows[:, first - low : last - low]
            parts = [part.contiguous() for part in padded.split_with_sizes([hidden] * rounds, 1)]
            for part in parts:
                if self._all_reduce is not None:
                    self._all_reduce(part)
            every = torch.cat(parts, 1)[:, :width]
            found: torch.Tensor = forward(every.view(*x.shape[:-1], width))
            return found[..., low:high]

        norm.forward = gathered

    def load(self, progress: Callable[[int, int], None]) -> None:
        """Load this shard's slice of every parameter. `progress(done, total)` counts bytes."""
        wanted = list(self._wanted())
        total = sum(self._expected_bytes(each) for each in wanted)
        places = {(each.name, each.cuts) for each in wanted}
        for unwanted in self._kept_packed.keys() - places:
            del self._kept_packed[unwanted]
        done = 0
        progress(done, total)
        for each in wanted:
            if each.name in self._packable and each.empty.numel():
                self._load_packed(each)
            else:
                self._load_plain(each)
            done += self._expected_bytes(each)
            progress(done, total)
        self._kept = {}
        if self._one_tensor:
            low, high = self._a.shard.vocabulary
            self._output.weight = nn.Parameter(self._embedding.weight[low:high], requires_grad=False)
        self._experts = ExpertsChoice(self._parts.layers[slice(*self._own)], self._pool.device)
        progress(total, total)

    def _expected_bytes(self, wanted: _Wanted) -> int:
        whole = self._source.packed_bytes(wanted.name) if wanted.name in self._packable else None
        if whole is None:
            return wanted.empty.nbytes
        return whole * wanted.empty.numel() // math.prod(self._source.shape(wanted.name))

    def _load_plain(self, wanted: _Wanted) -> None:
        _, tensors, kind, name, cuts, meta = wanted
        block = torch.empty(meta.shape, dtype=meta.dtype, device=self._a.device)
        offset = 0
        for place, cut in enumerate(cuts):
            key = (name, place)
            size = cut.stop - cut.start
            part = block if cut.dim is None else block.narrow(cut.dim, offset, size)
            fill(part, self._source, name, cut, {name: self._kept.pop(key)} if key in self._kept else {})
            self._held[key] = Piece(cut, lambda part=part: part)  # type: ignore[misc]
            offset += size
        tensors[kind] = nn.Parameter(block, requires_grad=False) if isinstance(meta, nn.Parameter) else block

    def _load_packed(self, wanted: _Wanted) -> None:
        module, tensors, kind, name, cuts, meta = wanted
        packed = self._kept_packed.pop((name, cuts), None)
        if packed is None:
            self._source.check({name: tuple(tensors[kind].shape)})
            found = [block for cut in cuts for block in read_packed(self._source, name, cut)]
            if meta.dim() == 2:
                packed = PackedMatrix(found, meta.dtype, self._pool.device)
            else:
                packed = PackedExperts(found, meta.dtype, self._pool.device, transposed=bool(module.is_transposed))
        self._packed[name, cuts] = packed
        if isinstance(packed, PackedMatrix):
            PackedLinear.adopt(module, packed)
        else:
            del tensors[kind]
            vars(module)[kind] = packed

    @property
    def _embedding_name(self) -> str:
        """The checkpoint's name for the embedding tensor, under which a tied LM head is also read."""
        return next(f"{path}.weight" for path, module in self._model.named_modules() if module is self._embedding)

    @property
    def _one_tensor(self) -> bool:
        """Whether the LM head can share the embedding's memory: they are tied, and this shard holds both."""
        return self._source.tied and self._a.last and self._a.first and self._a.rank0

    def _wanted(self) -> Iterator[_Wanted]:
        a, parts, prefix = self._a, self._parts, f"{self._parts.path}."
        outside = (parts.before if a.first else parts.everywhere) | (parts.after if a.last else frozenset())
        for path, module in list(self._model.named_modules()):
            inside = path.startswith(prefix)
            if inside:
                place, _, within = path.removeprefix(prefix).partition(".")
                if not self._own[0] <= int(place) < self._own[1]:
                    continue
            elif module is self._embedding:
                if not (a.first and a.rank0):
                    continue
            elif path not in outside:
                continue
            for tensors in (module._parameters, module._buffers):
                for kind, tensor in list(tensors.items()):
                    if tensor is None or kind in module._non_persistent_buffers_set:
                        continue
                    name, whole = f"{path}.{kind}".removeprefix("."), tuple(tensor.shape)
                    cuts: tuple[Cut, ...] | None = (Cut(),)
                    if inside and a.size > 1:
                        cuts = self._plan.cuts(f"{within}.{kind}".removeprefix("."), whole, a)
                    elif module is self._output:
                        if kind == "weight" and self._one_tensor:
                            continue
                        cuts = (Cut(0, *a.shard.vocabulary),)
                    if cuts is None:
                        tensors[kind] = None
                        continue
                    meta = torch.empty(_shape(cuts, whole), dtype=tensor.dtype, device="meta")
                    if isinstance(tensor, nn.Parameter):
                        meta = nn.Parameter(meta, requires_grad=False)
                    if module is self._output and self._source.tied and kind == "weight":
                        name = self._embedding_name
                    yield _Wanted(module, tensors, kind, name, cuts, meta)

    @property
    def nbytes(self) -> int:
        """Bytes of weights held."""
        packed = sum(each.nbytes for each in self._packed.values())
        return packed + sum(piece.tensor().nbytes for piece in self._held.values())

    def embed(self, tokens: list[int]) -> torch.Tensor:
        """Return the first stage's input: embeddings [n, hidden] if it has several shards, else token ids [n, 1].

        Some model families need the ids themselves.
        """
        ids = torch.tensor(tokens, device=self._a.device)
        if self._a.size == 1:
            return ids[:, None]
        states: torch.Tensor = self._embedding(ids[None])[0]
        return states

    def open(self, max_len: int) -> GeneralSequence:
        """Create an empty KV cache for a sequence of up to `max_len` positions."""
        return GeneralSequence(self._pool, max_len)

    def run(
        self,
        x: torch.Tensor,
        parts: Sequence[BatchSlice],
        sequences: Sequence[kv.Sequence],
        all_reduce: AllReduce | None,
    ) -> torch.Tensor:
        """Run one forward pass through the shard's layers. Returns hidden states, or the last stage's wanted logits.

        See `mesh.worker.backends.pytorch.shard_model.GeneralModel.run`.
        """
        states = [sequence for sequence in sequences if isinstance(sequence, GeneralSequence)]
        positions, count = [part.position for part in parts], parts[0].num_tokens
        wanted = parts[0].num_logits if self._a.last else 0
        self._all_reduce = all_reduce
        self._time_steps.begin(parts)
        try:
            if count == 1 or not positions[0] or self._model.config.model_type not in _FORGETS:
                return self._pass(torch.unflatten(x, 0, (len(parts), count)), positions, states, wanted)
            rows = [
                self._pass(x[None, row : row + 1], [positions[0] + row], states, int(row >= count - wanted))
                for row in range(count)
            ]
            return torch.cat(rows[count - wanted :] if wanted else rows)
        finally:
            self._all_reduce = None

    def _pass(
        self, x: torch.Tensor, positions: list[int], sequences: list[GeneralSequence], wanted: int
    ) -> torch.Tensor:
        """Call the transformers model once on `x` [sequences, count, ...], computing only this shard's layers."""
        size, count = x.shape[:2]
        batch = BatchCache(self._pool, sequences, positions, count)
        places = np.array(positions)[:, None] + np.arange(count)
        if self._rope is not None:
            self._rope.lengths = np.maximum(places + 1, np.array([[sequence.prompt] for sequence in sequences]))
        self._current.begin(batch, places)
        self._experts.choose(size * count)
        given: dict[str, Any] = {"use_cache": True, self._cache_keyword: batch.cache}
        if "position_ids" in self._takes:
            given["position_ids"] = to_device(places, x.device)
        if self.batching.position_bytes and (mask := batch.padding_mask()) is not None:
            given["attention_mask"] = mask
        if not self._a.first:
            given["input_ids"] = x.new_zeros((size, count), dtype=torch.long)
        elif x.is_floating_point():
            given["inputs_embeds"] = x
        else:
            given["input_ids"] = x.view(size, count)
        if "logits_to_keep" in self._takes:
            given["logits_to_keep"] = max(wanted, 1)
        self._leaves = not wanted
        try:
            self._rows.begin(places, None if self._a.first else x)
            found: torch.Tensor = self._model(**given).logits
            found = found[:, max(found.shape[1] - wanted, 0) :]
        except _Left as left:
            found = left.states
        finally:
            self._rows.end()
        batch.commit()
        return found.flatten(0, 1)

    def _elsewhere(self, *args: Any, **options: Any) -> Any:
        """Stand in for a layer of another stage: return the states that entered this stage."""
        return self._rows.entering(self._parts.form)

    def _leave(self, module: nn.Module, inputs: Any, output: Any) -> None:
        if self._leaves and not self.gives_final_states:
            hidden = output[0] if isinstance(output, tuple) else output
            raise _Left(hidden.flatten(2) if self._a.last else self._rows.leaving(output))

    def _leave_before_head(self, module: nn.Module, inputs: Any, output: Any) -> None:
        if self.gives_final_states and module is self._model:
            raise RequestError("this model gives no hidden states apart from its logits")
        if self.gives_final_states:
            raise _Left(output if isinstance(output, torch.Tensor) else output[0])

    def _count(self, module: nn.Module, inputs: Any, output: Any) -> None:
        self.layers_computed += 1

    def _sum(self, module: nn.Module, inputs: Any, output: torch.Tensor) -> torch.Tensor:
        if self._all_reduce is not None:
            output = output.contiguous()
            self._all_reduce(output.view(-1, output.shape[-1]))
        return output


def _shape(cuts: tuple[Cut, ...], whole: tuple[int, ...]) -> tuple[int, ...]:
    """Return the shape of a tensor's `cuts` once they are concatenated."""
    dim = cuts[0].dim
    size = sum(cut.stop - cut.start for cut in cuts)
    return tuple(size if place == dim else each for place, each in enumerate(whole))
