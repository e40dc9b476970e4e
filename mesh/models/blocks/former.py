"""The manifest under which release 0.2 stored a model. Pure."""

from __future__ import annotations

from dataclasses import replace

from mesh.models.blocks.manifest import Manifest
from mesh.models.files import LATER_FILES
from mesh.models.gguf_names import PROJECTOR, is_projector
from mesh.models.vision.projector import OUTLINES


def former_manifest(manifest: Manifest) -> Manifest | None:
    """The manifest that release 0.2 makes of the same model, without `LATER_FILES` and projector; None if equal.

    `root:` names, and cached weights and jobs that were stored with that release, still ask for its root hash.
    """
    later = (*LATER_FILES, *OUTLINES)
    files = tuple(file for file in manifest.files if file.name not in later and not is_projector(file.name))
    tensors = tuple(tensor for tensor in manifest.tensors if tensor.name != PROJECTOR)
    return replace(manifest, files=files, tensors=tensors) if 0 < len(files) < len(manifest.files) else None
