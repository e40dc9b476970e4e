"""A disk that its readers share equally (processor sharing). Pure.

A read's *work* is the time that it would take with the disk to itself.
"""

from __future__ import annotations

from collections.abc import Mapping


def durations_s[Reader](work_s: Mapping[Reader, float]) -> dict[Reader, float]:
    """How long each read takes if all go on now."""
    return {reader: sum(min(own_s, other_s) for other_s in work_s.values()) for reader, own_s in work_s.items()}


def work_left_s[Reader](left_s: Mapping[Reader, float]) -> dict[Reader, float]:
    """The work of reads that end in so many seconds: the inverse of `durations_s`."""
    found: dict[Reader, float] = {}
    work_s = since_s = 0.0
    for reader in sorted(left_s, key=left_s.__getitem__):
        work_s += (left_s[reader] - since_s) / (len(left_s) - len(found))
        found[reader], since_s = work_s, left_s[reader]
    return found


def joined[Reader](
    twins: Mapping[Reader, float], reader: Reader, *, whole_s: float, cached_s: float
) -> dict[Reader, float]:
    """The work of `twins`, which read the same bytes, and of a further `reader` of those bytes.

    The page cache lets the disk read each byte once. So all share the work that is left, and the further reader copies
    what it has missed from the cache. All the bytes take `whole_s` from the disk, and `cached_s` from the cache.
    """
    left_s = sum(twins.values())
    share_s = left_s / (len(twins) + 1)
    missed = 1 - left_s / whole_s if whole_s > left_s else 0.0
    return {**dict.fromkeys(twins, share_s), reader: share_s + missed * cached_s}
