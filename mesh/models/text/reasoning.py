"""Separates a model's reasoning from its answer in streamed text. Pure.

The output pieces concatenate to the input, so a job's owner can search only the answer for stop strings and still
forward everything.
"""

from __future__ import annotations

import re
from enum import Enum, auto

from mesh.models.text.markup import CHANNEL, END, FRAME_MARKS, MESSAGE, NAMESPACE, NO_MARKS, THINK, OwnMarks, overlap

_HARMONY_BEGINS = (CHANNEL, f"to={NAMESPACE}")
_FRAME = re.compile(f"({'|'.join(map(re.escape, FRAME_MARKS))})")
#: Kimi K3 may open its answer without closing its reasoning.
_ALSO_ENDS = {"<|close|>think<|sep|>": ("<|open|>response<|sep|>",)}
_RECIPIENT = re.compile(r"to=([^\s<]+)")


class ReasoningText(str):
    """A piece of model output that belongs to the reasoning, not to the answer."""

    __slots__ = ()


class Markup(str):
    """Marks, headers and the blank lines between reasoning and answer: text that no client is shown."""

    __slots__ = ()


class ToolMessage(str):
    """The complete body of a Harmony (gpt-oss) message to the tool `recipient`."""

    recipient = ""


class _At(Enum):
    START = auto()
    REASONING = auto()
    GAP = auto()  # the blank lines before the answer
    ANSWER = auto()
    HEADER = auto()  # this and the following: in Harmony
    TEXT = auto()
    CALL = auto()


class ReasoningParser:
    """A streaming parser that splits one answer into reasoning, markup and plain text, for any model family.

    Except in Harmony (gpt-oss), reasoning can occur only at the start.
    """

    def __init__(self, own: OwnMarks = NO_MARKS) -> None:
        #: The marks of the model's TEMPLATE. They may be set until the first text arrives.
        self.own = own
        self._at = _At.START
        self._held = ""
        self._end = THINK.end
        self._also_ends: tuple[str, ...] = ()
        self._recipient = ""

    def begin(self, end: str = "", *others: str) -> None:
        """Start inside a reasoning block that the prompt has opened. The marker `end` closes it, as do `others`."""
        if self._at is _At.START:
            self._at, self._end, self._also_ends = _At.REASONING, end or THINK.end, others

    @property
    def active(self) -> bool:
        """Whether the output parsed so far ends inside a reasoning block."""
        return self._at is _At.REASONING

    def push(self, text: str) -> list[str]:
        """Add text, and return the pieces classified so far: `str`, `ReasoningText`, `Markup` or `ToolMessage`.

        Text that may be the start of a marker is buffered.
        """
        if self._at is _At.ANSWER and not self._held and "<" not in text:
            return [text] if text else []
        self._held += text
        found: list[str] = []
        while True:
            before = self._at
            found += self._step()
            if self._at is before:
                return [each for each in found if each or isinstance(each, ToolMessage)]

    def finish(self) -> list[str]:
        """Flush the buffered text at the end of the answer."""
        held = self._take(len(self._held))
        return [self._piece(held)] if held or self._at is _At.CALL else []

    def _step(self) -> list[str]:
        """Consume buffered text up to the next change of state, and return its pieces."""
        match self._at:
            case _At.START:
                return self._start()
            case _At.GAP:
                blank = self._take(len(self._held) - len(self._held.lstrip()))
                self._at = _At.ANSWER if self._held else _At.GAP
                return [Markup(blank)]
            case _At.ANSWER:
                return self._answer()
            case _At.HEADER:
                return self._header()
            case _:
                return self._body()

    def _start(self) -> list[str]:
        begun = self._held.lstrip()
        blank = len(self._held) - len(begun)
        if begun.startswith(_HARMONY_BEGINS):
            self._at = _At.HEADER
            return []
        first_marks = list(_HARMONY_BEGINS)
        for begin, end in self.own.all_reasoning:
            empty = begin.rstrip() + end  # without reasoning, Gemma 4 may leave out the line end of its opening mark
            first_marks += (begin, end, empty)
            if begun.startswith(begin):
                self.begin(end)
                return [Markup(self._take(blank + len(begin)))]
            for mark in (empty, end):  # some models close reasoning that nobody has opened
                if begun.startswith(mark):
                    self._at = _At.GAP
                    return [Markup(self._take(blank + len(mark)))]
        if not any(mark.startswith(begun) for mark in first_marks):
            self._at = _At.ANSWER
        return []

    def _answer(self) -> list[str]:
        size = len(self._held) - max(overlap(self._held, mark) for mark in FRAME_MARKS)
        return [Markup(part) if place % 2 else part for place, part in enumerate(_FRAME.split(self._take(size)))]

    def _header(self) -> list[str]:
        header, complete, _ = self._held.partition(MESSAGE)
        if not complete:
            return []
        self._end = END
        if recipient := _RECIPIENT.search(header):
            self._at, self._recipient = _At.CALL, recipient[1].removeprefix(NAMESPACE)
        else:
            self._at = _At.REASONING if f"{CHANNEL}analysis" in header else _At.TEXT
        return [Markup(self._take(len(header) + len(MESSAGE)))]

    def _body(self) -> list[str]:
        ends = (self._end, *self._also_ends, *_ALSO_ENDS.get(self._end, ()))
        if places := [(size, end) for end in ends if (size := self._held.find(end)) >= 0]:
            size, end = min(places)
            found = [self._piece(self._take(size)), Markup(self._take(len(end)))]
            self._at = _At.HEADER if self._end == END else _At.GAP
            return found
        if self._at is _At.CALL:
            return []
        return [self._piece(self._take(len(self._held) - max(overlap(self._held, end) for end in ends)))]

    def _piece(self, text: str) -> str:
        """Tag `text` as reasoning, markup, a tool message or answer text, according to the parser's current state."""
        if self._at is _At.CALL:
            message = ToolMessage(text)
            message.recipient = self._recipient
            return message
        return ReasoningText(text) if self.active else Markup(text) if self._at is _At.HEADER else text

    def _take(self, size: int) -> str:
        taken, self._held = self._held[:size], self._held[size:]
        return taken


class ThinkTags:
    """Rewrites a streamed answer so that its reasoning is between `<think>` and `</think>`, for any model family.

    It serves clients that get plain text, without special tokens. If the prompt ends inside a reasoning block, `end` is
    the marker that closes it.
    """

    def __init__(self, end: str = "", own: OwnMarks = NO_MARKS) -> None:
        self._reasoning = ReasoningParser(own)
        self._open = bool(end)
        if end:
            self._reasoning.begin(end)

    def push(self, text: str, *, ends: bool = False) -> str:
        """Add text, and return the rewritten text that is final so far. `ends` flushes the rest."""
        found = ""
        for piece in self._reasoning.push(text) + (self._reasoning.finish() if ends else []):
            if not isinstance(piece, Markup):
                if isinstance(piece, ReasoningText) != self._open:
                    self._open = not self._open
                    found += THINK.begin if self._open else f"{THINK.end}\n\n"
                found += piece
        return found
