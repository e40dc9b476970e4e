"""A GGUF model's vision encoder and projector (`mmproj`), run by llama.cpp's mtmd.

`python -m mesh.worker.backends.ggml.projector FOLDER` answers for a `Projector` without weights, and
`mesh.models.vision.projector` is the other end.
"""

from __future__ import annotations

import ctypes
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import numpy as np

from mesh.errors import ModelError, RequestError
from mesh.models.vision.projector import OUTLINES, ImageLayout
from mesh.worker.backends.ggml import abi
from mesh.worker.backends.ggml.answering import answer_with
from mesh.worker.backends.ggml.context import ROWS
from mesh.worker.backends.ggml.files.virtual_file import opened
from mesh.worker.backends.ggml.graph import array_at
from mesh.worker.backends.ggml.mtmd import TEXT_CHUNK, InputText, mtmd

#: More than follows the header of any decoder, and of any projector's outline.
_DECODER_BYTES, _PROJECTOR_BYTES = 1 << 44, 2 << 30
#: What the result of one of the encoder's layers is called.
_LAYER_RESULT: Final = b"layer_out"


class Projector:
    """The projector of the model whose outlines are in `folder`. Raises ModelError and WorkerError.

    Only with its `file` can it encode images, on the device that llama.cpp calls `device`, or on the CPU. `on_layer`
    is called after each layer of the encoder, to show that a worker is alive while it encodes a large image.
    """

    def __init__(
        self,
        folder: Path,
        file: Path | None = None,
        *,
        device: str = "",
        threads: int = 1,
        on_layer: Callable[[], None] = lambda: None,
    ) -> None:
        self._lib = lib = mtmd()
        self._on_layer = on_layer
        self._context: int | None = None
        self._model: int | None = self._load_decoder((folder / OUTLINES[0]).read_bytes())
        self._callback = abi.EVALUATION(self._on_node)
        params = lib.call.mtmd_context_params_default()
        params.use_gpu, params.print_timings, params.warmup, params.n_threads = False, False, False, max(1, threads)
        with tempfile.NamedTemporaryFile(suffix=".gguf") as outline:  # mtmd opens only paths
            outline.write((folder / OUTLINES[1]).read_bytes())
            outline.truncate(_PROJECTOR_BYTES)
            self._open(outline.name, params)
            self._bidirectional: bool = lib.call.mtmd_decode_use_non_causal(self._context, None)
            if self._bidirectional:  # such rows must be in one batch, so llama-server has this limit too
                params.image_max_tokens = ROWS
            if file is not None:
                params.device = lib.devices().get(device) if device != "CPU" else None
                params.use_gpu, params.cb_eval = bool(params.device), ctypes.cast(self._callback, ctypes.c_void_p)
            self._open(file or outline.name, params)

    def layout(self, height: int, width: int) -> ImageLayout:
        """The tokens of an image of so many pixels. Raises RequestError.

        A tile's rows have the id of a token that frames the image, so that no penalty falls on a token of text.
        """
        call, ids, spans, columns = self._lib.call, list[int](), [], 0
        with self._chunks(height, width, None) as chunks:
            for chunk in chunks:
                count = call.mtmd_input_chunk_get_n_tokens(chunk)
                if call.mtmd_input_chunk_get_type(chunk) == TEXT_CHUNK:
                    ids += call.mtmd_input_chunk_get_tokens_text(chunk, ctypes.c_size_t())[:count]
                else:
                    spans.append((len(ids), len(ids) + count))
                    ids += [ids[-1] if ids else 0] * count
                    columns = self._columns(chunk, count) if call.mtmd_decode_use_mrope(self._context) else 0
        if min(ids, default=0) < 0:
            raise RequestError("the model's vocabulary lacks a token that frames an image")
        if not spans or (columns and len(spans) > 1):
            raise RequestError(f"it has {len(spans)} tiles, whose positions are not computed")
        return ImageLayout(ids, spans, columns, self._bidirectional)

    def encode(self, file: bytes) -> list[np.ndarray]:
        """The embeddings of each tile of an image, float32 [rows, the decoder's input width]. Raises RequestError."""
        from mesh.models.vision.decoding import decode  # laying out needs no Pillow

        call, image, tiles = self._lib.call, decode(file).convert("RGB"), []
        width = call.llama_model_n_embd_inp(self._model)
        with self._chunks(image.height, image.width, image.tobytes()) as chunks:
            for chunk in (each for each in chunks if call.mtmd_input_chunk_get_type(each) != TEXT_CHUNK):
                if call.mtmd_encode_chunk(self._context, chunk):
                    raise RequestError(f"llama.cpp does not encode it: {self._lib.last_errors()}")
                count = call.mtmd_input_chunk_get_n_tokens(chunk) * width
                tiles.append(
                    array_at(call.mtmd_get_output_embd(self._context), count, np.float32).reshape(-1, width).copy()
                )
        return tiles

    def close(self) -> None:
        """Free the weights."""
        self._lib.call.mtmd_free(self._context)
        self._lib.call.llama_model_free(self._model)
        self._context = self._model = None

    def _load_decoder(self, outline: bytes) -> int:
        """Load the settings and the vocabulary, from which mtmd takes the width, the kind of RoPE and its tokens."""

        def read(offset: int, into: memoryview) -> None:
            into[:] = outline[offset : offset + len(into)].ljust(len(into), b"\0")

        params, no_devices = self._lib.call.llama_model_default_params(), ctypes.c_void_p(None)
        params.devices, params.n_gpu_layers = ctypes.addressof(no_devices), 0
        params.no_alloc, params.use_extra_bufts = True, False
        abi.set_present(params, load_mode=0, lazy_mode=0, use_mmap=False, use_direct_io=False)
        with opened(_DECODER_BYTES, read) as file:
            model: int | None = self._lib.call.llama_model_load_from_file_ptr(file, params)
        if not model:
            raise ModelError(f"llama.cpp does not take the model's vocabulary: {self._lib.last_errors()}")
        return model

    def _open(self, path: Path | str, params: ctypes.Structure) -> None:
        call = self._lib.call
        call.mtmd_free(self._context)
        self._context = call.mtmd_init_from_file(os.fsencode(path), self._model, params)
        if not self._context or not call.mtmd_support_vision(self._context):
            why = "it has no vision encoder" if self._context else self._lib.last_errors()
            self.close()
            raise ModelError(f"llama.cpp does not take its mmproj: {why.replace(str(path), 'the file')}")

    @contextmanager
    def _chunks(self, height: int, width: int, pixels: bytes | None) -> Iterator[list[int]]:
        """Yield mtmd's chunks for an image in RGB: its tiles, and the tokens around and between them."""
        call = self._lib.call
        marker = call.mtmd_default_marker()
        bitmap, chunks = ctypes.c_void_p(call.mtmd_bitmap_init(width, height, pixels)), call.mtmd_input_chunks_init()
        try:
            if call.mtmd_tokenize(self._context, chunks, InputText(marker, len(marker), False, True), bitmap, 1):
                raise RequestError(f"llama.cpp does not take it: {self._lib.last_errors()}")
            yield [call.mtmd_input_chunks_get(chunks, index) for index in range(call.mtmd_input_chunks_size(chunks))]
        finally:
            call.mtmd_input_chunks_free(chunks)
            call.mtmd_bitmap_free(bitmap)

    def _columns(self, chunk: int, count: int) -> int:
        """The width of a tile's grid. Raises RequestError for other positions than those of `mrope_positions`."""
        call = self._lib.call
        last = call.mtmd_image_tokens_get_decoder_pos(call.mtmd_input_chunk_get_tokens_image(chunk), 0, count - 1)
        if last.t or (last.x + 1) * (last.y + 1) != count:
            raise RequestError("its rows have positions of a kind that is not computed")
        return int(last.x) + 1

    def _on_node(self, node: int, asks: bool, _: object) -> bool:
        if asks:
            return bool(abi.GgmlTensor.from_address(node).name.startswith(_LAYER_RESULT))
        self._on_layer()
        return True


if __name__ == "__main__":
    sys.exit(answer_with(lambda folder: Projector(Path(folder))))
