"""Keeps snapshots of a model's tokenizer files, taken when a job begins.

A model's folder may change during a job. The weights are read once, but the tokenizer is read again whenever a helper
process starts. So the owner uses copies of these few files, named by their hash.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import tempfile
from pathlib import Path

from mesh.errors import ModelError
from mesh.models.files import FROM_GGUF, MAX_SMALL_BYTES, POOLING_FILES, SMALL_NAMES, SMALL_SUFFIXES, TEMPLATES
from mesh.models.gguf_names import GGUF_GLOB
from mesh.names.forms import last_part
from topology.units import format_bytes

_READ_BYTES = 1 << 20
#: How many copies survive a restart of the daemon. Each takes a few megabytes.
KEPT = 32
#: The limits on one model's small files. The largest published model has 57 MiB of them.
MAX_FILES, MAX_TOTAL_BYTES = 256, 128 << 20


def keep(folder: Path, kept: Path, model: str = "") -> Path:
    """Copy a model's tokenizer and configuration files from `folder` into `kept`, and return the copy's path.

    An existing copy is reused. The copy is named after `model`, because tokenizer errors show the folder's name. Raises
    ModelError.
    """
    called = re.sub(r"[^\w.:@+-]", "_", last_part(model), flags=re.ASCII)[:100].lstrip(".") or folder.name
    try:
        files = {path.relative_to(folder): path for path in _small(folder)}
        total = sum(path.stat().st_size for path in files.values())
        if len(files) > MAX_FILES or total > MAX_TOTAL_BYTES:
            raise ModelError(
                f"{folder} has {len(files)} files of {format_bytes(total)} beside its weights: "
                f"a model has at most {MAX_FILES} of {format_bytes(MAX_TOTAL_BYTES)}"
            )
        if any(folder.glob(GGUF_GLOB)) and not any(folder.glob("*.safetensors")):
            files[Path(FROM_GGUF)] = Path(os.devnull)
        # Errors show the folder's name, so two models with identical files get separate copies.
        digest = hashlib.blake2b(called.encode(), digest_size=16)
        for name, path in sorted(files.items()):
            digest.update(f"{name}\0{path.stat().st_size}\0".encode())
            with path.open("rb") as file:
                while data := file.read(_READ_BYTES):
                    digest.update(data)
        home = kept / digest.hexdigest()
        if home.is_dir():
            os.utime(home)
        else:
            _write(home, called, files)
        return home / called
    except OSError as error:
        raise ModelError(f"the tokenizer's files of {folder} cannot be kept: {error.strerror}") from error


def prune(kept: Path) -> None:
    """Delete the copies of models' tokenizer files, except the `KEPT` most recently used. Call it while no job runs."""
    try:
        found = sorted(kept.iterdir(), key=lambda path: path.stat().st_mtime)
    except OSError:
        return
    for path in found[:-KEPT]:
        shutil.rmtree(path, ignore_errors=True)


def _small(folder: Path) -> list[Path]:
    """List a model's tokenizer and configuration files, including chat templates in subfolders."""
    found = [path for path in folder.iterdir() if path.name in SMALL_NAMES or path.suffix in SMALL_SUFFIXES]
    found += (folder / TEMPLATES).glob("*.jinja")
    found += (folder / name for name in POOLING_FILES)
    return [path for path in found if path.is_file() and path.stat().st_size <= MAX_SMALL_BYTES]


def _write(home: Path, name: str, files: dict[Path, Path]) -> None:
    home.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=home.parent, prefix=".") as scratch:
        part = Path(scratch) / "part"
        for path, source in files.items():
            place = part / name / path
            place.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            shutil.copyfile(source, place)
        try:
            part.replace(home)
        except OSError:
            if not home.is_dir():  # otherwise another thread was quicker, with the same files
                raise
