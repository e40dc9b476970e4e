"""Renders chats with the TEMPLATE of an ollama Modelfile, which is in the syntax of Go's text/template. Pure.

Supported are `if`, `with`, `range`, `break`, `continue`, variables, pipelines, comments and the `_FUNCTIONS`. A
template sees the texts of messages, but no tools and no reasoning. It is untrusted, so its work and output are bounded.
"""

from __future__ import annotations

import json
import operator
import re
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from itertools import groupby
from typing import Any, Final, NamedTuple

from mesh.errors import RequestError
from mesh.models.text.chat_template import ChatTemplate

MAX_SOURCE_CHARACTERS: Final = 1 << 16
_MAX_STEPS, _MAX_CHARACTERS = 1 << 20, 1 << 24
_TOKEN: Final = re.compile(r'\s*+("(?:\\.|[^"\\\n])*+"|`[^`]*+`|/\*(?s:.*?)\*/|-?\}\}|:=|[=|(),]|-?[\w$.]++)')
#: What ollama gives a template, and this module does not.
_UNFILLED: Final = re.compile(r"\.(Tool|Think|IsThinkSet|Images)")


def _printf(form: str, *values: object) -> str:
    first, *rest = re.split("%[svd]", form)
    if len(form) + sum(len(str(value)) for value in values) > _MAX_CHARACTERS:
        raise ValueError("it writes too much")
    return first + "".join(f"{value}{text}" for value, text in zip(values, rest, strict=True))


_FUNCTIONS: Final[Mapping[str, Callable[..., Any]]] = {
    "and": lambda *values: next((value for value in values if not value), values[-1]),
    "or": lambda *values: next((value for value in values if value), values[-1]),
    "eq": lambda first, *others: first in others,
    "len": lambda value: len(value.encode() if isinstance(value, str) else value or ()),
    "slice": lambda value, start=0, end=None: value[start:end],
    "index": operator.getitem,
    "not": operator.not_,
    "printf": _printf,
    **{name: getattr(operator, name) for name in ("ne", "lt", "le", "gt", "ge")},
}

#: A text, or the tokens between `{{` and `}}`.
_Item = str | list[str]


class _Block(NamedTuple):
    """An `if`, a `with` or a `range`."""

    kind: str
    pipeline: list[str]
    body: list[_Item | _Block]
    otherwise: list[_Item | _Block]


class GoTemplate(ChatTemplate):
    """A `ChatTemplate` for a Modelfile's TEMPLATE. Raises RequestError if it cannot render a chat."""

    def __init__(self, source: str, *, now: Callable[[], datetime] = datetime.now) -> None:
        super().__init__(source, {}, name="the Modelfile", now=now)
        try:
            if len(source) > MAX_SOURCE_CHARACTERS:
                raise ValueError(f"it has more than {MAX_SOURCE_CHARACTERS} characters")
            items = list(_items(source))
            words = [token for item in items if isinstance(item, list) for token in item if token[0] not in '"`']
            self._takes_messages = any(".Messages" in word for word in words)
            if not self._takes_messages and not any(".Response" in word for word in words):
                items.append([".Response"])
            self._whole = _tree(items, is_whole=True)
            answers = (at for at, item in enumerate(items) if _writes_response(item))
            self._up_to_answer = _tree(items[: next(answers, len(items)) + 1], is_whole=False)
        except (ValueError, IndexError) as error:
            raise _refusal(error) from None
        #: Whether it has parts for tools, images or reasoning, which it gets no values for.
        self.is_partial = any(map(_UNFILLED.search, words))
        roles = ("system", "user", "assistant", "user")
        self.render([{"role": role, "content": role} for role in roles])
        #: Whether it adds nothing to a message, as ollama's default does.
        self.is_bare = self.render([{"role": "user", "content": "text"}]).strip() == "text"

    def render(
        self,
        messages: Sequence[Mapping[str, Any]],
        tools: Sequence[Mapping[str, Any]] = (),
        variables: Mapping[str, Any] | None = None,
    ) -> str:
        """The prompt for `messages`, as ollama writes it. Raises RequestError."""
        run = _Run(self._now().strftime("%Y-%m-%d"))
        try:
            said = [
                {"Role": role, "Content": "\n\n".join(each.get("content") or "" for each in group)}
                for role, group in groupby(messages, operator.itemgetter("role"))
            ]
            if self._takes_messages:
                system = "\n\n".join(each["Content"] for each in said if each["Role"] == "system")
                run.write(self._whole, {"System": system, "Messages": said})
            else:
                *earlier, last = _turns(said)
                for turn in earlier:
                    run.write(self._whole, turn)
                run.write(self._up_to_answer, last)
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
            raise _refusal(error) from None
        return "".join(run.texts)


def _refusal(error: Exception) -> RequestError:
    return RequestError(f"the TEMPLATE of this model's Modelfile is not supported: {error!s:.200}", field="model")


def _turns(messages: Sequence[Mapping[str, str]]) -> list[dict[str, str]]:
    """Group messages for a template that renders one system message, one prompt and one response at a time."""
    turns: list[dict[str, str]] = [{}]
    for message in messages:
        name = {"system": "System", "user": "Prompt", "assistant": "Response"}.get(message["Role"], "")
        is_answered, is_asked = turns[-1].get("Response"), turns[-1].get("Prompt")
        if (name == "System" and (is_asked or is_answered)) or (name == "Prompt" and is_answered):
            turns.append({})
        turns[-1][name] = message["Content"]
    return [{"System": "", "Prompt": "", "Response": ""} | turn for turn in turns]


