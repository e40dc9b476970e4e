"""Reads the arguments of tool calls in the notations of `mesh.models.text.markup`. Pure."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any, NamedTuple

from mesh.models.text.markup import GEMMA_QUOTE, ITEM, TAG_PREFIX, ArgumentTags, CallSyntax, Notation
from mesh.models.text.schemas import type_of

#: The allowed JSON Schema types of each argument, by tool name and then by argument name or path.
Signatures = Mapping[str, Mapping[str, Sequence[str]]]

#: Models put line ends into strings without escaping them.
_JSON = json.JSONDecoder(strict=False)
_QUOTE = re.escape(GEMMA_QUOTE)
#: A string that is not closed matches too, or each quote in it would start another search to the end of the text.
_STRING = r'"(?:[^"\\]|\\.)*+(?:"|\\?\Z)'
_GEMMA = re.compile(rf'{_QUOTE}(?P<text>.*?){_QUOTE}|{_STRING}|(?<=[{{,])\s*(?P<key>[^\s{{}}\[\],:"<]+)\s*:', re.S)
#: A string, or the name of a function or an argument.
_PYTHON = re.compile(
    "|".join(
        ('""".*?"""', "'''.*?'''", _STRING, _STRING.replace('"', "'"), r"(?<![\w.-])(?P<name>[\w.-]++)(?=\s*+[(=])")
    ),
    re.S,
)
_TAG = re.compile(r"<(?P<closes>/?)(?P<key>[^<>\n]{1,128})>")
_MAX_NESTING = 64
_WORDS = {"true": True, "false": False, "null": None, "none": None}
_MALFORMED = (ValueError, SyntaxError, TypeError, OverflowError, RecursionError, MemoryError)


class ToolCall(NamedTuple):
    """A tool's name, and its arguments as a JSON object."""

    name: str
    arguments: str

    @property
    def input(self) -> str:
        """The text for a custom tool: the argument `input`, or all that the model wrote if it gave no such text."""
        text = json.loads(self.arguments).get("input")
        return text if isinstance(text, str) else self.arguments


def read_calls(syntax: CallSyntax, name: str, body: str, tools: Signatures) -> list[ToolCall]:
    """Parse `body` as the arguments of tool calls. Returns none if any part is malformed or names an unknown tool.

    `name` is the tool's name, unless the notation has the name inside `body`.
    """
    try:
        match syntax.arguments:
            case ArgumentTags() as tags:
                found: list[tuple[Any, Any]] = [(name, dict(_tagged(tags, body, tools.get(name, {}))))]
            case Notation.JSON:
                found = [(name, _JSON.decode(body))]
            case Notation.GEMMA:
                found = [(name, _JSON.decode(_GEMMA.sub(_gemma_as_json, body)))]
            case Notation.OBJECT:
                found = list(_objects(body, syntax.name_key))
            case Notation.ELEMENTS:
                found = [(name, _elements(body, tools.get(name, {})))]
            case _:
                found = list(_python_calls(body))
        if all(each in tools and isinstance(arguments, dict) for each, arguments in found):
            return [ToolCall(each, _encoded(arguments)) for each, arguments in found]
    except _MALFORMED:
        pass
    return []


def _encoded(arguments: object) -> str:
    text = json.dumps(arguments, ensure_ascii=False, allow_nan=False)
    return text.encode(errors="replace").decode()  # half a surrogate pair could not be sent


def _objects(body: str, name_key: str) -> Iterator[tuple[Any, Any]]:
    at = 0
    while at < len(body):
        if body[at] in " \t\r\n;,[]":
            at += 1
            continue
        call, at = _JSON.raw_decode(body, at)
        if not isinstance(call, dict):
            raise ValueError("no call")
        if not name_key:
            yield from call.items()
            continue
        arguments = call.get("arguments", call.get("parameters")) or {}
        yield call.get(name_key), _JSON.decode(arguments) if isinstance(arguments, str) else arguments


@dataclass
class _Element:
    """An element of `Notation.ELEMENTS` whose closing tag has not been read yet."""

    key: str
    path: str
    text: str = ""
    children: list[tuple[str, Any]] = field(default_factory=list)

    def value(self, types: Sequence[str]) -> Any:
        if not self.children and (self.text.strip() or "string" in types or not {"array", "object"} & {*types}):
            return _typed(self.text, types)
        if all(key == ITEM for key, _ in self.children) and ("array" in types or "object" not in types):
            return [value for _, value in self.children]
        return dict(self.children)


