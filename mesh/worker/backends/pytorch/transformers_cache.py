"""The general path's cache: what sequences keep between steps, and how a batch of them looks to transformers.

Keys and values lie in blocks of a pool. A forward pass sees them as `generate` arranges a batch: one row a sequence,
padded on the left. Gathering that takes the same few operators for any number of sequences. Recurrent states belong to
their sequence, and a pass gets copies of them, so a step that failed can be computed again.

The cache of a pass has an entry for every layer of the model, so that masks and positions come out as in the whole
model. The entries of other stages' layers stay empty.
"""

from __future__ import annotations

import copy
import inspect
import weakref
from collections.abc import Collection, Mapping, Sequence
from functools import cache
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from transformers.cache_utils import (
    DYNAMIC_LAYER_TYPE_MAPPING,
    DummyLayer,
    DynamicCompressedLayer,
    DynamicLayer,
    DynamicSlidingWindowCompressedLayer,
    DynamicSlidingWindowLayer,
    get_layer_types_and_kwargs,
)

from mesh.errors import RequestError
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.kv.blocks import BLOCK, BlockAllocator, PagedSequence
from mesh.worker.backends.pytorch.accelerated.paged_attention import to_device
from mesh.worker.backends.pytorch.compressed_states import PagedCache
from mesh.worker.backends.pytorch.request_rope import rope_depends_on_length

#: Kinds of entries that can be cut back to any position.
_REWIND: Final = (DummyLayer, DynamicLayer, DynamicSlidingWindowLayer)
#: The entries of sparse attention without their compressed states, which `PagedCache` keeps.
_UNCOMPRESSED: Final = {
    DynamicCompressedLayer: DynamicLayer,
    DynamicSlidingWindowCompressedLayer: DynamicSlidingWindowLayer,
}
#: A recurrent entry's count of positions. It is raised in place, so each pass gets its own, and no snapshot keeps it.
_LENGTH: Final = "cumulative_length_linear"
#: Families that merge the dimensions of sequences and heads with `view`.
_CONTIGUOUS: Final = ("gpt_neox_japanese",)


class EntryKind(NamedTuple):
    """How to build one layer's entry in a transformers cache: its class and constructor arguments.

    `paged` is whether the layer's keys and values are stored in the block pool.
    """

    theirs: type
    options: dict[str, Any]
    paged: bool


class CachePool(BlockAllocator):
    """The general path's paged KV cache pool for one shard.

    A layer's tensors are allocated at its first write, which reveals their shapes. `repeats` maps each query head to
    its KV head, for cases in which attention cannot derive that itself.
    """

    def __init__(self, config: Any, positions: int, device: torch.device) -> None:
        super().__init__(positions, 0)
        self.device = device
        self.repeats: torch.Tensor | None = None
        text = config.get_text_config(decoder=True)
        self.contiguous = text.model_type in _CONTIGUOUS
        #: Whether a position's keys are the same in a prompt of any length.
        self.has_fixed_rope = not rope_depends_on_length(text)
        self.kinds: list[EntryKind] = []
        for name, options in zip(*get_layer_types_and_kwargs(text), strict=True):
            theirs = DYNAMIC_LAYER_TYPE_MAPPING[name]
            theirs = _UNCOMPRESSED.get(theirs, theirs)
            known = theirs.__module__ == DynamicLayer.__module__
            self.kinds.append(EntryKind(theirs, options, known and issubclass(theirs, DynamicLayer)))
        #: By layer and name, [slots, ...].
        self._tensors: dict[tuple[int, str], torch.Tensor] = {}

    @property
    def can_rewind(self) -> bool:
        """Whether all layers keep keys and values alone, so that a sequence can be cut back to any position."""
        return all(kind.theirs in _REWIND and (kind.paged or kind.theirs is DummyLayer) for kind in self.kinds)

    @property
    def batches(self) -> bool:
        """Whether several sequences can share a forward pass, which needs every layer's keys and values to be paged."""
        return all(kind.paged or not issubclass(kind.theirs, DynamicLayer) for kind in self.kinds)

    @property
    def takes_snapshots(self) -> bool:
        """Whether the layers keep, beside paged keys and values, only states of a fixed size."""
        known = all(kind.paged or kind.theirs.__module__ == DynamicLayer.__module__ for kind in self.kinds)
        return known and self.batches and not self.can_rewind

    def tensor(self, layer: int, name: str, like: torch.Tensor) -> torch.Tensor:
        """Return a layer's pool tensor [slots, ...] for rows shaped like those of `like` [n, ...], allocating it if
        needed.
        """
        found = self._tensors.get((layer, name))
        if found is None:
            found = self._tensors[layer, name] = like.new_empty((len(self.users) * BLOCK, *like.shape[1:]))
            self.block_bytes += found.nbytes // len(self.users)
        return found

    def written(self, layer: int, name: str) -> torch.Tensor:
        """Return a layer's pool tensor [slots, ...] that has been written to."""
        return self._tensors[layer, name]

    def of_layer(self, layer: int) -> dict[str, torch.Tensor]:
        """Return all pool tensors [slots, ...] of a layer, by name."""
        return {name: tensor for (own, name), tensor in self._tensors.items() if own == layer}

    def take(self) -> int:
        """Allocate a KV cache block. On a CPU a full pool doubles: only the scheduler limits positions there."""
        if not self._free and self.device.type == "cpu":
            count = len(self.users)
            for key, held in self._tensors.items():
                self._tensors[key] = held.new_empty((2 * count * BLOCK, *held.shape[1:]))
                self._tensors[key][: count * BLOCK] = held[: count * BLOCK]
            self.users += [0] * count
            self._free += range(2 * count - 1, count - 1, -1)
        return super().take()

    def allocate(self) -> None:
        """Do nothing: each layer's pool tensor is allocated at its first write."""

    def release(self) -> None:
        """Free the pool tensors of all layers."""
        self._tensors, self.block_bytes = {}, 0

    def copy_block(self, block: int, into: int) -> None:
        """Copy the contents of `block` to the block `into`, in every pool tensor."""
        for tensor in self._tensors.values():
            tensor[into * BLOCK : (into + 1) * BLOCK] = tensor[block * BLOCK : (block + 1) * BLOCK]


