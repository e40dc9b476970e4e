"""Accounts for the cores, memory, accelerators and declared resources that a machine offers to tasks. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Protocol

from mesh.common.resources import Resources, covers, in_parts
from mesh.tasks.messages import Accelerator, Needs


class CapacityHolder(Protocol):
    """The interface of a task process that has been allocated cores, memory and perhaps an accelerator."""

    @property
    def cores(self) -> tuple[int, ...]: ...
    @property
    def device(self) -> str: ...
    @property
    def needs(self) -> Needs: ...


class TaskCapacity:
    """The allocator for the cores, memory and accelerator memory that the machine `name` offers to tasks."""

    def __init__(
        self,
        cores: int,
        memory_bytes: int,
        accelerators: Iterable[Accelerator] = (),
        name: str = "",
        resources: Resources = (),
    ) -> None:
        self.name = name
        self.cores = cores
        self.memory_bytes = memory_bytes
        self.accelerators = {each.name: each for each in accelerators}
        self._free_cores = set(range(cores))
        self._free_bytes = memory_bytes
        self._resources = resources
        self._free_parts = in_parts(resources)
        self._held_bytes = dict.fromkeys(self.accelerators, 0)
        #: The part of each accelerator's `free_bytes` that jobs have to give up before a task can use it.
        self._spare_bytes = dict.fromkeys(self.accelerators, 0)

    def suits(self, needs: Needs) -> bool:
        """Whether the machine's total cores, memory and accelerators meet a task's needs, ignoring current use."""
        return (
            needs.cpu <= self.cores
            and needs.memory_bytes <= self.memory_bytes
            and covers(self._resources, needs.resources)
            and (not needs.device_bytes or any(each.suits(needs) for each in self.accelerators.values()))
        )

    def leave(self, free_bytes: Mapping[str, int], spare_bytes: Mapping[str, int] | None = None) -> None:
        """Record the memory that jobs leave free for tasks on each accelerator.

        `spare_bytes` is the additional memory that jobs hold but would release on demand.
        """
        for name, known in self.accelerators.items():
            left = max(0, min(known.memory_bytes, free_bytes.get(name, known.memory_bytes)))
            self._spare_bytes[name] = min((spare_bytes or {}).get(name, 0), known.memory_bytes - left)
            self.accelerators[name] = known._replace(free_bytes=left + self._spare_bytes[name])

    def device_bytes(self, waiting: Iterable[Needs]) -> dict[str, int]:
        """Return the bytes that tasks claim on each accelerator: those allocated, plus the `waiting` requests that fit.

        A request also fits if jobs have to release spare memory for it.
        """
        found = dict(self._held_bytes)
        for needs in waiting:
            free = {
                name: each.free_bytes - found[name] for name, each in self.accelerators.items() if each.suits(needs)
            }
            name = max(free, key=free.__getitem__, default="")
            if name and free[name] >= needs.device_bytes and len(self._free_cores) >= needs.cpu:
                found[name] += needs.device_bytes
        return {name: size for name, size in found.items() if size}

    def _unused_bytes(self, name: str) -> int:
        """Return the accelerator memory that neither jobs nor tasks hold. Negative if it is oversubscribed."""
        return self.accelerators[name].free_bytes - self._spare_bytes[name] - self._held_bytes[name]

    def is_left(self, needs: Needs) -> bool:
        """Whether a task would fit into the resources that jobs leave free on this machine, ignoring other tasks."""
        return self.suits(needs) and (
            not needs.device_bytes
            or any(each.suits(needs) and needs.device_bytes <= each.free_bytes for each in self.accelerators.values())
        )

    def has_resources(self, needs: Needs, ended: Iterable[CapacityHolder] = ()) -> bool:
        """Whether the declared resources that a task needs are free, or would be without the processes `ended`."""
        if not needs.resources:
            return True
        return in_parts(needs.resources) <= sum((in_parts(each.needs.resources) for each in ended), self._free_parts)

    def crowded(self) -> list[str]:
        """List the accelerators on which tasks hold more memory than jobs leave free."""
        return [name for name in self.accelerators if self._unused_bytes(name) < 0]

    def device_for(self, needs: Needs) -> str | None:
        """Choose the accelerator for a new process. Returns "" if it needs none, and None if it does not fit."""
        if len(self._free_cores) < needs.cpu or self._free_bytes < needs.memory_bytes or not self.has_resources(needs):
            return None
        if not needs.device_bytes:
            return ""
        free = {name: self._unused_bytes(name) for name, each in self.accelerators.items() if each.suits(needs)}
        name = max(free, key=free.__getitem__, default=None)
        return name if name is not None and free[name] >= needs.device_bytes else None

    def take(self, needs: Needs, device: str) -> tuple[int, ...]:
        """Allocate resources to a process. Returns the indices of its cores."""
        cores = tuple(sorted(self._free_cores)[: needs.cpu])
        self._hold(cores, needs, device)
        return cores

    def give_back(self, holder: CapacityHolder) -> None:
        """Release the resources of a process that has ended."""
        self._free_cores.update(holder.cores)
        self._free_bytes += holder.needs.memory_bytes
        self._free_parts.update(in_parts(holder.needs.resources))
        if holder.device:
            self._held_bytes[holder.device] -= holder.needs.device_bytes

    def enough[H: CapacityHolder](self, needs: Needs, holders: Iterable[H]) -> list[H] | None:
        """Return the processes among `holders` to evict so that a new process with these needs fits.

        Processes that come first are preferred. Returns None if evicting all is not enough. The allocations stay
        unchanged.
        """
        ended: list[H] = []
        rest = iter(holders)
        try:
            while self.device_for(needs) is None:
                holder = next(rest, None)
                if holder is None:
                    return None
                self.give_back(holder)
                ended.append(holder)
            needed = []
            for holder in ended:  # spare those whose eviction does not help, such as one without an accelerator
                self._hold(holder.cores, holder.needs, holder.device)
                if self.device_for(needs) is None:
                    self.give_back(holder)
                    needed.append(holder)
            ended = needed
            return list(needed)
        finally:
            for holder in ended:
                self._hold(holder.cores, holder.needs, holder.device)

    def _hold(self, cores: Iterable[int], needs: Needs, device: str) -> None:
        self._free_cores.difference_update(cores)
        self._free_bytes -= needs.memory_bytes
        self._free_parts.subtract(in_parts(needs.resources))
        if device:
            self._held_bytes[device] += needs.device_bytes
