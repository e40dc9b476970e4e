"""The tensor-parallel group of a stage: its collectives, and the time spent in them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from mesh.protocol.assignment import Assignment
from mesh.worker.log import tell
from mesh.worker.ring.links import RingChannels
from topology.model import GGML
from transport.collectives.exchange import RowSum
from transport.collectives.tensors import Tensor

#: How long a shard waits for the others of its stage to open their channels, and for NCCL to set itself up.
MEET_S: Final = 120.0
#: How long a shard of llama.cpp polls for the others before it sleeps. That covers a late shard and a local network.
GGML_SPIN_S: Final = 5e-3


class TimedGroup:
    """A wrapper around a collective group that adds up the time spent in collectives, in `spent_s`.

    It calls `before_sum` before each all-reduce.
    """

    def __init__(self, inner: Any, clock: Callable[[], float], before_sum: Callable[[], None] = lambda: None) -> None:
        self.rank: int = inner.rank
        self.size: int = inner.size
        self.spent_s = 0.0
        self._inner = inner
        self._clock = clock
        self._before_sum = before_sum
        self._has_logged = False

    def meet(self) -> None:
        """Initialise the group once, before its first step, and log if NCCL failed. Raises TransportError."""
        self._inner.meet(MEET_S)
        self._log_failure()

    def _log_failure(self) -> None:
        if self._inner.vendor_failure and not self._has_logged:
            self._has_logged = True
            advice = "a container needs --shm-size=1g and --ulimit memlock=-1, and NCCL_DEBUG=WARN says more"
            tell(f"GPUs sum through the host, which is slow, as NCCL failed ({self._inner.vendor_failure}): {advice}")

    def settle(self, timeout_s: float | None) -> None:
        """Wait for queued collectives to finish. Not timed: the GPU spends most of the wait on the layers
        between them.
        """
        self._inner.settle(timeout_s)
        self._log_failure()  # for a group that was initialised during its first step

    def close(self) -> None:
        """Release the resources that the shards share."""
        self._inner.close()

    def all_reduce_(self, tensor: Tensor, timeout_s: float | None) -> object:
        """Run the wrapped group's in-place all-reduce and time it."""
        self._before_sum()
        began = self._clock()
        result: object = self._inner.all_reduce_(tensor, timeout_s)
        self.spent_s += self._clock() - began
        return result

    def row_sum(self, length: int) -> RowSum:
        """Return the wrapped group's all-reduce for rows of this length, timed."""
        add, clock, before_sum = self._inner.row_sum(length), self._clock, self._before_sum

        def timed(term: Tensor, total: Tensor, timeout_s: float | None) -> None:
            before_sum()
            began = clock()
            add(term, total, timeout_s)
            self.spent_s += clock() - began

        return timed

    def broadcast_(self, tensor: Tensor, root: int, timeout_s: float | None) -> object:
        """Run the wrapped group's in-place broadcast and time it."""
        began = self._clock()
        result: object = self._inner.broadcast_(tensor, root, timeout_s)
        self.spent_s += self._clock() - began
        return result

    def gather(self, tensor: Tensor, root: int, timeout_s: float | None) -> list[Tensor] | None:
        """Run the wrapped group's gather and time it."""
        began = self._clock()
        result: list[Tensor] | None = self._inner.gather(tensor, root, timeout_s)
        self.spent_s += self._clock() - began
        return result


#: The type of `open_group`, which the simulator replaces.
OpenGroup = Callable[[Assignment, RingChannels, Callable[[], float]], TimedGroup | None]


def open_group(assignment: Assignment, links: RingChannels, clock: Callable[[], float]) -> TimedGroup | None:
    """Create the collective group of a stage's shards. Returns None for a stage with one shard."""
    if assignment.size == 1:
        return None
    from transport.collectives.ranks import Group

    # Name the device as tensors report it: torch reads "cuda" as the first GPU.
    device = "cuda:0" if assignment.device == "cuda" else assignment.device
    # llama.cpp's shards sum in host memory.
    options: dict[str, Any] = {"message_spin_s": GGML_SPIN_S} if assignment.backend == GGML else {"device": device}
    group = Group(assignment.rank, assignment.size, links.shards, beside=links.beside, stream_ordered=True, **options)
    return TimedGroup(group, clock, links.keep_moving)
