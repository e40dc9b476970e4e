"""Lists and removes the models in the Hugging Face hub's local cache, whose layout `mesh.models.hub` describes."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from mesh.errors import ModelError
from mesh.models.converted import is_converted
from mesh.models.download import is_edited
from mesh.models.edits import is_settings, set_aside
from mesh.models.families import check_served
from mesh.models.files import read_config
from mesh.models.gguf_names import GGUF_GLOB, HEAD_MARK, first_part, is_accessory, quantisation_of
from mesh.models.gguf_parts import parts_and_head
from mesh.models.head_files import is_head_checkpoint, is_head_file
from mesh.models.hub import gguf_paths, repository_folders, repository_in
from mesh.models.hub_blobs import blobs_of, release_shared
from mesh.models.remote.gating import is_downloaded
from mesh.names.forms import repository_of

#: The maximum numbers of repositories, and of files in each, that are scanned.
MAX_REPOSITORIES, MAX_FILES = 1000, 10_000
#: The `-00001-of-00005` suffix of a split safetensors or GGUF file. Some checkpoints write the total with six digits.
_PART: Final = re.compile(r"-\d{5}-of-(\d{5,6})$")


class HubCacheModel(NamedTuple):
    """A model whose weights are all in the Hugging Face cache: its hub name, size and weight files."""

    name: str
    size_bytes: int
    files: tuple[Path, ...]
    #: Whether it is safetensors that run without PyTorch.
    is_converted: bool = False


def cached_models(cache: Path) -> list[HubCacheModel]:
    """List the language models in a Hugging Face cache, by name. Unreadable repositories are skipped."""
    found: list[HubCacheModel] = []
    for repository, home in sorted(repositories(cache).items()):
        try:
            # A file's name that is not UTF-8 has surrogates, which no message can carry.
            named = (model for model in _models(repository, home) if model.name.isprintable())
            found += [model for model in named if not _is_draft_head(model.files[0])]
        except OSError, ValueError:
            continue
    return found


def repositories(cache: Path) -> dict[str, Path]:
    """Return `OWNER/NAME` -> folder, for each model repository in a Hugging Face cache."""
    try:
        homes = list(islice(cache.glob("models--*--*"), MAX_REPOSITORIES))
    except OSError:
        return {}
    named = {repository_in(home): home for home in homes}
    return {name: home for name, home in named.items() if repository_of(name) == name}


def downloaded(cache: Path) -> dict[str, Path]:
    """Those `repositories` that Isthmus has downloaded."""
    return {name: home for name, home in repositories(cache).items() if is_downloaded(home)}


def gguf_names(cache: Path, repository: str) -> list[str]:
    """The hub names `OWNER/NAME/FILE.gguf` of a repository's cached files, in all revisions. Raises OSError."""
    snapshots = (folder for home in repository_folders(repository, cache) for folder in home.glob("snapshots/*"))
    return [f"{repository}/{path}" for folder in snapshots for path in gguf_paths(folder)]


def remove(cache: Path, name: str) -> int | None:
    """Delete a repository, or the GGUF files that a hub name selects in it. Edited settings are set aside.

    Returns the bytes freed, or None if nothing of that name is there. Raises OSError.
    """
    repository = repository_of(name)
    home = next((home for each, home in repositories(cache).items() if each.casefold() == repository.casefold()), None)
    if home is None:
        return None
    before = _size(home)
    if name == repository:
        for file in list((home / "snapshots").rglob("*")):
            if file.is_file() and is_settings(file) and is_edited(file):
                set_aside(file, home, str(file.relative_to(home / "snapshots")))
        shared_bytes = release_shared(home, home.glob("blobs/*"))
        shutil.rmtree(home)
        return before + shared_bytes
    meant = [model for model in _models(repository, home) if name.casefold() in _spellings(repository, home, model)]
    if not meant:
        return None
    files = [file for model in meant for file in model.files]
    blobs = blobs_of(home, files)
    for file in files:
        file.unlink()
    blobs -= blobs_of(home, (home / "snapshots").rglob("*"))  # another revision may link to the same blob
    shared_bytes = release_shared(home, blobs)
    for blob in blobs:
        blob.unlink(missing_ok=True)
    return before - _size(home) + shared_bytes


def _models(repository: str, home: Path) -> Iterator[HubCacheModel]:
    for revision, folder in _snapshots(home):
        tensors = sorted(islice(folder.glob("model*.safetensors"), MAX_FILES))
        if _complete(tensors) and (folder / "config.json").is_file() and _decodes_text(folder):
            yield _model(repository + revision, tensors)._replace(is_converted=_is_converted(folder))
        groups: dict[str, list[Path]] = {}
        for file in sorted(islice(folder.rglob(GGUF_GLOB), MAX_FILES)):
            if not is_accessory(path := file.relative_to(folder).as_posix()):
                groups.setdefault(first_part(path), []).append(file)
        tags = [quantisation_of(path).upper() for path in groups]
        for tag, files in zip(tags, groups.values(), strict=True):
            if _complete(files):
                which = f":{tag}" if tag and tags.count(tag) == 1 else f"/{files[0].relative_to(folder)}"
                yield _model(repository + which + revision, files)


def _snapshots(home: Path) -> list[tuple[str, Path]]:
    """Return (`@REVISION` suffix, folder) for the main branch's snapshot, or for all snapshots if main is not
    cached.
    """
    refs = home / "refs"
    commits = {str(ref.relative_to(refs)): ref.read_text().strip() for ref in refs.rglob("*") if ref.is_file()}
    folders = {folder.name: folder for folder in (home / "snapshots").iterdir()}
    if commits.get("main") in folders:
        return [("", folders[commits["main"]])]
    names = {commit: ref for ref, commit in commits.items()}
    return [(f"@{names.get(commit, commit)}", folder) for commit, folder in sorted(folders.items())]


def _spellings(repository: str, home: Path, model: HubCacheModel) -> set[str]:
    below = "/".join(model.files[0].relative_to(home / "snapshots").parts[1:])
    return {model.name.casefold(), f"{repository}/{below}".casefold()}


def _complete(files: list[Path]) -> bool:
    if not files or not all(file.is_file() for file in files):
        return False
    part = _PART.search(files[0].stem)
    return part is None or len(files) >= int(part[1])


def _model(name: str, files: list[Path]) -> HubCacheModel:
    return HubCacheModel(name, sum(file.stat().st_size for file in files), tuple(files))


_is_converted = lru_cache(maxsize=MAX_REPOSITORIES)(is_converted)


@lru_cache(maxsize=MAX_REPOSITORIES)
def _decodes_text(folder: Path) -> bool:
    """Whether a snapshot contains a model that Isthmus can serve. Cached, because a snapshot's files never change."""
    try:
        check_served(read_config(folder), folder)
    except ModelError:
        return False
    return True


@lru_cache(maxsize=MAX_REPOSITORIES)
def _is_draft_head(file: Path) -> bool:
    """Whether the first weight file of a snapshot's model holds only a draft head. Cached like `_decodes_text`."""
    try:
        if file.suffix == ".safetensors":
            return is_head_checkpoint(read_config(file.parent))
        # Headers are slow to read, and some whole models are named like heads.
        return bool(HEAD_MARK.search(file.name.lower())) and is_head_file(*parts_and_head(file))
    except ModelError:
        return True


def _size(home: Path) -> int:
    return sum(file.stat().st_size for file in home.rglob("*") if file.is_file() and not file.is_symlink())
