"""Writes any architecture of the installed libllama as a tiny GGUF file with random weights.

llama.cpp itself supplies the names and shapes of the tensors: it builds a model from settings alone, and calls back for
the values of each tensor (`llama_model_init_from_user`). All optional tensors are included.
"""

from __future__ import annotations

import ctypes
import zlib
from collections.abc import Callable, Mapping
from ctypes import c_bool, c_char_p, c_int32, c_void_p
from pathlib import Path
from typing import Any, Final

import numpy as np

from benchmarks.families.gguf_settings import LAYERS, LEFT_OUT, VOCAB, prefixed, settings_of
from mesh.errors import ModelError
from mesh.worker.backends.ggml.abi import GgmlTensor, LlamaBatch, set_present
from mesh.worker.backends.ggml.files.gguf_stream import GGUFStream
from mesh.worker.backends.ggml.files.tensors import Tensor
from mesh.worker.backends.ggml.library import library

__all__ = ["LAYERS", "VOCAB", "random_values", "save", "write"]

_FILL = ctypes.CFUNCTYPE(None, c_void_p, c_void_p)


class _Wish(ctypes.Structure):
    """`gguf_init_params`."""

    _fields_ = (("no_alloc", c_bool), ("context", c_void_p))


#: Functions that only this module calls, as in `mesh.worker.backends.ggml.abi`.
_FUNCTIONS: Final[dict[str, tuple[Any, tuple[Any, ...]]]] = {
    "gguf_free": (None, (c_void_p,)),
    "gguf_init_from_file": (c_void_p, (c_char_p, _Wish)),
    "llama_batch_get_one": (LlamaBatch, (c_void_p, c_int32)),
    "llama_get_logits_ith": (ctypes.POINTER(ctypes.c_float), (c_void_p, c_int32)),
    "llama_model_get_vocab": (c_void_p, (c_void_p,)),
    "llama_vocab_n_tokens": (c_int32, (c_void_p,)),
}


def write(
    architecture: str,
    path: Path,
    prompt: list[int],
    count: int,
    changes: Mapping[str, Any] | None = None,
    *,
    adjust: Callable[[dict[str, np.ndarray]], None] = lambda tensors: None,
) -> tuple[list[int], np.ndarray]:
    """Write the file, with `changes` to its settings. `adjust` may change the random tensors, by name, in place.

    Returns llama.cpp's own greedy tokens after the prompt, and the logits after the prompt. Raises
    ModelError if the architecture needs settings that this module lacks.
    """
    lib = library()
    for name, (gives, move) in _FUNCTIONS.items():
        function = getattr(lib.call, name)
        function.restype, function.argtypes = gives, move
    changed = settings_of(architecture) | prefixed(architecture, changes or {})
    settings = {key: value for key, value in changed.items() if value is not None}
    # llama.cpp makes float32 tensors, unless the header names another type.
    routes = (f"blk.{layer}.ffn_gate_tid2eid.weight" for layer in range(LAYERS))
    save(path, settings, dict.fromkeys(routes, np.zeros(1, np.int32)))
    tensors: dict[str, np.ndarray] = {}  # some are asked for twice

    def fill(tensor: int, _: object) -> None:
        found = GgmlTensor.from_address(tensor)
        name, lengths = found.name.decode(), list(found.lengths)
        while len(lengths) > 1 and lengths[-1] == 1:
            del lengths[-1]
        if LEFT_OUT.get(architecture) not in name.split("."):
            tensors[name] = random_values(name, tuple(reversed(lengths)))

    header = lib.call.gguf_init_from_file(str(path).encode(), _Wish(no_alloc=True))
    params = lib.call.llama_model_default_params()
    nothing = c_void_p(None)
    params.devices, params.n_gpu_layers, params.use_extra_bufts = ctypes.addressof(nothing), 0, False
    set_present(params, load_mtp=True)
    callback = _FILL(fill)
    make = lib.call.llama_model_init_from_user
    make.restype, make.argtypes = c_void_p, (c_void_p, _FILL, c_void_p, type(params))
    model = make(header, callback, None, params)
    lib.call.gguf_free(header)
    if not model:
        raise ModelError(lib.last_errors())
    lib.call.llama_model_free(model)
    adjust(tensors)
    save(path, settings, tensors)
    load = lib.call.llama_model_load_from_file
    load.restype, load.argtypes = c_void_p, (c_char_p, type(params))
    if not (model := load(str(path).encode(), params)):
        raise ModelError(lib.last_errors())
    return _generate(lib.call, model, prompt, count)


def _generate(call: Any, model: int, prompt: list[int], count: int) -> tuple[list[int], np.ndarray]:
    params = call.llama_context_default_params()
    params.n_ctx, params.n_threads, params.n_threads_batch, params.flash_attn_type = 64, 1, 1, 1
    context = call.llama_init_from_model(model, params)
    if not context:
        raise ModelError(library().last_errors())
    vocab = call.llama_vocab_n_tokens(call.llama_model_get_vocab(model))
    found: list[int] = []
    after = np.empty(0)
    given = np.array(prompt, np.int32)
    while len(found) < count:
        if call.llama_decode(context, call.llama_batch_get_one(given.ctypes.data, len(given))):
            raise ModelError("llama.cpp does not compute it")
        logits = np.ctypeslib.as_array(call.llama_get_logits_ith(context, -1), (vocab,)).copy()
        after = after if found else logits
        found.append(int(logits.argmax()))
        given = np.array(found[-1:], np.int32)
    call.llama_free(context)
    call.llama_model_free(model)
    return found, after


def random_values(name: str, shape: tuple[int, ...]) -> np.ndarray:
    """Random values for a tensor, scaled so that attention and every part of a layer affect the tokens."""
    values = np.random.default_rng(zlib.crc32(name.encode())).standard_normal(shape, np.float32)
    if "tid2eid" in name:  # the experts of each token
        return (np.arange(values.size, dtype=np.int32) % 3).reshape(shape)
    if name.endswith("ssm_a"):  # the rate at which a state decays
        return -np.abs(values)
    if name.endswith("scale"):
        return np.ones(shape, np.float32)
    if "norm" in name and name.endswith("weight"):
        return 1 + values / 5
    return values / 2 if any(part in name for part in ("attn_q", "attn_k")) else values / 5


def _held(name: str, values: np.ndarray) -> Tensor:
    raw = values.tobytes()

    def read(offset: int, into: memoryview) -> None:
        into[:] = raw[offset : offset + len(into)]

    return Tensor(name, values.shape, "I32" if values.dtype == np.int32 else "F32", read)


def save(path: Path, settings: Mapping[str, Any], tensors: Mapping[str, np.ndarray]) -> None:
    """Write a GGUF file of float32 and int32 tensors."""
    stream = GGUFStream(settings, [_held(name, values) for name, values in tensors.items()])
    whole = bytearray(stream.size)
    stream.read(0, memoryview(whole))
    path.write_bytes(whole)
