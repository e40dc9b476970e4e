"""Compares the all-reduce of two shards at two sites with a bare encrypted exchange of its bytes, on loopback."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.transport.ranks import Ranks, open_ranks
from benchmarks.transport.rows import Contender, Options, Row, Sample, interleaved

#: In the order of `benchmarks.transport.lockstep.Lockstep.run`'s variants. The first is the baseline.
WHAT = ("shards: bare encrypted exchange", "shards: bare exchange and addition", "shards: all-reduce")
#: A row of float32 of a 135M, a 1.7B, an 8B and a 70B model.
SIZES = (2304, 8 << 10, 16 << 10, 32 << 10)
ROUNDS = 15
_COUNT = 100


def rows(options: Options) -> Iterator[Row]:
    """Rows by size. `ratio_to_raw` is the time as a multiple of the bare exchange's."""
    with open_ranks("tcp", 2, seal=True) as ranks:
        for size in SIZES[1:2] if options.quick else SIZES:
            contenders = [_contender(ranks, size, variant) for variant in range(len(WHAT))]
            yield from interleaved(contenders, size, "loopback", options.rounds)


def _contender(ranks: Ranks, size: int, variant: int) -> Contender:
    task = f"lockstep {size} {_COUNT} {variant}"
    return Contender(WHAT[variant], lambda: Sample(None, ranks.run(task) * 1e6), WHAT[0])
