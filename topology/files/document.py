"""Strict pydantic models for files, and one-line errors that say where in the file the mistake is."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated, Any, get_args

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError
from pydantic_core import PydanticCustomError

from topology.constraints import nearest
from topology.errors import TopologyError

#: Characters of a wrong value that an error repeats.
_SHOWN = 60
#: By key, the words that people write for it and that are spelt too differently for `nearest`.
_SYNONYMS = {
    "at": ("time", "start", "when", "after"),
    "for": ("duration", "until"),
    "from": ("site", "source"),
    "devices": ("gpu", "gpus"),
    "type": ("model",),
    "line": ("bandwidth", "uplink"),
    "interconnect": ("type", "kind"),
    "rtt": ("latency", "ping", "delay"),
    "delay": ("latency", "rtt"),
    "requests": ("rate",),
    "streams": ("concurrency", "users"),
    "answer_tokens": ("output_tokens", "max_tokens", "completion_tokens"),
    "turns": ("rounds", "steps", "messages"),
    "break": ("pause", "think_time", "idle", "wait"),
    "slowdown": ("by", "factor"),
    "lose": ("fail", "down"),
    "kill": ("crash",),
    "cut": ("partition",),
}


class FormatError(TopologyError):
    """A document does not follow its format. `place` is a path into it, such as `sites[1].devices[0].memory_bytes`."""

    def __init__(self, place: str, problem: str) -> None:
        self.place, self.problem = place, problem
        super().__init__(f"{place}: {problem}" if place else problem)

    def __reduce__(self) -> tuple[type[FormatError], tuple[str, str]]:
        """Pickle the constructor's arguments instead of the message."""
        return type(self), (self.place, self.problem)


class Document(BaseModel):
    """The base of all parts of a format: no conversions, no unknown keys, no NaN or infinite numbers."""

    model_config = ConfigDict(strict=True, extra="forbid", allow_inf_nan=False, frozen=True, populate_by_name=False)


def _whole(value: Any) -> Any:
    """Accept a whole number written as 8e10, because JSON has a single kind of number."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


def as_number(value: Any) -> Any:
    """Accept a number in quotes, as people write it beside values with units."""
    # "2.000" stays text: it is two to some people, and two thousand to others.
    if isinstance(value, str) and re.fullmatch(r"(?![1-9]\d{0,2}\.\d{3}$)\d{1,15}(\.\d+)?", value):
        value = float(value)
    return _whole(value)


Whole = Annotated[int, BeforeValidator(_whole, json_schema_input_type=int)]
#: Put it after the bounds in `Annotated`, so that the JSON Schema keeps them.
QUOTED = BeforeValidator(as_number)
Count = Annotated[int, QUOTED]
#: Part of a key `site/device`, hence without a slash; and it is printed, hence without control characters.
Name = Annotated[str, Field(min_length=1, max_length=200, pattern=r"^[^\x00-\x1f\x7f-\x9f/]+$")]


def as_list(value: Any) -> Any:
    """Accept one item in place of a list of one, and a tuple in place of a list."""
    return [value] if isinstance(value, str | dict) else list(value) if isinstance(value, tuple) else value


def mistake(problem: str) -> PydanticCustomError:
    """The error for a validator to raise if `problem` is the whole message."""
    return PydanticCustomError("mistake", "{problem}", {"problem": problem})


@contextmanager
def inside(place: str) -> Iterator[None]:
    """Put `place` before the place of a FormatError that the block raises."""
    try:
        yield
    except FormatError as error:
        raise FormatError(f"{place}.{error.place}".rstrip("."), error.problem) from error.__cause__


def refuse_both(entry: Document, key: str, other: str) -> None:
    """Raise FormatError if an entry has both of two keys that exclude each other."""
    if key in entry.model_fields_set and other in entry.model_fields_set:
        raise FormatError(key, f"cannot stand beside {other}: leave one of them out")


def check[D: "Document"](kind: type[D], document: Any) -> D:
    """Validate a parsed document against the pydantic model `kind`, and return the instance.

    Raises FormatError, which describes the first mistake and counts the others.
    """
    try:
        return kind.model_validate(document)
    except ValidationError as error:
        problems = error.errors(include_url=False)
    # A misspelt key is reported both as unknown and as missing. The first is the more helpful error.
    first = min(problems, key=lambda problem: problem["type"] != "extra_forbidden")
    place = path(first["loc"])
    more = len(problems) - 1
    suffix = f" (and {more} more)" if more else ""
    raise FormatError(place, _problem(kind, document, first) + suffix)


def path(loc: tuple[int | str, ...]) -> str:
    """Format a location in a document: ("sites", 1, "name") becomes "sites[1].name"."""
    text = ""
    for key in loc:
        part = key if str(key).isprintable() and len(str(key)) <= _SHOWN else shown(key)
        text += f"[{part}]" if isinstance(part, int) else f".{part}" if text else str(part)
    return text


def _problem(kind: type[BaseModel], document: Any, error: Any) -> str:
    match error["type"]:
        case "missing":
            return "is missing"
        case "extra_forbidden":
            return f"unknown key: {_key_hint(kind, error['loc'])}"
        case "mistake":
            return str(error["msg"])
        case "too_long":
            return f"must have at most {error['ctx']['max_length']:,} entries, not {len(error['input']):,}"
        case "model_type":
            return f"must be an object, not {shown(error['input'])}"
        case "finite_number":
            return f"must be a finite number, not {shown(error['input'])}"
        case "too_short" | "string_too_short":
            return "must not be empty"
        case "string_pattern_mismatch":
            return f"must not contain slashes or control characters, as {shown(error['input'])} does"
    message = str(error["msg"]).removeprefix("Value error, ").removeprefix("Input ")
    return f"{message}, not {shown(error['input'])}"


def shown(value: Any) -> str:
    """The `repr` of an invalid value, truncated for an error message."""
    text = repr(value)
    return text if len(text) <= _SHOWN else f"{text[:_SHOWN]}..."


def _key_hint(kind: type[BaseModel], loc: tuple[int | str, ...]) -> str:
    written = str(loc[-1])[:_SHOWN]
    known = _keys(kind, loc[:-1])
    hints = [f"did you mean {key!r}?" for key in known if written in _SYNONYMS.get(key, ())]
    if written == "duration" and written in _fields(kind):  # in TOML, an appended key lands in the last table
        hints.insert(0, "a drill's duration goes before the file's first table")
    return "; ".join(hints) or nearest(written, known, "known")


def _keys(kind: type[BaseModel], loc: tuple[int | str, ...]) -> list[str]:
    """The keys allowed at location `loc` of a document, found by following the type annotations."""
    fields = _fields(kind)
    for part in loc:
        if part in fields:  # else an index of a list, or a key of a mapping
            fields = _fields(fields[str(part)])
    return list(fields)


def _fields(annotation: Any) -> dict[str, Any]:
    """The annotations by key of the model within a type such as `list[Model] | None`."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return {field.alias or name: field.annotation for name, field in annotation.model_fields.items()}
    return next(filter(None, map(_fields, get_args(annotation))), {})
