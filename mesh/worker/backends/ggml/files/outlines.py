"""Writes the outlines from which mtmd lays out images without any weights: see `mesh.models.vision.projector`.

An outline is the header of a GGUF file, whose tensors read as zeros.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

from gguf import GGMLQuantizationType

from mesh.errors import ModelError
from mesh.models.gguf_header import GgufTensorInfo, Header
from mesh.models.vision.projector import OUTLINES
from mesh.worker.backends.ggml.files.gguf_stream import GGUFStream
from mesh.worker.backends.ggml.files.slices import GGUFModel, without_weights

#: Most of a projector's bytes. mtmd allocates and reads all tensors, and does not look at the shapes of these.
_LAYERS: Final = re.compile(r"\.(blk|deepstack)\.")
_ALIGNMENT: Final = 32


def write_outlines(headers: Sequence[Header], projector: Header, folder: Path) -> None:
    """Write the `OUTLINES` of a model and its projector into `folder`. Raises ModelError, and OSError."""
    with closing(GGUFModel(headers, "")) as model:
        stream = without_weights(model, str(headers[0].path)).stream
    tokenizer = {key: value for key, value in model.settings.items() if key.startswith("tokenizer.ggml.")}
    stream = GGUFStream({**stream.settings, **tokenizer}, (), stream.placeholders)
    stream.read(0, memoryview(head := bytearray(stream.tensors_end)))
    for name, data in zip(OUTLINES, (bytes(head), _shrunk(projector)), strict=True):
        (folder / name).write_bytes(data)


def _shrunk(projector: Header) -> bytes:
    """A projector's header, in which the tensors of its layers have one element. The settings keep their types."""
    if not projector.tensors:
        raise ModelError(f"{projector.path} has no tensors: fetch it again")
    with projector.path.open("rb") as file:
        head = file.read(projector.data)
    head, offset = head[: head.find(_entry(*next(iter(projector.tensors.items()))))], 0
    for name, stored in projector.tensors.items():
        tensor = GgufTensorInfo(stored.path, 0, 4, "F32", (1,)) if _LAYERS.search(name) else stored
        head += _entry(name, tensor) + struct.pack("<Q", offset)
        offset += tensor.nbytes + -tensor.nbytes % _ALIGNMENT
    return head


def _entry(name: str, tensor: GgufTensorInfo) -> bytes:
    """A tensor's row in a header, without its offset."""
    raw, shape = name.encode(), tensor.shape[::-1]
    form = f"<Q{len(raw)}sI{len(shape)}QI"
    return struct.pack(form, len(raw), raw, len(shape), *shape, GGMLQuantizationType[tensor.kind])
