"""Renders chat messages to a prompt with the model's template, as transformers does.

Templates are foreign code, so they run in jinja2's sandbox, with the few names that transformers provides. Those
written for llama.cpp may change lists and dictionaries, so they get copies.
"""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from hashlib import sha256
from typing import Any

from jinja2 import Template, TemplateError, nodes
from jinja2.ext import Extension, loopcontrols
from jinja2.parser import Parser
from jinja2.sandbox import SandboxedEnvironment

from mesh.errors import NO_CHAT_TEMPLATE, RequestError, one_line

#: Of several templates by name, the one for chats without tools, and the one with.
DEFAULT, WITH_TOOLS = "default", "tool_use"
#: Stands in for a missing template: the model continues the messages' texts. ChatML would make it write ChatML's tags.
PLAIN = "{{ messages | map(attribute='content') | select | join('\\n\\n') }}"
#: Mistral's templates contain this marker, and reject tool-call ids in any other format.
_MISTRAL, _MISTRAL_ID = "[TOOL_CALLS]", re.compile(r"[A-Za-z0-9]{9}")


class ChatTemplate:
    """A model's Jinja chat template, or several by name. `special` holds its token variables, such as `bos_token`."""

    def __init__(
        self,
        source: str | Mapping[str, str] | None,
        special: Mapping[str, str],
        *,
        name: str,
        now: Callable[[], datetime] = datetime.now,
    ) -> None:
        self._source = source
        self._special = dict(special)
        self._name = name
        self._now = now
        self._compiled: dict[str, Template] = {}

    def render(
        self,
        messages: Sequence[Mapping[str, Any]],
        tools: Sequence[Mapping[str, Any]] = (),
        variables: Mapping[str, Any] | None = None,
    ) -> str:
        """The prompt for `messages` and `tools`, ready for the assistant's turn. Raises RequestError."""
        for message in messages:
            empty = message.get("content") is None and not message.get("tool_calls")
            if not isinstance(message.get("role"), str) or empty:
                raise RequestError('a chat message needs "role" and "content"')
        source = self.source(with_tools=bool(tools))
        try:
            if source not in self._compiled:
                self._compiled[source] = self._environment().from_string(source)
            given = {"tools": list(tools) or None, "documents": None, "add_generation_prompt": True, **self._special}
            said = [_said(_with_short_ids(message) if _MISTRAL in source else message) for message in messages]
            return self._compiled[source].render(copy.deepcopy({**given, **(variables or {}), "messages": said}))
        except Exception as error:  # a template can fail as any program does
            reason = one_line(error)[:200] or type(error).__name__
            raise RequestError(f"the chat template of {self._name} refuses these messages: {reason}") from error

    def source(self, *, with_tools: bool) -> str:
        """The text of the template for chats with or without tools. Raises RequestError if there is none."""
        if not self._source:
            raise RequestError(
                f"{self._name} has no chat template: give the prompt as text, with `mesh generate` or /v1/completions",
                reason=NO_CHAT_TEMPLATE,
            )
        if isinstance(self._source, str):
            return self._source
        if with_tools and WITH_TOOLS in self._source:
            return self._source[WITH_TOOLS]
        if DEFAULT not in self._source:
            names = ", ".join(sorted(self._source))
            raise RequestError(f"{self._name} has chat templates {names} and no default: give the prompt as text")
        return self._source[DEFAULT]

    def _environment(self) -> SandboxedEnvironment:
        environment = SandboxedEnvironment(trim_blocks=True, lstrip_blocks=True, extensions=[_Generation, loopcontrols])
        environment.filters["tojson"] = _tojson
        environment.globals["raise_exception"] = _raise
        environment.globals["strftime_now"] = lambda form: self._now().strftime(form)
        return environment


def _said(message: Mapping[str, Any]) -> dict[str, Any]:
    """Drop a message's None values, because templates test whether a key exists.

    `content` defaults to "", because many templates read it without a test.
    """
    said = {key: value for key, value in message.items() if value is not None}
    return {**said, "content": said.get("content", "")}


def _with_short_ids(message: Mapping[str, Any]) -> dict[str, Any]:
    """Rewrite a message's tool-call ids to Mistral's nine-character form. A call and its result still match."""
    calls = [{**call, "id": _short(call.get("id"))} for call in message.get("tool_calls") or ()]
    return {**message, "tool_calls": calls or None, "tool_call_id": _short(message.get("tool_call_id"))}


def _short(call_id: object) -> object:
    if not isinstance(call_id, str) or _MISTRAL_ID.fullmatch(call_id):
        return call_id
    return sha256(call_id.encode()).hexdigest()[:9]


def _tojson(
    value: Any,
    ensure_ascii: bool = False,
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    value = list(value) if isinstance(value, Iterator) else value  # what filters such as `map` give
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)


def _raise(message: str) -> None:
    raise TemplateError(message)


class _Generation(Extension):
    """`{% generation %}...{% endgeneration %}` marks the assistant's words for training; here it is only a scope."""

    tags = {"generation"}  # noqa: RUF012

    def parse(self, parser: Parser) -> nodes.Node:
        line = next(parser.stream).lineno
        body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
        return nodes.CallBlock(self.call_method("_words"), [], [], body).set_lineno(line)

    def _words(self, caller: Callable[[], str]) -> str:
        return caller()