class GeneralSequence:
    """One sequence's paged KV cache and recurrent states, for a model that runs on transformers' own modules.

    Implements `mesh.worker.backends.kv.sequences.Sequence`.
    """

    def __init__(self, pool: CachePool, max_len: int) -> None:
        self.filled = 0
        self.prompt = 0
        self.max_len = max_len
        self.paged = PagedSequence(pool, max_len)
        #: Where the model does not rewind, the attributes of each layer's entry by position: where the last step began,
        #: where it ended, and at `_kept`. Their tensors are never written to, so forks share them.
        self.snapshots: dict[int, list[dict[str, Any]]] = {}
        self._kept: set[int] = set()
        self._pool, self._can_rewind = pool, pool.can_rewind

    @property
    def nbytes(self) -> int:
        """Bytes of keys, values and states."""
        return self.paged.nbytes + sum(_tensor_bytes(layer) for each in self.snapshots.values() for layer in each)

    def keep_snapshots(self, positions: Collection[int]) -> None:
        """Keep the states at `positions` through later steps, and free all others but the present one."""
        self._kept = self.snapshots.keys() & positions
        self._prune(self.filled)

    def add_state(self, position: int, layers: list[dict[str, Any]]) -> None:
        """Record the layers' states after a pass that ended at `position`."""
        self._prune(self.filled)
        self.snapshots[position] = layers

    def read_rows(self, part: BatchSlice, layers: range) -> list[dict[str, torch.Tensor]]:
        """Return a slice's rows [positions, ...] in each layer's pool tensors, by name."""
        slots = to_device(self.paged.slots(part.position, part.position + part.num_tokens), self._pool.device)
        return [{name: held[slots] for name, held in self._pool.of_layer(layer).items()} for layer in layers]

    def write_rows(
        self, part: BatchSlice, rows: Mapping[int, Mapping[str, torch.Tensor]], states: Mapping[int, dict[str, Any]]
    ) -> None:
        """Append a slice's rows, and the `states` at its end. Both are by layer, and other layers' states are empty."""
        pool, end = self._pool, part.position + part.num_tokens
        self.paged.reserve(part.num_tokens)
        slots = to_device(self.paged.slots(part.position, end), pool.device)
        for layer, tensors in rows.items():
            for name, values in tensors.items():
                pool.tensor(layer, name, values).index_copy_(0, slots, values)
        if not self._can_rewind:
            kinds = enumerate(pool.kinds)
            self.add_state(end, [states.get(layer) or vars(kind.theirs(**kind.options)) for layer, kind in kinds])

    def _prune(self, position: int) -> None:
        self.snapshots = {at: each for at, each in self.snapshots.items() if at == position or at in self._kept}

    def cut(self, position: int) -> None:
        """Truncate the sequence to `position` positions. Raises RequestError if no recurrent state was kept there."""
        if position and not self._can_rewind and position not in self.snapshots:
            raise RequestError(f"a recurrent model cannot go back from position {self.filled} to {position}")
        self._kept = {at for at in self._kept if at <= position}
        self._prune(position)
        self.paged.cut(position)
        self.filled = position

    def fork(self, position: int, max_len: int, *, move: bool) -> GeneralSequence:
        """A sequence that begins with the first `position` positions of this one."""
        if position and not self._can_rewind and position not in self.snapshots:
            raise RequestError(f"a recurrent model cannot be continued from position {position} of {self.filled}")
        other = GeneralSequence(self._pool, max_len)
        other.paged, other.snapshots = self.paged.fork(position, max_len, move=move), self.snapshots
        other._kept = self._kept if move else set()
        other.cut(position)
        return other

    def close(self) -> None:
        """Free the sequence's blocks and states."""
        self.cut(0)


