"""ctypes declarations of mtmd, the part of llama.cpp that turns images into embeddings."""

from __future__ import annotations

import ctypes
import functools
from ctypes import POINTER, c_bool, c_char_p, c_int, c_int32, c_size_t, c_uint8, c_uint32, c_void_p
from typing import Any, Final

from mesh.errors import WorkerError
from mesh.worker.backends.ggml import abi, wheels
from mesh.worker.backends.ggml.library import Library, advice, image_library


class MtmdParams(ctypes.Structure):
    """The ctypes layout of the leading fields of `mtmd_context_params`."""

    _fields_ = (
        ("use_gpu", c_bool),
        ("device", c_void_p),
        ("print_timings", c_bool),
        ("n_threads", c_int),
        ("image_marker", c_void_p),
        ("media_marker", c_void_p),
        ("flash_attn_type", c_int),
        ("warmup", c_bool),
        ("image_min_tokens", c_int),
        ("image_max_tokens", c_int),
        ("cb_eval", c_void_p),
        ("padding", c_uint8 * 256),
    )


class InputText(ctypes.Structure):
    """The ctypes layout of `mtmd_input_text`."""

    _fields_ = (("text", c_char_p), ("length", c_size_t), ("add_special", c_bool), ("parse_special", c_bool))


class DecoderPosition(ctypes.Structure):
    """The ctypes layout of `mtmd_decoder_pos`: a row's positions under M-RoPE."""

    _fields_ = tuple((name, c_uint32) for name in "txyz")


#: `mtmd_input_chunk_type` of tokens of text.
TEXT_CHUNK: Final = 0
_FUNCTIONS: Final[dict[str, tuple[Any, tuple[Any, ...]]]] = {
    "mtmd_bitmap_free": (None, (c_void_p,)),
    "mtmd_bitmap_init": (c_void_p, (c_uint32, c_uint32, c_char_p)),
    "mtmd_context_params_default": (MtmdParams, ()),
    "mtmd_decode_use_mrope": (c_bool, (c_void_p,)),
    "mtmd_decode_use_non_causal": (c_bool, (c_void_p, c_void_p)),
    "mtmd_default_marker": (c_char_p, ()),
    "mtmd_encode_chunk": (c_int32, (c_void_p, c_void_p)),
    "mtmd_free": (None, (c_void_p,)),
    "mtmd_get_output_embd": (c_void_p, (c_void_p,)),
    "mtmd_image_tokens_get_decoder_pos": (DecoderPosition, (c_void_p, c_int32, c_size_t)),
    "mtmd_init_from_file": (c_void_p, (c_char_p, c_void_p, MtmdParams)),
    "mtmd_input_chunk_get_n_tokens": (c_size_t, (c_void_p,)),
    "mtmd_input_chunk_get_tokens_image": (c_void_p, (c_void_p,)),
    "mtmd_input_chunk_get_tokens_text": (POINTER(c_int32), (c_void_p, POINTER(c_size_t))),
    "mtmd_input_chunk_get_type": (c_int, (c_void_p,)),
    "mtmd_input_chunks_free": (None, (c_void_p,)),
    "mtmd_input_chunks_get": (c_void_p, (c_void_p, c_size_t)),
    "mtmd_input_chunks_init": (c_void_p, ()),
    "mtmd_input_chunks_size": (c_size_t, (c_void_p,)),
    "mtmd_log_set": (None, (abi.LOG, c_void_p)),
    "mtmd_support_vision": (c_bool, (c_void_p,)),
    "mtmd_tokenize": (c_int32, (c_void_p, c_void_p, POINTER(InputText), POINTER(c_void_p), c_size_t)),
}


@functools.cache
def mtmd() -> Library:
    """Return `image_library` with mtmd's functions declared. Raises WorkerError if it has another release's."""
    lib = image_library()
    other = WorkerError(f"{lib.path} reads images otherwise than llama.cpp {wheels.RELEASE}; {advice()}")
    for name, signature in _FUNCTIONS.items():
        if not hasattr(lib.call, name):
            raise other
        getattr(lib.call, name).restype, getattr(lib.call, name).argtypes = signature
    found = lib.call.mtmd_context_params_default()
    if (found.device, found.n_threads, found.flash_attn_type, found.image_max_tokens) != (None, 4, -1, -1):
        raise other
    lib.call.mtmd_log_set(lib.log, None)
    return lib
