"""The algorithms of the all-reduce over messages, and the binomial tree of the broadcast.

All add in the order of the ranks, whichever way the tensors travel: see `transport.collectives.ranks`. Each replaces
`flat` by the sum. `near_ranks` is how many consecutive ranks are near each other; only `hierarchical` uses it.
"""

from __future__ import annotations

from collections.abc import Callable

from transport.collectives.choice import HIERARCHY, ONE_SHOT, PIECE_BYTES, RING, SCATTER, TREE
from transport.collectives.exchange import SUM, Exchange
from transport.collectives.tensors import (
    Tensor,
    add_in_order,
    as_bytes,
    as_tensor,
    converted,
    library_of,
    split,
    wide,
)


def one_shot(x: Exchange, flat: Tensor, near_ranks: int) -> None:
    """All-reduce in one step: every rank sends its tensor to every other rank, and each adds them all."""
    view = as_bytes(flat)
    meta = x.meta(0)
    for rank in x.others:
        x.send_bytes(rank, meta, view)
    parts = [flat if rank == x.rank else x.receive(rank, flat.dtype, len(flat)) for rank in range(x.size)]
    x.sent()  # `flat` is in use until then
    add_in_order(parts, flat)


def scattered(x: Exchange, flat: Tensor, near_ranks: int) -> None:
    """All-reduce as a reduce-scatter and an all-gather: each rank sums one slice and sends it to all others.

    See Thakur and others 2005.
    """
    pieces = split(flat, x.size)
    own = pieces[x.rank]
    for rank in x.others:
        x.send(rank, pieces[rank])
    add_in_order(
        [own if rank == x.rank else x.receive(rank, own.dtype, len(own)) for rank in range(x.size)],
        own,
    )
    meta, view = x.meta(SUM), as_bytes(own)
    for rank in x.others:
        x.send_bytes(rank, meta, view)
    x.sent()  # the other pieces are still in transit, and are about to be replaced
    for rank in x.others:
        pieces[rank][...] = x.receive(rank, own.dtype, len(pieces[rank]), SUM)


def tree(x: Exchange, flat: Tensor, near_ranks: int) -> None:
    """All-reduce over a binomial tree: rank 0 gathers all tensors unsummed, adds them, and broadcasts the sum."""
    parts = [flat]  # counted from this rank on
    step = 1
    while step < x.size:
        if x.rank % (2 * step):
            x.send(x.rank - step, library_of(flat.dtype).concatenate(parts) if len(parts) > 1 else flat)
            break
        if x.rank + step < x.size:
            count = min(step, x.size - x.rank - step)
            parts += split(x.receive(x.rank + step, flat.dtype, count * len(flat)), count)
        step *= 2
    x.sent()
    if x.rank == 0:
        add_in_order(parts, flat)
    down(x, flat, 0)


def ring(x: Exchange, flat: Tensor, near_ranks: int) -> None:
    """Pipelined ring all-reduce: each rank adds its own piece and passes the partial sum on. The finished sums then
    travel round the same ring.
    """
    carried = wide(flat.dtype)
    step = max(1, PIECE_BYTES // flat.itemsize)
    pieces = [flat[at : at + step] for at in range(0, max(1, len(flat)), step)]
    after, before = (x.rank + 1) % x.size, (x.rank - 1) % x.size
    last = x.size - 1
    for index, piece in enumerate(pieces):
        if x.rank == 0:
            x.send(after, converted(piece, carried), index)
    # The previous rank sends the partial sums (but not to rank 0) and the finished ones (but not to the last).
    due = {index for index in range(len(pieces)) if x.rank > 0}
    due |= {SUM | index for index in range(len(pieces)) if x.rank < last}
    while due:
        part, data = x.take(before, due)
        due.remove(part)
        piece = pieces[part & ~SUM]
        if part & SUM:
            x.sent()
            piece[...] = as_tensor(data, flat.dtype, len(piece))
            if after != last:
                x.send(after, piece, part)
            continue
        total = as_tensor(data, carried, len(piece))
        total += converted(piece, carried)
        if x.rank < last:
            x.send(after, total, part)
        else:
            piece[...] = total
            x.send(after, piece, SUM | part)


def hierarchical(x: Exchange, flat: Tensor, near_ranks: int) -> None:
    """Two-level all-reduce: each group of `near_ranks` ranks sends its tensors to the group's first rank. The running
    sum passes from group to group, and the total comes back the same way.
    """
    near_ranks = near_ranks if 0 < near_ranks < x.size else x.size
    first = x.rank - x.rank % near_ranks
    members = range(first, min(first + near_ranks, x.size))
    if x.rank != first:
        x.send(first, flat)
        x.sent()
        flat[...] = x.receive(first, flat.dtype, len(flat), SUM)
        return
    parts = [flat, *(x.receive(rank, flat.dtype, len(flat)) for rank in members[1:])]
    carried = wide(flat.dtype)
    if first > 0:
        parts.insert(0, x.receive(first - near_ranks, carried, len(flat)))
    if first + near_ranks < x.size:
        total = converted(parts[0], carried, copy=True)
        for part in parts[1:]:
            total += converted(part, carried)
        x.send(first + near_ranks, total)
        flat[...] = x.receive(first + near_ranks, flat.dtype, len(flat), SUM)
    else:
        add_in_order(parts, flat)
    for rank in [*([first - near_ranks] if first > 0 else []), *members[1:]]:
        x.send(rank, flat, SUM)


def down(x: Exchange, flat: Tensor, root: int) -> None:
    """Broadcast from `root` along a binomial tree: in each round, every rank that has the tensor sends it to one that
    lacks it.
    """
    number = (x.rank - root) % x.size
    step = 1
    while step < x.size:
        step *= 2
    if number:
        step = number & -number
        flat[...] = x.receive((number - step + root) % x.size, flat.dtype, len(flat), SUM)
    while (step := step // 2) > 0:
        if number + step < x.size:
            x.send((number + step + root) % x.size, flat, SUM)


#: The algorithms by name, each with the operation code by which ranks detect that they chose differently.
ALGORITHMS: dict[str, tuple[int, Callable[[Exchange, Tensor, int], None]]] = {
    ONE_SHOT: (1, one_shot),
    TREE: (2, tree),
    RING: (3, ring),
    HIERARCHY: (4, hierarchical),
    SCATTER: (5, scattered),
}
