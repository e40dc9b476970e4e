"""Splits llama.cpp's serialised state of a sequence into a record for each layer, and joins such records again.

The format differs by release and by kind of cache, so it is not parsed. llama.cpp copies each tensor's part through the
tensor's buffer, and a hook there sees which bytes belong to which layer. All other bytes are the skeleton: positions,
types and sizes. Every stage has the whole model's caches, most as placeholders, so the skeleton fits any split.

A GPU group's hook is on the meta device, which joins its members' parts. So its records are those of one device.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import msgpack
import numpy as np

from mesh.errors import RequestError
from mesh.worker.backends.ggml.abi import GgmlTensor
from mesh.worker.backends.ggml.files.slices import layer_of
from mesh.worker.backends.ggml.graph import storage_of
from mesh.worker.backends.ggml.library import Library
from mesh.worker.backends.ggml.placeholders import Transfer, holding_back, leaving_out, one_by_one, placeholder_buffer
from mesh.worker.backends.ggml.spans import GPU_GAP_BYTES, read_spans, write_spans

#: Bytes of the state that lie together, with their offset.
_Run = tuple[int, Any]
_LAYER_PREFIX: Final = b"blk."


class SerialisedState(NamedTuple):
    """A state in llama.cpp's own format, uint8 [bytes], and the reads from the device that filled it."""

    data: np.ndarray
    reads: list[Transfer]

    @property
    def runs(self) -> float:
        """The mean number of runs of adjacent cells in a tensor."""
        return len(self.reads) / max(1, len({each.tensor for each in self.reads}))


class StateCodec:
    """Converts the sequences of one llama.cpp context on `gpus`, or on the CPU, from and to records of `layers`."""

    def __init__(self, lib: Library, layers: range, gpus: Sequence[int]) -> None:
        self._lib, self._layers, self._is_group = lib, layers, len(gpus) > 1
        self._buffer_type = (
            lib.call.ggml_backend_dev_buffer_type(gpus[0]) if gpus else lib.call.ggml_backend_cpu_buffer_type()
        )
        #: The layer of each cache tensor by its address. Its name does not last: some graphs rename it.
        self._tensors: dict[int, int] = {}
        self._buffers: set[int] = set()
        self._gap_bytes = GPU_GAP_BYTES if gpus else 0
        #: llama.cpp's handle, which whoever creates the context sets.
        self.context: int | None = None

    @contextmanager
    def creating(self) -> Iterator[None]:
        """Create the context within this block, which finds the buffers of its caches. Raise if that fails."""

        def record(tensor: GgmlTensor) -> bool:
            if self._is_group:
                # The member allocates only its parts. But it is asked about the graph's nodes, which read the wholes.
                for source in map(storage_of, filter(None, tensor.sources)):
                    if (layer := _layer_of_cache(GgmlTensor.from_address(source))) is not None:
                        self._tensors[source] = layer
            elif (layer := _layer_of_cache(tensor)) is not None:
                # A cache behind the last layer, such as a router's, goes with that layer.
                self._tensors[ctypes.addressof(tensor)] = min(layer, self._layers[-1])
            return True

        with leaving_out(self._lib, self._buffer_type, self._buffer_type, record):
            yield
        self._buffers = {GgmlTensor.from_address(each).buffer for each in self._tensors} - {None}

    def read(self, sequence: int | None) -> SerialisedState:
        """Copy llama.cpp's `sequence`, or with None its whole cache, to the host. Raises RuntimeError."""
        state = self._listed(sequence)
        read_spans(self._lib, self._own(state.reads), self._gap_bytes)
        return state

    def _listed(self, sequence: int | None) -> SerialisedState:
        """As `read`, but only the skeleton is filled in: the reads are not carried out."""
        call, which = self._lib.call, () if sequence is None else (sequence,)
        get_size = call.llama_state_seq_get_size if which else call.llama_state_get_size
        get_data = call.llama_state_seq_get_data if which else call.llama_state_get_data
        state = np.empty(get_size(self.context, *which), np.uint8)  # placeholders touch no page
        with holding_back(self._lib, self._buffers) as reads:
            size = get_data(self.context, state.ctypes.data, state.nbytes, *which)
        if not size:
            raise RuntimeError(f"llama.cpp gave no state of a sequence: {self._lib.last_errors()}")
        return SerialisedState(state[:size], reads)

    def write(self, sequence: int | None, state: np.ndarray) -> bool:
        """Replace a `sequence`, or the whole cache, by what `read` gave. Returns whether llama.cpp took it."""
        call, which = self._lib.call, () if sequence is None else (sequence,)
        set_data = call.llama_state_seq_set_data if which else call.llama_state_set_data
        held = self._buffers if self._gap_bytes else ()
        with one_by_one(self._lib, self._buffers), holding_back(self._lib, held, writes=True) as writes:
            if not set_data(self.context, state.ctypes.data, state.nbytes, *which):
                return False
        write_spans(self._lib, self._own(writes), self._gap_bytes)
        return True

    def export(self, sequence: int) -> list[bytes]:
        """Return a record for each layer of all that llama.cpp's `sequence` holds. Raises RuntimeError."""
        with holding_back(self._lib, [placeholder_buffer(self._lib, self._buffer_type)]) as absent:
            state, reads = self.read(sequence)
        skeleton, runs = self._split(state, reads, absent)
        packed = msgpack.packb(skeleton)
        return [msgpack.packb((packed, runs.get(layer, ()))) for layer in self._layers]

    def overwrite(self, sequence: int, records: Sequence[bytes]) -> bool:
        """Write another context's records of the first layers into the cells that llama.cpp's `sequence` has here.

        Returns False, and writes nothing, unless they have the same positions in the same order and form.
        """
        with holding_back(self._lib, [placeholder_buffer(self._lib, self._buffer_type)]) as absent:
            state, places = self._listed(sequence)
        skeleton, runs = self._split(state, places, absent)
        layers = self._layers[: len(records)]
        for layer, record in zip(layers, records, strict=True):
            packed, theirs = msgpack.unpackb(record)
            is_alike = _is_alike(skeleton, msgpack.unpackb(packed), sequence)
            if not is_alike or _extents(theirs) != _extents(runs.get(layer, ())):
                return False
            for offset, data in theirs:
                state.data[offset : offset + len(data)] = data
        writes = [each for each in places if self._tensors[storage_of(each.tensor)] in layers]
        write_spans(self._lib, writes, self._gap_bytes)
        return True

    def _split(
        self, state: np.ndarray, reads: Sequence[Transfer], absent: Sequence[Transfer]
    ) -> tuple[list[_Run], dict[int | None, list[_Run]]]:
        """Split a state into its skeleton and the runs of each layer. Raises RuntimeError."""
        layers = {tensor: self._tensors.get(storage_of(tensor)) for tensor in {each.tensor for each in reads}}
        if None in layers.values():
            raise RuntimeError("llama.cpp has a cache that belongs to no layer")
        skeleton: list[_Run] = []
        runs: dict[int | None, list[_Run]] = {}
        data, base, done = state.data, state.ctypes.data, 0
        for tensor, host, _, size in sorted((*reads, *absent), key=lambda each: each.host):
            if (start := host - base) > done:
                skeleton.append((done, data[done:start]))
            done = start + size
            runs.setdefault(layers.get(tensor), []).append((start, data[start:done]))
        skeleton.append((done, data[done:]))
        return skeleton, runs

    def restore(self, sequence: int, records: Sequence[bytes], positions: range) -> None:
        """Replace llama.cpp's `sequence` by records of `positions`. Raises RequestError if they do not fit."""
        layers = [msgpack.unpackb(each) for each in records]
        skeletons = [msgpack.unpackb(each) for each in dict.fromkeys(packed for packed, _ in layers)]
        if len(skeletons) > 1 and len({_arrangement(each, positions) for each in skeletons}) > 1:
            raise RequestError("the layers in the prefix cache have their positions in different orders")
        offset, last = skeletons[0][-1]
        state = np.zeros(offset + len(last), np.uint8)
        for offset, data in (*skeletons[0], *(run for _, runs in layers for run in runs)):
            state.data[offset : offset + len(data)] = data
        if not self.write(sequence, state):
            raise RequestError(f"llama.cpp does not take an entry of the prefix cache: {self._lib.last_errors()}")

    def _own(self, transfers: Sequence[Transfer]) -> Sequence[Transfer]:
        """Leave out the transfers of a group's other layers, whose placeholders lie behind the meta device."""
        if not self._is_group:
            return transfers
        tensors = {each.tensor for each in transfers}
        own = {each for each in tensors if self._tensors.get(storage_of(each), self._layers[0]) in self._layers}
        return [each for each in transfers if each.tensor in own]


