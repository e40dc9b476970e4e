"""Builds and parses the gossip entry "held", in which a site lists the models that it holds.

    {"models": [{"root", "name", "layers": [[start, end]...], "whole", "bytes", "total", "cached", "stat", "hub"}...],
     "cache": {"used", "limit", "room", "spare_room", "hub_rate"},
     "hub": [[name, bytes]...], "files": [index...], "safetensors": [index...],
     "converted": [index...], "hub_converted": [index...], "modelfiles": [[key, version]...], "ollama": [name...],
     "private": [a row as in "models"...]}

`root` is empty for files that have not been hashed yet. `total` is 0 if unknown. `hub` lists the models in the site's
Hugging Face cache, if there are any. `files` has the indices of the models that are a file NAME.gguf, `safetensors`
those of the models in that format, and `converted` those of them that need no PyTorch, as `hub_converted` has for
`hub`. `stat` is the size and the time of a whole model's weight files; their `total` also counts the tokenizer.
`modelfiles` has the `modelfile_key` of each model that has an ollama Modelfile, and a hash of that Modelfile.
`ollama` has ollama's own names of the models that are listed as OWNER-MODEL.
A model has `hub` if it can be fetched from Hugging Face. For the last three keys of `cache` see `read_disk`.
The rows of `private` have no name, and a `sharing.tag` as their `root`. Every other key is about shared models only.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Annotated, Any, TypedDict

from msgspec import Meta

from mesh.common.codec import Malformed, convert
from mesh.common.memo import SharedDocument, once_per_document
from mesh.names.forms import name_key
from mesh.weights.calls import StoredModel

#: The key of gossip's entry.
HELD = "held"
#: The most models and ranges of layers that a site publishes: some 150 bytes a model.
MAX_HELD, MAX_RUNS = 48, 8
#: Roots are published in full, so that a site without the model can fetch it by its name.
ROOT_BYTES = 32
#: More than any disk: the limit for published sizes.
MAX_BYTES = 1 << 60
_MAX_LAYERS = 1 << 20
_MAX_NAME, _MAX_HUB_NAME = 200, 160

_Layer = Annotated[int, Meta(ge=0, le=_MAX_LAYERS)]
_Size = Annotated[int, Meta(ge=0, le=MAX_BYTES)]
_Stat = tuple[_Size, Annotated[int, Meta(ge=0, le=1 << 33)]]
_Hash = Annotated[bytes, Meta(max_length=ROOT_BYTES)]
_HubRow = tuple[Annotated[str, Meta(max_length=_MAX_HUB_NAME)], _Size]


class _HeldRow(TypedDict):
    root: bytes
    name: Annotated[str, Meta(max_length=_MAX_NAME)]
    layers: list[tuple[_Layer, _Layer]]
    whole: bool
    bytes: _Size
    total: _Size
    cached: bool


class _CacheUse(TypedDict):
    used: _Size
    limit: _Size


def of_store(row: StoredModel) -> dict[str, Any]:
    """Convert the weight store's description of a model into a row of the model list that this site gossips."""
    runs = sorted(row["layers"], key=lambda run: run[0] - run[1])[:MAX_RUNS]
    return {
        "root": row["root"],
        "name": row["name"],
        "layers": sorted(runs),
        "whole": row["bytes"] == row["total_bytes"],
        "bytes": row["bytes"],
        "total": row["total_bytes"],
        "cached": row["cached"],
        **_former_root(row),
        **_at_hub(row),
    }


def has_root(row: Mapping[str, Any], root: bytes) -> bool:
    """Whether a row's model has this root hash, now or by its `mesh.models.blocks.former.former_manifest`."""
    return bool(row["root"] == root or row.get("former_root") == root.hex())


def _former_root(row: Mapping[str, Any]) -> dict[str, str]:
    return {"former_root": row["former_root"]} if isinstance(row.get("former_root"), str) else {}


