"""Reads the limits of a container or a service manager on this process from Linux's control groups.

Reads version 2 (`memory.max`, `cpu.max`) and version 1 (`memory.limit_in_bytes`, `cpu.cfs_quota_us`). Limits of
ancestors apply too, so the smallest on the path to the root counts. A path in /proc/self/cgroup may not exist inside a
container's own mount; the limits are then at its root.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path, PurePosixPath

#: Version 1 writes "no limit" as the largest page-aligned 63-bit number; anything near it is none.
_UNLIMITED_BYTES = 2**60


@dataclass(frozen=True, slots=True)
class Cgroup:
    """The cgroup limits on a process. None means no limit."""

    memory_limit_bytes: int | None = None
    #: What may still be allocated under the tightest limit. Reclaimable page cache counts as free.
    memory_free_bytes: int | None = None
    #: The CPU quota as CPU time per wall time, such as 1.5.
    cpus: float | None = None


def read_cgroup(root: Path = Path("/")) -> Cgroup:
    """Read this process's cgroup limits. A missing file means no limit. Tests pass another file system `root`."""
    limits: list[tuple[int, int]] = []
    cpus: list[float] = []
    mount = root / "sys/fs/cgroup"
    for line in _text(root / "proc/self/cgroup").splitlines():
        _, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        names = controllers.split(",")
        if not controllers:
            for folder in _ancestors(mount, path):
                limits += _memory(folder, "memory.max", "memory.current", "inactive_file")
                cpus += _quota(_text(folder / "cpu.max").split())
        if "memory" in names:
            for folder in _ancestors(mount / "memory", path):
                limits += _memory(folder, "memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file")
        if "cpu" in names:
            for base in (mount / "cpu", mount / "cpu,cpuacct"):
                for folder in _ancestors(base, path):
                    cpus += _quota([_text(folder / "cpu.cfs_quota_us"), _text(folder / "cpu.cfs_period_us")])
    return Cgroup(
        memory_limit_bytes=min((limit for limit, _ in limits), default=None),
        memory_free_bytes=min((free for _, free in limits), default=None),
        cpus=min(cpus, default=None),
    )


def _ancestors(mount: Path, path: str) -> list[Path]:
    """The directory of a cgroup and its parent directories, up to the cgroup mount point."""
    parts = [part for part in PurePosixPath(path).parts if part not in ("/", "..")]
    return [mount.joinpath(*parts[:depth]) for depth in range(len(parts), -1, -1)]


def _memory(folder: Path, limit_file: str, usage_file: str, cache_key: str) -> list[tuple[int, int]]:
    limit = _number(_text(folder / limit_file))
    if limit is None or limit >= _UNLIMITED_BYTES:
        return []
    usage = _number(_text(folder / usage_file)) or 0
    stat = dict(line.split(" ", 1) for line in _text(folder / "memory.stat").splitlines() if " " in line)
    cached = _number(stat.get(cache_key, "")) or 0
    return [(limit, max(0, limit - max(0, usage - cached)))]


def _quota(words: list[str]) -> list[float]:
    """Convert a cgroup's CPU quota and period (microseconds) to a number of CPUs, as a list of one.

    The list is empty if there is no limit, which cgroups write as `max` or -1.
    """
    if len(words) != 2:
        return []
    quota, period = _number(words[0]), _number(words[1])
    return [quota / period] if quota is not None and period and quota > 0 else []


def _number(text: str) -> int | None:
    text = text.strip()
    return int(text) if text.isascii() and text.isdigit() else None


def _text(path: Path) -> str:
    try:
        return path.read_text("utf-8", "replace").strip()
    except OSError:
        return ""