def _layer_of_cache(tensor: GgmlTensor) -> int | None:
    """The layer whose cache a tensor is; None for any other tensor."""
    is_leaf = not (tensor.operation or tensor.view_of or tensor.flags or tensor.name.startswith(_LAYER_PREFIX))
    return layer_of(tensor.name.decode()) if is_leaf else None


def _arrangement(skeleton: Sequence[_Run], positions: range) -> tuple[tuple[int, ...], bytes]:
    """Return what must be equal in the skeletons of two stages: their offsets, and the order of their cells.

    A cell begins with its position and the number 1. Some models add its token, which only a first stage knows.
    """
    words = np.frombuffer(b"".join(data for _, data in skeleton), np.int32)
    is_cell = (words[1:] == 1) & (positions.start <= words[:-1]) & (words[:-1] < positions.stop)
    return tuple(offset for offset, _ in skeleton), words[:-1][is_cell].tobytes()


def _is_alike(own: Sequence[_Run], other: Sequence[_Run], sequence: int) -> bool:
    """Whether the skeletons of two first stages differ only in the id of their sequence, which is `sequence` here."""
    if _extents(own) != _extents(other):
        return False
    mine, theirs = (np.frombuffer(b"".join(data for _, data in each), np.int32) for each in (own, other))
    return bool(((mine == theirs) | (mine == sequence)).all())


def _extents(runs: Sequence[_Run]) -> list[tuple[int, int]]:
    """The start and the end of the bytes that some runs cover. Cells that lie apart on a device are adjacent here."""
    extents: list[tuple[int, int]] = []
    for offset, data in runs:
        start = extents.pop()[0] if extents and extents[-1][1] == offset else offset
        extents.append((start, offset + len(data)))
    return extents