def _at_hub(row: Mapping[str, Any]) -> dict[str, bool]:
    return {"hub": True} if row.get("hub") is True else {}


def _stat(row: Mapping[str, Any]) -> dict[str, int]:
    with suppress(KeyError, Malformed):
        size_bytes, modified_s = convert(row["stat"], _Stat)
        return {"file_bytes": size_bytes, "modified_s": modified_s}
    return {}


def of_folder(name: str, size: int) -> dict[str, Any]:
    """The gossip row for a model folder that is not hashed yet. `size` is the size of its files, or 0 if unknown."""
    layers = [[0, _MAX_LAYERS]]
    return {"root": b"", "name": name, "layers": layers, "whole": True, "bytes": size, "total": size, "cached": False}


def of_hub(rows: list[list[Any]]) -> list[list[Any]]:
    """Limit the list of models in the Hugging Face cache, as [name, size] rows, to what fits into this site's gossip
    entry.
    """
    return [row for row in rows if len(row[0].encode()) <= _MAX_HUB_NAME][:MAX_HELD]


def read_hub(entry: Any) -> dict[str, int]:
    """The sizes of the models in a site's Hugging Face cache, by name, from its gossip entry. Skips invalid rows."""
    found: dict[str, int] = {}
    for row in _rows(entry, "hub"):
        with suppress(Malformed):
            name, size = convert(row, _HubRow)
            found[name] = size
    return found


def read_files(entry: Any, key: str = "files") -> set[str]:
    """The names of the models whose indices a site's gossip entry has under `key`. Empty if that is invalid."""
    try:
        return {str(entry["models"][index]["name"]) for index in entry[key][:MAX_HELD]}
    except LookupError, TypeError:
        return set()


def read_converted(entry: Any) -> set[str]:
    """The names of the safetensors in a site's gossip entry that run without PyTorch."""
    names = read_files(entry, "converted")
    with suppress(LookupError, TypeError):
        names |= {str(entry["hub"][index][0]) for index in _rows(entry, "hub_converted")}
    return names


def modelfile_key(name: str) -> bytes:
    """A short hash of a model's name."""
    return blake2b(ascii(name_key(name)).encode(), digest_size=6).digest()


def read_modelfiles(entry: Any) -> dict[bytes, bytes]:
    """The versions of a site's Modelfiles by their `modelfile_key`, from its gossip entry. Empty if that is invalid."""
    try:
        return dict(convert(_rows(entry, "modelfiles", 2 * MAX_HELD), list[tuple[_Hash, _Hash]]))
    except Malformed:
        return {}


def read_ollama_names(entry: Any) -> list[str]:
    """The names with an owner in a site's ollama store, from its gossip entry."""
    return [name for name in _rows(entry, "ollama") if isinstance(name, str) and len(name) <= _MAX_NAME]


def read_fingerprints(entry: Any, name: str) -> set[str]:
    """The `Fingerprint.sampled` of a site's own models of a name, from its gossip entry."""
    try:
        rows = convert(_rows(entry, "fingerprints"), list[tuple[_Hash, Annotated[str, Meta(max_length=32)]]])
    except Malformed:
        return set()
    key = modelfile_key(name)
    return {sampled for each, sampled in rows if each == key}


def _rows(entry: Any, key: str, most: int = MAX_HELD) -> list[Any]:
    rows = entry.get(key) if isinstance(entry, Mapping) else None
    return rows[:most] if isinstance(rows, list) else []


@once_per_document
def read_held(entry: Any) -> list[dict[str, Any]]:
    """Parse the list of models that a site publishes in gossip, skipping invalid entries."""
    found: list[dict[str, Any]] = []
    for given in _rows(entry, "models"):
        with suppress(Malformed):
            row = convert(given, _HeldRow)
            del row["layers"][MAX_RUNS:]
            if len(row["root"]) in (0, ROOT_BYTES) and all(start < end for start, end in row["layers"]):
                found.append({**row, **_former_root(given), **_stat(given), **_at_hub(given)})
    return found


