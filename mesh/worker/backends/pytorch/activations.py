"""Converts hidden states between tensors and the bytes, optionally quantised, that travel between stages."""

from __future__ import annotations

import torch

from mesh.protocol.assignment import Assignment
from mesh.protocol.worker import ProtocolError
from mesh.worker.activation_quantisation import ActivationQuantiser, decode
from mesh.worker.loader.shard import TORCH_DTYPES


class Activations:
    """Serialises the rows that a stage's rank 0 sends and receives, one for each token.

    A row has `hidden` floating-point elements (`ModelSpec.boundary_width`), and then `exact` whole numbers from 0 to
    255 (`ModelSpec.boundary_exact_bytes`). Every dtype holds those exactly, and they travel as one byte each.
    """

    def __init__(self, assignment: Assignment, hidden: int, exact: int = 0) -> None:
        self._coder = ActivationQuantiser(assignment.link.code)
        self._a = assignment
        self._hidden, self._exact = hidden, exact
        self._dtype = TORCH_DTYPES[assignment.link.wire_dtype or assignment.dtype]

    @property
    def quantisation_error(self) -> tuple[float, float]:
        """The last measured `QuantisationError` of the hidden states that are sent on."""
        return self._coder.error

    def pack(self, states: torch.Tensor, *, on_device: bool) -> memoryview | torch.Tensor:
        """Return the payload for the next stage: host bytes, or a device tensor if the channel accepts that
        (`on_device`).
        """
        if not self._exact:
            return self._pack_floats(states, on_device=on_device)
        floats = self._pack_floats(states[:, : self._hidden], on_device=on_device)
        data = floats if isinstance(floats, torch.Tensor) else torch.frombuffer(floats, dtype=torch.uint8)
        exact = states[:, self._hidden :].to(data.device, torch.uint8)
        rows = torch.cat((data.view(len(states), -1), exact), 1).view(-1)
        return rows if rows.is_cuda else rows.numpy().data

    def _pack_floats(self, states: torch.Tensor, *, on_device: bool) -> memoryview | torch.Tensor:
        if not self._a.link.code:
            if states.is_cuda and on_device:
                return states.detach().to(self._dtype).contiguous().view(-1).view(torch.uint8)
            # The view keeps the tensor alive until the frame has left.
            flat = on_host(states.detach(), self._dtype).contiguous().view(-1)
            whole: memoryview = flat.view(torch.uint8).numpy().data
            return whole
        return self._coder.pack(on_host(states.detach(), torch.float32).numpy())

    def unpack(self, payload: memoryview, rows: int) -> torch.Tensor:
        """Deserialise a payload to [rows, hidden + exact]. Raises ProtocolError if its size does not match."""
        data = torch.frombuffer(bytearray(payload) if payload.readonly else payload, dtype=torch.uint8)
        if not self._exact:
            return self._unpack_floats(data, rows)
        if data.numel() % rows or data.numel() <= rows * self._exact:
            raise ProtocolError(f"{payload.nbytes} bytes of activations arrived for {rows} positions")
        table = data.view(rows, -1)
        floats = self._unpack_floats(table[:, : -self._exact].flatten().clone(), rows)
        return torch.cat((floats, table[:, -self._exact :].to(self._dtype)), 1)

    def _unpack_floats(self, data: torch.Tensor, rows: int) -> torch.Tensor:
        if self._a.link.code_in:
            return torch.from_numpy(decode(data.numpy(), rows, self._hidden)).to(self._dtype)
        if data.numel() != rows * self._hidden * self._dtype.itemsize:
            raise ProtocolError(f"{data.numel()} bytes of activations arrived for {rows} positions")
        return data.view(self._dtype).view(rows, self._hidden)


def on_host(tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Copy `tensor` to the host. A CUDA device writes directly to pinned memory, at the full speed of its link."""
    if not tensor.is_cuda:
        return tensor.to(device="cpu", dtype=dtype)
    copied = tensor.to(dtype).to("cpu", non_blocking=True)  # torch pins what it copies to without blocking
    torch.cuda.current_stream(tensor.device).synchronize()
    return copied
