"""Constrained decoding with llguidance: masks the tokens that a request's JSON schema, regex or grammar forbids.

The state depends only on the tokens so far, so a request that moves to another plan continues with the same state.
"""

from __future__ import annotations

import tempfile
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from llguidance import LLMatcher, LLTokenizer, grammar_from

from mesh.common.temporary import temporary_folder
from mesh.errors import MeshError, RequestError, one_line
from mesh.models.resolve import resolve
from mesh.models.text.tokenizer_class import write_as_loaded
from mesh.sampling import GRAMMARS, SamplingParams

if TYPE_CHECKING:
    from llguidance._lib import JsonCompileOptions

#: Format JSON like `json.dumps`. With flexible white space, a small model may emit nothing else.
SPACING: JsonCompileOptions = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
#: The maximum length of an llguidance error, which may quote the whole grammar.
_MOST = 300


def check(params: SamplingParams) -> None:
    """Raise RequestError if llguidance rejects a request's grammar. The message starts with the request
    option's name.
    """
    if params.constrained and (reason := LLMatcher.validate_grammar(_source(params))):
        raise _refusal(params, reason)


class Grammar:
    """One request's grammar state, after replaying the tokens `generated`.

    The `stop` tokens are allowed only where the grammar is complete. Raises RequestError if the model's tokenizer
    cannot be read.
    """

    def __init__(self, params: SamplingParams, model: str, stop: Collection[int], generated: Sequence[int]) -> None:
        tokens = _vocabulary(model)
        self.stop = frozenset(stop or tokens.eos_tokens)
        self._params = params
        self._ends = list(self.stop)
        self._never = tokens.eos_tokens
        self._matcher = LLMatcher(tokens, _source(params), log_level=0)
        self._matcher.consume_tokens(list(generated))

    def add(self, token: int) -> None:
        """Advance the grammar by a sampled token, which must not be a stop token."""
        self._matcher.consume_token(token)

    def forced(self) -> list[int]:
        """The next tokens whose text the grammar forces. The model may still sample another tokenisation of
        that text.
        """
        return list(self._matcher.compute_ff_tokens())

    def allowed(self, logits: np.ndarray) -> np.ndarray:
        """Mask logits [vocabulary]: tokens that the grammar forbids become minus infinity. Raises RequestError."""
        bits = np.frombuffer(self._matcher.compute_bitmask(), np.uint8)
        if reason := self._matcher.get_error():
            raise _refusal(self._params, reason)
        mask = np.unpackbits(bits, count=logits.size, bitorder="little").astype(bool)
        mask[self._never] = False
        mask[self._ends] = self._matcher.is_accepting()
        return np.where(mask, logits, np.float32(-np.inf))


def get_ready(model: str) -> None:
    """Warm up llguidance's vocabulary for a model, since loading it blocks all other computation in this process."""
    with suppress(RequestError):  # a request with a grammar gets the error later
        _vocabulary(model)


@lru_cache(1)
def _vocabulary(model: str) -> LLTokenizer:
    """Build and cache llguidance's tokenizer for a model. Takes 0.4 s for 49,000 tokens."""
    try:
        folder = resolve(model)
        with tempfile.TemporaryDirectory(dir=temporary_folder()) as scratch:
            if not (folder / "tokenizer.json").is_file():
                write_as_loaded(folder, Path(scratch))
                folder = Path(scratch)
            return LLTokenizer((folder / "tokenizer.json").read_text())
    except (MeshError, OSError, ValueError) as error:
        raise RequestError(f"grammars do not work with this model: {error}") from error


def _source(params: SamplingParams) -> str:
    """Build the llguidance grammar for a request's output constraint. Raises RequestError."""
    try:
        if params.json_schema:
            return LLMatcher.grammar_from_json_schema(params.json_schema, overrides=SPACING)
        return grammar_from("regex", params.regex) if params.regex else grammar_from("grammar", params.grammar)
    except ValueError as error:
        raise _refusal(params, str(error)) from None


def _refusal(params: SamplingParams, reason: str) -> RequestError:
    name = next(name for name in GRAMMARS if getattr(params, name))
    return RequestError(f"{name} is refused: {one_line(reason)[:_MOST]}", field=name)
