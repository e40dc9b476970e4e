"""The table of short names that comes with the package: `catalog.toml`."""

from __future__ import annotations

import tomllib
from functools import cache
from importlib.resources import files
from typing import NamedTuple

#: Bytes per weight in bfloat16, and in llama.cpp's Q8_0 and Q4_K_M including their scales.
FULL_BYTES, Q8_BYTES, Q4_BYTES = 2.0, 1.0625, 0.61


class CatalogEntry(NamedTuple):
    """A model in the catalog: its original repository, its short names, and a repository of GGUF files, if known."""

    model: str
    billions: float
    names: tuple[str, ...]
    gguf: str = ""
    #: A short name of the model that drafts for this one; empty for none.
    draft: str = ""

    def size_bytes(self, bytes_per_weight: float = FULL_BYTES) -> int:
        """Estimate the memory that the model's weights take."""
        return round(self.billions * 1e9 * bytes_per_weight)


@cache
def catalog() -> tuple[CatalogEntry, ...]:
    """Load the built-in catalog of short model names from `catalog.toml`, in the file's order."""
    table = tomllib.loads(files(__package__).joinpath("catalog.toml").read_text("utf-8"))
    return tuple(
        CatalogEntry(
            model,
            entry["billions"],
            tuple(entry["names"]),
            _gguf_repository(model, entry.get("gguf", "")),
            entry.get("draft", ""),
        )
        for model, entry in table.items()
    )


def _gguf_repository(model: str, given: str) -> str:
    return given if not given or "/" in given else f"{given}/{model.partition('/')[2]}-GGUF"
