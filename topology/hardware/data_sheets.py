"""The table of devices, `devices.toml`, and the ways in which people write their names."""

from __future__ import annotations

import difflib
import re
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from importlib.resources import files
from typing import Final

from topology.errors import TopologyError
from topology.units import format_bytes

#: Words that tell no two devices apart.
_BRANDS: Final = re.compile(
    r"(?<![a-z])(?:nvidia|geforce|tesla|rtx|amd|radeon|instinct|rx|intel|arc|apple|google|cloud|tpu|gpu|generation"
    r"|macbook(?:\W*(?:pro|air))?|mac|studio|mini|cuda|rocm|metal|blackwell)(?![a-z])"
)
#: What drivers and clouds add to a name. "Laptop" and "MIG" are not among it, because those are other devices.
_ADDITIONS: Final = re.compile(
    r"^gpu \d+:|\((?:r|tm|(?:uuid:|radv|rev|dg2|bmg)[^)]*)\)|\bw/.*"
    r"|(?<![a-z])(?:graphics|edition|accelerator|tensor core|dual slot|oam|vf|vws|(?:pod)?slice|mac pro|imac)(?![a-z])"
)
#: The driver calls a GH200 by the memory of its CPU.
_SIZE: Final = re.compile(r"(?<![a-z0-9.])(?!(?<=gh200 )480)(\d{1,4})[ _-]?(?:gi?b|g)(?![a-z])")
_VULKAN: Final = "vulkan"
_LONGEST_NAME: Final = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class DataSheet:
    """A row of `devices.toml`, whose first lines explain the fields."""

    name: str
    vendor: str
    kind: str
    source: str
    gb: Sequence[int]
    gb_s: float
    vector: float
    matrix: float
    link: str
    memory: str = ""
    aliases: Sequence[str] = ()
    form: str = ""
    before_volta: bool = False


@cache
def data_sheets() -> tuple[DataSheet, ...]:
    """Load the table, in the file's order."""
    sheets = []
    for family in tomllib.loads(files(__package__).joinpath("devices.toml").read_text("utf-8"))["families"]:
        rows = family.pop("devices")
        sheets += [DataSheet(**family, **row) for row in rows]
    return tuple(sheets)


def data_sheet(text: str) -> DataSheet:
    """Look up a device such as "rtx4090", "M3 Ultra 256 GB" or "RX 9070 XT Vulkan". The result has one size of memory.

    Raises TopologyError, with the nearest name or the sizes that exist.
    """
    written = text[:_LONGEST_NAME].casefold()
    key, stated_gb = _key_and_gb(text)
    if key not in _by_key():
        raise TopologyError(f"no device is named {text[:_LONGEST_NAME]!r}: {_hint(key)}")
    variants = _by_key()[key]
    gb = variants[0].gb[0] if stated_gb is None else stated_gb
    sheet = next((variant for variant in variants if gb in variant.gb), None)
    if sheet is None:
        sizes = sorted(sold for variant in variants for sold in variant.gb)
        listed = " or ".join(format_bytes(sold * 2**30) for sold in sizes)
        raise TopologyError(f"{variants[0].name} comes with {listed}, not {format_bytes(gb * 2**30)}")
    if _VULKAN in written and sheet.kind in ("mps", "tpu"):
        raise TopologyError(f"{sheet.name} does not compute with Vulkan: leave that word out")
    return replace(sheet, gb=(gb,), kind=_VULKAN if _VULKAN in written else sheet.kind)


def is_device_name(text: str) -> bool:
    """Whether the table has a device of this name, with whatever memory."""
    return _key_and_gb(text)[0] in _by_key()


def device_guess(text: str, *, has_memory: bool = False) -> str:
    """A sentence on which device a name is taken for, if several go by it; else empty. Raises TopologyError.

    With `has_memory`, the size of its memory is stated beside the name.
    """
    sheet = data_sheet(text)
    key, stated_gb = _key_and_gb(text)
    other_gb = sorted({gb for variant in _by_key()[key] for gb in variant.gb} - {*sheet.gb})
    form = f" {sheet.form}" if sheet.form and key == _key(sheet.name) else ""
    if other_gb and stated_gb is None and not has_memory:
        others = " or ".join(format_bytes(gb * 2**30) for gb in other_gb)
        return f"{text!r} is the {sheet.name}{form} with {format_bytes(sheet.gb[0] * 2**30)}, unless you add {others}"
    return f"{text!r} is the {sheet.name}{form}" if form else ""


def without_size(text: str) -> tuple[str, int | None]:
    """A name in lower case without the size of memory that it states, and that size in GiB."""
    written = text[:_LONGEST_NAME].casefold()
    size = _SIZE.search(written)
    return _SIZE.sub(" ", written, count=1), int(size[1]) if size else None


def _key_and_gb(text: str) -> tuple[str, int | None]:
    """The key under which the table has a name, and the size of memory that the name states."""
    name, gb = without_size(text)
    name = name.replace(_VULKAN, " ")
    key = _key(name) if _key(name) in _by_key() else _key(_ADDITIONS.sub(" ", name))
    return key, gb


def _key(name: str) -> str:
    return re.sub(r"[\W_]", "", _BRANDS.sub("", name.casefold()))


@cache
def _by_key() -> dict[str, list[DataSheet]]:
    index: dict[str, list[DataSheet]] = {}
    for sheet in data_sheets():
        for name in (sheet.name, *sheet.aliases):
            index.setdefault(_key(name), []).append(sheet)
    return index


def _hint(key: str) -> str:
    close = difflib.get_close_matches(key, _by_key(), n=3, cutoff=0.5)
    names = dict.fromkeys(repr(_by_key()[match][0].name) for match in close)
    if names:
        return f"did you mean {' or '.join(names)}?"
    return "see docs/reference/named-hardware.md for the names, or give the device's figures"
