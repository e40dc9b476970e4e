"""A worker process as its host reports it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum, auto


class WorkerState(StrEnum):
    """What a worker does. An `IDLE` one belongs to no ring that runs, and stays only for its weights."""

    LOADING = auto()
    READY = auto()
    IDLE = auto()
    ENDING = auto()


@dataclass(frozen=True, slots=True)
class Worker:
    """One entry of a site's inventory. The fields of its weights are as in `Shard`, and empty for a training."""

    #: The id of the ring or the training that uses it, or that did last.
    ring: str
    #: Its name in plans, such as "gpu0" or "gpu0#1".
    device: str
    state: WorkerState
    #: The bytes that it has on each device of its site, and the part of them that counts as free: all if it is idle.
    memory_bytes: Mapping[str, int] = field(default_factory=dict, hash=False)
    spare_bytes: Mapping[str, int] = field(default_factory=dict, hash=False)
    #: The layers `[start, end)`, as the model's files number them.
    start: int = 0
    end: int = 0
    held: str = ""
    kv_heads: tuple[int, int] = (0, 0)
    columns: tuple[int, int] = (0, 0)
    heads: tuple[int, int] | None = None
    #: The other GPUs of its group.
    members: tuple[str, ...] = ()

    @property
    def taken_bytes(self) -> dict[str, int]:
        """The bytes by which its site's devices have less free memory, by device."""
        return {device: size - self.spare_bytes.get(device, 0) for device, size in self.memory_bytes.items()}


def slots_of(ring: str, workers: Iterable[Worker]) -> dict[str, Worker]:
    """A ring's worker for each `device`, among those of one site.

    Workers that have left a slot keep its name. So the worker in use counts first, and then an idle one.
    """
    ranks = {WorkerState.ENDING: 0, WorkerState.IDLE: 1}
    own = sorted((each for each in workers if each.ring == ring), key=lambda each: ranks.get(each.state, 2))
    return {each.device: each for each in own}
