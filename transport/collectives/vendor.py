"""All-reduce between ranks whose GPUs are in one host, by the vendor's library (NCCL, RCCL) through torch.distributed.

The ranks are processes of one host, each with its own GPU, and have channels to one another. They meet over a file in a
private folder that rank 0 creates and names over the channels. So nothing listens, and nobody else can join. Unlike the
library, the channels detect a rank's death during an operation.

With `stream_ordered`, NCCL's operations are only queued on the GPU's stream, so that the host launches what follows
while the GPU still computes. `settle` waits for them, and `watchdog` ends them if a rank is lost meanwhile.

The order in which the library adds depends on the size, the GPUs and their links, not on who arrives first. The same
job on the same devices gets the same bits; another split may round differently.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from transport.collectives.rendezvous import RendezvousFolder
from transport.collectives.watchdog import CollectiveWatchdog

if TYPE_CHECKING:
    import torch

#: The library's own timeout. Ours are shorter and expire first; this one ends abandoned threads.
_LIMIT: Final = timedelta(minutes=10)
#: Poll for as long as most operations take, then at this interval.
_SPIN_S, _NAP_S = 200e-6, 50e-6
#: Offers contain the names of a folder and a GPU. Longer ones are refused.
_MAX_BYTES: Final = 4096

#: A callback invoked repeatedly while a rank waits. It raises to end the wait.
Look = Callable[[], None]


class NoVendorLibrary(Exception):
    """The ranks cannot use the GPU vendor's library, and go through the host. The error's text gives the reason."""


def backend_for(device: str) -> str | None:
    """The torch.distributed backend for a torch device name; None for a CPU, or if torch lacks NCCL."""
    if not device.startswith("cuda"):
        return None
    import torch.distributed

    available = torch.distributed.is_available() and torch.distributed.is_nccl_available()
    return "nccl" if available else None


class VendorSums:
    """The process group of one rank. Every rank creates one, then calls `join` with all offers.

    backend: "nccl", or "gloo" (which works without a GPU, and is what the tests use).
    """

    def __init__(self, rank: int, size: int, device: str, backend: str, *, stream_ordered: bool = False) -> None:
        self.rank, self.size, self.device, self.backend = rank, size, device, backend
        self._folder = RendezvousFolder() if rank == 0 else None
        self._group: Any = None
        self._closed = False
        self._queues = stream_ordered and backend == "nccl"  # gloo has no stream
        self._watchdog: CollectiveWatchdog | None = None
        #: The last operation that was queued and not waited for.
        self._queued: Any = None

    def offer(self) -> bytes:
        """The details that the other ranks need for `join`: this rank's GPU and, from rank 0, the rendezvous folder."""
        folder = "" if self._folder is None else str(self._folder.path)
        return msgspec.msgpack.encode([self.backend, _identity(self.device), folder])

    def join(self, offers: Sequence[bytes], look: Look) -> None:
        """Form the process group from all ranks' offers, in order. Raises NoVendorLibrary, and any error of `look`."""
        described = [_read(offer) for offer in offers]
        if {backend for backend, _, _ in described} != {self.backend}:
            raise NoVendorLibrary("the ranks have different libraries")
        gpus = [gpu for _, gpu, _ in described if gpu]
        if len(set(gpus)) != len(gpus):
            raise NoVendorLibrary("two ranks share a GPU")
        if self._folder is None:
            try:
                self._folder = RendezvousFolder(described[0][2])
            except OSError as error:
                raise NoVendorLibrary(f"rank 0's folder cannot be used: {error}") from None
        folder = self._folder.path
        failure: list[BaseException] = []
        failed = folder / "failed"  # for the other ranks, which the library would keep waiting

        def meet() -> None:
            try:
                if self._queues:
                    self._watchdog = CollectiveWatchdog(folder, self.rank, self.size)
                self._group = _process_group(self, folder / "store")
                self._warm()
                if self._watchdog is not None:
                    self._watchdog.start(self._abort)
            except BaseException as error:
                failure.append(error)
                with suppress(OSError):
                    failed.touch()
            if self._closed:  # the caller stopped waiting
                self.close()

        # The library blocks until all ranks have joined, and one may die first. So join in a separate thread.
        thread = threading.Thread(target=meet, daemon=True, name="vendor sums")
        thread.start()
        while thread.is_alive():
            thread.join(_NAP_S)
            look()
            if not failure and failed.exists():
                raise NoVendorLibrary("it failed at another rank")
        if failure:
            raise NoVendorLibrary(" ".join(str(failure[0]).split())[:200])

    def suits(self, tensor: torch.Tensor) -> bool:
        """Whether the tensor is on this process group's device, so that the GPU vendor's library can operate on it."""
        return str(tensor.device) == self.device and tensor.is_contiguous()

    def all_reduce_(self, tensor: torch.Tensor, look: Look, deadline: float = math.inf) -> None:
        """Replace `tensor` by the sum over all ranks. Raises any error of `look`, and the library's RuntimeError.

        `deadline`, a `time.monotonic` value, applies to an operation that is only enqueued (`stream_ordered`).
        """
        self._run(lambda: self._group.allreduce([tensor]), look, deadline)

    def broadcast_(self, tensor: torch.Tensor, root: int, look: Look, deadline: float = math.inf) -> None:
        """Replace `tensor` by the root's. Raises as `all_reduce_`."""
        import torch.distributed

        options = torch.distributed.BroadcastOptions()
        options.rootRank, options.rootTensor = root, 0
        self._run(lambda: self._group.broadcast([tensor], options), look, deadline)

    def settle(self, look: Look) -> None:
        """Wait for the operations that were only queued. Raises as `all_reduce_`, and TransportError."""
        work, self._queued = self._queued, None
        if work is None or self._watchdog is None:
            return
        with self._watched():
            _wait(work, look)
        self._watchdog.deadline = None

    def close(self) -> None:
        """Abort running operations and leave the rendezvous folder. Idempotent."""
        self._closed = True
        if self._watchdog is not None:
            self._watchdog.close()
        self._abort()
        self._group = self._queued = None  # destroys the store, which needs the folder
        if self._folder is not None:
            self._folder.leave()

    def _run(self, start: Callable[[], Any], look: Look, deadline: float) -> None:
        if self._watchdog is None:
            _wait(start(), look)
            return
        self._watchdog.deadline = deadline
        with self._watched():
            self._queued = start()
            self._queued.wait()  # NCCL's makes the stream wait, not the host

    @contextmanager
    def _watched(self) -> Iterator[None]:
        """If the watchdog aborted the operation, raise the watchdog's error instead of the operation's result
        or error.
        """
        assert self._watchdog is not None
        try:
            yield
        finally:
            if self._watchdog.failure is not None:
                raise self._watchdog.failure

    def _abort(self) -> None:
        group = self._group
        if group is not None:
            with suppress(RuntimeError):  # it was broken already
                group.abort()

    def _warm(self) -> None:
        """Run a first all-reduce, which sets up the connections between the GPUs."""
        import torch

        tensor = torch.ones(1, device=self.device)
        self._group.allreduce([tensor]).wait()
        if tensor.item() != self.size:
            raise RuntimeError(f"a sum of {self.size} ones gave {tensor.item()}")


