"""LoRA adapters in llama.cpp: a stage loads its own layers of each, and switches between them."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from ctypes import c_float, c_int32, c_size_t, c_void_p
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np

from mesh.errors import ModelError, RequestError, WorkerError
from mesh.models.adapters import PEFT_TENSOR, adapter_config, peft_scale
from mesh.models.gguf_header import read_header
from mesh.models.gguf_parts import gguf_of
from mesh.sampling import AdapterScales
from mesh.worker.backends.ggml.files.checkpoint import is_paired, pairs, tensor_names
from mesh.worker.backends.ggml.files.gguf_stream import GGUFStream
from mesh.worker.backends.ggml.files.numbers import Numbers
from mesh.worker.backends.ggml.files.slices import EMBEDDING, GGUFModel, GgufSlice
from mesh.worker.backends.ggml.files.tensors import Tensor, converted
from mesh.worker.backends.ggml.files.virtual_file import opened
from mesh.worker.backends.ggml.library import ADAPTER_LOADER, Library, advice

_ALPHA: Final = "adapter.lora.alpha"
_FUNCTIONS: Final = {
    ADAPTER_LOADER: (c_void_p, (c_void_p, c_void_p)),
    "llama_set_adapters_lora": (c_int32, (c_void_p, c_void_p, c_size_t, c_void_p)),
}
#: The architectures in whose GGUF files the rows of a matrix are those of the checkpoint, but for `is_paired`.
_PEFT_FAMILIES: Final = frozenset(
    {"llama", "qwen2", "qwen3", "qwen2moe", "qwen3moe", "qwen2vl", "qwen3vl", "gemma", "gemma2", "gemma3", "phi3"}
)


class Adapters:
    """The adapters in the `folders`, for a loaded `llama_model`, with which they are freed.

    Create it before the model's contexts, whose graphs need room for them. Raises ModelError and WorkerError.
    """

    def __init__(self, lib: Library, model: int, held: GgufSlice, folders: Sequence[str]) -> None:
        self._lib = lib
        #: The adapters that the context computes with.
        self.active: AdapterScales = ()
        self.weight_bytes = 0
        for name, (result, arguments) in _FUNCTIONS.items() if folders else ():
            if not hasattr(lib.call, name):
                raise WorkerError(f"{lib.path} loads no LoRA adapters; {advice()}")
            getattr(lib.call, name).restype, getattr(lib.call, name).argtypes = result, arguments
        self._handles = [self._load(model, held, Path(folder)) for folder in folders]

    def activate(self, context: int, scales: AdapterScales) -> None:
        """Make a context compute with these adapters. Raises RequestError for one that is not loaded."""
        if scales == self.active:
            return
        if any(index >= len(self._handles) for index, _ in scales):
            raise RequestError(f"the stage has only {len(self._handles)} adapters")
        own = [(self._handles[index], scale) for index, scale in scales if self._handles[index]]
        handles = (c_void_p * len(own))(*(handle for handle, _ in own))
        factors = (c_float * len(own))(*(scale for _, scale in own))
        self._lib.call.llama_set_adapters_lora(context, ctypes.addressof(handles), len(own), ctypes.addressof(factors))
        self.active = scales

    def _load(self, model: int, held: GgufSlice, folder: Path) -> int:
        """Load the stage's part of an adapter. Returns its handle, or 0 if it adapts nothing in this stage."""
        family, own = held.stream.settings["general.architecture"], {each.name for each in held.stream.tensors}
        with _tensors(folder, held) as (alpha, stored):
            _check(folder, stored, held)
            tensors = [each for each in stored if _adapted(each) in own]
            if not tensors:
                return 0
            settings = {"general.architecture": family, "general.type": "adapter", "adapter.type": "lora"}
            stream = GGUFStream({**settings, _ALPHA: alpha}, tensors)
            with opened(stream.size, stream.read) as file:
                handle: int | None = self._lib.call.llama_adapter_lora_init_from_file_ptr(model, file)
        if not handle:
            raise ModelError(f"llama.cpp does not take the adapter {folder}: {self._lib.last_errors()}")
        self.weight_bytes += sum(each.nbytes for each in tensors)
        return handle


def _adapted(tensor: Tensor) -> str:
    return tensor.name.rpartition(".")[0]


def _check(folder: Path, tensors: Sequence[Tensor], held: GgufSlice) -> None:
    """Raise ModelError for what would end llama.cpp's process, or what no stage would load."""
    shapes = {each.name: each.shape for each in (*held.stream.tensors, *held.stream.placeholders)}
    for tensor in tensors:
        name = _adapted(tensor)
        if name not in shapes or shapes[name][:-2] != tensor.shape[:-2] or len(shapes[name]) < 2:
            raise ModelError(f"the adapter {folder} is for another model: this one has no such matrix as {name:.120}")
        if name == EMBEDDING and held.tied:
            raise ModelError(f"the adapter {folder} changes an embedding that is also the LM head: merge it")


@contextmanager
def _tensors(folder: Path, held: GgufSlice) -> Iterator[tuple[float, list[Tensor]]]:
    """Yield an adapter's alpha, and its matrices under llama.cpp's names."""
    settings = held.stream.settings
    if (file := gguf_of(folder)) is None:
        with closing(Numbers(folder, {})) as numbers:
            yield peft_scale(adapter_config(folder) or {}, folder), list(_converted(folder, numbers, settings))
        return
    with closing(GGUFModel([read_header(file)], "")) as files:
        if (family := files.settings.get("general.architecture")) != settings["general.architecture"]:
            raise ModelError(f"the adapter {folder} is for the architecture {family!s:.40}")
        names = (name for name in files.shapes if not name.endswith("_norm.weight"))  # llama.cpp skips those too
        alpha = files.settings.get(_ALPHA, 0.0)
        yield alpha if isinstance(alpha, float) else 0.0, [files.tensor(name, name) for name in names]


def _converted(folder: Path, numbers: Numbers, settings: Mapping[str, Any]) -> Iterator[Tensor]:
    """Yield the matrices of one of peft's adapters as llama.cpp's convert_lora_to_gguf.py writes them."""
    family = settings["general.architecture"]
    if family not in _PEFT_FAMILIES:
        raise ModelError(f"for a {family} model, convert the adapter {folder} with llama.cpp's convert_lora_to_gguf.py")
    table = tensor_names(family, settings[f"{family}.block_count"])
    for stored, shape in numbers.shapes.items():
        found = PEFT_TENSOR.fullmatch(stored)
        name = found and table.get_name(found[1].replace("language_model.", ""))
        if not found or not name or len(shape) != 2:
            raise ModelError(f"the adapter {folder} is for another model: this one has no such matrix as {stored:.120}")
        numbers.check(stored)
        rows: Callable[[int, int], np.ndarray] = partial(numbers.rows, stored)
        if found[2] == "B" and is_paired(family, f"{name}.weight"):
            heads = settings[f"{family}.attention.head_count"]
            head_dim = settings.get(f"{family}.attention.key_length") or settings[f"{family}.embedding_length"] // heads
            if shape[0] % head_dim:
                raise ModelError(f"the adapter {folder} is for another model: {stored:.120} has {shape[0]} rows")
            rows = partial(_slice, rows(0, shape[0])[pairs(0, shape[0], head_dim)])
        yield converted(f"{name}.weight.lora_{found[2].lower()}", shape, "F32", rows)


def _slice(matrix: np.ndarray, first: int, count: int) -> np.ndarray:
    return matrix[first : first + count]
