"""Parses tool calls out of generated text, in every syntax of `mesh.models.text.markup`. Pure.

A mark is a delimiter such as `<tool_call>`. A call ends at the first closing mark before which its arguments are
complete, so an argument may contain that mark. Anything that is not a call of a known tool stays text.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from mesh.daemon.http.tool_arguments import Signatures, ToolCall, read_calls
from mesh.models.text.markup import BARE, CALL_SYNTAXES, NAMESPACE, TAG_PREFIX, ArgumentTags, CallSyntax, Notation

__all__ = ["ToolCall", "ToolCalls"]

#: If this many characters follow an opening mark and no call has begun, the mark is ordinary text.
_HEAD_CHARACTERS = 256
#: How many characters are tried as arguments in one answer. It bounds the work for an answer that is full of marks.
_BUDGET_CHARACTERS = 8 << 20
#: The start of an answer that consists only of calls without marks: in JSON (Llama 3) or in Python (Llama 4).
_UNMARKED = re.compile(
    r'(?:\[\s*)?\{\s*"(?:name"\s*:\s*"(?P<json>[^"]*)"|(?:type|id|arguments|parameters)")|\[(?P<python>[\w.-]+)\('
)
_MAY_BE_UNMARKED = re.compile(r'(?:\[\s*)?(?:\{\s*(?:"\w{0,10}|"name"\s*(?::\s*(?:"[^"]{0,128})?)?)?)?|\[[\w.-]{1,128}')
_UNMARKED_PYTHON = CallSyntax(arguments=Notation.PYTHON)


class _Pattern(NamedTuple):
    """The regular expressions of one tool call syntax."""

    syntax: CallSyntax
    #: Matches up to the start of the arguments.
    head: re.Pattern[str]
    #: Matches from the end of the arguments.
    tail: re.Pattern[str]
    #: Matches a tail that the end of the answer truncates.
    cut: re.Pattern[str]
    #: The mark whose arrival may complete a call.
    closer: str


def _loose(text: str) -> str:
    # White space is matched possessively everywhere: a model may write any amount of it.
    return r"\s*+".join(map(re.escape, text.split("\n")))


def _opener(text: str) -> str:
    return text.strip().partition("\n")[0]


def _pattern(syntax: CallSyntax) -> _Pattern:
    head = rf"(?:{_loose(syntax.begin)}\s*+)?{_loose(syntax.head)}" if syntax.head else _loose(syntax.begin)
    tail = (syntax.tail if syntax.head else syntax.end).strip()
    if isinstance(syntax.arguments, ArgumentTags):
        following = f"{re.escape(syntax.arguments.key.strip())}|{re.escape(_opener(tail))}"
    elif syntax.arguments is Notation.ELEMENTS:
        following = re.escape(TAG_PREFIX)
    else:
        following = r"[\w\]]" if syntax.arguments is Notation.PYTHON else r"[{\[]"
    if syntax.names_outside:
        counter = f"(?:{re.escape(syntax.counter_mark)}{syntax.counter})?" if syntax.counter_mark else syntax.counter
        head += rf'\s*+(?P<name>[^\n<>{{}}\["]{{1,128}}?){counter}\s*+{_loose(syntax.neck)}'
    marks = tail.split("\n")
    # Without a tail a call ends where the next one begins.
    ending = _loose(tail) if tail else f"(?={_loose(syntax.head or syntax.begin)})"
    cut = f"{re.escape(marks[0])}\\s*+\\Z|\\Z" if len(marks) > 1 else r"\Z"
    closer = marks[-1] or _opener(syntax.head or syntax.begin)
    return _Pattern(syntax, re.compile(rf"{head}\s*+(?={following})"), re.compile(ending), re.compile(cut), closer)


class _Marks:
    """What the parser looks for: the known syntaxes, and before them the model's `own` one, if it has one."""

    def __init__(self, own: CallSyntax | None = None) -> None:
        syntaxes = CALL_SYNTAXES if own is None else (own, *CALL_SYNTAXES)
        self.own = own
        self.patterns = tuple(map(_pattern, syntaxes))
        #: The marks that close a section of calls that are parsed one by one.
        self.ends = {syntax.end.strip() for syntax in syntaxes if syntax.head} - {""}
        marks = {_opener(text) for syntax in syntaxes for text in (syntax.begin, syntax.head)} - {""} | self.ends
        self.any = re.compile("|".join(map(re.escape, sorted(marks, key=len))))
        self.prefixes = frozenset(mark[:size] for mark in marks for size in range(1, len(mark)))
        self.longest = max(map(len, marks))


_KNOWN_MARKS = _Marks()


