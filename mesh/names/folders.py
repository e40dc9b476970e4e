"""Finds the GGUF models in a site's folder and in the stores of ollama and LM Studio, and ollama's Modelfiles."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from hashlib import blake2b
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple

from mesh.errors import ModelError
from mesh.models.files import PEFT_CONFIG, PEFT_WEIGHTS
from mesh.models.gguf_names import HEAD_MARK, first_part, is_accessory, is_gguf, without_gguf
from mesh.models.gguf_parts import part_files
from mesh.names.forms import LATEST, is_path, ollama_listed_name
from mesh.protocol.modelfile import MAX_MODELFILE_BYTES, Modelfile

#: The most entries that are looked at below one folder.
MAX_ENTRIES: Final = 10_000
#: LM Studio keeps PUBLISHER/MODEL/FILE, and the parts of a split model may have a folder of their own.
_DEPTH: Final = 4
_MAX_MANIFEST_BYTES: Final = 1 << 16
_LAYER: Final = "application/vnd.ollama.image."
_OLLAMA_HOST: Final = "registry.ollama.ai"
#: The layers of a manifest that hold a Modelfile's instructions. "prompt" is a former name of "template".
_INSTRUCTIONS: Final = ("system", "messages", "params", "template", "prompt")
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
    #: Its manifest in ollama's store, and a hash of its Modelfile, which is empty if that has no instructions.
    manifest: str = ""
    modelfile_version: bytes = b""
    #: The name of ollama's blob, which is a hash of its content. Empty unless that is all of the model's weights.
    sole_blob: str = ""


class _Blob(NamedTuple):
    """A file of ollama's store, with the fields of `FoundModel` that its manifest gives."""

    path: Path
    manifest: str = ""
    modelfile_version: bytes = b""


def find_models(models: Path | None, stores: Iterable[str], links: Path) -> dict[str, FoundModel]:
    """List the complete GGUF models below `models` and in `stores`, by name.

    Of several with one name the first gets that name, and the others get their folders before it.
    A store is "ollama", "lmstudio" or a folder. ollama names its files by their hashes, so each gets a symlink with its
    model's name in the folder `links`. What cannot be read is left out.
    """
    files = {} if models is None else {file: str(file.relative_to(models)) for file in _files_below(models)}
    blobs: dict[str, _Blob] = {}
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
                model = FoundModel(str(file), size_bytes, is_blob, int(file.stat().st_mtime), spellings)
                if file.parent == links:
                    blob = blobs[spelling]
                    model = model._replace(manifest=blob.manifest, modelfile_version=blob.modelfile_version)
                    if spelling + _PROJECTOR not in blobs:
                        model = model._replace(sole_blob=blob.path.name)
                found.setdefault(name, model)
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
    ollama = [own] if own else ["~/.ollama/models", "/usr/share/ollama/.ollama/models"]
    folders = ollama if store == "ollama" else _lmstudio_folders() if store == "lmstudio" else [store]
    return list(dict.fromkeys(map(_expanded, folders)))


def unreadable_stores(stores: Iterable[str]) -> Iterator[str]:
    """Yield a line for each store that has no folder, and for each folder of a store that cannot be read."""
    for store in stores:
        folders, absent = folders_of(store), 0
        for folder in folders:
            try:
                os.scandir(folder).close()
            except FileNotFoundError, NotADirectoryError:
                absent += 1
            except OSError as error:
                yield f"{folder} cannot be read ({error.strerror})"
        if absent == len(folders):
            yield f"there is no folder {' or '.join(map(str, folders))}"


def _expanded(path: str) -> Path:
    return Path(os.path.expanduser(path)).absolute()  # noqa: PTH111 - that of Path raises for an unknown user


def _lmstudio_folders() -> list[str]:
    """LM Studio's folders of models. A file points to its home, whose settings may name another folder."""
    homes = ["~/.lmstudio", "~/.cache/lm-studio"]
    with suppress(OSError, ValueError):
        if (pointed := _expanded("~/.lmstudio-home-pointer").read_text().strip()).startswith(("/", "~/")):
            homes.insert(0, pointed)
    folders = []
    for home in homes:
        with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
            chosen = json.loads(_expanded(f"{home}/settings.json").read_bytes())["downloadsFolder"]
            folders += [chosen] if chosen.startswith("/") else []
        folders.append(f"{home}/models")
    return [each for each in folders if each.isprintable()]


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


