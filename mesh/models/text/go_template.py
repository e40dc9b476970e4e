"""Parses and runs Go's text/template, the language of a Modelfile's TEMPLATE. Pure.

A template is untrusted, so its work and its output are bounded. Go's own engine, inside a Python extension, could not
be bounded. `mesh.models.text.modelfile_template` has the values that ollama gives a template.
"""

from __future__ import annotations

import re
from collections import ChainMap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from mesh.models.text.go_values import FUNCTIONS, MAX_CHARACTERS, field_of, to_text

MAX_SOURCE_CHARACTERS: Final = 1 << 16
#: What a broken template raises while it is parsed or run.
FAULTS: Final = (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError)
_MAX_STEPS = 1 << 20
_TOKEN: Final = re.compile(
    r"""\s*+("(?:\\.|[^"\\\n])*+"|'(?:\\.|[^'\\\n])++'|`[^`]*+`|/\*(?s:.*?)\*/"""
    r"|-?\}\}|:=|\)(?:\.\w++)*+|[=|(,]|-?[\w$.]++)"
)
_ESCAPE: Final = re.compile(rb"\\(x\w{2}|u\w{4}|U\w{8}|[0-7]{3}|.)")
_LETTERS: Final = dict(zip("abfnrtv\\\"'", "\a\b\f\n\r\t\v\\\"'", strict=True))
_CONSTANTS: Final = {"true": True, "false": False, "nil": None}

#: A text, or the tokens between `{{` and `}}`. A closing parenthesis is one token with the fields that follow it.
Item = str | list[str]


class Block(NamedTuple):
    """An `if`, a `with`, a `range`, a `define` or a `block`."""

    kind: str
    pipeline: list[str]
    body: list[Item | Block]
    otherwise: list[Item | Block]


Node = Item | Block


def items_of(source: str) -> Iterator[Item]:
    """Split a template into texts and actions, without comments and the white space that `{{-` and `-}}` trim."""
    if len(source) > MAX_SOURCE_CHARACTERS:
        raise ValueError(f"it has more than {MAX_SOURCE_CHARACTERS} characters")
    at, trims = 0, False
    while True:
        start = source.find("{{", at)
        text = source[at:] if start < 0 else source[at:start]
        text = text.lstrip(" \t\r\n") if trims else text
        if start < 0:
            yield text
            return
        trims = source[start + 2 : start + 3] == "-" and source[start + 3 : start + 4].isspace()
        yield text.rstrip(" \t\r\n") if trims else text
        at, tokens = start + 2 + trims, list[str]()
        while not (tokens and tokens[-1] in ("}}", "-}}")):
            if (token := _TOKEN.match(source, at)) is None:
                raise ValueError(f"it cannot be read from {source[at : at + 20]!r}")
            at = token.end()
            tokens += [] if token[1].startswith("/*") else [token[1]]
        trims = tokens.pop() == "-}}"
        yield tokens


def tree_of(items: Iterable[Item], *, is_whole: bool = True) -> list[Node]:
    """Nest the items into blocks. Unless the template `is_whole`, blocks may stay open."""
    top: list[Node] = []
    #: For each open block: the block, or the last of its `else if`, and the list that takes its items.
    opened: list[tuple[Block, list[Node]]] = []
    for item in items:
        if not item:
            continue
        into = opened[-1][1] if opened else top
        match item:
            case ["if" | "with" | "range" | "define" | "block" as kind, *pipeline]:
                into.append(block := Block(kind, pipeline, [], []))
                opened.append((block, block.body))
            case ["else" | "end" as word, *_] if not opened:
                raise ValueError(f"an `{word}` belongs to nothing")
            case ["else", "if" | "with" as kind, *pipeline]:
                opened.pop()[0].otherwise.append(block := Block(kind, pipeline, [], []))
                opened.append((block, block.body))
            case ["else"]:
                opened[-1] = (opened[-1][0], opened[-1][0].otherwise)
            case ["end"]:
                opened.pop()
            case _:
                into.append(item)
    if opened and is_whole:
        raise ValueError("an `end` is missing")
    return top


