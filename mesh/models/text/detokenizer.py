"""Incrementally converts generated token ids to text, in whole characters.

The new text is what a token adds to the decoded text of the earlier tokens. Completeness of a character is checked on
the tokens' bytes, because U+FFFD in the text may be a real U+FFFD or a partial character.
"""

from __future__ import annotations

import codecs
import copy
import functools
import json
import re
from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import Any

from tokenizers import Tokenizer

#: What a decoder returns for bytes that are not, or not yet, a whole character.
_REPLACEMENT = "\ufffd"
#: How many previous tokens can affect how a new one decodes: with a space, or as the end of a character.
_CONTEXT = 8
#: How many tokens' bytes are cached: each new token asks again for those of its context.
_CACHED = 4096
_BYTE_TOKEN = re.compile(r"<0x([0-9A-Fa-f]{2})>")
#: The strings from which transformers' `clean_up_tokenization` removes spaces, in its order.
_SPACED = (" .", " ?", " !", " ,", " ' ", " n't", " 'm", " 's", " 've", " 're")


class DecodingRules:
    """One tokenizer's decoding behaviour, shared by all streams. `clean` applies transformers' clean-up of spaces."""

    def __init__(self, tokenizer: Tokenizer, *, clean: bool = False) -> None:
        self._tokenizer = tokenizer
        self._clean = clean
        self._special = {index for index, token in tokenizer.get_added_tokens_decoder().items() if token.special}
        kinds = _kinds(tokenizer.decoder)
        spelling = byte_level() if "ByteLevel" in kinds else None
        #: Whether single bytes are tokens. One invalid byte in a run of them garbles the text of the whole run.
        self.byte_fallback = spelling is None and "ByteFallback" in kinds
        bytes_of = functools.partial(_bytes_of, tokenizer, spelling, byte_fallback=self.byte_fallback)
        self._bytes_of = functools.lru_cache(_CACHED)(bytes_of)

    def showing(self, special: Iterable[int]) -> DecodingRules:
        """A copy of these rules that decodes the given special tokens as ordinary text."""
        other = copy.copy(self)
        other._special = self._special.difference(special)
        return other

    def text(self, tokens: Sequence[int]) -> str:
        """Decode token ids to text, skipping special tokens and unknown ids."""
        text = self._decoded(tokens)
        if self._clean:
            for spaced in _SPACED:
                text = text.replace(spaced, spaced.strip())
        return text

    def raw(self, token: int) -> bytes:
        """The bytes that a token decodes to; empty for a special or unknown token."""
        return b"" if token in self._special else self._bytes_of(token)

    def partial(self, tokens: Sequence[int]) -> bool:
        """Whether the last of these tokens ends in the middle of a multi-byte UTF-8 character."""
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        decoder.decode(b"".join(self.raw(token) for token in tokens[-_CONTEXT:]))
        return bool(decoder.getstate()[0])

    def changes(self, tokens: Sequence[int]) -> bool:
        """Whether the next token could still change the end of the text, because transformers' clean-up would remove a
        space.
        """
        if not self._clean:
            return False
        text = self._decoded(tokens[-_CONTEXT:])
        return any(text.endswith(spaced[:size]) for spaced in _SPACED for size in range(1, len(spaced)))

    def context(self, tokens: Iterable[int]) -> list[int]:
        """Pick the last few non-special tokens, as left context for decoding the next ones.

        `tokens` is given newest first. The result is oldest first, and starts at a UTF-8 character boundary.
        """
        found: list[int] = []
        for token in tokens:  # from the last one back
            if self.raw(token):
                found.append(token)
                if len(found) == _CONTEXT:
                    break
        found.reverse()
        while found and self.raw(found[0])[0] & 0xC0 == 0x80:
            del found[0]
        return found

    def _decoded(self, tokens: Sequence[int]) -> str:
        visible = [token for token in tokens if token not in self._special]
        return str(self._tokenizer.decode(visible, skip_special_tokens=False))


class Detokenizer:
    """Incrementally decodes the tokens after a prompt. A multi-token character is emitted with its last token."""

    def __init__(self, decoding: DecodingRules, prompt: Sequence[int]) -> None:
        self._decoding = decoding
        self._before = decoding.context(reversed(prompt))
        self._pending: list[int] = []

    def push(self, token: int) -> str:
        """Add a token and return the newly completed text, which is often empty in the middle of a character."""
        self._pending.append(token)
        tokens = self._before + self._pending
        if self._decoding.partial(tokens) or self._decoding.changes(tokens):
            return ""
        text = self._added(tokens)
        self._before = self._decoding.context(reversed(tokens))
        self._pending.clear()
        return text

    def finish(self) -> str:
        """Flush the buffered text at the end of the stream, dropping any incomplete character."""
        held, self._pending = self._pending, []
        tokens = self._before + held
        if not self._decoding.partial(tokens):
            return self._added(tokens)
        return "" if self._decoding.byte_fallback else self._added(tokens).removesuffix(_REPLACEMENT)

    def _added(self, tokens: list[int]) -> str:
        """The text that `tokens` adds to the text already emitted."""
        before, text = self._decoding.text(self._before), self._decoding.text(tokens)
        if text.startswith(before):
            return text[len(before) :]
        # The prompt ended inside a character that is now complete.
        same = takewhile(lambda pair: pair[0] == pair[1], zip(before, text, strict=False))
        return text[sum(1 for _ in same) :]


def _bytes_of(tokenizer: Tokenizer, spelling: dict[str, int] | None, token: int, *, byte_fallback: bool) -> bytes:
    name: str = tokenizer.id_to_token(token) or ""
    if spelling is not None and all(letter in spelling for letter in name):
        return bytes(spelling[letter] for letter in name)
    byte = _BYTE_TOKEN.fullmatch(name) if byte_fallback else None
    return bytes([int(byte[1], 16)]) if byte else name.encode()


def _kinds(decoder: Any) -> set[str]:
    """The names of the decoders that a tokenizer combines."""
    if decoder is None:
        return set()
    document = json.loads(decoder.__getstate__())
    return {part["type"] for part in [document, *document.get("decoders", ())]}


def byte_level() -> dict[str, int]:
    """GPT-2's byte-level alphabet, from character to byte. Printable Latin-1 maps to itself, the rest from U+0100."""
    plain = [*range(ord("!"), ord("~") + 1), *range(ord("\xa1"), ord("\xac") + 1), *range(ord("\xae"), 256)]
    others = [byte for byte in range(256) if byte not in plain]
    return {chr(byte): byte for byte in plain} | {chr(256 + index): byte for index, byte in enumerate(others)}
