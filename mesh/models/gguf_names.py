"""Parses GGUF file names: the quantisation, the part number of a split model, and whether the file is a model."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Final

#: GGUF files, as a pattern for `glob`.
GGUF_GLOB: Final = "*.[gG][gG][uU][fF]"
#: llama.cpp's types, such as Q4_K_M, IQ2_XXS, UD-Q4_K_XL, MXFP4_MOE and F16. Match it without letter case.
QUANTISATION: Final = r"(?:UD-)?(?:[IT]?Q\d\w*|B?FP?(?:16|32)|MXFP4\w*)"
#: How llama.cpp's gguf-split names parts; the first one is 1.
PART: Final = re.compile(r"(?P<stem>.+)-(?P<part>\d{5})-of-(?P<count>\d{5})(?P<suffix>\.(?i:gguf))")
_IN_NAME: Final = re.compile(rf"(?<![a-z0-9]){QUANTISATION}(?![a-z0-9])", re.IGNORECASE)
_ACCESSORY: Final = re.compile(r"(?:^|[-_.])mmproj|^imatrix|^(?:mtp|eagle3|dflash|dspark)-", re.IGNORECASE)
#: What marks a draft head's file, in lower case. Whole models with an MTP layer have that word, but not at the start.
HEAD_MARK: Final = re.compile(r"^mtp(?![a-z0-9])|(?<![a-z0-9])(?:dspark|dflash2?|eagle-?3)(?![a-z0-9])")
_PROJECTOR: Final = re.compile(r"(?:^|[-_.])mmproj", re.IGNORECASE)
#: A projector's types, the preferred first. Quantised ones lose accuracy, and F32 gains none.
_PROJECTOR_TYPES: Final = ("F16", "BF16", "F32", "Q8_0")
#: The name of a model's projector in the folder that workers open.
PROJECTOR: Final = "model.mmproj.gguf"
_IMATRIX: Final = re.compile(r"[-_.]imatrix", re.IGNORECASE)


def is_gguf(name: str) -> bool:
    """Whether a name or a path ends in .gguf, in any letter case."""
    return name.lower().endswith(".gguf")


def without_gguf(name: str) -> str:
    """Strip a .gguf suffix, if there is one."""
    return name[: -len(".gguf")] if is_gguf(name) else name


def quantisation_of(path: str) -> str:
    """Extract the last quantisation label, such as Q4_K_M, from a GGUF file's path in a repository; empty if there is
    none.
    """
    return next(reversed(_IN_NAME.findall(path)), "")


def is_accessory(path: str) -> bool:
    """Whether a GGUF file is a companion file and not a model: a vision projector, imatrix data or a draft head."""
    name = path.rpartition("/")[2]
    # Models that were quantised with calibration data are often named after it too, as in m-IQ4_XS-imatrix.gguf.
    is_quantised = "Q" in quantisation_of(path).upper()
    return bool(_ACCESSORY.search(name) or (_IMATRIX.search(name) and not is_quantised))


def is_projector(path: str) -> bool:
    """Whether a file is an `mmproj`: the vision encoder and projector of a GGUF model."""
    return is_gguf(path) and bool(_PROJECTOR.search(path.rpartition("/")[2]))


def projector_for(model: str, paths: Iterable[str], made_for: Callable[[str], str] = lambda path: "") -> str:
    """Choose a model's projector among the `paths` of a folder or a repository; empty if it has none.

    The projector lies beside the model, or above a folder that is named after a quantisation. It has the model's name,
    unless all models there are quantisations of one. For a file such as mmproj-F16.gguf, `made_for` gives that name.
    """
    near = [path for path in paths if is_gguf(path) and _home(path) == _home(model)]
    projectors = sorted(filter(is_projector, near))
    if not projectors or is_accessory(model) or HEAD_MARK.search(model.rpartition("/")[2].lower()):
        return ""
    others = (path for path in near if not is_accessory(path) and not HEAD_MARK.search(path.rpartition("/")[2].lower()))
    named = [path for path in projectors if _stem(path) == _stem(model)]
    found = named or projectors * all(_stem(path) == _stem(model) for path in others)
    found = found or [path for path in projectors if not _stem(path) and _stem(made_for(path)) == _stem(model)]
    return min(found, key=_preference, default="")


def _home(path: str) -> str:
    folder = path.rpartition("/")[0]
    above, _, name = folder.rpartition("/")
    return above if _IN_NAME.fullmatch(name) else folder


def _stem(path: str) -> list[str]:
    """The words of a file's name that a model's quantisations and its projector share."""
    name = path.rpartition("/")[2]
    name = part["stem"] if (part := PART.fullmatch(name)) else without_gguf(name)
    words = re.findall(r"[a-z0-9]+", _IN_NAME.sub("", name).lower())
    return [word for word in words if word not in ("mmproj", "model", "ggml", "text", "imatrix")]


def _preference(path: str) -> int:
    return (*_PROJECTOR_TYPES, kind := quantisation_of(path).upper()).index(kind)


def first_part(path: str) -> str:
    """Given any file of a split GGUF model, return the path of its first part; the path itself if the model is not
    split.
    """
    found = PART.fullmatch(path)
    return path if found is None else _part(found, 1)


def all_parts(path: str) -> list[str]:
    """Given any file of a GGUF model, return the paths of all of the model's parts, in order."""
    found = PART.fullmatch(path)
    return [path] if found is None else [_part(found, part) for part in range(1, max(1, int(found["count"])) + 1)]


def _part(found: re.Match[str], part: int) -> str:
    return f"{found['stem']}-{part:05d}-of-{found['count']}{found['suffix']}"
