"""Gives llama.cpp tensors without memory, for the weights and caches of layers that a stage does not compute.

A stage loads the whole model under its own layer numbers, so that llama.cpp builds the very graph that it builds on one
device. ggml asks a buffer type for each tensor's size before it allocates, and leaves out tensors that have an address.
That question is answered here, and a placeholder gets the address of a tiny buffer on which all transfers do nothing.

ggml hands a batch of transfers to the buffer of its first tensor if all buffers have one type, as placeholders and real
caches do. So no buffer may take batches while llama.cpp copies a state (`one_by_one`).
"""

from __future__ import annotations

import ctypes
import functools
import sys
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from ctypes import CFUNCTYPE, c_bool, c_size_t, c_void_p
from typing import Any, Final, NamedTuple

from mesh.worker.backends.ggml.abi import GgmlTensor
from mesh.worker.backends.ggml.library import Library

_ALLOCATE: Final = CFUNCTYPE(c_void_p, c_void_p, c_size_t)
_SIZE_OF: Final = CFUNCTYPE(c_size_t, c_void_p, c_void_p)
_TRANSFER: Final = CFUNCTYPE(None, c_void_p, c_void_p, c_void_p, c_size_t, c_size_t)
_DO_NOTHING: Final = CFUNCTYPE(c_bool)(lambda: True)
#: Places in the tables of functions that begin `ggml_backend_buffer_type` and `ggml_backend_buffer`.
_NAME_SLOT, _ALLOCATE_SLOT, _INIT_TENSOR_SLOT, _SET_TENSOR_SLOT, _GET_TENSOR_SLOT = 0, 1, 2, 4, 5
#: A buffer's table ends with `cpy_tensor`, `clear` and `reset` within this many slots. Batched transfers may follow.
_UNBATCHED_SLOTS: Final = 11
_MAX_SLOTS: Final = 32
_USAGE_WEIGHTS: Final = 1
#: Held while a table of functions is changed: the tables belong to the whole process.
_PATCHING: Final = threading.RLock()
#: Another thread may still be inside a callback after its table was restored, so none is ever freed.
_CALLBACKS: Final[list[Any]] = []


class Transfer(NamedTuple):
    """A copy of `size` bytes between the address `host` and the `offset` in a `tensor`."""

    tensor: int
    host: int
    offset: int
    size: int


@contextmanager
def leaving_out(
    lib: Library, buffer_type: int, device_type: int, wanted: Callable[[GgmlTensor], bool]
) -> Iterator[None]:
    """Within the block, make a placeholder of each tensor of `buffer_type` that is not `wanted`.

    To ggml's scheduler the placeholders seem to lie in a buffer of `device_type`.
    """
    buffer = placeholder_buffer(lib, device_type)
    base = lib.call.ggml_backend_buffer_get_base(buffer)

    def size_of(original: Callable[[int, int], int] | None, own_type: int, address: int, *, ours: bool) -> int:
        tensor = GgmlTensor.from_address(address)
        if ours and not wanted(tensor):
            tensor.buffer, tensor.data = buffer, base
            return 1  # ggml takes a buffer of no bytes for a failure
        return original(own_type, address) if original else int(lib.call.ggml_nbytes(address))

    # Releases that allocate lists of tensors have a slot more before this one, which the CPU leaves empty.
    slot = 4 if _slots(lib.call.ggml_backend_cpu_buffer_type())[_ALLOCATE_SLOT + 1] else 5
    with _replaced(buffer_type, slot, _SIZE_OF, size_of):
        yield


@contextmanager
def untouched_outputs(lib: Library, host_type: int, sizes: range = range(sys.maxsize)) -> Iterator[None]:
    """Within the block, the first buffer of `host_type` with one of these `sizes` is ordinary memory that takes room
    only once it is written.

    That is a new context's buffer for outputs. With a sampler, llama.cpp clears and pins 16 bytes there for each
    sequence and each token of the vocabulary, of which a stage uses a few rows or none.
    """
    cpu_type = lib.call.ggml_backend_cpu_buffer_type()
    plain = _ALLOCATE(_slots(cpu_type)[_ALLOCATE_SLOT])
    made: list[int] = []

    def allocate(original: Callable[[int, int], int], own_type: int, size: int, *, ours: bool) -> int:
        if made or not ours or size not in sizes:
            return original(own_type, size)
        made.append(buffer := plain(cpu_type, size))
        if buffer:
            _slots(buffer)[_clear_slot(lib)] = _address(_DO_NOTHING)
        return int(buffer or 0)

    with _replaced(host_type, _ALLOCATE_SLOT, _ALLOCATE, allocate):
        yield


