"""Forward-compatible parsing: fields that a later release added are skipped.

This is for documents that programs exchange. Files that users write are parsed strictly, because an unknown name there
is a typo.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import fields
from functools import cache, reduce
from numbers import Real
from typing import Any


def read_document[T](document: object, kind: type[T]) -> T:
    """Build the dataclass `kind`, and those in it, by the types of their fields. Raises KeyError, TypeError."""
    import msgspec  # here, because most commands that import these types read no document

    try:
        with suppress(msgspec.ValidationError):
            return msgspec.convert(document, kind)
        return msgspec.convert(_with_plain_numbers(document, msgspec.inspect.type_info(kind)), kind, strict=False)
    except (msgspec.ValidationError, UnicodeError) as error:
        missing = re.match(r"Object missing required field `(\w+)`", str(error))
        raise (KeyError(missing[1]) if missing else TypeError(str(error))) from None


def _with_plain_numbers(value: Any, shape: object) -> Any:
    """Give numbers the types of their fields. Programs pass numpy's numbers, and `0.9 * 2**34` as a number of bytes."""
    from msgspec import inspect

    match shape, value:
        case inspect.IntType(), Real() if math.isfinite(value):
            return round(value)
        case inspect.FloatType(), Real():
            return float(value)
        case inspect.BoolType(), _ if value in (0, 1):
            return bool(value)
        case inspect.UnionType(types=options), _:
            return reduce(_with_plain_numbers, options, value)
        case inspect.TupleType(item_types=types), [*items] if len(items) == len(types):
            return list(map(_with_plain_numbers, items, types, strict=True))
        case inspect.CollectionType(item_type=each), [*items]:
            return [_with_plain_numbers(item, each) for item in items]
        case inspect.DictType(value_type=each), Mapping():
            return {key: _with_plain_numbers(item, each) for key, item in value.items()}
        case inspect.DataclassType(fields=known), Mapping():
            return {f.name: _with_plain_numbers(value[f.name], f.type) for f in known if f.name in value}
    return value


def known_fields(kind: Any, document: Mapping[str, Any]) -> dict[str, Any]:
    """The entries of a document that are fields of the dataclass `kind`."""
    names = _names(kind)
    return {name: value for name, value in document.items() if name in names}


@cache
def _names(kind: Any) -> frozenset[str]:
    return frozenset(each.name for each in fields(kind))
