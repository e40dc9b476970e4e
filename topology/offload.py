"""What experts in host memory cost a batch, and from how many rows llama.cpp should copy them to the GPU. Pure.

The CPU computes a small batch where the experts lie. For a large one llama.cpp copies them over the bus, which takes
the same time for any number of rows. So a long prompt is fastest in few large chunks.

The plan takes the largest chunk that gains a tenth, and whose working memory takes at most a tenth of the GPU. The
worker passes the number of rows on as `GGML_OP_OFFLOAD_MIN_BATCH`.

llama.cpp can instead cache experts on the GPU (`moe_cache_size`), but each miss then crosses the bus, which is slower
than the host's memory. In 64 tokens of Granite 3.1 1B, a cache with room for half of the experts missed 40 % of the
reads. That is little better than keeping half of the layers' experts on the GPU, which leaves 50 % to the CPU.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate
from typing import Final, NamedTuple

#: Without being told otherwise, llama.cpp copies the experts for a batch of this many rows.
USUAL_OFFLOAD_ROWS: Final = 32
#: The sizes of large prefill chunks. A longer one would keep a new request waiting, and gains less and less.
LARGE_CHUNKS: Final = (4096, 2048, 1024)


class OffloadCost(NamedTuple):
    """The seconds that experts take longer in host memory than on the GPU."""

    #: For one row, which reads its own experts.
    row_s: float
    #: The CPU reads all experts in `read_s`, and meanwhile computes each row in `compute_s`.
    read_s: float
    compute_s: float
    #: To copy all experts to the GPU.
    copy_s: float

    def times(self, layers: float) -> OffloadCost:
        """The cost of so many layers that each have this one."""
        return OffloadCost._make(layers * seconds for seconds in self)

    def batch_s(self, rows: float) -> float:
        """What a batch takes beyond one row, by the quicker way."""
        return min((rows - 1) * self.row_s, max(self.read_s, rows * self.compute_s), self.copy_s) if rows else 0.0

    def prompt_s(self, tokens: int, chunk_rows: int) -> float:
        """`batch_s` of all chunks of a prompt."""
        chunks, rest = divmod(tokens, chunk_rows)
        return chunks * self.batch_s(chunk_rows) + self.batch_s(rest)

    @property
    def offload_rows(self) -> int:
        """From how many rows a copy is quicker than the CPU. One more than the largest chunk if it never is."""
        row_s = self.row_s if self.read_s >= self.copy_s else min(self.row_s, self.compute_s)
        rows = self.copy_s / row_s if row_s else math.inf
        return math.ceil(min(max(rows, USUAL_OFFLOAD_ROWS), LARGE_CHUNKS[0] + 1))


def left_in_host(experts: Sequence[int], excess_bytes: int) -> tuple[int, int]:
    """How many of a stage's first layers keep their `experts` in host memory, and the bytes of those experts.

    With all its experts, the stage would take `excess_bytes` more than its GPU has.
    """
    sums = list(accumulate(experts, initial=0))
    count = min(bisect_left(sums, excess_bytes), len(experts))
    return count, sums[count]
