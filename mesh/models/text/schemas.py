"""JSON Schema helpers for tool calls: finds the types of arguments, and relaxes schemas until llguidance
accepts them.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

from mesh.models.text.markup import ITEM

Schema = Mapping[str, Any]
_TYPES = {bool: "boolean", int: "integer", float: "number", str: "string", list: "array", dict: "object"}
#: How many references and unions deep a type is looked for: schemas may refer to themselves.
_DEPTH = 4
#: How many nested values of one tool get their types.
_MAX_NESTED = 256


def type_of(value: object) -> str:
    """JSON Schema's name for the type of a value."""
    return _TYPES.get(type(value), "null")


def properties_of(schema: object) -> dict[str, Schema]:
    """The schemas of an object's properties, by name."""
    found = schema.get("properties") if isinstance(schema, Mapping) else None
    items = found.items() if isinstance(found, Mapping) else ()
    return {name: each if isinstance(each, Mapping) else {} for name, each in items}


def referred(reference: str, root: Schema) -> Schema | None:
    """The part of `root` that a `$ref` names; None if there is no such object."""
    target: object = root
    for key in reference.split("/")[1:]:
        target = target.get(key) if isinstance(target, Mapping) else None
    return target if isinstance(target, Mapping) else None


def variants(schema: object, root: Schema, depth: int = _DEPTH) -> Iterator[Schema]:
    """The alternatives that a schema allows, with unions and references into `root` resolved."""
    if not isinstance(schema, Mapping) or not depth:
        yield {}
    elif isinstance(reference := schema.get("$ref"), str):
        yield from variants(referred(reference, root), root, depth - 1)
    elif "type" not in schema and isinstance(union := schema.get("anyOf") or schema.get("oneOf"), list):
        for each in union:
            yield from variants(each, root, depth - 1)
    elif isinstance(schema.get("type"), list):
        yield from ({**schema, "type": each} for each in schema["type"])
    else:
        yield schema


def choices_of(schema: Schema) -> list[Any]:
    """The values that a JSON schema's `enum` or `const` allows; empty if the schema has neither."""
    found = [schema["const"]] if "const" in schema else schema.get("enum")
    return found if isinstance(found, list) else []


def types_of(schema: object, root: Schema) -> list[str]:
    """The JSON types that a schema allows; empty if it names none."""
    found: set[str] = set()
    for each in variants(schema, root):
        found |= {each["type"]} if isinstance(each.get("type"), str) else set(map(type_of, choices_of(each)))
    return sorted(found)


def argument_types(schema: Schema) -> dict[str, list[str]]:
    """The JSON types of a tool's arguments by name, and of the values nested in them by a path such as "stops/item"."""
    found: dict[str, list[str]] = {}
    waiting = deque((name, each, _DEPTH) for name, each in properties_of(schema).items())
    most = len(waiting) + _MAX_NESTED
    while waiting and len(found) < most:
        path, part, depth = waiting.popleft()
        found[path] = sorted({*found.get(path, ()), *types_of(part, schema)})
        for each in variants(part, schema) if depth > 1 else ():
            inner = properties_of(each) | ({ITEM: each["items"]} if "items" in each else {})
            waiting += ((f"{path}/{name}", child, depth - 1) for name, child in inner.items() if len(waiting) < most)
    return found


def enforceable(schema: Schema) -> Schema:
    """Relax a JSON schema by dropping the rules that llguidance cannot enforce, such as `uniqueItems` or a look-ahead.

    An invalid schema stays invalid.
    """
    if accepted(schema):
        return schema
    lenient = {**schema, "x-guidance": {"lenient": True, "coerce_one_of": True}}
    return lenient if accepted(lenient) else dict(_without_unsupported_patterns(lenient))


def accepted(schema: Schema) -> bool:
    """Whether llguidance can compile the JSON schema into a grammar."""
    from llguidance import LLMatcher

    try:
        return not LLMatcher.validate_grammar(LLMatcher.grammar_from_json_schema(json.dumps(schema)))
    except ValueError:
        return False


def _without_unsupported_patterns(part: Any) -> Any:
    if isinstance(part, list):
        return list(map(_without_unsupported_patterns, part))
    if not isinstance(part, Mapping):
        return part
    kept = {key: _without_unsupported_patterns(value) for key, value in part.items() if key != "patternProperties"}
    if isinstance(kept.get("pattern"), str) and not accepted({"type": "string", "pattern": kept["pattern"]}):
        del kept["pattern"]
    return kept
