"""Runs llama.cpp's tokenizer: `python -m mesh.worker.backends.ggml.vocabulary FILE` answers for `LlamaVocabulary`.

`mesh.models.text.library_tokenizer` is the other end.
"""

from __future__ import annotations

import ctypes
import os
import sys
from ctypes import c_bool, c_char_p, c_int32, c_void_p
from typing import Any, Final

from mesh.errors import ModelError
from mesh.worker.backends.ggml.answering import answer_with
from mesh.worker.backends.ggml.library import library

#: Functions that only this module calls, as in `mesh.worker.backends.ggml.abi`.
_FUNCTIONS: Final[dict[str, tuple[Any, tuple[Any, ...]]]] = {
    "llama_model_get_vocab": (c_void_p, (c_void_p,)),
    "llama_token_to_piece": (c_int32, (c_void_p, c_int32, c_void_p, c_int32, c_int32, c_bool)),
    "llama_tokenize": (c_int32, (c_void_p, c_char_p, c_int32, c_void_p, c_int32, c_bool, c_bool)),
    **{f"llama_vocab_{name}": (c_int32, (c_void_p,)) for name in ("bos", "eos", "sep")},
    **{f"llama_vocab_get_add_{name}": (c_bool, (c_void_p,)) for name in ("bos", "eos", "sep")},
    "llama_vocab_is_eog": (c_bool, (c_void_p, c_int32)),
    "llama_vocab_n_tokens": (c_int32, (c_void_p,)),
}


class LlamaVocabulary:
    """The tokenizer of a GGUF file, loaded by llama.cpp without the weights. Raises ModelError and WorkerError.

    llama.cpp ends the process for some damaged vocabularies, and for some texts.
    """

    def __init__(self, path: str) -> None:
        self._call = call = library().call
        params = call.llama_model_default_params()
        loading = {"llama_model_load_from_file": (c_void_p, (c_char_p, type(params)))}
        for name, signature in (_FUNCTIONS | loading).items():
            getattr(call, name).restype, getattr(call, name).argtypes = signature
        no_devices = c_void_p(None)
        params.vocab_only, params.devices = True, ctypes.addressof(no_devices)
        model = call.llama_model_load_from_file(os.fsencode(path), params)
        if not model:
            raise ModelError(library().last_errors())
        self._vocab = call.llama_model_get_vocab(model)
        self._size = call.llama_vocab_n_tokens(self._vocab)

    def encode(self, text: str, add_special_tokens: bool, *, reads_special_tokens: bool = True) -> list[int]:
        """The token ids of `text`. With `reads_special_tokens`, the names of special tokens stand for those tokens."""
        raw, options = text.encode(), (add_special_tokens, reads_special_tokens)
        count = -(len(raw) + 4)
        while count < 0:  # the negative of the length that is needed
            ids = (c_int32 * -count)()
            count = self._call.llama_tokenize(self._vocab, raw, len(raw), ids, len(ids), *options)
        return list(ids[:count])

    def encode_pair(self, query: str, document: str, template: str) -> tuple[list[int], int]:
        """A reranker's input as llama-server makes it, and how many of its tokens follow the document."""
        if template:
            *_, closing = pieces = [each.replace("{query}", query) for each in template.split("{document}")]
            return self.encode(document.join(pieces), False), len(self.encode(closing, False))
        first, second = (self.encode(each, False, reads_special_tokens=False) for each in (query, document))
        call, vocab = self._call, self._vocab
        end = call.llama_vocab_eos(vocab) if call.llama_vocab_eos(vocab) >= 0 else call.llama_vocab_sep(vocab)
        bos = [call.llama_vocab_bos(vocab)] * call.llama_vocab_get_add_bos(vocab)
        sep = [call.llama_vocab_sep(vocab)] * call.llama_vocab_get_add_sep(vocab)
        eos = [end] * call.llama_vocab_get_add_eos(vocab)
        return [*bos, *first, *eos, *sep, *second, *eos], len(eos)

    def describe(self) -> tuple[list[bytes], list[int]]:
        """The bytes of each token's text by id, and the ids at which llama.cpp ends an answer."""
        ends = [token for token in range(self._size) if self._call.llama_vocab_is_eog(self._vocab, token)]
        return [self._piece(token) for token in range(self._size)], ends

    def _piece(self, token: int) -> bytes:
        count = -64
        while count < 0:
            piece = ctypes.create_string_buffer(-count)
            count = self._call.llama_token_to_piece(self._vocab, token, piece, len(piece), 0, True)
        return piece.raw[:count]


if __name__ == "__main__":
    sys.exit(answer_with(LlamaVocabulary))