def shared_roots(entry: Any) -> set[bytes]:
    """The root hashes that a site's gossip entry says are shared: none unless it sets the private ones apart."""
    # Peers of other protocols gossip too, and their lists must not make a private copy count as shared.
    rows = read_held(entry) if isinstance(entry, Mapping) and "private" in entry else ()
    return {row["root"] for row in rows if row["root"]}


def recognised(entry: Any, known: Mapping[bytes, tuple[bytes, str]]) -> Any:
    """A site's gossip entry whose `models` include the private ones with a root hash and a name `known` by tag."""
    rows = [row for row in _rows(entry, "private") if isinstance(row, Mapping) and type(row.get("root")) is bytes]
    found = [(row, *known[row["root"]]) for row in rows if row["root"] in known]
    return with_models(entry, [{**row, "root": root, "name": name} for row, root, name in found])


def with_models(entry: Any, rows: Sequence[Mapping[str, Any]]) -> Any:
    """A site's gossip entry with further `models`, for plans and fetches. Its indices of models no longer hold."""
    return SharedDocument({**entry, "models": [*rows, *_rows(entry, "models")]}) if rows and entry else entry


def read_cache(entry: Any) -> dict[str, int]:
    """The used bytes and the limit of a site's weight cache, from its gossip entry. Empty if the entry is invalid."""
    try:
        cache = convert(entry["cache"], _CacheUse)
    except KeyError, TypeError, Malformed:
        return {}
    return {"used_bytes": cache["used"], "limit_bytes": cache["limit"]}


def read_disk(entry: Any) -> dict[str, int]:
    """The valid figures of a site's disk, from its gossip entry.

    "room" and "spare_room" are those of `mesh.weights.eviction`. "hub_rate" is the bytes/s last measured from Hugging
    Face, or 0, and is absent if the site may not reach the hub.
    """
    found: dict[str, int] = {}
    for key in ("room", "spare_room", "hub_rate"):
        with suppress(KeyError, TypeError, Malformed):
            found[key] = convert(entry["cache"][key], _Size)
    return found


def read_layers(entry: Any, root: bytes) -> list[tuple[int, int]] | None:
    """The runs of a model's layers in a site's gossip entry; None if that does not list the root hash."""
    rows = [row for row in read_held(entry) if has_root(row, root)]
    return [run for row in rows for run in ([(0, _MAX_LAYERS)] if row["whole"] else row["layers"])] if rows else None


def described(site: str, entry: Any) -> dict[str, Any]:
    """Convert a site's gossip entry about its models into that site's section of the output of `mesh models`."""
    models = [
        {
            "name": row["name"],
            "root": row["root"].hex(),
            "whole": row["whole"],
            "layers": [] if row["whole"] else [list(run) for run in row["layers"]],
            "bytes": row["bytes"],
            "total_bytes": row["total"],
            "cached": row["cached"],
            **{key: row[key] for key in ("file_bytes", "modified_s") if key in row},
        }
        for row in read_held(entry)
    ]
    whole = {row["name"] for row in models if row["whole"] and not row["cached"]}
    models += [
        {
            "name": name,
            "root": "",
            "whole": True,
            "layers": [],
            "bytes": size,
            "total_bytes": size,
            "cached": False,
            "hub": True,
        }
        for name, size in read_hub(entry).items()
        if name not in whole
    ]
    return {"site": site, "models": models, "cache": read_cache(entry)}


def models_below(folder: Path) -> list[Path]:
    """The subfolders of `folder` that contain a config.json."""
    try:
        return sorted(path.parent for path in folder.glob("*/config.json"))
    except OSError:
        return []


def size_of(path: str) -> int:
    """The size of the files in a model's folder; 0 if there is none."""
    try:
        return sum(each.stat().st_size for each in Path(path).expanduser().iterdir() if each.is_file())
    except OSError, RuntimeError, ValueError:
        return 0
