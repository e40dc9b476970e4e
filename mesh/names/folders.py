"""Finds the GGUF models in a site's folder and in the stores of ollama and LM Studio. Reads none of their bytes."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from mesh.models.files import PEFT_CONFIG, PEFT_WEIGHTS
from mesh.models.gguf_names import HEAD_MARK, first_part, is_accessory, is_gguf, without_gguf
from mesh.models.gguf_parts import part_files
from mesh.names.forms import LATEST, is_path

#: The most entries that are looked at below one folder.
MAX_ENTRIES: Final = 10_000
#: LM Studio keeps PUBLISHER/MODEL/FILE, and the parts of a split model may have a folder of their own.
_DEPTH: Final = 4
_MAX_MANIFEST_BYTES: Final = 1 << 16
_LAYER: Final = "application/vnd.ollama.image."
_OLLAMA_HOST: Final = "registry.ollama.ai"
_PROJECTOR: Final = ".mmproj"
_DIGEST: Final = re.compile(r"sha256:([0-9a-f]{64})")


class FoundModel(NamedTuple):
    """A GGUF model or an adapter on this site's disk: its first file or its folder, and the size of all its files."""

    path: str
    size_bytes: int
    #: Whether its name is not that of a file: it is in ollama's store, or a folder of peft.
    is_blob: bool = False
    #: When it last changed, in seconds since 1970.
    modified_s: int = 0
    #: Its other exact names: its path below the folder, or ollama's name with the owner.
    spellings: tuple[str, ...] = ()


def find_models(models: Path | None, stores: Iterable[str], links: Path) -> dict[str, FoundModel]:
    """List the complete GGUF models below `models` and in `stores`, by name.

    Of several with one name the first gets that name, and the others get their folders before it.
    A store is "ollama", "lmstudio" or a folder. ollama names its files by their hashes, so each gets a symlink with its
    model's name in the folder `links`. What cannot be read is left out.
    """
    files = {} if models is None else {file: str(file.relative_to(models)) for file in _files_below(models)}
    blobs: dict[str, Path] = {}
    for folder in (folder for store in stores for folder in folders_of(store)):
        if os.path.isdir(folder / "manifests"):  # noqa: PTH112 - that of Path raises without permission
            blobs = dict(_ollama_blobs(folder)) | blobs
        else:
            files |= {file: str(file.relative_to(folder)) for file in _files_below(folder)}
    found: dict[str, FoundModel] = {}
    for file, spelling in (files | _linked(blobs, links)).items():
        name = without_gguf(file.name)
        with suppress(OSError):
            is_taken = models is not None and file != models / name and _is_taken(name, file, models)
            if name in found and not file.samefile(found[name].path):
                name = without_gguf(spelling).replace("/", "-")
            if name.isprintable() and not is_path(name) and not is_taken:
                parts = [file / PEFT_WEIGHTS] if file.is_dir() else part_files(file)
                size_bytes = sum(part.stat().st_size for part in parts)
                is_blob, spellings = file.parent == links or file.is_dir(), (spelling,) if "/" in spelling else ()
                found.setdefault(name, FoundModel(str(file), size_bytes, is_blob, int(file.stat().st_mtime), spellings))
    return found


def _is_taken(name: str, file: Path, models: Path) -> bool:
    """Whether `name` is the path of another model below `models`, such as the checkpoint that `file` was made of."""
    folder, namesake = models / name, models / f"{name}.gguf"
    if namesake.exists() and not namesake.samefile(file):
        return True
    return any(folder.glob("*.safetensors")) if file.is_relative_to(folder) else folder.exists()


def folders_of(store: str) -> list[Path]:
    """The folders in which a store may be."""
    own = os.environ.get("OLLAMA_MODELS")
    usual = {
        "ollama": [own] if own else ["~/.ollama/models", "/usr/share/ollama/.ollama/models"],
        "lmstudio": ["~/.lmstudio/models"],
    }
    return [Path(os.path.expanduser(each)).absolute() for each in usual.get(store, [store])]  # noqa: PTH111


def _files_below(top: Path) -> Iterator[Path]:
    """Yield the first file of each GGUF model and each folder of peft, the least deep first. Links are not followed."""
    folders, left = [(top, 1)], MAX_ENTRIES
    for folder, depth in folders:
        with suppress(OSError), os.scandir(folder) as listing:
            entries = {each.name: each for each in islice(listing, left)}
            left -= len(entries)
            if depth > 1 and "config.json" in entries and not any(map(is_gguf, entries)):
                continue
            if depth > 1 and {PEFT_CONFIG, PEFT_WEIGHTS} <= entries.keys() and "config.json" not in entries:
                yield folder
            for name, entry in sorted(entries.items()):
                if name.startswith((".", "models--")) or entry.is_symlink():
                    continue
                if entry.is_dir() and depth < _DEPTH:
                    folders.append((folder / name, depth + 1))
                elif entry.is_file() and _is_model(name):
                    yield folder / name


def _is_model(name: str) -> bool:
    return is_gguf(name) and first_part(name) == name and not is_accessory(name) and not HEAD_MARK.search(name.lower())


def _ollama_blobs(store: Path) -> Iterator[tuple[str, Path]]:
    """Yield the name and the file of each model and projector that has a manifest, which is at HOST/OWNER/MODEL/TAG."""
    for manifest in sorted(islice(store.glob("manifests/*/*/*/*"), MAX_ENTRIES)):
        host, owner, model, tag = manifest.parts[-4:]
        with suppress(OSError, ValueError, LookupError, TypeError, RecursionError):
            with manifest.open("rb") as file:
                layers = json.loads(file.read(_MAX_MANIFEST_BYTES))["layers"]
            # With an adapter there are two, and the weights alone would be another model.
            (weights,) = (each for each in layers if each["mediaType"] in (f"{_LAYER}model", f"{_LAYER}adapter"))
            if digest := _DIGEST.fullmatch(weights["digest"]):
                name = f"{owner}/{model}:{tag}".removeprefix("library/").removesuffix(LATEST)
                name = name if host == _OLLAMA_HOST or "/" not in name else f"{host}/{name}"
                yield name, store / "blobs" / f"sha256-{digest[1]}"
                for layer in layers:
                    if layer["mediaType"] == f"{_LAYER}projector" and (digest := _DIGEST.fullmatch(layer["digest"])):
                        yield f"{name}{_PROJECTOR}", store / "blobs" / f"sha256-{digest[1]}"


def _linked(blobs: dict[str, Path], links: Path) -> dict[Path, str]:
    """Make `links` hold a symlink OWNER-MODEL.gguf to each blob and no other. Returns the models' names by link."""
    names = {links / f"{'-'.join(name.split('/')[-2:])}.gguf": name for name in blobs}
    wanted = {link: blobs[name] for link, name in names.items()}
    for link in links.glob("*.gguf"):
        with suppress(OSError):
            if link.readlink() != wanted.get(link):
                link.unlink()
    for link, blob in wanted.items():
        with suppress(OSError):  # mostly because it is there
            links.mkdir(mode=0o700, exist_ok=True)
            link.symlink_to(blob)
    return {link: name for link, name in names.items() if not name.endswith(_PROJECTOR)}