def _elements(body: str, types: Mapping[str, Sequence[str]]) -> dict[str, Any]:
    """Parse `Notation.ELEMENTS`. A string ends only at its own closing tag, so it may contain others."""
    before, *parts = body.split(TAG_PREFIX)
    stack = [_Element("", "")]
    for part in parts:
        tag, top = _TAG.match(part), stack[-1]
        if tag and tag["closes"] and tag["key"] == top.key and not part[tag.end() :].strip():
            stack.pop()
            stack[-1].children.append((top.key, top.value(types.get(top.path, ()))))
        elif top.text.strip() or (top.key and not tag and not top.children):
            top.text += TAG_PREFIX + part
        elif tag and not tag["closes"] and len(stack) < _MAX_NESTING:
            stack.append(_Element(tag["key"], f"{top.path}/{tag['key']}".removeprefix("/"), part[tag.end() :]))
        else:
            raise ValueError("no element")
    if before.strip() or len(stack) > 1:
        raise ValueError("no element")
    return dict(stack[0].children)


def _gemma_as_json(part: re.Match[str]) -> str:
    if part["text"] is not None:
        return json.dumps(part["text"])
    return part[0] if part["key"] is None else json.dumps(part["key"]) + ":"


def _python_calls(body: str) -> Iterator[tuple[str, dict[str, Any]]]:
    for statement in ast.parse(_PYTHON.sub(_as_python, body.strip())).body:
        value = statement.value if isinstance(statement, ast.Expr) else None
        for call in value.elts if isinstance(value, ast.Tuple | ast.List) else [value]:
            if not isinstance(call, ast.Call) or call.args:
                raise ValueError("no call with keyword arguments")
            yield _name_of(ast.unparse(call.func)), {_name_of(each.arg): _literal(each.value) for each in call.keywords}


def _as_python(part: re.Match[str]) -> str:
    """Make a string or a name valid Python: a string may span lines, and a name be `from`, `-n` or `get-time`."""
    return part[0].replace("\n", "\\n") if part["name"] is None else f"_{part['name'].encode().hex()}"


def _name_of(identifier: str | None) -> str:
    return bytes.fromhex((identifier or "?")[1:] or "?").decode()


class _JsonWords(ast.NodeTransformer):
    """An AST transformer that turns the names `true`, `false` and `null` into constants. Models mix them into
    Python.
    """

    def visit_Name(self, node: ast.Name) -> ast.AST:
        return ast.Constant(_WORDS[node.id]) if node.id in _WORDS else node


def _literal(node: ast.AST) -> Any:
    return ast.literal_eval(_JsonWords().visit(node))


@cache
def _argument(tags: ArgumentTags) -> re.Pattern[str]:
    """The regex for one tagged argument. Its end tag counts only before the next argument or the end of the text, so a
    value may contain that tag.
    """
    texts = (tags.key, tags.value, tags.end, *tags.json_values)
    key, value, end, *others = (r"\s*".join(map(re.escape, text.split("\n"))) for text in texts)
    value = f"(?:{value}|(?P<json>{'|'.join(others)}))" if others else value
    return re.compile(rf"{key}(?P<key>[^<>\n]+?){value}(?P<value>.*?){end}(?={key}|\s*\Z)", re.S)


def _tagged(tags: ArgumentTags, body: str, types: Mapping[str, Sequence[str]]) -> Iterator[tuple[str, Any]]:
    body, at = body.rstrip(), 0
    while at < len(body):
        found = _argument(tags).match(body, at)
        if found is None:
            raise ValueError("no argument")
        key, text, at = found["key"].strip(), found["value"], found.end()
        if tags.padded:
            text = text.removeprefix("\n").removesuffix("\n")
        if tags.cdata and text.startswith("<![CDATA[") and text.endswith("]]>"):
            text = text.removeprefix("<![CDATA[").removesuffix("]]>")
        declared = () if not tags.json_values or found["json"] else ("string",)
        yield key, _typed(text, declared or types.get(key, ()))


def _typed(text: str, types: Sequence[str]) -> Any:
    """Parse an unquoted value as one of `types`. A value that fits none stays a string, for the tool to reject."""
    if list(types) == ["string"]:
        return text
    try:
        value = _JSON.decode(text)
        _encoded(value)
    except _MALFORMED:
        try:
            word = text.strip()
            value = _WORDS[word.lower()] if word.lower() in _WORDS else _literal(ast.parse(word, mode="eval").body)
            _encoded(value)
        except _MALFORMED:
            return text
    kind = type_of(value)
    fits = kind in types or (kind == "integer" and "number" in types)
    return value if kind != "string" and (fits or "string" not in types) else text
