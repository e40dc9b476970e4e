"""Builds and parses the gossip entry "held", in which a site lists the models that it holds.

    {"models": [{"root", "name", "layers": [[start, end]...], "whole", "bytes", "total", "cached"}...],
     "cache": {"used", "limit"}, "hub": [[name, bytes]...], "files": [index...]}

`root` is empty for files that have not been hashed yet. `total` is 0 if unknown. `hub` lists the models in the site's
Hugging Face cache, if there are any. `files` has the indices of the models that are a file NAME.gguf.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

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


def of_store(row: Mapping[str, Any]) -> dict[str, Any]:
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
    }


def has_root(row: Mapping[str, Any], root: bytes) -> bool:
    """Whether a row's model has this root hash, now or by its `mesh.weights.scan.former_manifest`."""
    return bool(row["root"] == root or row.get("former_root") == root.hex())


def _former_root(row: Mapping[str, Any]) -> dict[str, str]:
    return {"former_root": row["former_root"]} if isinstance(row.get("former_root"), str) else {}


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
    rows = entry.get("hub") if isinstance(entry, Mapping) else None
    for row in rows[:MAX_HELD] if isinstance(rows, list) else ():
        with suppress(TypeError, ValueError, OverflowError):
            name, size = row
            if isinstance(name, str) and len(name) <= _MAX_HUB_NAME:
                found[name] = _bytes(size)
    return found


def read_files(entry: Any) -> set[str]:
    """The names of a site's models that are a file NAME.gguf, from its gossip entry. Empty if that is invalid."""
    try:
        return {str(entry["models"][index]["name"]) for index in entry["files"][:MAX_HELD]}
    except (LookupError, TypeError):
        return set()


def given_bytes(value: Any) -> bytes:
    """Return a value from another site if it is `bytes`, else raise TypeError.

    Calling `bytes()` instead would turn a number into that many zeros.
    """
    if type(value) is not bytes:
        raise TypeError("not bytes")
    return value


def read_held(entry: Any) -> list[dict[str, Any]]:
    """Parse the list of models that a site publishes in gossip, skipping invalid entries."""
    found: list[dict[str, Any]] = []
    rows = entry.get("models") if isinstance(entry, Mapping) else None
    for row in rows[:MAX_HELD] if isinstance(rows, list) else ():
        try:
            runs = [(int(start), int(end)) for start, end in row["layers"][:MAX_RUNS]]
            root, name = given_bytes(row["root"]), str(row["name"])
            size, total = _bytes(row.get("bytes")), _bytes(row.get("total"))
        except (KeyError, TypeError, ValueError, OverflowError):
            continue
        if len(root) in (0, ROOT_BYTES) and len(name) <= _MAX_NAME and all(0 <= a < b <= _MAX_LAYERS for a, b in runs):
            found.append({
                "root": root, "name": name, "layers": runs, "whole": bool(row.get("whole")),
                "bytes": size, "total": total, "cached": row.get("cached") is True, **_former_root(row),
            })  # fmt: skip
    return found


def read_cache(entry: Any) -> dict[str, int]:
    """The used bytes and the limit of a site's weight cache, from its gossip entry. Empty if the entry is invalid."""
    cache = entry.get("cache") if isinstance(entry, Mapping) else None
    try:
        return {"used_bytes": _bytes(cache["used"]), "limit_bytes": _bytes(cache["limit"])}  # type: ignore[index]
    except (KeyError, TypeError, ValueError, OverflowError):
        return {}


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
    except (OSError, RuntimeError, ValueError):
        return 0


def _bytes(value: Any) -> int:
    number = int(value or 0)
    if not 0 <= number <= MAX_BYTES:
        raise ValueError(f"{number} bytes")
    return number
