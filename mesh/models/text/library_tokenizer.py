"""llama.cpp's own tokenizer, for the GGUF files whose tokenizer `gguf_tokenizer` cannot convert.

It runs in a child process (`mesh.worker.backends.ggml.vocabulary`), because llama.cpp aborts on some files and texts.
Only encoding needs it: text is decoded, and grammars are matched, with the tokens' bytes in tokenizer.json.
"""

from __future__ import annotations

import subprocess
import weakref
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgpack

from mesh.errors import ModelError
from mesh.processes.interpreter import python_module

#: A GGUF file without tensors, beside tokenizer.json. Its suffix makes it one of a model's small files, not weights.
VOCABULARY = "llama_cpp_vocabulary.model"


class LibraryTokenizer:
    """The tokenizer in the GGUF file `path`. Its process starts on first use, and again after a crash."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._process: subprocess.Popen[bytes] | None = None

    def encode(self, text: str, *, add_special_tokens: bool) -> list[int]:
        """The token ids of `text`. Raises ModelError."""
        ids: list[int] = self._call("encode", text, add_special_tokens)
        return ids

    def encode_pair(self, query: str, document: str, template: str) -> tuple[list[int], int]:
        """The token ids of a reranker's input, and how many of them follow the document. Raises ModelError."""
        ids, closing = self._call("encode_pair", query, document, template)
        return ids, closing

    def describe(self) -> tuple[list[bytes], list[int]]:
        """The bytes of each token by id, and the ids that end an answer. Raises ModelError."""
        pieces, ends = self._call("describe")
        return pieces, ends

    def _call(self, *request: object) -> Any:
        if self._process is None or self._process.poll() is not None:
            command = python_module("mesh.worker.backends.ggml.vocabulary", str(self._path))
            self._process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
            )
            self._close = weakref.finalize(self, _end, self._process)
        try:
            answer = _exchange(self._process, request)
        except BaseException:  # such as MemoryError: the next text would get what is left of this one's answer
            self._close()
            raise
        if answer is not None and "ok" in answer:
            return answer["ok"]
        self._close()
        raise ModelError("llama.cpp crashed on it" if answer is None else answer["error"])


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


def _exchange(process: subprocess.Popen[bytes], request: object) -> Any:
    """Send a request and return its answer; None if the process ends first."""
    assert process.stdin is not None and process.stdout is not None
    with suppress(BrokenPipeError):  # it may have said why it ended
        process.stdin.write(msgpack.packb(request))
        process.stdin.flush()
    answers = msgpack.Unpacker(max_buffer_size=0)
    while (answer := next(answers, None)) is None and (data := process.stdout.read1()):  # type: ignore[attr-defined]
        answers.feed(data)
    return answer


def _end(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    with suppress(BrokenPipeError), process:  # closes the pipes, and waits
        pass