@contextmanager
def one_by_one(lib: Library, buffers: Collection[int]) -> Iterator[None]:
    """Within the block, each transfer from or to `buffers` goes alone to the buffer of its own tensor."""
    with _overwritten(buffers, _bulk_slots(lib), None):
        yield


def batches_transfers(lib: Library) -> bool:
    """Whether this release has transfers of several tensors at once."""
    return _count_functions(lib) > _UNBATCHED_SLOTS


@contextmanager
def holding_back(lib: Library, buffers: Collection[int], *, writes: bool = False) -> Iterator[list[Transfer]]:
    """Within the block, the reads from `buffers`, or the `writes` to them, are listed and not carried out."""
    transfers: list[Transfer] = []
    slot = _SET_TENSOR_SLOT if writes else _GET_TENSOR_SLOT
    # Only the step thread reads caches and placeholders, so this callback may be freed.
    callback = _TRANSFER(lambda _, *transfer: transfers.append(Transfer._make(transfer)))
    with one_by_one(lib, buffers), _overwritten(buffers, (slot,), _address(callback)):
        yield transfers


@functools.cache
def host_memory(lib: Library, name: str) -> int:
    """A buffer type like the CPU's, which llama.cpp never swaps for a faster one. It tells types apart by `name`."""
    original, copy = _slots(lib.call.ggml_backend_cpu_buffer_type()), (c_void_p * _MAX_SLOTS)()
    count = 8 if original[_ALLOCATE_SLOT + 1] else 10  # the functions, the device and the context
    copy[:count] = original[:count]
    text = ctypes.create_string_buffer(name.encode())
    get_name = CFUNCTYPE(c_void_p, c_void_p)(lambda _: ctypes.addressof(text))
    copy[_NAME_SLOT] = _address(get_name)
    _CALLBACKS.extend((copy, get_name))
    return ctypes.addressof(copy)


@functools.cache
def placeholder_buffer(lib: Library, buffer_type: int) -> int:
    """The buffer of all placeholders that seem to be of `buffer_type`. Raises MemoryError."""
    buffer: int | None = lib.call.ggml_backend_buft_alloc_buffer(buffer_type, 1)
    if not buffer:
        raise MemoryError(f"llama.cpp cannot allocate on its device: {lib.last_errors()}")
    lib.call.ggml_backend_buffer_set_usage(buffer, _USAGE_WEIGHTS)
    slots = _slots(buffer)
    slots[_INIT_TENSOR_SLOT] = None
    for slot in range(_INIT_TENSOR_SLOT + 1, _count_functions(lib)):
        slots[slot] = None if slot in _bulk_slots(lib) else _address(_DO_NOTHING)
    return buffer


@contextmanager
def _overwritten(buffers: Collection[int], slots: Collection[int], function: int | None) -> Iterator[None]:
    before = {(buffer, slot): _slots(buffer)[slot] for buffer in buffers for slot in slots}
    for buffer, slot in before:
        _slots(buffer)[slot] = function
    try:
        yield
    finally:
        for (buffer, slot), original in before.items():
            _slots(buffer)[slot] = original


@contextmanager
def _replaced(table: int, slot: int, kind: Any, function: Callable[..., int]) -> Iterator[None]:
    """Replace a C function in a table. `function` gets the original, its arguments, and whether this thread calls."""
    with _PATCHING:
        slots, thread = _slots(table), threading.get_ident()
        before = slots[slot]
        original = kind(before) if before else None
        callback = kind(lambda *arguments: function(original, *arguments, ours=threading.get_ident() == thread))
        _CALLBACKS.append(callback)
        slots[slot] = _address(callback)
        try:
            yield
        finally:
            slots[slot] = before


@functools.cache
def _count_functions(lib: Library) -> int:
    """The length of a buffer's table of functions, which differs between releases. The buffer's type follows it."""
    buffer_type = lib.call.ggml_backend_cpu_buffer_type()
    buffer = lib.call.ggml_backend_buft_alloc_buffer(buffer_type, 1)
    count = next(slot for slot in range(_MAX_SLOTS) if _slots(buffer)[slot] == buffer_type)
    lib.call.ggml_backend_buffer_free(buffer)
    return count


def _clear_slot(lib: Library) -> int:
    return min(_count_functions(lib), _UNBATCHED_SLOTS) - 2


def _bulk_slots(lib: Library) -> tuple[int, ...]:
    """The optional functions for strided and batched transfers. Without them ggml makes single transfers."""
    return *range(_GET_TENSOR_SLOT + 1, _clear_slot(lib) - 1), *range(_UNBATCHED_SLOTS, _count_functions(lib))


def _slots(table: int) -> Any:
    return (c_void_p * _MAX_SLOTS).from_address(table)


def _address(callback: Any) -> int | None:
    return ctypes.cast(callback, c_void_p).value
