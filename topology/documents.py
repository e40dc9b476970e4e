"""Forward-compatible parsing: fields that a later release added are skipped.

This is for documents that programs exchange. Files that users write are parsed strictly, because an unknown name there
is a typo.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from functools import cache
from typing import Any


def known_fields(kind: Any, document: Mapping[str, Any]) -> dict[str, Any]:
    """The entries of a document that are fields of the dataclass `kind`."""
    names = _names(kind)
    return {name: value for name, value in document.items() if name in names}


@cache
def _names(kind: Any) -> frozenset[str]:
    return frozenset(each.name for each in fields(kind))
