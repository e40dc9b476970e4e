"""The rules for the size of the weight cache, and for what leaves it. Pure.

1. The plain limit is `weights_cache`, or else half of the space that the disk would have free without the cache.
2. Layers that a ring needs may exceed the default limit, down to a margin of free disk. A stated limit always holds.
3. Spare copies stay within the plain limit, and evict nothing.
4. Layers that a worker has loaded, or that a load is fetching, are never evicted.
5. Other layers leave until the cache is within its plain limit: first spare copies, then obsolete layers of any model,
   the least recently used first.
6. The mesh's last copy of a layer leaves last, and only if the needed layers would not fit otherwise, or if such copies
   alone exceed the plain limit.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

#: The free disk that needed layers leave: this share of the space, but at least the first and at most the second size.
MARGIN_SHARE: Final = 0.05
MIN_MARGIN_BYTES, MAX_MARGIN_BYTES = 2 << 30, 20 << 30
#: The `Piece.layer` of all that is outside a model's layers: headers, small files, the embedding and the LM head.
REST: Final = -1
#: Published figures keep this many binary digits, so they move in steps of 2 to 3 %.
_DIGITS: Final = 6


class Disk(NamedTuple):
    """The bytes in a cache, the free bytes of its disk, and `weights_cache` or 0. Reserved bytes count as used."""

    used: int
    free: int
    stated: int = 0


class Piece(NamedTuple):
    """The cached bytes of one layer, which are evicted together. `is_kept` marks those of rule 4."""

    root: bytes
    layer: int
    bytes: int
    used_at: float = 0.0
    is_spare: bool = False
    is_last_copy: bool = False
    is_kept: bool = False


def plain_limit(disk: Disk) -> int:
    """The limit of rule 1, in bytes."""
    return disk.stated or (disk.used + disk.free) // 2


def ring_limit(disk: Disk) -> int:
    """The size that the cache may reach with layers that rings need."""
    return min(disk.stated, disk.used + disk.free) if disk.stated else _above_margin(disk)


def _above_margin(disk: Disk) -> int:
    space = disk.used + disk.free
    margin = min(max(int(MARGIN_SHARE * space), MIN_MARGIN_BYTES), MAX_MARGIN_BYTES)
    return max(space // 2, space - margin)


def room(disk: Disk, pieces: Iterable[Piece] = ()) -> int:
    """The bytes that needed layers could still take, if all were evicted that may be."""
    return max(0, ring_limit(disk) - disk.used + sum(piece.bytes for piece in pieces if not piece.is_kept))


def spare_room(disk: Disk) -> int:
    """The bytes that spare copies could still take. They leave the margin free even if a stated limit would not."""
    return max(0, min(plain_limit(disk), _above_margin(disk)) - disk.used)


def victims(disk: Disk, pieces: Iterable[Piece], need: int, *, spare: bool = False) -> list[Piece] | None:
    """Choose the pieces to evict, in their order, so that `need` more bytes fit. Returns None if they cannot fit."""
    if spare or not need:
        return [] if need <= spare_room(disk) else None
    idle = sorted((piece for piece in pieces if piece.bytes and not piece.is_kept), key=_rank)
    if need > room(disk, idle):
        return None
    size, idle_bytes = disk.used + need, sum(piece.bytes for piece in idle)
    chosen = []
    for piece in idle:
        if size <= ring_limit(disk) and (idle_bytes if piece.is_last_copy else size) <= plain_limit(disk):
            break
        chosen.append(piece)
        size, idle_bytes = size - piece.bytes, idle_bytes - piece.bytes
    return chosen


def _rank(piece: Piece) -> tuple[bool, bool, float, bytes, int]:
    # A model shrinks from its end, so its layers stay one run, and `REST`, which each of them needs, goes after them.
    return piece.is_last_copy, not piece.is_spare, piece.used_at, piece.root, -piece.layer


def coarse(count: int) -> int:
    """Round a figure down for gossip, so that small changes of it cause no message."""
    dropped = max(0, count.bit_length() - _DIGITS)
    return count >> dropped << dropped


def announced(disk: Disk, pieces: Iterable[Piece] = (), hub_rate: float | None = None) -> dict[str, int]:
    """The figures of a disk that its site gossips. `hub_rate` is None at a site that may not reach the hub."""
    figures = {"room": room(disk, pieces), "spare_room": spare_room(disk), "hub_rate": hub_rate}
    return {key: coarse(int(value)) for key, value in figures.items() if value is not None}
