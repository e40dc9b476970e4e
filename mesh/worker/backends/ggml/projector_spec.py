"""Adds a GGUF model's projector to the planner's `ModelSpec`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from mesh.errors import ModelError, RequestError
from mesh.models.gguf_header import Header, read_header
from mesh.models.gguf_parts import projector_of
from mesh.models.vision.projector import OUTLINES, ProjectorVision
from mesh.worker.backends.ggml.files.outlines import write_outlines
from topology.model import ModelSpec

#: The pixels of each side of an image that is larger than any model takes.
_LARGE_SIDE: Final = 5000
#: The working memory of a patch in multiples of the encoder's hidden size, and the patches of a row in most models.
_WORKING_WIDTHS, _PATCHES_PER_ROW = 18, 4


def with_projector(spec: ModelSpec, headers: Sequence[Header], part: Path) -> ModelSpec:
    """Return the spec with the memory of the projector beside the model, if any, and write the `OUTLINES` to `part`.

    A projector that cannot be used does not keep the model from serving text.
    """
    if (file := projector_of(headers[0].path)) is None or spec.only_head:
        return spec
    try:
        write_outlines(headers, projector := read_header(file), part)
        rows = max(end - start for start, end in ProjectorVision(part).tokens(_LARGE_SIDE, _LARGE_SIDE).spans)
    except (ModelError, RequestError) as error:
        for name in OUTLINES:
            (part / name).unlink(missing_ok=True)
        why = str(error).removeprefix("the projector does not take it: ").replace(str(file), file.name)
        return replace(spec, no_vision=why)
    names = ("embedding_length", "image_size", "patch_size")
    width, side, patch = (projector.fields[f"clip.vision.{name}"] for name in names)
    patches = max(rows * _PATCHES_PER_ROW, (side // max(patch, 1)) ** 2)
    elements = file.stat().st_size // spec.element_bytes + patches * _WORKING_WIDTHS * width
    return replace(spec, vision_elements=elements, has_projector=True)
