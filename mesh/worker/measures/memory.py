"""Checks that a shard stays within the memory that its plan granted, and what the host has beyond that."""

from __future__ import annotations

import psutil

from mesh.errors import WorkerError
from mesh.processes.cgroup import read_cgroup
from mesh.protocol.assignment import Assignment, cache_bytes, weight_bytes
from topology.model import ModelSpec
from topology.units import format_bytes


def check_memory(assignment: Assignment, spec: ModelSpec) -> None:
    """Raise WorkerError if the shard needs more memory than the job's plan granted it. A grant of 0 is unlimited."""
    check_bytes(assignment, weight_bytes(spec, assignment), cache_bytes(spec, assignment))


def check_bytes(assignment: Assignment, weights: int, caches: int) -> None:
    """Raise WorkerError if `weights` and `caches`, in bytes, exceed the shard's memory grant."""
    if 0 < assignment.memory_bytes < weights + caches:
        parts = f"{format_bytes(weights)} of weights and {format_bytes(caches)} of KV caches"
        raise WorkerError(short(assignment, f"it needs {parts}"))


def short(assignment: Assignment, why: str) -> str:
    """Return the error message for a shard that is short of memory."""
    shard = f"layers {assignment.start} to {assignment.end} on {assignment.device}"
    return f"{shard}: {why}, granted are {format_bytes(assignment.memory_bytes)}; give the device more or plan again"


def spare_host_bytes() -> int:
    """The main memory that a worker may take without a grant. A third of the machine's or container's stays free."""
    machine, group = psutil.virtual_memory(), read_cgroup()
    spare = int(machine.available - machine.total // 3)
    if group.memory_limit_bytes is None or group.memory_free_bytes is None:
        return spare
    return min(spare, group.memory_free_bytes - group.memory_limit_bytes // 3)