def _ollama_blobs(store: Path) -> Iterator[tuple[str, _Blob]]:
    """Yield the name and the file of each model and projector that has a manifest, which is at HOST/OWNER/MODEL/TAG."""
    for manifest in sorted(islice(store.glob("manifests/*/*/*/*"), MAX_ENTRIES)):
        host, owner, model, tag = manifest.parts[-4:]
        with suppress(OSError, ValueError, LookupError, TypeError, RecursionError):
            layers = _layers(manifest)
            # With an adapter there are two, and the weights alone would be another model.
            (weights,) = (each for each in layers if each["mediaType"] in (f"{_LAYER}model", f"{_LAYER}adapter"))
            if digest := _DIGEST.fullmatch(weights["digest"]):
                name = f"{owner}/{model}:{tag}".removeprefix("library/").removesuffix(LATEST)
                name = name if host == _OLLAMA_HOST or "/" not in name else f"{host}/{name}"
                instructions = _instructions(layers)
                version = blake2b(ascii(instructions).encode(), digest_size=6).digest() if instructions else b""
                yield name, _Blob(store / "blobs" / f"sha256-{digest[1]}", str(manifest), version)
                for layer in layers:
                    if layer["mediaType"] == f"{_LAYER}projector" and (digest := _DIGEST.fullmatch(layer["digest"])):
                        yield f"{name}{_PROJECTOR}", _Blob(store / "blobs" / f"sha256-{digest[1]}")


def is_recreated(model: FoundModel) -> bool:
    """Whether ollama's manifest of a model no longer names the blob that was found. Blocks on disk."""
    try:
        blob = Path(model.path).readlink().name.replace("-", ":")
        return all(layer["digest"] != blob for layer in _layers(Path(model.manifest)))
    except OSError, ValueError, LookupError, TypeError, RecursionError:
        return True


def _layers(manifest: Path) -> Any:
    with manifest.open("rb") as file:
        return json.loads(file.read(_MAX_MANIFEST_BYTES))["layers"]


def _instructions(layers: Any) -> dict[str, str]:
    """The digest of each layer of a manifest that is one of `_INSTRUCTIONS`."""
    digests = {layer["mediaType"]: layer["digest"] for layer in layers}
    return {kind: digests[_LAYER + kind] for kind in _INSTRUCTIONS if _LAYER + kind in digests}


def _has_renderer(manifest: Path) -> bool:
    """Whether a model has a RENDERER: code of ollama that follows the file's template, and overrides a TEMPLATE."""
    with suppress(OSError, ValueError, LookupError, TypeError), manifest.open("rb") as file:
        if digest := _DIGEST.fullmatch(json.loads(file.read(_MAX_MANIFEST_BYTES))["config"]["digest"]):
            with (manifest.parents[4] / "blobs" / f"sha256-{digest[1]}").open("rb") as config:
                return bool(json.loads(config.read(_MAX_MANIFEST_BYTES))["renderer"])
    return False


def read_modelfile(manifest: Path, name: str) -> Modelfile | None:
    """Read the Modelfile of the model `name` in ollama's store; None if it has no instructions. Raises ModelError."""
    texts: dict[str, str] = {}
    try:
        for kind, given in _instructions(_layers(manifest)).items():
            if (digest := _DIGEST.fullmatch(given)) is None:
                raise ValueError(f"its {kind} has no SHA-256")
            with (manifest.parents[4] / "blobs" / f"sha256-{digest[1]}").open("rb") as file:
                texts[kind] = file.read(MAX_MODELFILE_BYTES + 1).decode(errors="replace")
        messages = tuple((each["role"], each.get("content", "")) for each in json.loads(texts.get("messages", "[]")))
        template = "" if _has_renderer(manifest) else texts.get("template", texts.get("prompt", ""))
        found = Modelfile(texts.get("system", ""), messages, json.loads(texts.get("params", "{}")), template)
        return Modelfile.read(found.written()) if texts else None
    except (OSError, ValueError, LookupError, TypeError, RecursionError) as error:
        why = error.strerror if isinstance(error, OSError) else error
        raise ModelError(f"the Modelfile of {name} cannot be read from ollama's store: {why!s:.200}") from None


def _linked(blobs: dict[str, _Blob], links: Path) -> dict[Path, str]:
    """Make `links` hold a symlink OWNER-MODEL.gguf to each blob and no other. Returns the models' names by link."""
    names = {links / f"{ollama_listed_name(name)}.gguf": name for name in blobs}
    wanted = {link: blobs[name].path for link, name in names.items()}
    for link in links.glob("*.gguf"):
        with suppress(OSError):
            if link.readlink() != wanted.get(link):
                link.unlink()
    for link, blob in wanted.items():
        with suppress(OSError):  # mostly because it is there
            links.mkdir(mode=0o700, exist_ok=True)
            link.symlink_to(blob)
    return {link: name for link, name in names.items() if not name.endswith(_PROJECTOR)}
