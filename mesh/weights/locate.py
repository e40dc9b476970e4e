"""Finds a model's local files from the name that a user or another site gives. Uses only the disk.

Only users may name a path; other sites may not. If the operator has set a `models` folder, nothing outside it is
opened: not through `..`, not through a symlink, and not from the Hugging Face cache, unless that is the folder.
"""

from __future__ import annotations

from itertools import islice
from pathlib import Path

from mesh.errors import ModelError, ModelMissing
from mesh.models.files import POOLING_FILES, TEMPLATES
from mesh.models.gguf_parts import model_files
from mesh.models.hub import snapshot
from mesh.names.forms import EXAMPLE
from mesh.names.reference import ModelRef

#: How many files of a folder are checked for symlinks. A larger folder is not a model (`mesh.weights.scan`).
_MAX_FILES = 10_000


def locate(ref: ModelRef, models: Path | None) -> str:
    """Find the local path or the Hugging Face id of a resolved model.

    If the folder `models` is set, only paths inside it are allowed. Otherwise any existing path is, and a Hugging Face
    id is returned unchanged, since the hub's cache may have it. Raises ModelMissing at once if nothing of that name is
    here, and ModelError if the model links to files outside `models`.
    """
    model = ref.name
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
    if ref.may_be_at_hub:
        return model
    raise ModelMissing(f"no model at {model}: give a folder, a .gguf file or a Hugging Face id, {EXAMPLE}")


def places(path: str) -> list[str]:
    """Resolve a model's path or Hugging Face id to its absolute path on disk. Returns a list of one path, or an empty
    list.

    An id is looked up in the Hugging Face cache.
    """
    if exists(path):
        return [str(Path(path).expanduser().resolve())]
    cached = in_hub_cache(path)
    return [] if cached is None else [str(cached)]


def candidates(model: str, models: Path | None) -> list[str]:
    """The local folders or files that may be the model that another site calls `model`. The caller checks their
    content.

    Another site's path is not opened as such: only its last component below `models`, or a Hugging Face id, is used.
    """
    found: Path | None
    try:
        found = in_hub_cache(model) if models is None else _below(Path(model).name, models) or _below(model, models)
    except ModelError:
        return []
    return [] if found is None else [str(found)]


def shown(model: str) -> str:
    """The `ModelRef.shown` of a resolved model."""
    return ModelRef.resolved(model).shown


def root_of(model: str) -> bytes | None:
    """The `ModelRef.root` of a resolved model."""
    return ModelRef.resolved(model).root


def exists(path: str) -> bool:
    """Whether a path exists."""
    try:
        return Path(path).expanduser().exists()
    except OSError, RuntimeError, ValueError:
        return False


def in_hub_cache(model: str, cache: Path | None = None) -> Path | None:
    """The folder or first file of a hub name in the Hugging Face cache, or in another `cache`; None if absent."""
    try:
        found = snapshot(model, cache)
        # Keep a GGUF symlink's name: its blob's name shows neither the format nor the part number.
        return found and (found.resolve() if found.is_dir() else found.parent.resolve() / found.name)
    except OSError, RuntimeError, ValueError:
        return None


def _below(model: str, models: Path) -> Path | None:
    """Find a model's folder or file inside the folder `models`; None if it is not there.

    `models` may be laid out like the Hugging Face cache. Raises ModelError if the model links to files outside it.
    """
    try:
        home = models.resolve()
        path = (home / model).resolve()  # an absolute name stays itself
        if not path.is_relative_to(home) or path == home or not path.exists():
            cached = in_hub_cache(model, home)
            path = home if cached is None else cached
        if not path.is_relative_to(home) or path == home:
            return None
        _check_links(path, home, model)
    except OSError, RuntimeError, ValueError:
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