class Rendering:
    """One run of the template `whole`, with `functions` beside Go's own. Its methods raise `FAULTS`."""

    def __init__(self, whole: Sequence[Node], functions: Mapping[str, Callable[..., Any]]) -> None:
        self._texts: list[str] = []
        self._functions = {**FUNCTIONS, **functions}
        self._defined = {
            node.pipeline[0]: node.body for node in whole if isinstance(node, Block) and node.kind == "define"
        }
        self._steps = 0
        self._characters = 0

    @property
    def text(self) -> str:
        """The output so far. Half a character, as `slice` may leave it, becomes U+FFFD."""
        return "".join(self._texts).encode(errors="surrogateescape").decode(errors="replace")

    def write(self, nodes: Sequence[Node], dot: object) -> None:
        """Add the output of these nodes for the value `dot`."""
        self._nodes(nodes, ChainMap({"$": dot, "": dot}))

    def _spend(self, characters: int = 0) -> None:
        self._steps += 1
        self._characters += characters
        if self._steps > _MAX_STEPS or self._characters > MAX_CHARACTERS:
            raise ValueError("it takes too long, or writes too much")

    def _nodes(self, nodes: Sequence[Node], scope: ChainMap[str, Any]) -> str:
        """Render nodes. `scope` has the variables, and the dot under "". Returns "break", "continue" or ""."""
        for node in nodes:
            text = ""
            match node:
                case Block(kind="define"):
                    pass
                case Block(kind="block"):
                    body = self._defined.setdefault(node.pipeline[0], node.body)
                    self.write(body, self._pipeline(node.pipeline[1:], scope))
                case Block():
                    if jump := self._block(node, scope.new_child()):
                        return jump
                case str():
                    text = node
                case ["break" | "continue" as jump]:
                    return jump
                case ["template", name, *pipeline]:
                    self.write(self._defined[name], self._pipeline(pipeline or ["nil"], scope))
                case [_, ":=" | "=", *_]:
                    self._pipeline(node, scope)
                case _:
                    value = self._pipeline(node, scope)
                    text = "<no value>" if value is None else to_text(value)
            self._texts.append(text)
            self._spend(len(text))
        return ""

    def _block(self, block: Block, scope: ChainMap[str, Any]) -> str:
        declares = block.pipeline.index(":=") + 1 if ":=" in block.pipeline else 0
        names = block.pipeline[: max(declares - 1, 0) : 2]
        value = self._pipeline(block.pipeline[declares:], scope)
        scope.update(dict.fromkeys(names, value))
        if not value:
            return self._nodes(block.otherwise, scope)
        if block.kind != "range":
            return self._nodes(block.body, scope.new_child({"": value} if block.kind == "with" else {}))
        elements = range(value) if isinstance(value, int) else value
        for key, element in sorted(value.items()) if isinstance(value, dict) else enumerate(elements):
            self._spend()
            variables = dict(zip(reversed(names), (element, key), strict=False))
            if self._nodes(block.body, scope.new_child({**variables, "": element})) == "break":
                break
        return ""

    def _pipeline(self, tokens: Sequence[str], scope: ChainMap[str, Any]) -> Any:
        """Evaluate commands that `|` joins, and assign the result if the pipeline begins with a variable."""
        match tokens:
            case [name, ":=" | "=" as sign, *rest]:
                holders = [variables for variables in scope.maps if sign == ":=" or name in variables]
                holders[0][name] = self._pipeline(rest, scope)
                return scope[name]
        operands: list[list[str]] = []
        piped: list[Any] = []
        depth = 0
        self._steps += len(tokens)
        for token in tokens:
            if depth:
                operands[-1].append(token)
            elif token == "|":
                piped = [self._command(operands, piped, scope)]
                operands = []
            else:
                operands.append([token])
            depth += (token == "(") - (token[0] == ")")
        if depth:
            raise ValueError("its parentheses do not match")
        return self._command(operands, piped, scope)

    def _command(self, operands: Sequence[list[str]], piped: Sequence[Any], scope: ChainMap[str, Any]) -> Any:
        first, *arguments = operands
        name = first[0]
        values = (self._command([argument], (), scope) for argument in arguments)
        if name in ("and", "or"):
            value = None
            for value in values:
                if bool(value) == (name == "or"):
                    return value
            return piped[0] if piped else value
        if name in self._functions:
            value = self._functions[name](*values, *piped)
            self._spend(len(value) if isinstance(value, str) else 0)
            return value
        value = self._operand(first, scope)
        if arguments or piped:
            raise TypeError("it gives arguments to what is no function")
        return value

    def _operand(self, tokens: Sequence[str], scope: ChainMap[str, Any]) -> Any:
        """Evaluate one token, or a pipeline in parentheses."""
        token = tokens[-1]
        if token[0] not in "$.)":
            return _literal(token)
        variable, *fields = token.split(".")
        value = self._pipeline(tokens[1:-1], scope) if variable == ")" else scope[variable]
        for name in filter(None, fields):
            value = field_of(value, name)
        return value


def _literal(token: str) -> object:
    if token[0] == "`":
        return token[1:-1].replace("\r", "")
    if token[0] in "\"'":
        text = _ESCAPE.sub(_unescaped, token[1:-1].encode()).decode(errors="surrogateescape")
        return text if token[0] == '"' else ord(text)
    if token.lstrip("-")[0].isdecimal():
        return float(token) if "." in token else int(token, 0)
    if token not in _CONSTANTS:
        raise ValueError(f"it uses `{token}`")
    return _CONSTANTS[token]


def _unescaped(escape: re.Match[bytes]) -> bytes:
    code = escape[1].decode()
    if len(code) == 1:
        return _LETTERS[code].encode()
    if code[0] in "uU":
        return chr(int(code[1:], 16)).encode()
    return bytes([int(code[1:], 16) if code[0] == "x" else int(code, 8)])
