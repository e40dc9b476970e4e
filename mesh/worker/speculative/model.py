"""Runs a small draft model next to the first stage, on any backend. `mesh.worker.speculative.drafter` uses its tokens.

The draft model samples like the last stage, with the same seed and index, so its drafts also match at nonzero
temperature. It prefills in small chunks between the ring's steps. A CPU takes as long to prefill a token as to draft
one, so only the end of a long prompt is prefilled: drafting hardly needs more.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import numpy as np

from mesh.protocol.sequences import common
from mesh.sampling import SamplingParams
from mesh.worker.backends.contract import MAX_SEQUENCES, Backend, BatchSlice, shares_forks
from mesh.worker.blame import describe
from mesh.worker.log import tell
from mesh.worker.measures.averages import blend
from mesh.worker.speculative.confidence import alternatives, confidence
from mesh.worker.speculative.tree import CHOICES, ChainRows

#: Target time of one prefill chunk. Results from the ring wait this long.
_PIECE_S: Final = 0.05
#: The draft model prefills as much of a prompt as takes this long, and at least `_MIN_PREFILL_TOKENS`.
_READ_S: Final = 1.0
_MIN_PREFILL_TOKENS: Final = 64
#: A stream waits for drafts only if at most this many tokens remain to be prefilled.
_CLOSE: Final = 8
#: A step with this many rows measures the time per row. It is also the size of the first chunk.
_MANY: Final = 8
#: Weight of the newest measurement.
_EMA_WEIGHT: Final = 0.2


class DraftRequest(NamedTuple):
    """A request to the draft model for the next tokens of one stream."""

    seq_id: int
    #: The stream's tokens, including the drafts so far.
    text: list[int]
    #: A continuation from n-gram lookup. The draft model verifies it in one step, up to the first mismatch.
    likely: list[int]
    params: SamplingParams
    prompt_len: int
    #: Max length of the sequence, prompt included.
    max_len: int
    #: How many of the last tokens of `text` are drafts.
    num_drafts: int = 0


class DraftedTokens(NamedTuple):
    """The draft model's next tokens for one stream, and its probability for each."""

    tokens: list[int]
    confidences: list[float]


