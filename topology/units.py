"""Sizes, rates and times as people write and read them. Memory and files are shown in MiB and GiB everywhere."""

from __future__ import annotations

import re
from typing import Final

_UNITS: Final = (("TiB", 2**40), ("GiB", 2**30), ("MiB", 2**20), ("KiB", 2**10))
#: Bytes per unit: SI prefixes are powers of 1000, IEC prefixes powers of 1024 (IEC 80000-13).
UNITS: dict[str, int] = {
    "B": 1,
    "KB": 1000,
    "MB": 1000**2,
    "GB": 1000**3,
    "TB": 1000**4,
    "KiB": 1024,
    "MiB": 1024**2,
    "GiB": 1024**3,
    "TiB": 1024**4,
}
#: The B may be left out, as in Kubernetes: 24Gi, 500M.
_BY_LOWER = {name: factor for unit, factor in UNITS.items() for name in (unit.lower(), unit.lower()[:-1]) if name}
_SIZE = re.compile(r"(\d+(?:\.\d+)?|\.\d+)\s*([A-Za-z]+)")
_PER_SECOND = re.compile(r"\s*/\s*s(ec)?$|(?<=B)ps$", re.IGNORECASE)
#: Mbit/s, Mbps, mbps and Mb/s count bits. Lower-case mb/s is ambiguous, and counts bytes as mb does.
_BITS = re.compile(r"(?i:bits?(\s*/\s*s(ec)?)?)$|bps$|(?<=[KMGT])b/s$|(?<=[KMGT]i)b/s$")
_LARGEST_BYTES = 2**60


def parse_bytes(text: str) -> int:
    """Bytes in a size such as `200MiB`. Units are B, KB, MB, GB, TB, KiB, MiB, GiB, TiB, in any case, also without B.

    Raises ValueError, one line, where the number or the unit is missing or the size is outside 1 B .. 1 EiB.
    """
    match = _SIZE.fullmatch(text.strip())
    factor = _BY_LOWER.get(match[2].lower()) if match else None
    if match is None or factor is None:
        comma = ", with a point before decimals and no other separator" if "," in text else ""
        raise ValueError(
            f"{text!r} is not a size; write a number and a unit ({', '.join(UNITS)}), such as 200MiB{comma}"
        )
    size = float(match[1]) * factor
    if not 0.5 < size <= _LARGEST_BYTES:
        raise ValueError(f"{text!r} is out of bounds; a size is between 1B and 1048576TiB")
    return round(size)


def parse_rate(text: str) -> int:
    """Parse a rate such as `50MB/s` or `400Mbit/s` into bytes per second. A plain size counts as that size per second.

    Raises ValueError with a one-line message.
    """
    size, bits = _BITS.subn("B", text.strip())
    try:
        count = parse_bytes(_PER_SECOND.sub("", size))
    except ValueError:
        raise ValueError(f"{text!r} is not a rate; write a number and a unit, such as 50MB/s or 400Mbit/s") from None
    return max(1, count // 8) if bits else count


def is_ambiguous_rate(text: str) -> bool:
    """Whether `parse_rate` reads bytes where the writer may have meant bits, as in `100 mb/s`."""
    return not _BITS.search(text.strip()) and not re.search(r"B(\s*/|ps)", text)


def format_bytes(count: float) -> str:
    """Format a byte count in the largest unit that gives at least 1, with at most one decimal: 209715200 ->
    "200 MiB".
    """
    for unit, size in _UNITS:
        if abs(count) >= size:
            return f"{count / size:.1f}".removesuffix(".0") + f" {unit}"
    return f"{count:.0f} B"


def format_bit_rate(bytes_per_s: float) -> str:
    """Format a network's rate as its provider states it: 6250000 -> "50 Mbit/s"."""
    megabits = round(bytes_per_s * 8 / 1e6, 3)
    return f"{megabits / 1000:g} Gbit/s" if megabits >= 1000 else f"{megabits:g} Mbit/s"


def format_duration(seconds: float) -> str:
    """Format an estimated time coarsely: "4 s", "20 s", "15 min", "3 h", "2 days"."""
    units = (("days", 86400), ("h", 3600), ("min", 60))
    unit, size = next((each for each in units if seconds >= 1.75 * each[1]), ("s", 1))
    count = seconds / size
    return f"{max(1, round(count)) if count < 15 else 5 * round(count / 5)} {unit}"
