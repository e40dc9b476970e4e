"""The values and the built-in functions of Go's text/template, and how Go prints them. Pure.

A `dict` stands for a map, a `list` for a slice, and None for nil. Go measures and slices a string in bytes of UTF-8.
"""

from __future__ import annotations

import json
import operator
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final
from urllib.parse import quote_plus

#: The most characters that one rendering may produce, including those of intermediate values.
MAX_CHARACTERS: Final = 1 << 26
_JSON_ESCAPES: Final = {ord(letter): f"\\u{ord(letter):04x}" for letter in "<>&\u2028\u2029"}
_HTML_ESCAPES: Final = str.maketrans({"<": "&lt;", ">": "&gt;", "&": "&amp;", "'": "&#39;", '"': "&#34;"})
_VERB: Final = re.compile(r"%(?P<flag>[-0]?)(?P<width>\*|\d*)(?:\.(?P<precision>\d+))?(?P<verb>.?)")


@dataclass(frozen=True)
class Struct:
    """A Go struct: its `fields` by name, and the `members` of its JSON in order. It prints as JSON."""

    fields: Mapping[str, Any]
    members: Mapping[str, Any]


class JsonMap(dict[str, Any]):
    """A map that prints as JSON."""


class JsonList(list[Any]):
    """A slice that prints as JSON."""


class OneOrMany(list[Any]):
    """A slice that prints and marshals as its item if it has only one, like the `type` of a JSON schema."""


def to_json(value: object) -> str:
    """Write a value as Go's `json.Marshal` does: without spaces, with sorted maps, and with HTML's signs escaped."""
    match value:
        case Struct() | dict():
            members = value.members.items() if isinstance(value, Struct) else sorted(value.items())
            return "{" + ",".join(f"{to_json(key)}:{to_json(member)}" for key, member in members) + "}"
        case OneOrMany([item]):
            return to_json(item)
        case JsonList([]):
            return "null"
        case list():
            return f"[{','.join(map(to_json, value))}]"
        case float() if not value or 1e-6 <= abs(value) < 1e21:
            return format(Decimal(repr(value)).normalize(), "f")
        case float():
            return repr(value).replace("e-0", "e-")
    return json.dumps(value, ensure_ascii=False).translate(_JSON_ESCAPES)


def to_text(value: object) -> str:
    """Write a value as Go's `%v` does."""
    match value:
        case str():
            return value
        case None:
            return "<nil>"
        case JsonMap() | JsonList():
            return to_json(value)
        case OneOrMany() if len(value) < 2:
            return "".join(map(to_text, value))
        case list():
            return f"[{' '.join(map(to_text, value))}]"
        case dict():
            return f"map[{' '.join(f'{key}:{to_text(item)}' for key, item in sorted(value.items()))}]"
    return to_json(value)


def field_of(value: object, name: str) -> Any:
    """Return a struct's field or a map's entry. Raises TypeError if the value can have no such field."""
    if isinstance(value, Struct) and name in value.fields:
        return value.fields[name]
    if value is None or isinstance(value, dict):
        return (value or {}).get(name)
    raise TypeError(f"it reads the unknown field `{name}`")


def _bytes(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def _slice(value: Any, start: int = 0, end: int | None = None) -> Any:
    if isinstance(value, str):
        return _bytes(value)[start:end].decode(errors="surrogateescape")
    return type(value)(value[start:end])


def _index(value: Any, *keys: Any) -> Any:
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else (_bytes(value) if isinstance(value, str) else value)[key]
    return value


def _bounded(characters: int) -> int:
    if characters > MAX_CHARACTERS:
        raise ValueError("it writes too much")
    return characters


def _print(*values: object, always_spaced: bool = False) -> str:
    """Go's `fmt.Sprint`, which puts a space between two operands if neither is a string."""
    text = ""
    for place, value in enumerate(values):
        is_spaced = place and (always_spaced or not (isinstance(value, str) or isinstance(values[place - 1], str)))
        text += " " * bool(is_spaced) + to_text(value)
        _bounded(len(text))
    return text


def _printf(form: str, *values: Any) -> str:
    operands = list(reversed(values))
    characters = 0

    def formatted(spec: re.Match[str]) -> str:
        nonlocal characters
        if spec["verb"] == "%":
            return "%"
        if spec["verb"] not in ("s", "v", "d", "t", "q"):
            raise ValueError(f"it uses `{spec[0]}` in printf")
        width = int(operands.pop() if spec["width"] == "*" else spec["width"] or 0)
        text = to_text(operands.pop())[: int(spec["precision"]) if spec["precision"] else None]
        if spec["verb"] == "q":
            text = json.dumps(text, ensure_ascii=False)
        characters = _bounded(characters + max(width, len(text)))
        return text.ljust(width) if spec["flag"] == "-" else text.rjust(width, spec["flag"] or " ")

    return _VERB.sub(formatted, form)


#: Go's functions, except `and` and `or`, which do not evaluate all of their operands.
FUNCTIONS: Final[Mapping[str, Callable[..., Any]]] = {
    "eq": lambda first, *others: first in others,
    "len": lambda value: len(_bytes(value) if isinstance(value, str) else value or ()),
    "slice": _slice,
    "index": _index,
    "not": operator.not_,
    "print": _print,
    "println": lambda *values: _print(*values, always_spaced=True) + "\n",
    "printf": _printf,
    "html": lambda *values: _print(*values).translate(_HTML_ESCAPES),
    "urlquery": lambda *values: quote_plus(_print(*values)),
    **{name: getattr(operator, name) for name in ("ne", "lt", "le", "gt", "ge")},
}