def _wait(work: Any, look: Look) -> None:
    began = time.monotonic()
    while not work.is_completed():
        look()
        if time.monotonic() - began > _SPIN_S:
            time.sleep(_NAP_S)
    work.wait()  # orders the device's stream after the operation, and raises its error


def _identity(device: str) -> str:
    """The UUID of a GPU; empty if the device is not a GPU."""
    if not device.startswith("cuda"):
        return ""
    import torch

    properties: Any = torch.cuda.get_device_properties(device)
    return str(properties.uuid)


def _read(offer: bytes) -> tuple[str, str, str]:
    try:
        return msgspec.msgpack.decode(offer[:_MAX_BYTES], type=tuple[str, str, str])
    except msgspec.DecodeError, UnicodeError:
        raise NoVendorLibrary("a rank sent no offer") from None


def _process_group(sums: VendorSums, path: Path) -> Any:
    from torch import distributed

    # What torch.distributed creates for `init_process_group`, without the single global group of a process.
    parts: Any = distributed
    store = parts.FileStore(str(path), sums.size)
    store.set_timeout(_LIMIT)
    if sums.backend == "gloo":
        return parts.ProcessGroupGloo(store, sums.rank, sums.size, _LIMIT)
    import torch

    torch.cuda.set_device(sums.device)
    options = parts.ProcessGroupNCCL.Options()
    options._timeout = _LIMIT
    return parts.ProcessGroupNCCL(store, sums.rank, sums.size, options)
