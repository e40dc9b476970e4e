"""The folder of a site's disk tier, `MODEL/BLOCK/ENTRY`, with its size cap and expiry.

The daemon and all workers use it at once, without a lock: a file that vanishes is a cache miss.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

#: Without a setting, the tier takes this share of the disk's free space, and at most so many bytes.
DEFAULT_SHARE: Final = 1 / 4
DEFAULT_BYTES: Final = 32 << 30
#: Pruning leaves this share of the cap free, and one worker may fill a quarter of that before it prunes again.
HEADROOM: Final = 1 / 8


class PrefixFolder(NamedTuple):
    """A disk tier at `path`. `max_bytes` is 0 for the default, and entries expire `ttl_s` after their last use."""

    path: str
    max_bytes: int
    ttl_s: float

    def prune(self, now_s: float, needed_bytes: int = 0) -> int:
        """Delete expired entries, and the least recently used ones until `needed_bytes` more fit under the cap.

        Returns how many bytes the caller may write before it prunes again; 0 if the needed ones cannot fit.
        """
        files = sorted(_files(Path(self.path).glob("*/*/*")))
        used = sum(size for _, size, _ in files)
        try:
            available = used + shutil.disk_usage(self.path).free
        except OSError:
            return 0
        cap = min(self.max_bytes, available) or min(DEFAULT_BYTES, DEFAULT_SHARE * available)
        fits = needed_bytes <= cap / 2
        for used_s, size, path in files:
            if now_s - used_s <= self.ttl_s and used + fits * needed_bytes <= (1 - HEADROOM) * cap:
                break
            used -= size
            with suppress(OSError):
                path.unlink()
                path.parent.rmdir()
        return needed_bytes + int(cap * HEADROOM / 4) if fits else 0

    def clear(self, model: str = "") -> int:
        """Delete one model's folder, or else the whole tier. Returns the bytes of the deleted entries."""
        pattern = f"{model or '*'}/*/*"
        before = sum(size for _, size, _ in _files(Path(self.path).glob(pattern)))
        shutil.rmtree(Path(self.path, model), ignore_errors=True)
        return max(0, before - sum(size for _, size, _ in _files(Path(self.path).glob(pattern))))


def _files(paths: Iterable[Path]) -> list[tuple[float, int, Path]]:
    """Return the time of the last use, the size and the path of each file that still exists."""
    found = []
    with suppress(OSError):
        for path in paths:
            with suppress(OSError):
                status = path.stat()
                found.append((status.st_mtime, status.st_size, path))
    return found
