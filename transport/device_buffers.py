"""Sends and receives CUDA device memory: directly where the backend can, otherwise through pinned host memory.

Objects with `__cuda_array_interface__` (torch, CuPy, Numba, RMM) expose their address, which UCX with CUDA uses
directly. Encryption, quantisation, TCP and a UCX without CUDA need the bytes on the host, and use a pool of pinned
buffers.
"""

from __future__ import annotations

import ctypes
import math
import weakref
from typing import Any, NamedTuple, Protocol, TypeIs

from transport.base import Buffer, Ticket
from transport.buffers import Buffers
from transport.errors import TransportError
from transport.tickets import flat


class DeviceBuffer:
    """A contiguous range of device memory. `owner` keeps it alive; `stream` is its CUDA stream, or None."""

    __slots__ = ("address", "nbytes", "owner", "stream")

    def __init__(self, address: int, nbytes: int, owner: object, stream: int | None = None) -> None:
        self.address = address
        self.nbytes = nbytes
        self.owner = owner
        self.stream = stream

    def __len__(self) -> int:
        return self.nbytes


class OnDevice(Protocol):
    """An object with memory of a CUDA device."""

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]: ...


class DeviceMessage(NamedTuple):
    """A message whose payload was received into a device; `head` is the part before it."""

    head: memoryview
    payload: DeviceBuffer

    @property
    def nbytes(self) -> int:
        """The size of the whole message: head plus payload."""
        return self.head.nbytes + self.payload.nbytes


def is_on_device(thing: Buffer | OnDevice) -> TypeIs[OnDevice]:
    """Whether a payload is in a device's memory. Any other has to expose its bytes."""
    if isinstance(thing, memoryview):  # the common case, without the cost of a missing attribute
        return False
    return isinstance(thing, DeviceBuffer) or hasattr(thing, "__cuda_array_interface__")


def device_buffer(thing: Any) -> DeviceBuffer | None:
    """The memory of an object with `__cuda_array_interface__` (Numba's documentation, version 2 or 3), else None.

    Raises ValueError where its memory is not contiguous, or behind a mask.
    """
    if isinstance(thing, DeviceBuffer):
        return thing
    interface = getattr(thing, "__cuda_array_interface__", None)
    if interface is None:
        return None
    shape, item = tuple(interface["shape"]), int(interface["typestr"][2:])
    strides = interface.get("strides")
    if interface.get("mask") is not None:
        raise ValueError("a masked device array cannot be sent; fill it first")
    if strides is not None and math.prod(shape):
        due = item
        for length, stride in zip(reversed(shape), reversed(tuple(strides)), strict=True):
            if length > 1 and stride != due:
                raise ValueError("a device array that is not contiguous cannot be sent; make it contiguous first")
            due *= length
    return DeviceBuffer(int(interface["data"][0]), math.prod(shape) * item, thing, interface.get("stream"))


class Staging(Protocol):
    """The interface of a helper that copies payloads between GPU memory and host memory."""

    def settle(self, device: DeviceBuffer) -> None:
        """Wait until pending CUDA work on the buffer has finished: UCX is not ordered with CUDA's streams."""
        ...

    def to_host(self, device: DeviceBuffer) -> memoryview:
        """Copy the device buffer into a pooled host buffer and return that; see `lend`."""
        ...

    def lend(self, ticket: Ticket) -> None:
        """Return the host buffer of the last `to_host` to the pool once its send, tracked by `ticket`, has
        completed.
        """
        ...

    def to_device(self, data: memoryview, device: DeviceBuffer) -> None:
        """Fill the device buffer with bytes from host memory."""
        ...


class CudaStaging:
    """A `Staging` that uses pinned memory and the CUDA runtime of `cuda.bindings`, which comes with UCXX."""

    def __init__(self) -> None:
        """Load the CUDA runtime. Raises TransportError where there is none."""
        self._cuda = _runtime()
        self._pinned = Buffers(self._allocate)

    def settle(self, device: DeviceBuffer) -> None:
        """Synchronise the buffer's stream or, if it has none, the whole device."""
        if device.stream is None:
            self._check(self._cuda.cudaDeviceSynchronize())
        else:
            self._check(self._cuda.cudaStreamSynchronize(device.stream))

    def to_host(self, device: DeviceBuffer) -> memoryview:
        """Copy the device buffer into a pooled, pinned host buffer and return that; see `lend`."""
        self.settle(device)
        view = self._pinned.take(max(1, device.nbytes))[: device.nbytes]
        if device.nbytes:
            kind = self._cuda.cudaMemcpyKind.cudaMemcpyDeviceToHost
            self._check(self._cuda.cudaMemcpy(_address(view), device.address, device.nbytes, kind))
        return view

    def lend(self, ticket: Ticket) -> None:
        """Return the host buffer of the last `to_host` to the pool once its send, tracked by `ticket`, has
        completed.
        """
        self._pinned.lend(ticket)

    def to_device(self, data: memoryview, device: DeviceBuffer) -> None:
        """Fill the device buffer from `data` on the host."""
        if device.nbytes:
            kind = self._cuda.cudaMemcpyKind.cudaMemcpyHostToDevice
            writable = data if not data.readonly else memoryview(bytearray(data))
            self._check(self._cuda.cudaMemcpy(device.address, _address(writable), device.nbytes, kind))

    def _allocate(self, size: int) -> memoryview:
        (address,) = self._check(self._cuda.cudaHostAlloc(size, 0))
        memory = (ctypes.c_ubyte * size).from_address(address)
        weakref.finalize(memory, self._cuda.cudaFreeHost, address)
        return memoryview(memory).cast("B")

    def _check(self, result: tuple[Any, ...]) -> tuple[Any, ...]:
        if int(result[0]):
            raise TransportError(f"CUDA: {result[0].name}; the device or its driver has failed")
        return result[1:]


def _runtime() -> Any:
    try:
        from cuda.bindings import runtime  # type: ignore[import-untyped, unused-ignore]
    except ImportError as error:
        raise TransportError(f"device memory needs cuda.bindings ({error}); install the extra `ucx`") from None
    return runtime


def _address(view: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(flat(view)))
