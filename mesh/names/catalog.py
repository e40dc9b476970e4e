"""The table of short names that comes with the package: `catalog.toml`."""

from __future__ import annotations

import re
import tomllib
from functools import cache
from importlib.resources import files
from typing import Any, NamedTuple

from mesh.names.forms import last_part, words

#: Words that mark a model as chat-tuned, or name its maker. Every model in the catalog is tuned.
_IGNORED = frozenset({"instruct", "it", "chat", "hf", "meta"})
#: Bytes per weight in bfloat16, and in llama.cpp's Q8_0 and Q4_K_M including their scales.
FULL_BYTES, Q8_BYTES, Q4_BYTES = 2.0, 1.0625, 0.61
#: The quantisations that nearly every repository has.
Q8, Q4 = "q8_0", "q4_k_m"
#: Bytes per weight of Q4_K_M where rows are no multiple of 256, so that llama.cpp falls back to Q5_0 and Q8_0.
_NARROW_Q4_BYTES = 0.78


class ListedHead(NamedTuple):
    """A draft head at the hub. The fields after its size are those of `topology.model.DraftHeadSpec`."""

    #: Its name as `OWNER/NAME/FILE.gguf`.
    file: str
    size_bytes: int
    read_bytes: int
    cache_width: int
    taps: tuple[int, ...] = ()
    runs_in_group: bool = True


class CatalogEntry(NamedTuple):
    """A model in the catalog: its original repository, its short names, and a repository of GGUF files, if known."""

    model: str
    billions: float
    names: tuple[str, ...]
    gguf: str = ""
    #: A short name of the model that drafts for this one; empty for none.
    draft: str = ""
    #: Whether the checkpoint needs PyTorch, because llama.cpp does not convert it (`mesh.models.converted`).
    pytorch: bool = False
    #: Whether its hidden size is no multiple of 256.
    narrow: bool = False
    #: What a recommended model is good for; empty for the others.
    good_for: str = ""
    #: Whether the checkpoint has a draft head of its own, and the head for GGUF files that have none.
    mtp: bool = False
    head: ListedHead | None = None

    def size_bytes(self, bytes_per_weight: float = FULL_BYTES) -> int:
        """Estimate the memory that the model's weights take."""
        return round(self.billions * 1e9 * bytes_per_weight)

    def quantised_bytes(self, quantisation: str) -> int:
        """Estimate the size of a GGUF file by the bits in its quantisation's name; 0 if that has none."""
        found = re.search(r"\d+", quantisation)
        if found is None:
            return 0
        bits = int(found[0])
        usual = {4: Q4_BYTES, 8: Q8_BYTES}.get(bits, (bits + (0.6 if bits < 8 else 0)) / 8)
        return self.size_bytes(max(usual, _NARROW_Q4_BYTES) if self.narrow else usual)

    def name_as(self, quantisation: str) -> str:
        """The short name of the model's GGUF file in a quantisation; without one, its repository."""
        return f"{self.names[0]}-{quantisation.lower()}" if quantisation else self.gguf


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
            entry.get("pytorch", False),
            entry.get("narrow", False),
            entry.get("good_for", ""),
            entry.get("mtp", False),
            _head(entry["head"]) if "head" in entry else None,
        )
        for model, entry in table.items()
    )


def entry_called(name: str) -> CatalogEntry | None:
    """The entry with this short name, or with a repository of this name; None if there is none."""
    wanted = untuned(name)
    entries = [each for each in catalog() if wanted in map(untuned, each.names)]
    if not entries and not family_of(name)[1:]:  # `deepseek-r1` is a repository, and a family of smaller ones
        entries = [each for each in catalog() if wanted == untuned(last_part(each.model))]
    return entries[0] if entries else None


def family_of(name: str) -> list[str]:
    """The short names in the catalog that begin with the words of `name`."""
    wanted = words(name)
    return [each.names[0] for each in catalog() if wanted and words(each.names[0])[: len(wanted)] == wanted]


def untuned(name: str) -> tuple[str, ...]:
    """The words of a name that tell the catalog's models apart."""
    return tuple(word for word in words(name) if word not in _IGNORED)


def _head(given: dict[str, Any]) -> ListedHead:
    return ListedHead(**given)._replace(taps=tuple(given.get("taps", ())))


def _gguf_repository(model: str, given: str) -> str:
    return given if not given or "/" in given else f"{given}/{model.partition('/')[2]}-GGUF"
