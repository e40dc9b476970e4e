"""Keeps what a user has changed in the Hugging Face cache from being overwritten or deleted.

A changed file of settings that can still be read is an edit, and stays in use. Any other change may be damage or an
edit, so the file is set aside before the hub's replaces it.
"""

from __future__ import annotations

import json
import logging
import shutil
from itertools import count
from pathlib import Path
from typing import Final

from mesh.models.files import MAX_SMALL_BYTES
from mesh.models.gguf_names import is_gguf

logger = logging.getLogger(__name__)

#: The folder of the cache that has the files which were set aside, by repository and commit.
FOLDER: Final = ".edited"
_CHUNK_BYTES: Final = 1 << 20


def is_settings(path: Path) -> bool:
    """Whether a file of a snapshot is small and holds no weights. Raises OSError."""
    return not is_gguf(path.name) and path.suffix != ".safetensors" and path.stat().st_size <= MAX_SMALL_BYTES


def is_readable_settings(path: Path) -> bool:
    """Whether a file of a snapshot is text, and JSON if it is named so. Raises OSError."""
    if not path.is_file() or not is_settings(path):
        return False
    try:
        text = path.read_bytes().decode("utf-8-sig")
        if path.suffix == ".json":
            json.loads(text)
    except ValueError, RecursionError:
        return False
    return bool(text.strip()) and "\0" not in text


def is_part_of(path: Path, whole: Path) -> bool:
    """Whether a file has only the first bytes of another, or all of them. Raises OSError."""
    with path.open("rb") as part, whole.open("rb") as other:
        while data := part.read(_CHUNK_BYTES):
            if other.read(len(data)) != data:
                return False
    return True


def set_aside(content: Path, home: Path, name: str) -> None:
    """Keep the file `content` of the repository's folder `home` below `FOLDER`, as `name`. Raises OSError."""
    first = home.parent / FOLDER / home.name / name
    kept = next(path for number in count() if not (path := Path(f"{first}.{number}") if number else first).exists())
    kept.parent.mkdir(parents=True, exist_ok=True)
    try:
        kept.hardlink_to(content.resolve())
    except OSError:  # some file systems have no hard links
        shutil.copyfile(content, kept)
    logger.warning("%s differed from the hub's file, and is kept as %s", first.name, kept)
