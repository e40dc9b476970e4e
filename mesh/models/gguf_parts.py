"""Which GGUF files form one model: a single file, or the parts made by llama.cpp's gguf-split.

Imports neither torch nor transformers.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from mesh.errors import ModelError
from mesh.models.files import PEFT_CONFIG
from mesh.models.gguf_header import Header, read_header
from mesh.models.gguf_names import (
    GGUF_GLOB,
    HEAD_MARK,
    PART,
    all_parts,
    first_part,
    is_accessory,
    is_gguf,
    projector_for,
    quantisation_of,
)

_MAX_PARTS = 1024
_LAYER = re.compile(r"blk\.(\d+)\.")


def parts(path: Path) -> list[Header]:
    """Read the headers of all parts of the GGUF model that `path` belongs to. The part with the metadata comes first.

    Trailing multi-token-prediction layers are left out. Raises ModelError if a part is missing, damaged or from another
    model.
    """
    return parts_and_head(path)[0]


def parts_and_head(path: Path) -> tuple[list[Header], Header | None]:
    """Return `parts(path)`, and the model's draft head if it has one: the first of the layers that are left out.

    The head has that layer's tensors, and the settings that differ in a model with it.
    """
    headers = _parts(path)
    return headers, _split_off_predictors(headers)


def _parts(path: Path) -> list[Header]:
    header = read_header(path)
    count = header.fields.get("split.count", 0)
    if not isinstance(count, int) or count < 2:
        return [header]
    name = PART.fullmatch(path.name)
    if name is None or int(name["count"]) != count or count > _MAX_PARTS:
        raise ModelError(
            f"{path} is one of {count} parts, which are found by name: call it NAME-00001-of-{count:05d}.gguf or alike"
        )
    places = part_files(path)
    missing = [place.name for place in places if not place.is_file()]
    if missing:
        more = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
        raise ModelError(f"{path} is one of {count} parts, and {missing[0]}{more} is not beside it")
    headers = [header if place == path else read_header(place) for place in places]
    for number, each in enumerate(headers):
        if each.fields.get("split.count") != count or each.fields.get("split.no") != number:
            raise ModelError(f"{each.path} is not part {number + 1} of {count}: fetch it again")
    _check_tensors(headers)
    return headers


def _split_off_predictors(headers: Sequence[Header]) -> Header | None:
    """Remove the multi-token-prediction layers, which llama.cpp counts as layers, from the headers in place.

    Returns the first of them. Invalid counts are left for the config check to report.
    """
    fields = headers[0].fields
    family = fields.get("general.architecture")
    layers, predictors = fields.get(f"{family}.block_count"), fields.get(f"{family}.nextn_predict_layers")
    if type(layers) is not int or type(predictors) is not int or not 0 < predictors < layers:
        return None
    left = layers - predictors
    settings = {f"{family}.block_count": left + 1, f"{family}.nextn_predict_layers": 1}
    stored = (each for header in headers for each in header.tensors.items())
    tensors = {name: info for name, info in stored if name.startswith(f"blk.{left}.")}
    head = replace(headers[0], fields=settings, tensors=tensors)
    for key, value in fields.items():
        if key.startswith(f"{family}.") and isinstance(value, list) and len(value) == layers:
            head.fields[key] = type(value)(value[: left + 1])
            del value[left:]
    fields |= {f"{family}.block_count": left, f"{family}.nextn_predict_layers": 0}
    for header in headers:
        for name in [name for name in header.tensors if (found := _LAYER.match(name)) and int(found[1]) >= left]:
            del header.tensors[name]
    return head if f"blk.{left}.nextn.eh_proj.weight" in tensors else None


def gguf_of(folder: Path) -> Path | None:
    """Find a folder's GGUF model: its .gguf file, or the first part if the model is split.

    Returns None if the folder has no GGUF file, or has safetensors. Raises ModelError if it holds several GGUF models.
    Draft heads and other companion files count only where there is nothing else.
    """
    if any(folder.glob("*.safetensors")):
        return None
    models: dict[str, Path] = {}
    for path in sorted(folder.glob(GGUF_GLOB)):
        models.setdefault(first_part(path.name), path)
    for is_companion in (is_accessory, HEAD_MARK.search):  # the second also matches some whole models
        models = {name: path for name, path in models.items() if not is_companion(name.lower())} or models
    if len(models) > 1:
        first, second = list(models.values())[:2]
        raise ModelError(f"{folder} holds {len(models)} GGUF models, {first.name} and {second.name}: name the file")
    return next(iter(models.values()), None)


def part_files(path: Path) -> list[Path]:
    """The files of the GGUF model whose first part is `path`, found by their names."""
    return [path.parent / name for name in all_parts(path.name)[:_MAX_PARTS]]


def projector_of(path: Path) -> Path | None:
    """The projector that lies beside the GGUF model whose first part is `path`: see `projector_for`."""
    is_nested = quantisation_of(path.parent.name) == path.parent.name
    files = (file for folder in path.parents[: 1 + is_nested] for file in folder.glob(GGUF_GLOB))
    found = projector_for(path.as_posix(), (file.as_posix() for file in files if file.is_file()), _name_in_header)
    return Path(found) if found else None


def _name_in_header(path: str) -> str:
    try:
        return str(read_header(Path(path)).fields.get("general.name", ""))
    except ModelError:  # a damaged projector must not keep its neighbours from loading
        return ""


def model_files(path: Path) -> list[Path]:
    """All files of the GGUF model whose first part is `path`: its parts, and then its projector if it has one."""
    return [*part_files(path), *filter(None, [projector_of(path)])]


def is_bare(path: str) -> bool:
    """Whether a path is a GGUF file, or a folder of such or of peft's, without the config.json that a worker needs.

    Raises ModelError for a folder with several models.
    """
    folder = Path(path)
    lacks_config = folder.is_dir() and not (folder / "config.json").is_file()
    return is_gguf(path) or (lacks_config and ((folder / PEFT_CONFIG).is_file() or gguf_of(folder) is not None))


def _check_tensors(headers: Sequence[Header]) -> None:
    found = [name for header in headers for name in header.tensors]
    stated = headers[0].fields.get("split.tensors.count", len(found))
    if len(set(found)) != len(found) or stated != len(found):
        raise ModelError(f"{headers[0].path}: its parts have {len(set(found))} tensors, of {stated}: fetch them again")
