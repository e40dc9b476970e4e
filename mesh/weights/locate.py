"""Finds a model's local files from the name that a user or another site gives. Uses only the disk.

Only users may name a path; other sites may not. If the operator has set a `models` folder, nothing outside it is
opened: not through `..`, not through a symlink, and not from the Hugging Face cache, unless that is the folder.
"""

from __future__ import annotations

import re
from itertools import islice
from pathlib import Path

from mesh.errors import ModelError, ModelMissing
from mesh.models.files import POOLING_FILES, TEMPLATES
from mesh.models.gguf_names import is_gguf
from mesh.models.gguf_parts import model_files
from mesh.models.hub import parse, repository_in, snapshot
from mesh.names.forms import EXAMPLE

#: How a model is named by its content: see `mesh.models.blocks.manifest`.
_ROOT = re.compile(r"root:([0-9a-f]{64})")
#: How many files of a folder are checked for symlinks. A larger folder is not a model (`mesh.weights.scan`).
_MAX_FILES = 10_000


def locate(model: str, models: Path | None) -> str:
    """Resolve the model name that a user gave to a local path or a Hugging Face id.

    If the folder `models` is set, only paths inside it are allowed. Otherwise any existing path is, and a Hugging Face
    id is returned unchanged, since the hub's cache may have it. Raises ModelMissing at once if nothing of that name is
    here, and ModelError if the model links to files outside `models`.
    """
    if models is not None:
        found = _below(model, models)
        if found is None:
            raise ModelMissing(f"no model {model} below this site's folder of models")
        return str(found)
    try:
        if Path(model).expanduser().exists():
            return model
    except (OSError, RuntimeError, ValueError) as error:
        raise ModelMissing(f"no model at {model}: {getattr(error, 'strerror', None) or error}") from error
    if parse(model) is not None and not (is_gguf(model) and model.count("/") == 1):
        return model
    raise ModelMissing(f"no model at {model}: give a folder, a .gguf file or a Hugging Face id, {EXAMPLE}")


def places(path: str) -> list[str]:
    """Resolve a model's path or Hugging Face id to its absolute path on disk. Returns a list of one path, or an empty
    list.

    An id is looked up in the Hugging Face cache.
    """
    if exists(path):
        return [str(Path(path).expanduser().resolve())]
    cached = _snapshot(path, None)
    return [] if cached is None else [str(cached)]


def candidates(model: str, models: Path | None) -> list[str]:
    """The local folders or files that may be the model that another site calls `model`. The caller checks their
    content.

    Another site's path is not opened as such: only its last component below `models`, or a Hugging Face id, is used.
    """
    found: Path | None
    try:
        found = _snapshot(model, None) if models is None else _below(Path(model).name, models) or _below(model, models)
    except ModelError:
        return []
    return [] if found is None else [str(found)]


def shown(model: str) -> str:
    """A model's display name for users and other sites: a path's last component, or the id of a cached hub snapshot."""
    if parse(model) is not None:
        return model
    path = Path(model)
    if path.parent.name == "snapshots" and (repository := repository_in(path.parent.parent)):
        return repository
    return path.name or model


def root_of(model: str) -> bytes | None:
    """Parse the root hash from a name such as `root:3f9a...`; None for any other name."""
    found = _ROOT.fullmatch(model)
    return None if found is None else bytes.fromhex(found[1])


def exists(path: str) -> bool:
    """Whether a path exists."""
    try:
        return Path(path).expanduser().exists()
    except (OSError, RuntimeError, ValueError):
        return False


def _snapshot(model: str, cache: Path | None) -> Path | None:
    try:
        found = snapshot(model, cache)
        # Keep a GGUF symlink's name: its blob's name shows neither the format nor the part number.
        return found and (found.resolve() if found.is_dir() else found.parent.resolve() / found.name)
    except (OSError, RuntimeError, ValueError):
        return None


def _below(model: str, models: Path) -> Path | None:
    """Find a model's folder or file inside the folder `models`; None if it is not there.

    `models` may be laid out like the Hugging Face cache. Raises ModelError if the model links to files outside it.
    """
    try:
        home = models.resolve()
        path = (home / model).resolve()  # an absolute name stays itself
        if not path.is_relative_to(home) or path == home or not path.exists():
            cached = _snapshot(model, home)
            path = home if cached is None else cached
        if not path.is_relative_to(home) or path == home:
            return None
        _check_links(path, home, model)
    except (OSError, RuntimeError, ValueError):
        return None
    return path


def _check_links(path: Path, home: Path, model: str) -> None:
    """Raise ModelError if a file of the model is a link to something outside `home`. Raises OSError."""
    files = [path, *islice(path.iterdir(), _MAX_FILES)] if path.is_dir() else model_files(path)
    files += islice((path / TEMPLATES).glob("*"), _MAX_FILES)
    files += (path / name for name in POOLING_FILES if path.is_dir())
    for file in files:
        if not file.resolve().is_relative_to(home):
            raise ModelError(f"{file.name} of the model {shown(model)} links to something outside this site's models")
