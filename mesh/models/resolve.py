"""Finds the files for a user's name of a model. Imports neither torch nor transformers."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from mesh.errors import ModelError
from mesh.models.download import OPTIONAL, OnProgress, download, is_edited
from mesh.models.edits import is_readable_settings
from mesh.models.files import MAX_SMALL_BYTES, POOLING_DEFAULTS, POOLING_FILES, weight_files
from mesh.models.gguf_names import is_gguf
from mesh.models.gguf_parts import gguf_of, model_files, part_files
from mesh.models.hub import HubName, gguf_paths, offline, snapshot
from mesh.models.remote.client import HubClient, HubUnavailable
from mesh.models.remote.gating import record_download
from mesh.models.remote.listing import Listing, list_model, listing_of_cached
from mesh.models.remote.outline import Outline, fetch_outline

OnWait = Callable[[str], None]

#: A tokenizer needs all files of one of these sets.
_TOKENIZERS = (
    ("tokenizer.json",), ("tokenizer.model",), ("spiece.model",), ("tiktoken.model",), ("tekken.json",),
    ("vocab.txt",), ("vocab.json", "merges.txt"),
)  # fmt: skip


def _ignore(what: str) -> None:
    pass


def resolve(name: str, on_progress: OnProgress | None = None, on_wait: OnWait = _ignore) -> Path:
    """Resolve `name` to a model folder or .gguf file, downloading a Hugging Face id if the hub is reachable.

    `on_progress(done, total)` receives the download's progress in bytes; for `on_wait`, see `HubClient`. A GGUF folder
    without a config.json resolves to its file. Raises ModelError, within seconds, if there is no such model.
    """
    try:
        path = Path(name).expanduser()
        is_dir, is_file = path.is_dir(), path.is_file()
    except (OSError, RuntimeError, ValueError) as error:  # no permission, a name too long, no such home
        raise ModelError(f"no model at {name}: {getattr(error, 'strerror', None) or error}") from error
    if is_dir:
        return _opened(path)
    if is_file:
        if not is_gguf(path.name):
            raise ModelError(f"{path} is neither a folder nor a .gguf file")
        return path.absolute()
    if (at_hub := HubName.parse(name)) is not None:
        return _download(name, at_hub, on_progress, on_wait)
    raise ModelError(f"no model at {name}: give a folder, a .gguf file or a Hugging Face id")


def _opened(path: Path) -> Path:
    """The path to open for a model folder: its .gguf file if it has one and no config.json, else the folder."""
    folder = path.resolve()
    return folder if (folder / "config.json").is_file() else gguf_of(folder) or folder


def resolve_outline(
    name: str, folder: Path, on_progress: OnProgress | None = None, on_wait: OnWait = _ignore
) -> Path | Outline:
    """Like `resolve`, but downloads no weights. Raises ModelError.

    If weights are missing, fetches the model's outline into `folder` and returns that.
    """
    at_hub = HubName.parse(name)
    if at_hub is None or os.path.lexists(name) or not lacking(name):
        return resolve(name, on_progress, on_wait)
    with _explained(name):
        return fetch_outline(
            at_hub, folder, lambda done: None if on_progress is None else on_progress(done, 0), on_wait
        )


def pull_model(name: str, on_progress: OnProgress | None = None, on_wait: OnWait = _ignore) -> Path:
    """Like `resolve` for a Hugging Face id, but also hashes the cached files, and fetches the damaged ones again.

    A cached model stays at its commit. Raises ModelError, also for a damaged file that the hub does not send.
    """
    at_hub = HubName.parse(name)
    assert at_hub is not None
    found = _pull(name, at_hub, on_progress, on_wait)
    record_download(at_hub.repository)
    return found


def _pull(name: str, at_hub: HubName, on_progress: OnProgress | None, on_wait: OnWait) -> Path:
    if lacking(name):
        return _download(name, at_hub, on_progress, on_wait, verify=True)
    found = _cached(name)
    try:
        cached = listing_of_cached(weight_files(found) if found.is_dir() else part_files(found))
        if cached is None:
            return _download(name, at_hub, on_progress, on_wait)
        pinned = HubName(
            at_hub.repository, revision=cached.commit, file=cached.weights[0].path if cached.is_gguf else ""
        )
        try:
            client = HubClient(at_hub.repository, on_wait)
            listing = _listing_to_cache(client, pinned)
            if listing.commit != cached.commit:
                raise ModelError(f"{client.endpoint} no longer has its commit")
        except ModelError as error:
            _check_cached(found, error)
        else:
            download(client, listing, listing.commit, on_progress, verify=True)
    except OSError as error:
        raise ModelError(f"{found} cannot be read: {error.strerror}") from error
    return found


def _check_cached(found: Path, why: ModelError) -> None:
    """Verify a cached model without the hub, as a blob is named after its hash. Raises ModelError, OSError."""
    for path in sorted(found.rglob("*")) if found.is_dir() else model_files(found):
        if path.is_file() and path.is_symlink() and is_edited(path) and not is_readable_settings(path):
            raise ModelError(f"{path} is damaged, and cannot be fetched again: {why}")
    if found.is_dir() and not offline() and not _has_tokenizer(found):
        raise why


def _download(
    name: str, at_hub: HubName, on_progress: OnProgress | None, on_wait: OnWait, *, verify: bool = False
) -> Path:
    if lacking(name):
        with _explained(name):
            client = HubClient(at_hub.repository, on_wait)
            listing = _listing_to_cache(client, at_hub)
            folder = download(client, listing, at_hub.revision, on_progress, verify=verify).resolve()
        record_download(at_hub.repository)
        return folder / listing.weights[0].path if listing.is_gguf else folder
    found = _cached(name)
    if may_lack_small_files(name):
        try:
            client = HubClient(at_hub.repository, on_wait)
            listing = _listing_to_cache(client, at_hub._replace(revision=found.name))
            present = tuple(file for file in listing.weights if (found / file.path).is_file())
            if listing.commit == found.name and present:
                download(client, listing._replace(weights=present), listing.commit, on_progress)
        except ModelError:
            if not _has_tokenizer(found):  # otherwise it is served as it is, as it would be offline
                raise
    return found


def _listing_to_cache(client: HubClient, name: HubName) -> Listing:
    """List a model's files. A renamed repository keeps the requested name, under which the cache is searched."""
    listing = list_model(client, name)
    is_renamed = listing.repository.lower() != name.repository.lower()
    return listing._replace(repository=name.repository) if is_renamed else listing