class DraftModel:
    """A draft model on one device, with its cached tokens for each stream. If it fails, only speed is lost."""

    def __init__(
        self,
        backend: Backend,
        sample: Callable[[np.ndarray, SamplingParams, int], int],
        *,
        vocabulary: int,
        streams: int = MAX_SEQUENCES,
        positions: float = math.inf,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`vocabulary` is the target model's vocabulary size. `streams` is how many streams can be cached at once,
        and `positions` the size of the KV cache.
        """
        #: Seconds for a step with one row per stream, for each extra row, and per draft token produced.
        self.step_s = self.row_s = self.draft_token_s = 0.0
        #: Whether the draft model is usable. Its first error disables it.
        self.healthy = True
        self._backend = backend
        if draft_only := getattr(backend, "draft_only", None):
            draft_only()
        self._sample = sample
        self._vocabulary = min(vocabulary, backend.vocab)
        self._streams, self._positions = streams, positions
        self._clock = clock
        #: For each stream, the index at which prefill started, and the tokens cached from there on.
        self._began: dict[int, int] = {}
        self._held: dict[int, list[int]] = {}

    def is_caught_up(self, seq_id: int, length: int) -> bool:
        """Whether the draft model has prefilled nearly all of a sequence of `length` tokens, and so can draft
        at once.
        """
        return (
            self.healthy and seq_id in self._held and length - self._began[seq_id] - len(self._held[seq_id]) <= _CLOSE
        )

    def prefill_s(self, seq_id: int, length: int) -> float:
        """Estimate how long the draft model has yet to prefill a sequence of `length` tokens."""
        began = self._began.get(seq_id, max(0, length - self._reads))
        return max(0, length - began - len(self._held.get(seq_id, ()))) * self.row_s

    def fitting(self, requests: Sequence[DraftRequest]) -> list[DraftRequest]:
        """Return the requests that fit the draft model's cache: streams already cached first, then new ones."""
        new = [each for each in requests if each.seq_id not in self._held]
        return [each for each in requests if each.seq_id in self._held] + new[: self._streams - len(self._held)]

    def draft(self, requests: Sequence[DraftRequest]) -> dict[int, DraftedTokens]:
        """Run one step and return the new draft tokens by sequence id. Sequences that are still prefilling get none."""
        parts: list[BatchSlice] = []
        tokens: list[int] = []
        max_rows = max(_MANY, int(_PIECE_S / self.row_s)) if self.row_s else _MANY
        for each in requests:
            began = self._began.setdefault(each.seq_id, max(0, len(each.text) - self._reads))
            text, held = each.text[began:], self._held.get(each.seq_id, [])
            position = common(held, text, len(text) - 1)
            piece = text[position : position + max_rows]
            wanted = 0
            if position + len(piece) == len(text):
                piece += each.likely
                wanted = 1 + len(each.likely)
            part = BatchSlice(each.seq_id, position, len(piece), wanted, each.max_len, max(1, each.prompt_len - began))
            parts.append(part._replace(num_drafts=max(0, position + len(piece) - len(text) + each.num_drafts)))
            tokens += [min(token, self._backend.vocab - 1) for token in piece]  # its vocabulary may be smaller
            self._held[each.seq_id] = text[:position] + piece
        began_s = self._clock()
        try:
            logits = self._backend.forward(parts, tokens=tokens).logits
            found = self._sampled(requests, parts, np.empty(0) if logits is None else logits)
        except Exception as error:
            self._end(error)
            return {}
        looked = sum(len(each.likely) for each in requests if each.seq_id in found)
        draft_tokens = sum(len(each.tokens) for each in found.values())
        self._measure(self._clock() - began_s, len(parts), len(tokens) - looked, len(tokens), draft_tokens)
        return found

    def can_branch(self, seq_id: int, length: int, max_lag: int) -> bool:
        """Whether `expand` can begin a tree for a sequence of `length` tokens, by reading at most `max_lag` of them."""
        if not (self.healthy and seq_id in self._held and shares_forks(self._backend)):
            return False
        return length - self._began[seq_id] - len(self._held[seq_id]) <= max_lag

    def expand(self, stream: DraftRequest, rows: Sequence[ChainRows], reserve: int) -> list[DraftedTokens]:
        """Compute one node of a stream's tree in each of `rows`, and return the choices for its children.

        The first choice is the sampled token. Returns nothing if the model has failed, or if its KV cache lacks
        `reserve` positions beside the stream's text.
        """
        if not self.healthy or stream.seq_id not in self._held or len(stream.text) + reserve > self._positions:
            return []
        began, held, began_s = self._began[stream.seq_id], self._held[stream.seq_id], self._clock()
        parts: list[BatchSlice] = []
        tokens: list[int] = []
        try:
            for seq_id, source, (node,) in rows:
                position, piece = node.position - began, [node.token]
                if node.parent is None:
                    position = common(held, stream.text[began:], position)
                    piece = stream.text[began + position :]
                if seq_id == stream.seq_id:
                    held[position:] = piece
                if source is not None:
                    self._backend.fork(seq_id, source, position, max_len=stream.max_len, move=False)
                prompt_len = max(1, stream.prompt_len - began)
                parts.append(BatchSlice(seq_id, position, len(piece), 1, stream.max_len, prompt_len))
                tokens += [min(token, self._backend.vocab - 1) for token in piece]
            logits = self._backend.forward(parts, tokens=tokens).logits
            assert logits is not None
            found = []
            for each, row in zip(rows, logits[:, : self._vocabulary], strict=True):
                token = self._sample(row, stream.params, each.nodes[0].position + 1 - stream.prompt_len)
                found.append(DraftedTokens(*alternatives(row, token, CHOICES)))
        except Exception as error:
            self._end(error)
            return []
        if len(tokens) == 1:
            self._measure(self._clock() - began_s, 1, 1, 1, 1)
        return found

    def drop_branches(self, seq_ids: Sequence[int]) -> None:
        """Free branches that `expand` has forked."""
        for seq_id in seq_ids if self.healthy else ():
            self._backend.drop(seq_id)

    def drop(self, seq_id: int) -> None:
        """Free a stream's cache. Unknown ids are ignored."""
        self._began.pop(seq_id, None)
        if self._held.pop(seq_id, None) is not None:
            self._backend.drop(seq_id)
            self.draft_token_s /= 2  # what made it slow may be over: the next stream tries again

    @property
    def _reads(self) -> int:
        """How many tokens at the end of a prompt the draft model prefills."""
        return max(_MIN_PREFILL_TOKENS, int(_READ_S / self.row_s)) if self.row_s else _MIN_PREFILL_TOKENS

    def _sampled(
        self, requests: Sequence[DraftRequest], parts: Sequence[BatchSlice], logits: np.ndarray
    ) -> dict[int, DraftedTokens]:
        found: dict[int, DraftedTokens] = {}
        first = 0
        for each, part in zip(requests, parts, strict=True):
            index = len(each.text) - each.prompt_len
            for offset, row in enumerate(logits[first : first + part.num_logits]):
                token = self._sample(row[: self._vocabulary], each.params, index + offset)
                drafted = found.setdefault(each.seq_id, DraftedTokens([], []))
                drafted.tokens.append(token)
                drafted.confidences.append(confidence(row[: self._vocabulary], token))
                if each.likely[offset : offset + 1] != [token]:
                    break
            first += part.num_logits
        return found

    def _measure(self, took_s: float, streams: int, read: int, rows: int, draft_tokens: int) -> None:
        """Update the timing averages from a step of `rows` rows over `streams` streams.

        The step took `took_s`, read `read` new tokens of the streams' texts and produced `draft_tokens` tokens.
        """
        if rows == streams:
            self.step_s = blend(self.step_s, took_s, _EMA_WEIGHT)
        elif rows >= _MANY * streams:
            self.row_s = blend(self.row_s, took_s / rows, _EMA_WEIGHT)
        if read <= 2 * streams <= 2 * draft_tokens:
            self.draft_token_s = blend(self.draft_token_s, took_s * streams / draft_tokens, _EMA_WEIGHT)

    def _end(self, error: Exception) -> None:
        tell(f"speculative decoding is off: the draft model failed ({describe(error)})")
        self.healthy = False
        self._backend.drop_all()
        self._held.clear()
        self._began.clear()
