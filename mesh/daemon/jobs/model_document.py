"""A model's description for another site or for the disk. Pure."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

from msgspec import Meta, Struct

from mesh.daemon.jobs.model import ModelInfo
from mesh.names.entries import ModelFile
from mesh.names.fingerprint import Fingerprint
from mesh.weights.locate import shown
from topology.model import ModelSpec


class InfoDocument(Struct, omit_defaults=True):
    """A `ModelInfo` without its local paths."""

    spec: dict[str, Any]
    eos: list[int]
    content: str
    draft: InfoDocument | None
    named: str
    #: `Fingerprint.sampled`, which every site can compare.
    fingerprint: Annotated[str, Meta(max_length=32)] = ""
    is_withheld: bool = False
    is_gated: bool = False
    #: The `Fingerprint.sampled` of each of `ModelInfo.all_companions`, by its name.
    companions: dict[str, str] = {}


def info_document(info: ModelInfo) -> InfoDocument:
    """Describe a model without its local paths, for a successor or the disk."""
    draft = None if info.draft is None else info_document(info.draft)
    named = shown(info.named) if info.named else ""
    return InfoDocument(
        dict(info.spec.to_dict()),
        sorted(info.eos),
        info.content,
        draft,
        named,
        info.fingerprint.sampled,
        info.is_withheld,
        info.is_gated,
        companions={file.name: file.fingerprint.sampled for file in info.all_companions},
    )


def read_info(document: InfoDocument) -> ModelInfo:
    """The inverse of `info_document`. The result has no local paths: `SiteWeights.adopt` finds those."""
    draft = None if document.draft is None else read_info(document.draft)
    spec, eos = ModelSpec.from_dict(document.spec), frozenset(document.eos)
    fingerprint = Fingerprint(sampled=document.fingerprint)
    return ModelInfo(
        spec,
        Path(),
        eos,
        content=document.content,
        draft=draft,
        named=document.named,
        fingerprint=fingerprint,
        is_withheld=document.is_withheld,
        is_gated=document.is_gated,
        companions=tuple(ModelFile(name, Fingerprint(sampled=text)) for name, text in document.companions.items()),
    )
