"""The time of a prompt with a prefiller. The planner and a ring's scheduler both decide by it.

The prefiller, its link and the ring work on different chunks of the prompt at the same time.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from topology.model import PIPELINED_CHUNK_S, PREFILL_CHUNK

#: A shorter prompt stays on the ring: its time is mostly that of reading the weights, which would then happen twice.
MIN_PROMPT: Final = 128
#: How fast each end handles KV entries beside its device: it copies, packs and encrypts them. An estimate for
#: a desktop's core: a first-generation EPYC at 2 GHz was measured at 3.5e8.
HANDLED_BYTES_PER_S: Final = 8e8
#: llama.cpp's attention on a CPU takes rows in tiles of this many.
_TILE: Final = 64
#: The fewest rows of a chunk, and the least that a chunk costs beside its rows, in rows.
_MIN_CHUNK, _MIN_STEP_ROWS = 16, 8.0
#: A chunk takes the slowest of the three no longer than this, so that a lost prefiller costs little.
_LONGEST_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class PrefillTimes:
    """What a prompt costs a prefiller, its link and its ring. Times are seconds.

    Attributes:
        prefiller_s: One row in the prefiller's layers.
        link_s: One row's KV entries and hidden state on the link.
        ring_s: One row on the ring's slowest stage, without the prefiller's layers.
        alone_s: The same with all layers.
        rtt_s: The round trip between the ring's first site and the prefiller.
        states_s: The recurrent states on the link, which travel with each chunk.
        step_rows: The time of reading the weights, which each chunk takes again, as a number of rows.
    """

    prefiller_s: float
    link_s: float
    ring_s: float
    alone_s: float
    rtt_s: float = 0.0
    states_s: float = 0.0
    step_rows: float = 0.0


def chunk_rows(times: PrefillTimes, rows: int, within_s: float = math.inf) -> int:
    """The size of the chunks of a prompt of `rows` rows. The ring must be able to compute one alone `within_s`.

    Longer chunks fill the pipeline later, and each chunk costs a step. The sum of both is least at a square root.
    """
    slowest_s = max(times.prefiller_s, times.link_s, times.ring_s, 1e-9)
    step_rows = max(times.step_rows, times.states_s / slowest_s, _MIN_STEP_ROWS)
    best = min(max(math.sqrt(rows * step_rows), PIPELINED_CHUNK_S / slowest_s), _LONGEST_S / slowest_s, PREFILL_CHUNK)
    size = min(_TILE * max(1, round(best / _TILE)), within_s / max(times.alone_s, 1e-9))
    return max(_MIN_CHUNK, int(size) // _MIN_CHUNK * _MIN_CHUNK)


def parts_s(times: PrefillTimes, chunk: int) -> tuple[float, float, float]:
    """The seconds of one chunk at the prefiller, on the link and in the ring."""
    rows = chunk + times.step_rows
    return rows * times.prefiller_s, chunk * times.link_s + times.states_s, rows * times.ring_s


def saved_s(times: PrefillTimes, rows: int, chunk: int, *, behind_s: float = 0.0, ring_queue_s: float = 0.0) -> float:
    """How much sooner a prompt's `rows` are computed with the prefiller than without; negative if they are later.

    The prefiller can begin with them after `behind_s`, and the ring has other prompts to compute for `ring_queue_s`.
    """
    chunks = math.ceil(rows / chunk)
    parts = parts_s(times, math.ceil(rows / chunks))
    through_s = behind_s + times.rtt_s + sum(parts) + (chunks - 1) * max(parts)
    alone_s = (rows + times.step_rows * math.ceil(rows / PREFILL_CHUNK)) * times.alone_s
    return ring_queue_s + alone_s - max(through_s, ring_queue_s + chunks * parts[-1])
