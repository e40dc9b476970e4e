"""Bytes and times as people read them. Memory and files use MiB and GiB everywhere; rates use MB/s and GB/s."""

from __future__ import annotations

from typing import Final

_UNITS: Final = (("TiB", 2**40), ("GiB", 2**30), ("MiB", 2**20), ("KiB", 2**10))


def format_bytes(count: float) -> str:
    """Format a byte count in the largest unit that gives at least 1, with at most one decimal: 209715200 ->
    "200 MiB".
    """
    for unit, size in _UNITS:
        if abs(count) >= size:
            return f"{count / size:.1f}".removesuffix(".0") + f" {unit}"
    return f"{count:.0f} B"


def format_duration(seconds: float) -> str:
    """Format an estimated time coarsely: "4 s", "20 s", "15 min", "3 h", "2 days"."""
    units = (("days", 86400), ("h", 3600), ("min", 60))
    unit, size = next((each for each in units if seconds >= 1.75 * each[1]), ("s", 1))
    count = seconds / size
    return f"{max(1, round(count)) if count < 15 else 5 * round(count / 5)} {unit}"
