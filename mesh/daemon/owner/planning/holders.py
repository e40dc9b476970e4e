"""Who holds what a plan needs: the jobs and processes that use its memory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from mesh.daemon.jobs.peers import ClusterView
from topology.errors import TopologyError
from topology.explain.eviction import RunningJob
from topology.slots import device_of
from topology.snapshot import Snapshot
from topology.units import format_bytes

#: How many users of memory are named, the largest first.
MAX_NAMED = 4
#: Less than this share of a device is not reported: the daemon itself, rounding, the system.
WORTH = 0.05


def held_up(error: TopologyError, view: ClusterView, but: str) -> str:
    """Explain why there is no plan. If memory is missing, name its largest users, except the job `but`."""
    reason = str(error)
    if not error.missing_bytes:
        return reason
    running = {name: job for name, job in view.running().items() if name != but}
    named = holders(view.snapshot(), running)
    return f"{reason}; held now: {', '.join(named)}" if named else reason


def holders(snapshot: Snapshot, running: Mapping[str, tuple[str, RunningJob]]) -> list[str]:
    """Describe what uses the memory of the snapshot's devices, the largest first, for an error message.

    Jobs are listed by id and owner, and other processes by device.
    """
    devices = {f"{site.name}/{device.name}": device for site in snapshot.sites for device in site.devices}
    by_device: Counter[str] = Counter()
    found: list[tuple[int, str]] = []
    for name, (owner, job) in running.items():
        here: Counter[str] = Counter()
        for slot, size in job.held_bytes.items():
            here[device_of(slot)] += size if device_of(slot) in devices else 0
        by_device.update(here)
        if size := here.total():
            places = ", ".join(sorted(key for key, held in here.items() if held))
            found.append((size, f"job {name} of {owner} {format_bytes(size)} ({places})"))
    for key, device in devices.items():
        other = device.memory_bytes - device.free_bytes - by_device[key]
        if other > WORTH * device.memory_bytes:
            found.append((other, f"other work {format_bytes(other)} ({key})"))
    found.sort(key=lambda each: (-each[0], each[1]))
    rest = [f"{len(found) - MAX_NAMED} more"] if len(found) > MAX_NAMED else []
    return [line for _, line in found[:MAX_NAMED]] + rest
