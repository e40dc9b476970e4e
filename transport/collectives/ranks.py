"""Collectives of the ranks of one stage, over one channel to each other rank, or over shared memory.

An all-reduce adds in the order of the ranks, ((r0 + r1) + r2) + r3, whichever way the tensors travel. So all ranks hold
the same bits, in every run. Tensors of bfloat16 and float16 are summed in float32 and rounded once.

    one-shot    every rank sends its tensor to every other; each adds. One latency: a decode step's 2 to 64 KiB
    scatter     each rank adds one slice and sends it to all (reduce-scatter, then all-gather)
    tree        a binomial tree gathers the tensors at rank 0, which adds and broadcasts: few messages a rank
    ring        pieces travel from rank to rank, each adds its own, and the sums travel round: one neighbour
    hierarchy   near ranks send theirs to the first of their group; the sum goes from group to group, and back

`choice` selects one by size and costs, and `measure` replaces the assumed costs by measured ones. Ranks that are
processes of one host need no messages: see `shared_memory`, and `vendor` for GPUs. If an operation fails at one rank it
fails at all: see `exchange`.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from transport.channels.channel import Channel
from transport.collectives.algorithms import ALGORITHMS as _ALGORITHMS
from transport.collectives.algorithms import down
from transport.collectives.barrier import Pause
from transport.collectives.choice import ONE_SHOT, MessageCosts, choose
from transport.collectives.exchange import SUM, Exchange, RowSum
from transport.collectives.shared_memory import SharedMemory, SharedMemoryUnavailable
from transport.collectives.tensors import Tensor, host, write_back
from transport.collectives.vendor import Look, NoVendorLibrary, VendorSums, backend_for
from transport.errors import ChannelBroken, TransportError

ALGORITHMS = tuple(_ALGORITHMS)

#: Operation codes, in addition to those of `transport.collectives.algorithms`.
_BROADCAST, _GATHER, _ALL_GATHER, _SCATTER, _COSTS, _OFFER, _VOTE, _DEVICE_OFFER, _DEVICE_VOTE = range(16, 25)

_ONE_SHOT = _ALGORITHMS[ONE_SHOT][0]
_FLOAT32 = np.dtype(np.float32)
#: How many prepared all-reduces a group keeps. A step has up to four lengths, and each has buffers.
_MAX_ROW_SUMS = 16

#: Rounds of `measure`, and the bytes of its long messages.
_ROUNDS = 20
_LONG_BYTES = 1 << 20


class Group:
    """One rank's handle on a group. All ranks must call the same operations in the same order. Close it at the end.

    A tensor is a PyTorch tensor or a contiguous numpy array. A `timeout_s` of None is derived from its size and the
    links.

    Every operation may raise `ChannelBroken`, `ChannelClosed` or `TransportTimeout`, after which the group is unusable.
    That happens if a rank is lost, and if ranks differ in their operation, size or dtype.

    Args:
        rank: This process's number, from 0.
        size: The number of ranks.
        channels: A channel to each other rank, by its number.
        near_ranks: How many consecutive ranks are near each other, or 0 if all links are alike.
        beside: Whether all ranks are processes of this host that trust each other. They then use shared memory where
            they can, encrypted if the channels are. All ranks must pass the same value.
        device: PyTorch's name of the device that holds this rank's tensors.
        vendor: A function that names the vendor's library for a device, such as NCCL. With `beside` and a GPU for each
            rank, all-reduces use that library.
        stream_ordered: Whether that library only enqueues operations on the GPU's stream. You then call `settle` before
            the host reads their results.
        message_spin_s: How long to poll for another rank before sleeping, if longer than the fabric would.

    Raises:
        ValueError: The rank is out of range, or the channels do not match the other ranks.
    """

    def __init__(
        self,
        rank: int,
        size: int,
        channels: Mapping[int, Channel],
        *,
        near_ranks: int = 0,
        beside: bool = False,
        device: str = "cpu",
        vendor: Callable[[str], str | None] = backend_for,
        stream_ordered: bool = False,
        message_spin_s: float = 0.0,
    ) -> None:
        if not 0 <= rank < size:
            raise ValueError(f"rank {rank} of {size}")
        if set(channels) != set(range(size)) - {rank}:
            raise ValueError(f"rank {rank} of {size} needs a channel to each other rank, got {sorted(channels)}")
        self.rank = rank
        self.size = size
        self.costs = MessageCosts()
        self._near_ranks = near_ranks
        self._x = Exchange(rank, size, channels, message_spin_s)
        self._chosen: dict[int, str] = {}
        #: By shape, the all-reduces of rows that are prepared. Layers and steps repeat them.
        self._row_sums: dict[tuple[int, ...], RowSum] = {}
        self._to_meet = beside and size > 1
        self._shared_memory: SharedMemory | None = None
        self._timeout_s: float | None = None
        self._deadline = 0.0
        self._over: Tensor | None = None
        self._device, self._vendor = device, vendor
        self._stream_ordered = stream_ordered
        self._sums: VendorSums | None = None
        #: Why all-reduces go through the host although this rank's GPU has a vendor's library; otherwise empty.
        self.vendor_failure = ""

    def close(self) -> None:
        """Release the group's own resources, such as shared memory. Its channels stay open. Idempotent."""
        self._row_sums.clear()
        if self._shared_memory is not None:
            self._shared_memory.close()
        if self._sums is not None:
            self._sums.close()

    def meet(self, timeout_s: float | None = None) -> None:
        """Set up shared memory and the GPU vendor's library (NCCL) now, so that the first collective need not.

        Args:
            timeout_s: The longest wait, in seconds.
        """
        if self._to_meet:
            self._meet(timeout_s)

    def settle(self, timeout_s: float | None = None) -> None:
        """Wait for the operations that were only enqueued on the GPU's stream: see `stream_ordered`.

        Args:
            timeout_s: The longest wait, in seconds.
        """
        if (sums := self._sums) is not None:
            self._on_devices(0, timeout_s, lambda look, _: sums.settle(look))

    # -- operations

    def all_reduce_(self, tensor: Tensor, timeout_s: float | None = None, *, algorithm: str | None = None) -> Tensor:
        """Replace a tensor by its sum over all ranks. Every rank gets the same bits.

        Args:
            tensor: This rank's summand, of any shape, dtype and device.
            timeout_s: The longest wait, in seconds.
            algorithm: One of `ALGORITHMS`, the same at every rank. None chooses by the tensor's size and the links.

        Returns:
            The same tensor.
        """
        if tensor.dtype is _FLOAT32 and algorithm is None and (add := self._row_sums.get(tensor.shape)):
            add(tensor, tensor, timeout_s)
            return tensor
        if self._shared_memory is not None and algorithm is None and getattr(tensor, "is_cpu", False):
            detached = tensor.detach() if tensor.requires_grad else tensor
            self._over_memory(self._shared_memory.all_reduce, detached, detached, timeout_s)
            return tensor
        if self.size == 1:
            return tensor
        if self._to_meet:
            self._meet(timeout_s)
            return self.all_reduce_(tensor, timeout_s, algorithm=algorithm)
        if self._sums is not None and algorithm is None and self._sums.suits(tensor):
            sums = self._sums
            self._on_devices(tensor.nbytes, timeout_s, functools.partial(sums.all_reduce_, tensor))
            return tensor
        flat = host(tensor)
        if self._shared_memory is not None and algorithm is None:
            self._over_memory(self._shared_memory.all_reduce, flat, flat, timeout_s)
        else:
            name = self._choose(flat.nbytes) if algorithm is None else algorithm
            number, work = _ALGORITHMS[name]
            self._x.run(number, flat, timeout_s, lambda: work(self._x, flat, self._near_ranks))
        if algorithm is None and flat is tensor and flat.dtype is _FLOAT32:
            self._prepare(flat)
        write_back(tensor, flat)
        return tensor

    def row_sum(self, length: int) -> RowSum:
        """Choose once how to all-reduce flat float32 arrays of one length, for a step that sums many of them.

        Args:
            length: The number of elements.

        Returns:
            A function of this rank's array, the array that receives the sum, and `timeout_s`. To the other ranks a call
                is one of `all_reduce_`. Keep the function no longer than the group is open.
        """
        return self._row_sums.get((length,), self._sum_in_copy)

    def broadcast_(self, tensor: Tensor, root: int, timeout_s: float | None = None) -> Tensor:
        """Replace a tensor by that of one rank.

        Args:
            tensor: A tensor of the same shape and dtype at all ranks.
            root: The rank that sends.
            timeout_s: The longest wait, in seconds.

        Returns:
            The same tensor.
        """
        if self.size == 1:
            return tensor
        if self._to_meet:
            self._meet(timeout_s)
        if self._sums is not None and self._sums.suits(tensor):
            sums = self._sums
            self._on_devices(tensor.nbytes, timeout_s, functools.partial(sums.broadcast_, tensor, root))
            return tensor
        flat = host(tensor)
        if self._shared_memory is not None:
            self._over_memory(self._shared_memory.broadcast_, flat, root, timeout_s)
        else:
            self._x.run(_BROADCAST, flat, timeout_s, lambda: down(self._x, flat, root))
        if self.rank != root:
            write_back(tensor, flat)
        return tensor

    def gather(self, tensor: Tensor, root: int, timeout_s: float | None = None) -> list[Tensor] | None:
        """Collect the tensors of all ranks at one of them.

        Args:
            tensor: This rank's tensor. The ranks' sizes may differ, but not their dtypes.
            root: The rank that collects.
            timeout_s: The longest wait, in seconds.

        Returns:
            At the root the flattened tensors in the order of the ranks, those of the others on the CPU. Elsewhere None.
        """
        flat = host(tensor)
        found: list[Tensor] | None = [flat]
        if self._shared_memory is not None:
            found = self._over_memory(self._shared_memory.gather, flat, root, timeout_s)
        elif self.size > 1:
            found = self._x.run(_GATHER, flat, timeout_s, lambda: self._gathered(flat, (root,)))
        return found if self.rank == root else None

    def all_gather(self, tensor: Tensor, timeout_s: float | None = None) -> list[Tensor]:
        """Collect the tensors of all ranks at every rank.

        Args:
            tensor: This rank's tensor, as for `gather`.
            timeout_s: The longest wait, in seconds.

        Returns:
            The flattened tensors, in the order of the ranks.
        """
        flat = host(tensor)
        if self.size == 1:
            return [flat]
        return self._x.run(_ALL_GATHER, flat, timeout_s, lambda: self._gathered(flat, range(self.size)))

    def scatter(
        self, tensors: Sequence[Tensor] | None, like: Tensor, root: int, timeout_s: float | None = None
    ) -> Tensor:
        """Give each rank one of the root's tensors.

        Args:
            tensors: At the root one for each rank, whose sizes may differ. Elsewhere None.
            like: Any tensor of their dtype.
            root: The rank that sends.
            timeout_s: The longest wait, in seconds.

        Returns:
            This rank's tensor, flattened.

        Raises:
            ValueError: The root has given a wrong number of tensors.
        """
        if self.rank == root and (tensors is None or len(tensors) != self.size):
            raise ValueError(f"the root of a scatter gives {self.size} tensors")
        if self.rank != root or tensors is None:
            return self._x.run(_SCATTER, like, timeout_s, lambda: self._x.receive(root, like.dtype, None))
        parts = [host(part) for part in tensors]

        def give() -> Tensor:
            for rank in self._x.others:
                self._x.send(rank, parts[rank])
            return parts[root]

        return self._x.run(_SCATTER, like, timeout_s, give)

    def measure(self, timeout_s: float) -> MessageCosts:
        """Measure what messages between the ranks cost, and choose algorithms by that from now on.

        Rank 0 exchanges short and long messages with each other rank in turn, and the worst median counts.

        Args:
            timeout_s: The longest wait, in seconds.

        Returns:
            The costs, which are the same at every rank.
        """
        if self.size == 1:
            return self.costs
        deadline = time.monotonic() + timeout_s
        short, long = np.zeros(2, np.float32), np.zeros(_LONG_BYTES // 4, np.float32)
        found = [0.0, 0.0]
        for rank in range(1, self.size):
            for index, tensor in enumerate((short, long)):
                times = []
                for _ in range(_ROUNDS if index == 0 else _ROUNDS // 4):
                    began = time.perf_counter()
                    self._x.run(
                        _COSTS, tensor, deadline - time.monotonic(), functools.partial(self._ping, tensor, rank)
                    )
                    times.append((time.perf_counter() - began) / 2)
                found[index] = max(found[index], sorted(times)[len(times) // 2])
        agreed = np.array(found)
        self.broadcast_(agreed, 0, max(0.001, deadline - time.monotonic()))
        one_way_s, long_s = agreed.tolist()
        work_s = min(MessageCosts().work_s, one_way_s / 4)
        self.costs = MessageCosts(
            max(one_way_s - 2 * work_s, 1e-9), work_s, max(long_s - one_way_s, 1e-9) / _LONG_BYTES
        )
        self._chosen.clear()
        self._row_sums.clear()
        return self.costs

    # -- over memory

    def _meet(self, timeout_s: float | None) -> None:
        """Agree whether to share memory: all ranks offer a segment, try to attach, and report whether that worked."""

        self._to_meet = False
        shared: SharedMemory | None = None
        offer = b""
        try:
            sealed = any(channel.sealed for channel in self._x.channels.values())
            shared = SharedMemory(self.rank, self.size, seal=sealed, spin_s=self._x.spin_s)
            offer = shared.offer()
        except SharedMemoryUnavailable:
            pass
        try:
            offers = self._all_gather_bytes(_OFFER, offer, timeout_s)
            joined = shared is not None and all(offers)
            if shared is not None and joined:
                try:
                    shared.join(offers)
                except SharedMemoryUnavailable:
                    joined = False
            votes = self._all_gather_bytes(_VOTE, b"y" if joined else b"n", timeout_s)
            if all(vote == b"y" for vote in votes):
                self._shared_memory = shared
        finally:
            if shared is not None and self._shared_memory is None:
                shared.close()
        self._meet_devices(timeout_s)

    def _meet_devices(self, timeout_s: float | None) -> None:
        """Agree whether to use the GPU vendor's library: all ranks make an offer, try to join, and vote on the
        result.
        """
        backend = self._vendor(self._device)
        sums = (
            None
            if backend is None
            else VendorSums(self.rank, self.size, self._device, backend, stream_ordered=self._stream_ordered)
        )
        try:
            offers = self._all_gather_bytes(_DEVICE_OFFER, b"" if sums is None else sums.offer(), timeout_s)
            if sums is None or not all(offers):
                self.vendor_failure = "" if sums is None else "another rank's device lacks it"
                return
            deadline = time.monotonic() + (self._x.allowed_s(0) if timeout_s is None else timeout_s)
            joined = True
            try:
                sums.join(offers, lambda: self._x.watch(deadline))
            except NoVendorLibrary as error:
                joined, self.vendor_failure = False, str(error)
            votes = self._all_gather_bytes(_DEVICE_VOTE, b"y" if joined else b"n", timeout_s)
            if all(vote == b"y" for vote in votes):
                self._sums = sums
            elif joined:
                self.vendor_failure = "it failed at another rank"
        finally:
            if sums is not None and self._sums is None:
                sums.close()

    def _on_devices(self, nbytes: int, timeout_s: float | None, work: Callable[[Look, float], None]) -> None:
        deadline = time.monotonic() + (self._x.allowed_s(nbytes) if timeout_s is None else timeout_s)
        try:
            work(lambda: self._x.watch(deadline), deadline)
        except TransportError as error:
            self._x.tell(error)
            raise
        except RuntimeError as error:  # from the vendor's library
            broken = ChannelBroken(f"the GPUs' library: {' '.join(str(error).split())[:200]}")
            self._x.tell(broken)
            raise broken from error

    def _all_gather_bytes(self, operation: int, word: bytes, timeout_s: float | None) -> list[bytes]:
        """All-gather a byte string: send `word` to all ranks, and return every rank's bytes in rank order."""
        own = np.frombuffer(bytearray(word), np.uint8)
        gathered = self._x.run(operation, own, timeout_s, lambda: self._gathered(own, range(self.size)))
        return [each.tobytes() for each in gathered]

    def _over_memory[Result](
        self, operation: Callable[[Tensor, Any, Pause], Result], tensor: Tensor, target: Any, timeout_s: float | None
    ) -> Result:
        """Run an `operation` of the shared memory. Its `target` is the root rank, or the tensor for the sum."""
        self._timeout_s, self._deadline, self._over = timeout_s, 0.0, tensor
        try:
            return operation(tensor, target, self._pause)
        except TransportError as error:
            self._x.tell(error)
            raise
        finally:
            self._over = None

    def _pause(self, rank: int) -> None:
        """Sleep while the shared-memory barrier waits for `rank`. The timeout starts at the first call."""
        if not self._deadline:
            timeout_s = self._timeout_s
            if timeout_s is None:
                assert self._over is not None
                timeout_s = self._x.allowed_s(self._over.nbytes)
            self._deadline = time.monotonic() + timeout_s
        assert self._shared_memory is not None
        self._x.rest(rank, self._deadline, self._shared_memory.segment)

    # -- the rest

    def _sum_in_copy(self, term: np.ndarray, total: np.ndarray, timeout_s: float | None) -> None:
        total[...] = term
        self.all_reduce_(total, timeout_s)

    def _prepare(self, flat: np.ndarray) -> None:
        add: RowSum | None = None
        if self._shared_memory is not None:
            add = functools.partial(self._over_memory, self._shared_memory.all_reduce)
        elif self._choose(flat.nbytes) == ONE_SHOT:
            add = self._x.row_sum(_ONE_SHOT, flat.nbytes)
        if add is not None:
            if len(self._row_sums) >= _MAX_ROW_SUMS:
                self._row_sums.clear()
            self._row_sums[flat.shape] = add

    def _choose(self, nbytes: int) -> str:
        algorithm = self._chosen.get(nbytes)
        if algorithm is None:
            if len(self._chosen) > 1000:
                self._chosen.clear()
            algorithm = self._chosen[nbytes] = choose(nbytes, self.size, self.costs, self._near_ranks)
        return algorithm

    def _gathered(self, flat: Tensor, roots: Iterable[int]) -> list[Tensor]:
        for root in roots:
            if root != self.rank:
                self._x.send(root, flat)
        if self.rank not in roots:
            return []
        return [flat if rank == self.rank else self._x.receive(rank, flat.dtype, None) for rank in range(self.size)]

    def _ping(self, tensor: Tensor, rank: int) -> None:
        """Send `tensor` from rank 0 to `rank` and back, for timing a round trip. The other ranks do nothing."""
        if self.rank == 0:
            self._x.send(rank, tensor)
            self._x.receive(rank, tensor.dtype, len(tensor), SUM)
        elif self.rank == rank:
            self._x.send(0, self._x.receive(0, tensor.dtype, len(tensor)), SUM)