def _items(source: str) -> Iterator[_Item]:
    """Split a template into texts and actions, without comments and the white space that `{{-` and `-}}` trim."""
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
            if (found := _TOKEN.match(source, at)) is None:
                raise ValueError(f"it cannot be read from {source[at : at + 20]!r}")
            at = found.end()
            tokens += [] if found[1].startswith("/*") else [found[1]]
        trims = tokens.pop() == "-}}"
        if tokens:
            yield tokens


def _writes_response(item: _Item) -> bool:
    is_action = isinstance(item, list) and item[0] not in ("if", "else", "with", "range")
    return is_action and any(token.endswith(".Response") for token in item)


def _tree(items: Sequence[_Item], *, is_whole: bool) -> list[_Item | _Block]:
    """Nest the items into blocks. Unless the template `is_whole`, blocks may stay open."""
    top: list[_Item | _Block] = []
    #: For each open block: the block, or the last of its `else if`, and the list that takes its items.
    opened: list[tuple[_Block, list[_Item | _Block]]] = []
    for item in items:
        into = opened[-1][1] if opened else top
        match item:
            case ["if" | "with" | "range" as kind, *pipeline]:
                into.append(block := _Block(kind, pipeline, [], []))
                opened.append((block, block.body))
            case ["else", "if" | "with" as kind, *pipeline]:
                opened.pop()[0].otherwise.append(block := _Block(kind, pipeline, [], []))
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


class _Run:
    """One rendering, with its output so far."""

    def __init__(self, today: str) -> None:
        self.texts: list[str] = []
        self._functions = {**_FUNCTIONS, "currentDate": lambda *form: today}
        self._steps = self._characters = 0

    def write(self, nodes: Sequence[_Item | _Block], values: Mapping[str, Any]) -> None:
        """Render a whole template with these values."""
        self._nodes(nodes, ChainMap({"$": values, "": values}))

    def _spend(self, characters: int = 0) -> None:
        self._steps += 1
        self._characters += characters
        if self._steps > _MAX_STEPS or self._characters > _MAX_CHARACTERS:
            raise ValueError("it takes too long, or writes too much")

    def _nodes(self, nodes: Sequence[_Item | _Block], scope: ChainMap[str, Any]) -> str:
        """Render nodes. `scope` has the variables, and the dot under "". Returns "break", "continue" or ""."""
        for node in nodes:
            text = None
            match node:
                case _Block():
                    if jump := self._block(node, scope.new_child()):
                        return jump
                case str():
                    text = node
                case ["break" | "continue" as jump]:
                    return jump
                case [name, ":=", *pipeline]:
                    scope[name] = self._value(pipeline, scope)
                case [name, "=", *pipeline]:
                    declared = [each for each in scope.maps if name in each]
                    declared[0][name] = self._value(pipeline, scope)
                case _:
                    text = self._value(node, scope)
            if not isinstance(text, str | int | None):
                raise TypeError("it writes a value that is no text")
            self.texts.append("" if text is None else str(text).lower() if isinstance(text, bool) else str(text))
            self._spend(len(self.texts[-1]))
        return ""

    def _block(self, block: _Block, scope: ChainMap[str, Any]) -> str:
        declares = block.pipeline.index(":=") + 1 if ":=" in block.pipeline else 0
        names, value = block.pipeline[: max(declares - 1, 0) : 2], self._value(block.pipeline[declares:], scope)
        scope.update(dict.fromkeys(names, value))
        if not value:
            return self._nodes(block.otherwise, scope)
        if block.kind != "range":
            return self._nodes(block.body, scope.new_child({"": value} if block.kind == "with" else {}))
        for index, each in enumerate(value):
            self._spend()
            variables = dict(zip(reversed(names), (each, index), strict=False))
            if self._nodes(block.body, scope.new_child({**variables, "": each})) == "break":
                break
        return ""

    def _value(self, pipeline: Sequence[str], scope: ChainMap[str, Any]) -> Any:
        return self._pipeline(iter(pipeline), scope)

    def _pipeline(self, tokens: Iterator[str], scope: ChainMap[str, Any]) -> Any:
        """Evaluate tokens up to their end, or to a closing parenthesis."""
        words: list[Any] = []
        piped: list[Any] = []
        for token in tokens:
            self._spend()
            if token == ")":
                break
            if token == "|":
                words, piped = [], [self._command([*words, *piped])]
            else:
                words.append(self._pipeline(tokens, scope) if token == "(" else self._operand(token, scope))
        return self._command([*words, *piped])

    def _command(self, words: Sequence[Any]) -> Any:
        first, *arguments = words
        if arguments and not callable(first):
            raise TypeError("it gives arguments to what is no function")
        found = first(*arguments) if callable(first) else first
        self._spend(len(found) if arguments and isinstance(found, str) else 0)
        return found

    def _operand(self, token: str, scope: ChainMap[str, Any]) -> Any:
        if token[0] in "$.":
            variable, *fields = token.split(".")
            value = scope[variable]
            for name in filter(None, fields):
                value = None if value is None else value.get(name)
            return value
        if token[0] == "`":
            return token[1:-1]
        if token[0] == '"' or token.lstrip("-").isdecimal():
            return json.loads(token, strict=False)
        known = {"true": True, "false": False, "nil": None, **self._functions}
        if token not in known:
            raise ValueError(f"it uses `{token}`")
        return known[token]
