"""The first stage's batches, in an order that can be repeated from any position."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Iterator, Sized
from typing import Any

import torch

from mesh.errors import EMPTY_DATA, RequestError
from mesh.training.learning.examples import example
from mesh.training.learning.text import Row, batches_of
from mesh.training.options import TrainingOptions
from mesh.training.part import NO_BATCH, NO_TEXT


def digest_of(texts: Iterable[Any]) -> str:
    """Return a digest of the examples, whatever their order; empty for a stream. Raises RequestError."""
    if not isinstance(texts, Sized):
        return ""
    examples = filter(None, (example(text, f"example {number}") for number, text in enumerate(texts, 1)))
    rows = (json.dumps([each, getattr(each, "variables", None)], sort_keys=True, default=str) for each in examples)
    digests = sorted(hashlib.sha256(row.encode()).digest() for row in rows)
    if not digests:
        raise RequestError(NO_TEXT, reason=EMPTY_DATA)
    return hashlib.sha256(b"".join(digests)).hexdigest()


class RepeatableBatches:
    """Batches of what `texts()` returns, as a site that holds the whole model makes them. Raises RequestError.

    A list of texts is tokenised once and shuffled for each pass. A stream is opened again to go back.
    """

    def __init__(self, texts: Callable[[], Iterable[Any]], tokenizer: Any, options: TrainingOptions) -> None:
        self._texts, self._tokenizer, self._options = texts, tokenizer, options
        self._open()
        self.at(0, seed=0)

    def _open(self) -> None:
        texts = self._texts()
        self._is_stream = not isinstance(texts, Sized)
        self.batches, self.held_out = batches_of(texts, self._tokenizer, self._options)
        self._iterator: Iterator[Row] = iter(())
        #: The last batch drawn, its position and its seed.
        self._batch: Row = {}
        self._position, self._seed = -1, 0

    def at(self, position: int, seed: int) -> Row:
        """Return the batch at a position: `input_ids` and `labels` [rows, length]. Raises RequestError."""
        if self._is_stream:
            if position < self._position:
                self._open()
        elif position < self._position or seed != self._seed:
            self._iterator, self._position = iter(()), -1
        self._seed = seed
        while self._position < position:
            self._batch = self._drawn()
            self._position += 1
        return self._batch

    def _drawn(self) -> Row:
        batch = next(self._iterator, None)
        if batch is None:
            with torch.random.fork_rng(devices=[]):  # a DataLoader shuffles by torch's global generator
                torch.default_generator.manual_seed(self._seed + self._position + 1)
                self._iterator = iter(self.batches)
                batch = next(self._iterator, None)
        if batch is not None:
            return batch
        if self._position < 0:
            raise RequestError(NO_BATCH, reason=EMPTY_DATA)
        raise RequestError(
            f"the batches ended after {self._position + 1}: return a list of texts, or an endless generator"
        )