class BatchCache:
    """The cache of one forward pass, in which each sequence gets `count` rows from its position on.

    Sequences whose model does not rewind all begin at 0, or none does. Raises MemoryError where the pool is full.
    """

    def __init__(
        self, pool: CachePool, sequences: Sequence[GeneralSequence], positions: Sequence[int], count: int
    ) -> None:
        self.pool, self.count = pool, count
        self._sequences, self._positions = sequences, positions
        #: Columns before the new rows: the positions of the longest sequence.
        self.past = max(positions)
        self._slots = np.empty((len(sequences), self.past + count), np.int64)
        for row, sequence, position in zip(self._slots, sequences, positions, strict=True):
            sequence.paged.cut(position)
            sequence.paged.reserve(count)
            own = sequence.paged.slots(0, position + count)
            # Padding repeats the sequence's own first position, because what others have left may be NaN.
            row[: self.past - position], row[self.past - position :] = own[0], own
        self._new = to_device(self._slots[:, self.past :].ravel(), pool.device)
        self._consecutive = len(sequences) == 1 and bool((np.diff(self._slots[0]) == 1).all())
        self._seen: dict[int, torch.Tensor] = {}
        entries = [self._entry(layer, kind) for layer, kind in enumerate(pool.kinds)]
        self.cache = PagedCache(entries, weakref.proxy(self), np.array(positions))

    def tensor(self, values: np.ndarray) -> torch.Tensor:
        """Copy an array to the cache's device."""
        return to_device(np.ascontiguousarray(values), self.pool.device)

    def padding_mask(self) -> torch.Tensor | None:
        """transformers' `attention_mask` [sequences, past + count]; None where no sequence is padded."""
        if min(self._positions) == self.past:
            return None
        first = self.past - np.array(self._positions)
        return to_device((np.arange(self._slots.shape[1]) >= first[:, None]).astype(np.int64), self.pool.device)

    def append(self, layer: int, name: str, rows: torch.Tensor, first: int = 0) -> torch.Tensor:
        """Write `rows` [sequences, count, ...] to a layer's cache, and return its cached positions from `first` on.

        The result is [sequences, positions, ...].
        """
        flat = rows.flatten(0, 1)
        held = self.pool.tensor(layer, name, flat)
        held.index_copy_(0, self._new, flat)
        if self._consecutive:
            return held[None, int(self._slots[0, first]) : int(self._slots[0, -1]) + 1]
        if first not in self._seen:
            self._seen[first] = to_device(self._slots[:, first:].ravel(), self.pool.device)
        return torch.unflatten(held.index_select(0, self._seen[first]), 0, (len(rows), -1))

    def read(self, layer: int, name: str, columns: np.ndarray) -> torch.Tensor:
        """Return the `columns` [sequences or 1, n] that `append` wrote to a layer's cache, as [sequences, n, ...]."""
        slots = np.take_along_axis(self._slots, columns, 1)
        return self.pool.written(layer, name)[to_device(slots, self.pool.device)]

    def commit(self) -> None:
        """Give each sequence its recurrent states after the pass."""
        if self.pool.can_rewind:
            return
        layers = [_split(vars(entry), len(self._sequences)) for entry in self.cache.layers]
        for place, (sequence, position) in enumerate(zip(self._sequences, self._positions, strict=True)):
            sequence.add_state(position + self.count, [layer[place] for layer in layers])

    def _entry(self, layer: int, kind: EntryKind) -> Any:
        entry = (_paged(kind.theirs) if kind.paged else kind.theirs)(**kind.options)
        if self.past and self._sequences[0].snapshots:
            places = zip(self._sequences, self._positions, strict=True)
            vars(entry).update(_joined([sequence.snapshots[position][layer] for sequence, position in places]))
        if hasattr(entry, _LENGTH):
            setattr(entry, _LENGTH, torch.tensor(self.past))
        if kind.paged:
            # Not the object itself: a cycle would keep the gathered tensors until the collector runs.
            entry.batch, entry.layer, entry.is_initialized = weakref.proxy(self), layer, True
        return entry


