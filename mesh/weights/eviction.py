"""How large a site's weight cache may grow, and which layers leave it. Pure.

Terms:

- The *weight cache* has the layers that a site has fetched to its disk. A *piece* is one layer of one model.
- The *space* is what the disk would have free without the cache.
- The *margin* is 5 % of the space, but at least 2 GiB and at most 20 GiB.
- A layer is *needed* if a worker has loaded it, or a load is fetching it.
- A *spare copy* is a layer that was fetched in case another site is lost. A *last copy* is a layer that no other site
  has. An *obsolete* layer is not needed, and is neither a spare copy nor a last copy.

Rules:

1. The cache's *plain limit* is the setting `weights_cache`. By default it is half of the space, because the disk has
   other uses too.
2. Needed layers may exceed the default limit until only the margin is free, because their job could not run otherwise.
   They never exceed a `weights_cache` that the site has set.
3. Spare copies may never be used, so they evict nothing. They stay within the plain limit, and leave the margin free.
   If other files fill the disk or the limit falls, spare copies leave until that holds again. Nothing else leaves then.
   At a site that keeps no spare copies, all of them leave.
4. Needed layers are never evicted. If new layers would not fit even after all others had left, they are refused, and
   nothing is evicted.
5. When needed layers arrive, other layers leave until the cache, with the new layers, is within its plain limit. Spare
   copies go first, and then the obsolete layers of any model, in both cases the least recently used first. Among equals
   a model loses its last layer first, so that its layers stay consecutive.
6. Last copies go after all others, because no site could send them again. They leave only while the needed layers would
   not fit by rule 2, or while the unneeded last copies alone exceed the plain limit.
7. Layers that a worker has unloaded in the last 15 minutes are *former* layers. A ring that has moved may come back to
   them, so they go just before the last copies, and count among those in rule 6.

Example: a cache has 40 GiB and its disk has 60 GiB free, so the plain limit is 50 GiB. Needed layers, spare copies,
obsolete layers and last copies take 10 GiB each. A load of 15 GiB evicts 5 GiB of spare copies (rule 5). A load of
45 GiB would evict all spare copies and obsolete layers, keep the last copies (rule 6), and leave a cache of 65 GiB
(rule 2). A further spare copy of 15 GiB would be refused (rule 3).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

#: The free disk that needed layers leave: this share of the space, but at least the first and at most the second size.
MARGIN_SHARE: Final = 0.05
MIN_MARGIN_BYTES: Final = 2 << 30
MAX_MARGIN_BYTES: Final = 20 << 30
#: The `Piece.layer` of all that is outside a model's layers: headers, small files, the embedding and the LM head.
REST: Final = -1
#: Rule 7. It outlasts the trial of a move (`mesh.daemon.owner.decision.move_rules`).
FORMER_S: Final = 900.0
#: Published figures keep this many binary digits, so they move in steps of 2 to 3 %.
_DIGITS: Final = 6


class Disk(NamedTuple):
    """The bytes in a cache, the free bytes of its disk, and `weights_cache` or 0. Reserved bytes count as used."""

    used: int
    free: int
    stated: int = 0


class Piece(NamedTuple):
    """The cached bytes of one layer, which are evicted together. `is_kept` marks a needed layer (rule 4)."""

    root: bytes
    layer: int
    bytes: int
    used_at: float = 0.0
    is_spare: bool = False
    is_last_copy: bool = False
    is_kept: bool = False
    is_former: bool = False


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
    return max(0, _spare_limit(disk) - disk.used)


def _spare_limit(disk: Disk) -> int:
    return min(plain_limit(disk), _above_margin(disk))


def victims(disk: Disk, pieces: Iterable[Piece], need: int, *, spare: bool = False) -> list[Piece] | None:
    """Choose the pieces to evict, in their order, so that `need` more bytes fit. Returns None if they cannot fit."""
    if spare or not need:
        return [] if need <= spare_room(disk) else None
    evictable = sorted((piece for piece in pieces if piece.bytes and not piece.is_kept), key=_eviction_order)
    if need > room(disk, evictable):
        return None
    size = disk.used + need
    evictable_bytes = sum(piece.bytes for piece in evictable)
    chosen = []
    for piece in evictable:
        # These are sorted last, so from the first of them on, `evictable_bytes` counts only them (rules 6 and 7).
        counted_bytes = evictable_bytes if piece.is_last_copy or piece.is_former else size
        if size <= ring_limit(disk) and counted_bytes <= plain_limit(disk):
            break
        chosen.append(piece)
        size -= piece.bytes
        evictable_bytes -= piece.bytes
    return chosen


def surplus(disk: Disk, pieces: Iterable[Piece], *, keeps_spares: bool = True) -> list[Piece]:
    """Rule 3: the spare copies that have to leave now, in their order."""
    excess = disk.used - (_spare_limit(disk) if keeps_spares else 0)
    chosen = []
    for piece in sorted((each for each in pieces if each.is_spare and not each.is_kept), key=_eviction_order):
        if excess > 0:
            chosen.append(piece)
        excess -= piece.bytes
    return chosen


def _eviction_order(piece: Piece) -> tuple[bool, bool, bool, float, bytes, int]:
    # A model shrinks from its end, so its layers stay one run, and `REST`, which each of them needs, goes after them.
    return piece.is_last_copy, piece.is_former, not piece.is_spare, piece.used_at, piece.root, -piece.layer


def coarse(count: int) -> int:
    """Round a figure down for gossip, so that small changes of it cause no message."""
    dropped = max(0, count.bit_length() - _DIGITS)
    return count >> dropped << dropped


def announced(disk: Disk, pieces: Iterable[Piece] = (), hub_rate: float | None = None) -> dict[str, int]:
    """The figures of a disk that its site gossips. `hub_rate` is None at a site that may not reach the hub."""
    figures = {"room": room(disk, pieces), "spare_room": spare_room(disk), "hub_rate": hub_rate}
    return {key: coarse(int(value)) for key, value in figures.items() if value is not None}
