"""Decides which steps go to the next stage at bulk (low) priority, so that tokens do not wait behind a prompt. Pure.

A prefill chunk may be megabytes of hidden states, a decode step kilobytes. A bulk chunk lets everything else overtake,
at some cost to its own time to first token. So a prompt travels as bulk only while another request decodes, and only if
its chunks occupy the link for long.

Order is kept within a priority but not between the two, so a prompt that starts as bulk stays bulk up to its last
chunk, however short. Its decode steps need not be bulk: the first is sent after its token has come around the ring,
when every chunk has passed every stage. Only the END of a cancelled request can overtake its chunks. That END then
announces more frames, the receiver skips them, and a second END, itself bulk, is the sequence's last frame.

A step with a fork is never bulk, because the END of its source could overtake it. So a long prompt that continues a
cached one begins with a few rows (`opening_rows`), and its rest becomes bulk once those have come around the ring. A
prompt that began alone turns bulk in the same way when another request begins to decode.
"""

from __future__ import annotations

import math
from typing import Final

from mesh.worker.ring.frames import StepFrame
from mesh.worker.ring.scheduling.chunks import CHUNK

#: A chunk that transfers faster delays nobody for long. 8 MiB, a chunk of a 70B model, takes 67 ms at 1 Gbit/s: there
#: bulk saved other requests 0.15 to 0.2 s, and cost the first token up to 0.15 s if its sender computed meanwhile. At
#: 100 Mbit/s it takes 0.7 s, and other requests saved 1 to 2 s.
LONG_S: Final = 0.1
#: A sequence counts as decoding for this long after a decode step. A finished one gets no END while it is in the
#: prefix cache, so nothing else shows the later stages that it has stopped.
DECODING_S: Final = 5.0
_OPENING_S: Final = 0.01


def opening_rows(rows: int, link_row_s: float) -> int:
    """How many of a forked prompt's `rows` go ahead of the others while requests decode; 0 if it needs no bulk."""
    return math.ceil(_OPENING_S / link_row_s) if min(rows, CHUNK) * link_row_s >= 2 * LONG_S else 0


class BulkClassifier:
    """Decides which steps a stage sends at low ("bulk") priority, so that decoding does not wait behind a prefill.

    `bytes_per_s` is the link's bandwidth; 0 disables bulk.
    """

    def __init__(self, bytes_per_s: float) -> None:
        self._long_bytes = LONG_S * bytes_per_s if bytes_per_s > 0 else math.inf
        self._row_bytes = 0.0
        self._bulk: set[int] = set()
        #: Sequences whose last prefill chunk was sent, and when each sequence that may be decoding last had a step.
        self._prompted: set[int] = set()
        self._decoding: dict[int, float] = {}
        self._was_decode = False

    def bulk(self, step: StepFrame, size_bytes: int) -> bool:
        """Whether to send a step with `size_bytes` of hidden states at low priority. Call once per step, in order.

        The step's `sent_s` is the present time.
        """
        for fork in step.forks:
            if fork.move:  # its source ends without an END
                self.end(fork.source)
        seq_ids = set(step.seq_ids)
        self._row_bytes = size_bytes / step.rows or self._row_bytes  # a step that the next stage caches has no bytes
        follows_decode, self._was_decode = self._was_decode, seq_ids <= self._prompted
        if self._was_decode:
            self._decoding |= dict.fromkeys(seq_ids, step.sent_s)
            self._bulk -= seq_ids
            return False
        begins = all(part.position in (0, step.confirmed) for part in step.parts) and not step.forks
        decodes = any(step.sent_s - last_s < DECODING_S for last_s in self._decoding.values())
        decodes |= follows_decode and not step.sampling and step.confirmed > 0  # however long the earlier chunks took
        if begins and decodes and _most_rows(step) * self._row_bytes >= self._long_bytes:
            self._bulk |= seq_ids
        # With prompt log probabilities every chunk has logits, so logits alone do not mark the last chunk.
        self._prompted |= {
            part.seq_id for part in step.parts if part.num_logits and part.position + part.num_tokens >= part.prompt_len
        }
        return not self._bulk.isdisjoint(seq_ids)

    def end(self, seq_id: int) -> bool:
        """Forget an ended sequence. Returns whether bulk steps of it may still be in flight."""
        self._prompted.discard(seq_id)
        self._decoding.pop(seq_id, None)
        overtaken = seq_id in self._bulk
        self._bulk.discard(seq_id)
        return overtaken


def _most_rows(step: StepFrame) -> int:
    """Estimate the rows of a prompt's largest chunk from its first chunk, which is short in a new ring."""
    # Tokens sampled in an earlier epoch are prefilled like the prompt.
    positions = sum(each.prompt_tokens + each.ordinal for each in step.sampling)
    positions = positions or sum(part.prompt_len - part.position for part in step.parts)
    return max(step.rows, min(positions, CHUNK))