class PagedEntry(DynamicLayer):  # type: ignore[misc]
    """A layer of a transformers cache whose keys and values are stored in the block pool, through a `BatchCache`."""

    batch: BatchCache
    layer: int

    def update(
        self, key_states: torch.Tensor, value_states: torch.Tensor, *args: Any, **kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Append keys and values [sequences, heads, count, dim], and return all that attention may see."""
        keys, values = (
            self.batch.append(self.layer, name, new.transpose(1, 2), self._first).transpose(1, 2)
            for name, new in (("keys", key_states), ("values", value_states))
        )
        if self.batch.pool.contiguous:
            return keys.contiguous(), values.contiguous()
        repeats = self.batch.pool.repeats
        return (keys, values) if repeats is None else (keys.index_select(1, repeats), values.index_select(1, repeats))

    def get_seq_length(self) -> int:
        """Return the padded length of the cache before the new rows, even for layers on other stages."""
        return self.batch.past

    def get_mask_sizes(self, query_length: int) -> tuple[int, int]:
        """Return the number of keys that attention sees, and the first key's offset in the padded cache."""
        return self.batch.past + query_length - self._first, self._first

    @property
    def _first(self) -> int:
        """The first cache position within the sliding window of any new row; 0 without a sliding window."""
        return max(self.batch.past - int(self.sliding_window) + 1, 0) if self.is_sliding else 0


@cache
def _paged(theirs: type) -> type:
    return type("Entry", (PagedEntry, theirs), {})


def _joined(sequences: Sequence[dict[Any, Any]]) -> dict[Any, Any]:
    """Merge the attributes of several sequences' cache entries into those of one batched entry.

    Tensors are concatenated into copies. All other values are taken from the first sequence.
    """
    found = copy.copy(sequences[0])
    for key, value in found.items():
        if isinstance(value, dict):
            found[key] = _joined([each[key] for each in sequences])
        elif isinstance(value, torch.Tensor) and value.dim():
            found[key] = torch.cat([each[key] for each in sequences])
    return found


def _split(attributes: dict[Any, Any], count: int) -> list[dict[Any, Any]]:
    """Split a batched cache entry's attributes into one dict for each of `count` sequences.

    Tensors are copies: a view would keep the states of the whole batch alive.
    """
    attributes = {key: value for key, value in attributes.items() if key not in ("batch", _LENGTH)}
    found = [dict(attributes) for _ in range(count)]
    for key, value in attributes.items():
        if count > 1 and (isinstance(value, dict) or (isinstance(value, torch.Tensor) and value.dim())):
            parts = _split(value, count) if isinstance(value, dict) else _copies(value, count)
            for each, part in zip(found, parts, strict=True):
                each[key] = part
    return found


def _copies(batch: torch.Tensor, count: int) -> Sequence[torch.Tensor]:
    """Copy each sequence's part of `batch` in one operator, which torch's stubs know only with `out`."""
    parts: Sequence[torch.Tensor] = torch.ops.aten.split_copy(batch, len(batch) // count)
    return parts


def _tensor_bytes(attributes: dict[Any, Any]) -> int:
    values = attributes.values()
    own = sum(each.nbytes for each in values if isinstance(each, torch.Tensor))
    return own + sum(_tensor_bytes(each) for each in values if isinstance(each, dict))


def cache_keyword(model: Any) -> str:
    """The name under which a model's forward pass takes its cache, and its output has it.

    It differs by family, and `**kwargs` would swallow a wrong one.
    """
    parameters = inspect.signature(model.forward).parameters
    return next((name for name in ("cache", "cache_params") if name in parameters), "past_key_values")