@contextmanager
def _explained(name: str) -> Iterator[None]:
    """Extend a "hub unavailable" error's message with which of the model's files the local Hugging Face cache lacks."""
    try:
        yield
    except HubUnavailable as error:
        if offline():
            why = "is not in the local cache, and HF_HUB_OFFLINE forbids to fetch it"
        else:
            why = f"is neither a path nor in the local cache, and {error}"
        raise HubUnavailable(f"model {name} {why}{lacking(name)}") from None


def _cached(name: str) -> Path:
    """The path to open for a model in the Hugging Face cache. Raises ModelError if the name is ambiguous."""
    found, at_hub = snapshot(name), HubName.parse(name)
    assert found is not None and at_hub is not None
    if found.is_dir() and not _is_checkpoint(found):
        return found.resolve() / at_hub.choose_gguf(gguf_paths(found))[0]
    return found.resolve() if found.is_dir() else found.parent.resolve() / found.name


def _is_checkpoint(folder: Path) -> bool:
    return (folder / "config.json").is_file() and (any(folder.glob("*.safetensors")) or not gguf_paths(folder))


def lacking(name: str) -> str:
    """Describe which of a model's weights the Hugging Face cache lacks, as a suffix for an error; "" if none.

    As in transformers, only the needed files count, not the whole repository.
    """
    try:
        found = snapshot(name)
        if found is None:
            return " (nothing of it is there)"
        if found.is_dir() and _is_checkpoint(found):
            weight_files(found)
            return ""
        try:
            first = _cached(name)
        except ModelError:
            return ""  # several models are cached, and the user must name one
        return next((f" ({part.name} is missing)" for part in part_files(first) if not part.is_file()), "")
    except (ModelError, OSError) as error:
        return f" ({error})"


def may_lack_small_files(name: str) -> bool:
    """Whether a model in the Hugging Face cache may lack tokenizer or configuration files, so that the hub should be
    asked.
    """
    try:
        found = None if offline() else snapshot(name)
        if found is None or not found.is_dir() or not _is_checkpoint(found):
            return False
        absent = found.parents[1] / ".no_exist" / found.name
        unknown = {file for file in OPTIONAL if not (found / file).is_file() and not (absent / file).exists()}
        if not (found / POOLING_FILES[0]).is_file():  # not a model of sentence-transformers
            unknown.discard(POOLING_DEFAULTS)
        if unknown == {"chat_template.jinja"} and (found / "tokenizer_config.json").is_file():
            with (found / "tokenizer_config.json").open("rb") as settings:
                unknown = set() if b'"chat_template"' in settings.read(MAX_SMALL_BYTES) else unknown
        return bool(unknown) or not _has_tokenizer(found)
    except OSError:
        return False


def _has_tokenizer(folder: Path) -> bool:
    return any(all((folder / name).is_file() for name in names) for names in _TOKENIZERS)
