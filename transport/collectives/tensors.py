"""Tensors as bytes, and sums whose order does not depend on arrival.

Collectives take torch's tensors and numpy's arrays alike, through the operations that both libraries have. Ranks that
pass only arrays never import torch.
"""

from __future__ import annotations

import functools
import importlib
import zlib
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np

from transport.errors import ChannelBroken

#: A `torch.Tensor`, or a contiguous `numpy.ndarray`.
type Tensor = Any
#: A `torch.dtype` or a `numpy.dtype`.
type Dtype = Any


@functools.cache
def library_of(dtype: Dtype) -> Any:
    """The module that a dtype belongs to: torch or numpy."""
    return importlib.import_module(type(dtype).__module__.partition(".")[0])


@functools.cache
def dtype_code(dtype: Dtype) -> int:
    """A one-byte hash of the dtype, the same in every process, by which ranks detect a mismatch."""
    return zlib.crc32(dtype_name(dtype).encode()) & 0xFF


@functools.cache
def dtype_name(dtype: Dtype) -> str:
    """torch's name of a dtype of either library."""
    return f"torch.{str(dtype).removeprefix('torch.')}"


@functools.cache
def wide(dtype: Dtype) -> Dtype:
    """The dtype in which to sum: float32 for 16-bit floats, which are then rounded once."""
    library = library_of(dtype)
    return library.promote_types(dtype, library.float32) if str(dtype).endswith("float16") else dtype


def converted(tensor: Tensor, dtype: Dtype, *, copy: bool | None = None) -> Tensor:
    """Return a tensor in another dtype. Copies only if necessary, or with `copy`."""
    return library_of(dtype).asarray(tensor, dtype=dtype, copy=copy)


def is_array(tensor: Tensor) -> bool:
    """Whether a tensor is numpy's."""
    return isinstance(tensor, np.ndarray)


def host(tensor: Tensor) -> Tensor:
    """Return the tensor flat, contiguous and on the CPU. Copies only if necessary, and never an array."""
    if is_array(tensor):
        if not tensor.flags.c_contiguous:
            raise ValueError("collectives take only contiguous arrays")
        return tensor if tensor.ndim == 1 else tensor.reshape(-1)
    tensor = tensor.detach()
    if tensor.device.type != "cpu":
        tensor = tensor.cpu()  # waits for the device's stream: UCX is not ordered with it
    return flattened(tensor)


def flattened(tensor: Tensor) -> Tensor:
    """Return a torch tensor flat, so that it can be viewed as bytes. Copies only if necessary."""
    if tensor.is_conj() or tensor.is_neg():  # its memory does not hold its values
        tensor = tensor.resolve_conj().resolve_neg()
    # torch calls a single element contiguous whatever its stride, and `reshape` would keep that stride.
    return tensor.contiguous().as_strided((tensor.numel(),), (1,))


def write_back(tensor: Tensor, flat: Tensor) -> None:
    """Copy `flat` to the tensor that `host` made it of, unless both have the same memory."""
    if not is_array(tensor) and flat.data_ptr() != tensor.data_ptr():
        tensor.detach().copy_(flat.view(tensor.shape))


def split(flat: Tensor, count: int) -> list[Tensor]:
    """Cut a flat tensor into `count` views, of which the first ones may be an element longer."""
    each, longer = divmod(len(flat), count)
    return [flat[a:b] for a, b in pairwise(index * each + min(index, longer) for index in range(count + 1))]


def as_bytes(tensor: Tensor) -> memoryview:
    """The memory of a flat CPU tensor. Uses uint8 because numpy has no bfloat16."""
    if not tensor.nbytes:
        return memoryview(bytearray())
    return memoryview(tensor if is_array(tensor) else tensor.view(library_of(tensor.dtype).uint8).numpy()).cast("B")


def as_tensor(data: memoryview, dtype: Dtype, count: int | None) -> Tensor:
    """A received payload as a flat tensor of `count` elements (None: any number), without a copy where possible.

    Raises ChannelBroken for another size.
    """
    due = data.nbytes - data.nbytes % dtype.itemsize if count is None else count * dtype.itemsize
    if data.nbytes != due:
        raise wrong_size(data.nbytes, due)
    if not data.nbytes:
        return library_of(dtype).empty(0, dtype=dtype)
    # frombuffer warns about read-only memory, and needs the element's alignment.
    if data.readonly:
        data = memoryview(bytearray(data))
    return library_of(dtype).frombuffer(data, dtype=dtype)


def wrong_size(sent_bytes: int, due_bytes: int) -> ChannelBroken:
    """The error for a payload of another size than the collective's."""
    return ChannelBroken(f"a rank sent {sent_bytes} bytes where {due_bytes} were due; the shards run different code")


def add_in_order(parts: Sequence[Tensor], out: Tensor) -> None:
    """Add `parts` in the given order into `out`, which may be one of the parts but must overlap no other.

    16-bit floats are summed in float32: see `wide`.
    """
    carried = wide(out.dtype)
    if len(parts) == 1:
        out[...] = parts[0]
    elif carried == out.dtype == parts[0].dtype and id(out) not in map(id, parts[2:]):
        library_of(carried).add(parts[0], parts[1], out=out)
        for part in parts[2:]:
            out += part
    else:
        total = converted(parts[0], carried) + converted(parts[1], carried)
        for part in parts[2:]:
            total += converted(part, carried)
        out[...] = total
