"""Forward-compatible parsing: fields that a later release added are skipped.

This is for documents that programs exchange. Files that users write are parsed strictly, because an unknown name there
is a typo.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import fields
from functools import cache
from typing import Any, TypeVar

_T = TypeVar("_T")


def read_document(document: object, kind: type[_T]) -> _T:
    """Build the dataclass `kind`, and those in it, by the types of their fields. Raises KeyError, TypeError."""
    import msgspec  # here, because most commands that import these types read no document

    try:
        return msgspec.convert(document, kind, strict=False)  # programs write 24e9 for a number of bytes
    except (msgspec.ValidationError, UnicodeError) as error:
        missing = re.match(r"Object missing required field `(\w+)`", str(error))
        raise (KeyError(missing[1]) if missing else TypeError(str(error))) from None


def known_fields(kind: Any, document: Mapping[str, Any]) -> dict[str, Any]:
    """The entries of a document that are fields of the dataclass `kind`."""
    names = _names(kind)
    return {name: value for name, value in document.items() if name in names}


@cache
def _names(kind: Any) -> frozenset[str]:
    return frozenset(each.name for each in fields(kind))