class ToolCalls:
    """A streaming parser of the tool calls in one choice. `tools` gives each tool's argument types, by tool name."""

    def __init__(self, tools: Signatures) -> None:
        self._tools = tools
        self._marks = _KNOWN_MARKS
        self._held = ""
        self._begun = False
        self._called = False
        #: The marks that may complete the buffered call; empty while no call is buffered.
        self._closers: tuple[str, ...] = ()
        self._budget = _BUDGET_CHARACTERS

    def learn(self, syntax: CallSyntax) -> None:
        """Also parse the syntax that the model's TEMPLATE writes."""
        self._marks = _Marks(syntax)

    def push(self, text: str) -> list[str | ToolCall]:
        """Feed new text, and return the text and calls that are final. Text that may still become a call is
        held back.
        """
        self._held += text
        if self._closers and not any(mark in self._held[-len(text) - len(mark) :] for mark in self._closers):
            return []
        return [] if self._may_be_unmarked() else list(self._scan(ended=False, cut=False))

    def finish(self, *, cut: bool = False) -> list[str | ToolCall]:
        """Return the remaining text and calls at the end of the choice. `cut`: it was truncated, so arguments may be
        missing.
        """
        text = self._held.strip()
        if not self._begun and (start := _UNMARKED.match(text)):
            python = start["python"] is not None
            body = text[1:].removesuffix("]") if python else text
            if calls := read_calls(_UNMARKED_PYTHON if python else BARE, "", body, self._tools):
                self._held = ""
                return [*calls]
        return list(self._scan(ended=True, cut=cut))

    def addressed(self, name: str, body: str) -> list[str | ToolCall]:
        """Parse a Harmony message addressed to the tool `name`. Returns the call, or the text if it is not a valid
        call.
        """
        return [*(read_calls(CallSyntax(), name, body or "{}", self._tools) or filter(None, [str(body)]))]

    def final_calls(self, text: str) -> list[ToolCall]:
        """Parse the tool calls at the end of a `text` that is not the answer itself, such as an unclosed reasoning
        block.
        """
        parser = ToolCalls(self._tools)
        parser._marks = self._marks
        calls: list[ToolCall] = []
        for piece in (*parser.push(text), *parser.finish()):
            calls = [*calls, piece] if isinstance(piece, ToolCall) else []
        return calls

    def _may_be_unmarked(self) -> bool:
        """Whether the answer may consist only of tool calls without marker tags, which is certain only at its end."""
        if self._begun:
            return False
        text = self._held[:_HEAD_CHARACTERS].lstrip()
        if start := _UNMARKED.match(text):
            name = start["json"] or start["python"]
            return name is None or name in self._tools
        return _MAY_BE_UNMARKED.fullmatch(text) is not None

    def _scan(self, *, ended: bool, cut: bool) -> Iterator[str | ToolCall]:
        self._closers = ()
        while self._budget > 0:
            if self._called:
                self._held = self._held.lstrip()
            if (mark := self._marks.any.search(self._held)) is None:
                break
            if mark[0] in self._marks.ends and self._called and not mark.start():
                self._held = self._held[mark.end() :]
                continue
            # White space before a mark stays held: it is dropped if a call follows.
            before = len(self._held[: mark.start()].rstrip())
            yield from self._text(before)
            start = mark.start() - before
            heads = [(each, head) for each in self._marks.patterns if (head := each.head.match(self._held, start))]
            if heads and heads[0][0].syntax is self._marks.own and not ended:
                del heads[1:]  # a known syntax may end sooner, and leave the closing mark as text
            if calls := self._calls(heads, ended=ended, cut=cut):
                yield from calls
                continue
            known = [each.closer for each, head in heads if not each.syntax.names_outside or _name(head) in self._tools]
            may_begin = not heads and mark[0] not in self._marks.ends and len(self._held) < _HEAD_CHARACTERS
            if not ended and (known or may_begin):
                self._closers = tuple(known)
                return
            yield from self._text(mark.end() - before)
        yield from self._text(len(self._held) if ended else self._certain())

    def _calls(self, heads: list[tuple[_Pattern, re.Match[str]]], *, ended: bool, cut: bool) -> list[ToolCall]:
        """Remove complete tool calls from the buffered text and return them. `heads` are the matches of opening
        markers.
        """
        for pattern, head in heads:
            tails: Iterator[re.Match[str]] = pattern.tail.finditer(self._held, head.end())
            if ended and not (cut and isinstance(pattern.syntax.arguments, ArgumentTags)):
                tails = iter([*tails, *pattern.cut.finditer(self._held, head.end())])
            self._budget -= len(self._held) - head.end()
            for tail in tails:
                body = self._held[head.end() : tail.start()]
                self._budget -= len(body)
                if self._budget <= 0:
                    return []
                if calls := read_calls(pattern.syntax, _name(head), body, self._tools):
                    self._held, self._begun, self._called = self._held[tail.end() :], True, True
                    return calls
            if ended and (calls := self._unclosed(pattern, head)):
                self._held, self._begun, self._called = "", True, True
                return calls
        return []

    def _unclosed(self, pattern: _Pattern, head: re.Match[str]) -> list[ToolCall]:
        """The calls whose JSON is complete, but is followed by another tag instead of their closing mark.

        A model writes that when it goes on to invent the tool's result.
        """
        is_json = pattern.syntax.arguments in (Notation.JSON, Notation.OBJECT)
        if is_json and self._held.find(pattern.closer, head.end()) < 0:
            with suppress(ValueError, RecursionError):
                _, end = json.JSONDecoder(strict=False).raw_decode(self._held, head.end())
                if self._held[end:].lstrip().startswith("<"):
                    return read_calls(pattern.syntax, _name(head), self._held[head.end() : end], self._tools)
        return []

    def _certain(self) -> int:
        """Return how much of the buffered text is safe to emit.

        That is all but a trailing prefix of a tool call marker, and the white space before that prefix.
        """
        held = self._held
        places = range(max(0, len(held) - self._marks.longest), len(held))
        end = next((index for index in places if held[index:] in self._marks.prefixes), len(held))
        return len(held[:end].rstrip())

    def _text(self, size: int) -> Iterator[str]:
        text, self._held = self._held[:size], self._held[size:]
        if text:
            self._begun, self._called = True, False
            yield text


def _name(head: re.Match[str]) -> str:
    groups: Mapping[str, str] = head.groupdict()
    return groups.get("name", "").strip().removeprefix(NAMESPACE)
