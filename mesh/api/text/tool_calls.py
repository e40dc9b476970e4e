"""Parsing tool calls out of generated text. Pure.

| format | models |
|---|---|
| `<tool_call>{"name": ..., "arguments": {...}}</tool_call>`, anywhere | Hermes, Qwen |
| `{"name": ..., "parameters": {...}}`, several separated by `;`, without other text | Llama 3 |
| `[TOOL_CALLS]`, which may be a token without text, and a list of such objects, without other text | Mistral |
"""

from __future__ import annotations

import json
from collections.abc import Collection
from typing import NamedTuple

_BEGIN, _END = "<tool_call>", "</tool_call>"
#: Mistral's marks before the list of tools in a prompt, and before that of calls.
_TOOLS, _LIST = "[AVAILABLE_TOOLS]", "[TOOL_CALLS]"


def opening(prompt: str, name: str) -> str:
    """The text that begins a call of `name`, or of any tool if that is empty, for a model with this rendered prompt."""
    if _TOOLS in prompt:  # some of its templates put a space behind each mark
        before, arguments = f"{_LIST} [" if f"{_TOOLS} " in prompt else f"{_LIST}[", "arguments"
    elif _BEGIN in prompt:
        before, arguments = f"{_BEGIN}\n", "arguments"
    else:
        before, arguments = "", "parameters"
    return f'{before}{{"name": "' + (f'{name}", "{arguments}": ' if name else "")


class ToolCall(NamedTuple):
    """A tool's name, and its arguments as JSON."""

    name: str
    arguments: str


class ToolCalls:
    """A parser for one choice. Calls of tools that are not in `names` count as text."""

    def __init__(self, names: Collection[str]) -> None:
        self._names = frozenset(names)
        self._held = ""
        self._begun = False
        self._called = False

    def push(self, text: str) -> list[str | ToolCall]:
        """The text and calls that are certain by now. Text that may still become a call is held back."""
        self._held += text
        found: list[str | ToolCall] = []
        while True:
            if self._called:
                self._held = self._held.lstrip()
            if not self._begun and self._held.lstrip()[:1] in ("", "{", "["):
                return found  # perhaps nothing but calls: known at the end
            said, begins, rest = self._held.partition(_BEGIN)
            if not begins:
                said = said[: len(said) - overlap(said, _BEGIN)].rstrip()
                self._held = self._held[len(said) :]
                return [*found, *self._said(said)]
            found += self._said(said.rstrip())
            inside, ends, after = rest.partition(_END)
            if not ends:
                self._held = begins + rest
                return found
            calls = self._calls(inside)
            found += calls or [begins + inside + ends]
            self._held, self._begun, self._called = after, True, bool(calls)

    def finish(self) -> list[str | ToolCall]:
        """The rest, at the end of the choice."""
        held, self._held = self._held, ""
        bare = held.strip().removeprefix(_LIST).removeprefix(_BEGIN).removesuffix(_END)
        return [*(self._calls(bare) or self._said(held))]

    def _said(self, text: str) -> list[str]:
        if not text:
            return []
        self._begun, self._called = True, False
        return [text]

    def _calls(self, text: str) -> list[ToolCall]:
        """The calls that make up `text`; none if any part of it is something else."""
        decoder, documents, at = json.JSONDecoder(), [], 0
        while at < len(text):
            if text[at] in " \t\r\n;,[]":  # the grammar of a required call does not know whether a list has begun
                at += 1
                continue
            try:
                document, at = decoder.raw_decode(text, at)
            except (ValueError, RecursionError):
                return []
            documents.append(document)
        calls = [self._call(document) for document in documents]
        return [call for call in calls if call is not None] if None not in calls else []

    def _call(self, document: object) -> ToolCall | None:
        if not isinstance(document, dict):
            return None
        name = document.get("name")
        if not isinstance(name, str) or name not in self._names:
            return None
        arguments = document.get("arguments", document.get("parameters", {}))
        text = arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)
        return ToolCall(name, text)


def overlap(text: str, mark: str) -> int:
    """Length of the longest suffix of `text` that is a prefix of `mark`."""
    return next((size for size in range(min(len(text), len(mark) - 1), 0, -1) if text.endswith(mark[:size])), 0)
