"""Renders chats with a Modelfile's TEMPLATE, and learns from it how the model marks its calls and reasoning. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import takewhile
from typing import Any, Final

from mesh.errors import RequestError
from mesh.models.text import markup
from mesh.models.text.chat_prompt import ChatPrompt, Message, Tool, identified, probe_calls, words_first
from mesh.models.text.modelfile_template import ModelfileTemplate

#: A tag, some words, white space, or a sign. Texts are compared in these units, so that no mark is cut in two.
_UNIT: Final = re.compile(r"<[^<>\s]*>|\[/?[A-Z_]+\]|\w+(?: \w+)*|\s+|.")
_QUESTION: Final = {"role": "user", "content": "probe_user"}
_ARGUMENTS: Final = r'\{"key":"probe_value\d"\}'
_CALL_AS_OBJECT: Final = re.compile(
    rf'\{{[^{{}}]*?(?:"(?P<name_key>\w+)":\s*"probe_tool",\s*"(?:arguments|parameters)"|"probe_tool"):\s*{_ARGUMENTS}'
    r"(?:[^{}]*\})?"
)
_NAME_AND_ARGUMENTS: Final = re.compile(rf"probe_tool(?P<neck>[^{{}}]*){_ARGUMENTS}")


class ModelfilePrompt(ChatPrompt):
    """A `ChatPrompt` that gives ollama's prompt. It rewrites only what the TEMPLATE has no place for.

    `stands_alone` says that the model has no other template, which could take a chat on which this one fails.
    """

    _has_switch = True  # as in ollama, nothing is added for a TEMPLATE that ignores `.Think`

    def __init__(self, template: ModelfileTemplate, *, stands_alone: bool) -> None:
        super().__init__(template, with_tools=True)
        self.template = template
        self._stands_alone = stands_alone
        if self.harmony:
            return
        reasoning = None if markup.reasoning_marks("".join(template.reasoning or ())) else template.reasoning
        self.own_marks = markup.OwnMarks(reasoning, self._call_syntax())
        self.reasoning = reasoning or self.reasoning
        if (syntax := self.own_marks.calls) and syntax.opener != self._syntaxes[0].opener:
            self._syntaxes = (syntax,)

    def _rendered(self, messages: Sequence[Message], tools: Sequence[Tool], variables: Mapping[str, Any]) -> str:
        messages = self._without_old_reasoning(identified(messages, counted=False))
        system = [message for message in messages if message["role"] == "system"][:1]
        shows_tools = not tools or self._shows("probe_tool", [*system, _QUESTION])  # some need a system message
        try:
            return self._placing(messages if shows_tools else self._with_listing(messages, tools), tools, variables)
        except RequestError:
            if not self._stands_alone:
                raise
        texts = list(map(self._as_text, messages))  # a TEMPLATE may fail on an unusual schema or call
        return self._placing(self._with_listing(texts, tools) if tools else texts, (), variables)

    def _placing(self, messages: Sequence[Message], tools: Sequence[Tool], variables: Mapping[str, Any]) -> str:
        return self.template.render([part for message in messages for part in self._placed(message)], tools, variables)

    def _placed(self, message: Message) -> list[Message]:
        """Rewrite a message that the TEMPLATE would leave out, or whose calls it would."""
        if message["role"] == "system" and not (self.template.reads_system or self._roles[0]):
            return [{**message, "role": "user"}]
        if message["role"] == "tool" and "probe_result1" not in self._after_calls:
            return [self._as_text(message) if self._shows_history else message]  # it must not replace the question
        if message.get("tool_calls") and "probe_value1" not in self._after_calls:
            return [self._as_text(message)]
        return [message] if self._shows_words else words_first(message)

    def _without_old_reasoning(self, messages: list[Message]) -> list[Message]:
        """Remove the reasoning that a client has left in the text of answers to earlier questions."""
        if self.template.reasoning is None:
            return messages
        question = max((place for place, message in enumerate(messages) if message["role"] == "user"), default=0)
        for place, message in enumerate(messages[:question]):
            reasoning, end, answer = (message["content"] or "").lstrip().partition(markup.THINK.end)
            if message["role"] == "assistant" and end and reasoning.startswith(markup.THINK.begin):
                messages[place] = {**message, "content": answer.lstrip()}
        return messages

    @cached_property
    def _after_calls(self) -> str:
        return self._probe(probe_calls(2, dict))

    @cached_property
    def _shows_history(self) -> bool:
        later = [{"role": role, "content": role} for role in ("assistant", "user")]
        return self._shows(_QUESTION["content"], [_QUESTION, *later])

    @cached_property
    def _shows_words(self) -> bool:
        user, caller, result = probe_calls(1, dict)
        text = self._probe([user, {**caller, "content": "probe_answer"}, result])
        return "probe_answer" in text and "probe_value1" in text

    def _call_syntax(self) -> markup.CallSyntax | None:
        """Read the syntax of calls from where a chat with two calls differs from one with words in their place."""
        user, _, *results = probe_calls(2, dict)
        with_words = self._probe([user, {"role": "assistant", "content": "\0"}, *results])
        opening, _, closing = map(_UNIT.findall, with_words.partition("\0"))
        units = _UNIT.findall(self._after_calls)
        del units[: _common(units, opening)]
        del units[len(units) - _common(units[::-1], closing[::-1]) :]
        return _syntax_of("".join(unit for unit in units if unit not in markup.FRAME_MARKS))


def _syntax_of(text: str) -> markup.CallSyntax | None:
    """The syntax of the two probe calls in `text`. None unless a mark opens them and their arguments are JSON."""
    calls = list(_CALL_AS_OBJECT.finditer(text)) or list(_NAME_AND_ARGUMENTS.finditer(text))
    if len(calls) != 2:
        return None
    first, second = calls
    parts = (text[: first.start()], text[first.end() : second.start()], text[second.end() :])
    before, between, after = (_UNIT.findall(part.strip()) for part in parts)
    head = _common(before[::-1], between[::-1])
    tail = _common(after, between[: len(between) - head]) if head else 0
    is_object = first.re is _CALL_AS_OBJECT
    syntax = markup.CallSyntax(
        begin=_mark(before[: len(before) - head], "\n"),
        head=_mark(before[len(before) - head :], "\n"),
        neck="" if is_object else _mark(_UNIT.findall(first["neck"])) + "\n",
        arguments=markup.Notation.OBJECT if is_object else markup.Notation.JSON,
        name_key=(first["name_key"] or "") if is_object else "name",
        tail=_mark(after[:tail], before="\n"),
        separator=",\n" if before[-1:] == ["["] and not head else _mark(between[tail : len(between) - head]) + "\n",
        end=_mark(after[tail:], before="\n"),
    )
    return syntax if syntax.opener.strip("[") and "probe_" not in "".join(parts) else None


def _common(first: Sequence[str], second: Sequence[str]) -> int:
    """The length of the common start of two sequences."""
    return len(list(takewhile(lambda pair: pair[0] == pair[1], zip(first, second, strict=False))))


def _mark(units: Sequence[str], after: str = "", *, before: str = "") -> str:
    """Join units as `markup` writes marks: with a newline wherever white space may stand. Nothing stays empty."""
    spaced = ("\n" if unit.isspace() else f"\n{unit}\n" if unit in "[]" else unit for unit in units)
    text = re.sub("\n+", "\n", "".join(spaced)).strip()
    return text and before + text + after
