"""llama.cpp's own tokenizer, for the GGUF files whose tokenizer `gguf_tokenizer` cannot convert.

It runs in a child process (`mesh.worker.backends.ggml.vocabulary`), because llama.cpp aborts on some files and texts.
Only encoding needs it: text is decoded, and grammars are matched, with the tokens' bytes in tokenizer.json.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from mesh.models.library_process import LibraryProcess

#: A GGUF file without tensors, beside tokenizer.json. Its suffix makes it one of a model's small files, not weights.
VOCABULARY = "llama_cpp_vocabulary.model"


class LibraryTokenizer(LibraryProcess):
    """The tokenizer in the GGUF file `path`."""

    def __init__(self, path: Path) -> None:
        super().__init__("mesh.worker.backends.ggml.vocabulary", path)

    def encode(self, text: str, *, add_special_tokens: bool) -> list[int]:
        """The token ids of `text`. Raises ModelError."""
        return self._call(list[int], "encode", text, add_special_tokens)

    def encode_pair(self, query: str, document: str, template: str) -> tuple[list[int], int]:
        """The token ids of a reranker's input, and how many of them follow the document. Raises ModelError."""
        return self._call(tuple[list[int], int], "encode_pair", query, document, template)

    def describe(self) -> tuple[list[bytes], list[int]]:
        """The bytes of each token by id, and the ids that end an answer. Raises ModelError."""
        return self._call(tuple[list[bytes], list[int]], "describe")


def write_vocabulary(fields: Mapping[str, Any], path: Path) -> None:
    """Write the tokenizer's settings of a GGUF header to a GGUF file of their own."""
    from gguf import GGUFValueType, GGUFWriter

    # llama.cpp reads the name, too: Phi-3's special tokens swallow the white space after them.
    kept = {key: value for key, value in fields.items() if key.startswith("tokenizer.ggml.") or key == "general.name"}
    writer = GGUFWriter(path, "llama")
    for key, value in kept.items():
        if key.endswith("charsmap"):
            writer.add_array(key, bytes(byte & 0xFF for byte in value))
        elif type(value) is int:
            writer.add_key_value(key, value & 0xFFFFFFFF, GGUFValueType.UINT32)
        elif value not in ("", [], None):
            writer.add_key_value(key, value, GGUFValueType.get_type(value))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.close()
