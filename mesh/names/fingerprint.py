"""Tells models of one name apart, also across sites, without hashing all their bytes.

A fingerprint only chooses among jobs. It proves nothing: weights that travel are verified by their root hash.
"""

from __future__ import annotations

import os
from functools import lru_cache
from hashlib import blake2b
from pathlib import Path
from typing import Final, NamedTuple

from mesh.errors import ModelError
from mesh.models.files import PEFT_CONFIG
from mesh.models.gguf_names import is_gguf
from mesh.models.gguf_parts import part_files

#: A fine-tune that changes a tenth of the bytes escapes so many samples about once in a million times.
_SAMPLES: Final = 128
_SAMPLE_BYTES: Final = 4096


class Fingerprint(NamedTuple):
    """Two hashes of a model's files. Both are empty where they are unknown."""

    #: Of their inodes and times: any change shows, but only this site can compare it.
    local: str = ""
    #: Of their sizes and samples of their bytes, so copies at two sites have the same.
    sampled: str = ""

    def matches(self, other: Fingerprint) -> bool:
        """Whether both are known and of the same content, by the stricter hash if both have it."""
        return self == other if self.local and other.local else self.sampled == other.sampled != ""


UNKNOWN: Final = Fingerprint()


def fingerprint(path: Path) -> Fingerprint:
    """The fingerprint of a GGUF file or a checkpoint; `UNKNOWN` for any other or unreadable path. Blocks on disk."""
    try:
        stats = {part: part.stat() for part in _parts(path) if part.is_file()}
        versions = {part: (each.st_size, each.st_ino, each.st_mtime_ns) for part, each in stats.items()}
        samples = b"".join(_sampled(part, *versions[part], stats[part].st_ctime_ns) for part in versions)
        parts = repr(list(versions.values())).encode(), samples
    except OSError, ValueError, ModelError:
        return UNKNOWN
    return Fingerprint(*(blake2b(each, digest_size=8).hexdigest() for each in parts)) if stats else UNKNOWN


def _parts(path: Path) -> list[Path]:
    if is_gguf(path.name):
        return part_files(path)
    tensors, config = sorted(path.glob("*.safetensors")), path / "config.json"
    if not config.is_file():
        config = path / PEFT_CONFIG
    return [config, *tensors] if tensors and config.is_file() else []


@lru_cache(maxsize=1024)
def _sampled(path: Path, size: int, *version: int) -> bytes:
    digest = blake2b(size.to_bytes(8))
    with path.open("rb") as file:
        for index in range(_SAMPLES):
            digest.update(os.pread(file.fileno(), _SAMPLE_BYTES, size * index // _SAMPLES))
    return digest.digest()
