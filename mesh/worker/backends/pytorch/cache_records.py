"""Converts a sequence's keys, values and states from and to a record for each layer.

See `mesh.worker.backends.contract.StoringBackend`. A record may come from another site, so nothing is pickled.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgpack
import torch

from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.kv.blocks import PagedSequence
from mesh.worker.backends.pytorch.kv_cache import BlockPool, Buffer
from transport.collectives.tensors import flattened

_TENSOR, _DTYPE, _DEVICE = range(3)
_DTYPES: Final = {str(each).encode(): each for each in vars(torch).values() if isinstance(each, torch.dtype)}


def pack(value: object) -> bytes:
    """Serialise plain values, tensors, dtypes and devices. Raises TypeError for anything else."""
    packed: bytes = msgpack.packb(value, default=_extension)
    return packed


def unpack(record: bytes, device: str) -> Any:
    """Parse what `pack` made, with all tensors on `device`."""

    def extension(code: int, data: bytes) -> object:
        if code != _TENSOR:
            return _DTYPES[data] if code == _DTYPE else torch.device(device)
        dtype, shape, values = msgpack.unpackb(data)
        flat = (
            torch.frombuffer(bytearray(values), dtype=_DTYPES[dtype])
            if values
            else torch.empty(0, dtype=_DTYPES[dtype])
        )
        return flat.view(shape).to(device)

    return msgpack.unpackb(record, ext_hook=extension, strict_map_key=False)


def _extension(value: object) -> msgpack.ExtType:
    if isinstance(value, torch.Tensor):
        values = flattened(value.cpu()).view(torch.uint8).numpy().data if value.numel() else b""
        return msgpack.ExtType(_TENSOR, msgpack.packb((str(value.dtype).encode(), [*value.shape], values)))
    if isinstance(value, torch.dtype | torch.device):
        return msgpack.ExtType(_DTYPE if isinstance(value, torch.dtype) else _DEVICE, str(value).encode())
    raise TypeError(f"a cache with a {type(value).__name__} cannot be saved")


def read_rows(sequence: Buffer | PagedSequence, part: BatchSlice) -> list[torch.Tensor]:
    """Return a slice's keys and values on the fused path, [positions, 2 * KV heads, head_dim] for each layer."""
    start, end = part.position, part.position + part.num_tokens
    if isinstance(sequence, Buffer):
        return [*sequence.whole[:, :, :, start:end].flatten(1, 2).transpose(1, 2)]
    assert isinstance(sequence.pool, BlockPool)
    return [layer[torch.from_numpy(sequence.slots(start, end)).to(layer.device)] for layer in sequence.pool.layers]


def write_rows(sequence: Buffer | PagedSequence, part: BatchSlice, layers: Sequence[torch.Tensor]) -> None:
    """Append what `read_rows` returned to a sequence that ends at the slice's position."""
    start, end = part.position, part.position + part.num_tokens
    if isinstance(sequence, Buffer):
        for held, rows in zip(sequence.whole, layers, strict=True):
            held.flatten(0, 1)[:, start:end] = rows.transpose(0, 1)
        return
    assert isinstance(sequence.pool, BlockPool)
    sequence.reserve(part.num_tokens)
    for held, rows in zip(sequence.pool.layers, layers, strict=True):
        held.index_copy_(0, torch.from_numpy(sequence.slots(start, end)).to(held.device), rows)
