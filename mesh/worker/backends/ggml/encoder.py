"""An encoder's GGUF file as one whole stage, computed by llama.cpp: for embeddings, and for a reranker's scores."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import replace
from itertools import accumulate
from pathlib import Path
from typing import Final

import numpy as np

from mesh.errors import ModelError
from mesh.models.gguf_config import untranslated
from mesh.models.gguf_header import Header
from mesh.models.gguf_parts import gguf_of, parts
from mesh.models.gguf_pooling import POOLINGS, RANK, pooling_of, pools_in_graph
from mesh.models.resolve import resolve
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import MAX_SEQUENCES, Progress
from mesh.worker.backends.encoder_stage import WholeInputStage
from mesh.worker.backends.ggml.batch import BatchArrays
from mesh.worker.backends.ggml.context import ROWS
from mesh.worker.backends.ggml.files.gguf_stream import GGUFStream
from mesh.worker.backends.ggml.files.slices import EMBEDDING, GGUFModel, GgufSlice, commonest, without_tokenizer
from mesh.worker.backends.ggml.graph import array_at
from mesh.worker.backends.ggml.graph_cut import host_buffer_type
from mesh.worker.backends.ggml.group import refused
from mesh.worker.backends.ggml.library import Library, library
from mesh.worker.backends.ggml.outline import GraphOutline
from mesh.worker.backends.ggml.placeholders import untouched_outputs
from mesh.worker.backends.ggml.survey import check_loadable
from mesh.worker.backends.ggml.weights import check_device, load_weights, place
from mesh.worker.measures.memory import check_bytes
from mesh.worker.measures.native_progress import NATIVE_PROGRESS
from topology.model import Format, ModelSpec, uncut_extras

#: The one setting of the tokenizer that gives a tensor its shape.
_TOKEN_TYPES: Final = "tokenizer.ggml.token_type_count"
#: The scratch memory of an input: bytes for each pair of positions (the masks), and multiples of the hidden state.
_PAIR_BYTES, _WORKING_WIDTHS = 6, 20


class GgmlEncoder(WholeInputStage):
    """The llama.cpp backend for encoders. Create it with `load`."""

    def __init__(self, a: Assignment, held: GgufSlice, header: Header, progress: Progress) -> None:
        super().__init__(a, held.hidden, held.vocab)
        self._lib = lib = library()
        placement = place(lib, held, a)._replace(tied_on_gpu=False)
        check_bytes(replace(a, device=a.ggml_device or a.device), held.weight_bytes, 0)
        self._gpu, self._max_rows = placement.gpu, max(a.context, ROWS)
        self._pooling = pooling_of(header) if pools_in_graph(header) else ""
        self._batch = BatchArrays(self._max_rows, self._max_rows)
        #: The most rows that llama.cpp has made room for among its outputs.
        self._output_rows = 0
        self.weight_bytes = held.weight_bytes
        self.numeric_class = f"ggml {held.kind.lower()}"
        self.numeric_class += "" if self._gpu is None else f" on {lib.backend_of(self._gpu)}"
        self._model: int | None = load_weights(lib, held, a.model, placement, progress)
        self._width = 1 if self._pooling == RANK else lib.call.llama_model_n_embd_out(self._model)
        self._context: int | None = self._open(lib)
        if not self._context:
            self.close()
            raise MemoryError(f"inputs of {self._max_rows} tokens: {lib.last_errors()}")

    @classmethod
    def load(cls, a: Assignment, progress: Progress) -> GgmlEncoder:
        """Load the whole model. Raises ModelError, and WorkerError where llama.cpp or memory is missing."""
        check_device(a)
        if a.members or a.ggml_members:
            raise refused(a, "an encoder is not split")
        path = resolve(a.model)
        headers = parts(path if path.is_file() else gguf_of(path) or path)
        with closing(GGUFModel(headers, "")) as model:
            stage = cls(a, _whole(model, a.model, has_weights=True), headers[0], progress)
        progress(stage.weight_bytes, stage.weight_bytes)
        return stage

    def close(self) -> None:
        """Free the weights. Nothing can be computed afterwards."""
        self._lib.call.llama_free(self._context)
        self._lib.call.llama_model_free(self._model)
        self._context = self._model = None

    def _open(self, lib: Library) -> int | None:
        params = lib.call.llama_context_default_params()
        params.n_ctx = params.n_batch = params.n_ubatch = self._max_rows
        params.n_seq_max, params.kv_unified, params.embeddings = MAX_SEQUENCES, True, True
        params.n_threads = params.n_threads_batch = max(1, self._a.threads)
        params.offload_kqv = params.op_offload = self._gpu is not None
        params.pooling_type = next((number for number, name in POOLINGS.items() if name == self._pooling), 0)
        with self._room_for(MAX_SEQUENCES):
            context: int | None = lib.call.llama_init_from_model(self._model, params)
        return context

    def _room_for(self, rows: int) -> AbstractContextManager[None]:
        """llama.cpp clears room for the logits of every row, gigabytes that an encoder never writes."""
        if rows <= self._output_rows:
            return nullcontext()
        self._output_rows, least = rows, 4 * rows * self.vocab
        sizes = range(least, least + 4 * rows * self._lib.call.llama_model_n_embd_out(self._model) + 1)
        return untouched_outputs(self._lib, host_buffer_type(self._lib, self._gpu), sizes)

    def _encode(self, inputs: Sequence[list[int]]) -> list[np.ndarray]:
        return [states for batch in _batches(inputs) for states in self._compute(batch)]

    def _compute(self, inputs: Sequence[list[int]]) -> list[np.ndarray]:
        call, lengths = self._lib.call, [len(each) for each in inputs]
        tokens, positions = np.concatenate(inputs), np.concatenate([np.arange(each) for each in lengths])
        self._batch.fill(tokens, positions, np.repeat(np.arange(len(inputs)), lengths), np.ones(len(tokens), bool))
        call.llama_memory_clear(call.llama_get_memory(self._context), False)  # a decoder's architecture has a cache
        with self._room_for(len(tokens)), nullcontext() if self._gpu else NATIVE_PROGRESS:
            if code := call.llama_decode(self._context, self._batch.batch):
                raise RuntimeError(f"llama.cpp failed with {code}: {self._lib.last_errors()}")
        self.layers_computed += 1
        if self._pooling:
            return [self._read(call.llama_get_embeddings_seq(self._context, each), 1) for each in range(len(inputs))]
        return np.split(self._read(call.llama_get_embeddings(self._context), len(tokens)), [*accumulate(lengths[:-1])])

    def _read(self, address: int | None, rows: int) -> np.ndarray:
        if not address:
            raise RuntimeError(f"llama.cpp gave no output: {self._lib.last_errors()}")
        return array_at(address, rows * self._width, np.float32).reshape(rows, -1).copy()


def encoder_spec(headers: Sequence[Header], path: Path) -> ModelSpec:
    """Describe a GGUF encoder as one layer with one tiny head, so that plans neither split it nor size a KV cache.

    Raises ModelError if llama.cpp does not take it, and WorkerError without llama.cpp.
    """
    with closing(GGUFModel(headers, "")) as model:
        held = _whole(model, str(path), has_weights=False)
        check_loadable(library(), held, str(path))
    context = model.settings[f"{model.settings['general.architecture']}.context_length"]
    sizes = {tensor.name: tensor.nbytes for tensor in held.stream.placeholders}
    elements = sum(math.prod(shape) for name, shape in model.shapes.items() if name != EMBEDDING)
    form = Format(
        name=held.kind.lower(),
        own=True,
        layer_bytes=sum(sizes.values()) - sizes[EMBEDDING],
        embedding_bytes=sizes[EMBEDDING],
        head_bytes=0,
        stage_bytes=context * (_PAIR_BYTES * context + _WORKING_WIDTHS * 4 * held.hidden),
    )
    return ModelSpec(
        name=path.stem,
        layers=1,
        hidden=held.hidden,
        heads=1,
        kv_heads=1,
        head_dim=1,
        intermediate=4 * held.hidden,
        vocab=held.vocab,
        tied_embeddings=True,
        dtype="float32",
        context=context,
        extras=uncut_extras(max(elements, 16 * held.hidden), held.hidden, 1, 4 * held.hidden),
        formats=(form,),
        no_pytorch=untranslated(headers[0]),
        graphs=False,
        group_starts=(0, held.layers),
    )


def _whole(model: GGUFModel, where: str, *, has_weights: bool) -> GgufSlice:
    """Return all of an encoder, with its weights or with placeholders. Raises ModelError."""
    family, shape = model.settings["general.architecture"], model.shapes.get(EMBEDDING, ())
    for key in (f"{family}.block_count", f"{family}.context_length"):
        if type(model.settings.get(key)) is not int or model.settings[key] < 1:
            raise ModelError(f"{where}: {key} is {model.settings.get(key)!r:.40}: fetch it again")
    if len(shape) != 2:
        raise ModelError(f"{where} has no matrix {EMBEDDING}: fetch it again")
    settings = without_tokenizer(model.settings, shape[0])
    settings |= {key: value for key, value in model.settings.items() if key == _TOKEN_TYPES}
    tensors = [model.tensor(name, name) for name in model.shapes]
    stream = GGUFStream(settings, tensors) if has_weights else GGUFStream(settings, (), tensors)
    layers = settings[f"{family}.block_count"]
    return GgufSlice(stream, shape[1], shape[0], layers, commonest(model), GraphOutline({}, (), ()))


def _batches(inputs: Sequence[list[int]]) -> Iterator[list[list[int]]]:
    """Pack inputs up to `ROWS` tokens. Attention pays for every pair of rows, also of different inputs."""
    batch: list[list[int]] = []
    for tokens in inputs:
        if batch and sum(map(len, batch)) + len(tokens) > ROWS:
            yield batch
            batch = []
        batch.append(tokens)
    if batch:
        yield batch
