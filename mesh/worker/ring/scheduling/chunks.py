"""Sizes prefill chunks: as many positions as the slowest stage computes in a bounded time. Pure.

A chunk delays everything behind it: other requests' tokens and the daemon's commands. A fixed number of positions would
take milliseconds on an accelerator and minutes on a small fraction of a core.
"""

from __future__ import annotations

import math
from typing import Final

from mesh.protocol.limits import SHORTEST_CHUNK
from topology.model import PIPELINED_CHUNK, PIPELINED_CHUNK_S

#: The longest chunk. On two cores the small model takes half a second for it, an accelerator some milliseconds;
#: activations of a 70B model at this length are 8 MB a frame. Longer chunks are no faster a position, except
#: with experts in host memory (`topology.offload`).
CHUNK: Final = 512
#: Chunk size before a ring has any measurement: 23 s for the small model on 3 % of a core.
FIRST_CHUNK: Final = 128
#: Max factor by which a chunk may exceed the last one: a short chunk says little about the time of many rows.
GROWTH: Final = 4
#: The longest chunk of a prompt whose log probabilities are wanted: its logits take 77 MB for 150,000 tokens.
SCORED_CHUNK: Final = 128
#: Max total time, on the slowest stage, of all chunks that may be ahead of a token in the ring.
LONGEST_S: Final = 1.0
#: The same for a prompt that is alone, whose chunks delay only a request that arrives meanwhile.
ALONE_S: Final = 4.0
#: llama.cpp's attention on a CPU takes rows in tiles of this many. Fewer rows get a kernel that is much slower.
TILE: Final = 64
#: A prompt that is alone gets whole tiles unless one takes longer than this: a ring without steps counts as stalled.
TILE_S: Final = 15.0
#: The same limit for a large chunk, at the pace of the last chunk. It is much faster a row than a usual one.
LARGE_S: Final = 30.0
#: The least that a chunk costs beside its rows, in rows: on a CPU, chunks of 128 take an eighth longer than of 256.
OVERHEAD_ROWS: Final = 32.0
#: A chunk's time on a line that is slower than the stages. A longer chunk would only delay new requests.
LINE_S: Final = 0.25


class PrefillChunker:
    """Chooses the size of the next prefill chunk. Up to `beside` chunks may be ahead of a token in the ring.

    `link_row_s` is the time of one row's hidden state on a link. `large` is the size of the ring's large chunks, or 0.
    """

    def __init__(self, *, longest: int = CHUNK, large: int = 0, beside: int = 1, link_row_s: float = 0.0) -> None:
        self._link_row_s = link_row_s
        self._longest = longest
        self._large = large
        self._shortest = min(longest, SHORTEST_CHUNK)
        self._stages = beside
        self._target_s = LONGEST_S / beside
        #: Seconds per position on the slowest stage in the last chunk; None before the first.
        self._position_s: float | None = None
        self._positions = 1
        #: The same for the last large chunk, which says nothing about the others.
        self._large_position_s: float | None = None

    def size(self, within_s: float = math.inf, step_s: float = 0.0, rows: float = math.inf) -> int:
        """Return the chunk size that the slowest stage computes within `within_s`, but at least the minimum size.

        `step_s` is the time of a one-row step there, which every chunk pays for reading the weights. `rows` is
        how many rows the waiting prompts have to compute, from their first chunks on.
        """
        if self._position_s is None:
            return min(self._longest, FIRST_CHUNK)
        fits = self._fitting(min(within_s, self._target_s), step_s, rows)
        # Whole multiples, so that two runs on the same devices mostly cut a prompt alike.
        return max(self._shortest, fits - fits % SHORTEST_CHUNK)

    def size_alone(self, step_s: float, rows: int, left: int) -> int:
        """Return the chunk size for a prompt of `rows` rows that has the ring to itself, with `left` of them to go.

        It gets whole tiles, and leaves no rest that is shorter than one. Then each row meets the same kernels of
        llama.cpp on a CPU however the measured times cut the prompt, and one seed gives one text.
        """
        if self.expected_s(TILE, step_s) > TILE_S:
            return self.size(step_s=step_s, rows=rows)
        if self._position_s is None:
            size = longest = self.size()
        else:
            fits = self._fitting(ALONE_S / self._stages, step_s, rows)
            size, longest = max(TILE, fits - fits % TILE), self._longest
        if left < size + TILE:
            size = left if left <= longest or size <= TILE else size - TILE
        return min(longest, size)

    def size_large(self, left: int) -> int:
        """Return the size of a large chunk for a lone prompt with `left` rows to go; 0 if it gets a usual one."""
        if self._position_s is None or self._link_row_s > self._position_s:
            return 0  # the stages would only wait for the link
        in_time = int(LARGE_S / max(self._large_position_s or self._position_s, self._link_row_s, 1e-9))
        size = min(self._large, left, in_time)
        return size if size > self._longest else 0

    def expected_s(self, positions: int, step_s: float = 0.0) -> float:
        """Estimate the slowest stage's seconds for a prefill chunk of `positions`; 0 before the first chunk.

        `step_s` is the time of a one-row step on that stage.
        """
        return 0.0 if self._position_s is None else step_s + positions * self._row_s(step_s)

    def took(self, positions: int, seconds: float) -> None:
        """Record that a chunk of `positions` took `seconds` on the slowest stage.

        A fully cached prompt is a chunk of one position, which takes as long as reading all weights. That says little
        about the cost of an extra row, so it counts only as the first measurement, and then as a minimum-size chunk.
        """
        if self._large and positions > self._longest:
            self._large_position_s = seconds / positions
            return
        if self._position_s is None and positions == 1:
            positions = self._shortest
        if self._position_s is None or positions >= self._shortest:
            self._position_s, self._positions = seconds / positions, positions

    def _fitting(self, within_s: float, step_s: float, rows: float) -> int:
        in_time = max(within_s - step_s, 0.0) / self._row_s(step_s)
        if self._link_row_s > self.position_s:
            in_time = min(in_time, max(TILE, LINE_S / self._link_row_s))
        return int(min(in_time, GROWTH * self._positions, self._longest, self._pipelined(rows, step_s)))

    def _pipelined(self, rows: float, step_s: float) -> float:
        """Return the chunk size with which all stages finish `rows` rows soonest.

        Stages idle for `stages - 1` chunks while the pipeline fills and drains, and each chunk costs a step beside its
        rows. The sum of both is least at the square root of rows * step / (stages - 1), with the step counted in rows.
        """
        if self._stages == 1 or math.isinf(rows):
            return math.inf
        row_s = self._row_s(step_s)
        best = math.sqrt(rows * max(step_s / row_s, OVERHEAD_ROWS) / (self._stages - 1))
        return max(best, PIPELINED_CHUNK, PIPELINED_CHUNK_S / row_s)

    def _row_s(self, step_s: float) -> float:
        return max(self.position_s - step_s / self._positions, 1e-9)

    @property
    def position_s(self) -> float:
        """Seconds per extra row on the slowest stage; 0 if unknown."""
        return self._position_s or 0.0
