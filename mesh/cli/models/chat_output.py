"""Prints a model's reply: its answer on stdout, and its reasoning apart from that, on stderr."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Final

from mesh.cli.frame import note, printable
from mesh.models.text.markup import THINK
from mesh.models.text.reasoning import Markup, ReasoningParser, ReasoningText

_DIM, _NORMAL = "\x1b[2m", "\x1b[22m"
#: The lines around reasoning, as in ollama.
BEGINS: Final = "Thinking..."
ENDS: Final = "...done thinking.\n"


class ReplyPrinter:
    """Prints one reply as it is streamed. `answer` is its text without the reasoning. A `raw` one is all answer."""

    def __init__(self, *, raw: bool) -> None:
        self.answer = ""
        self._parser = None if raw else ReasoningParser()
        self._is_reasoning = self._within_line = False

    def add(self, text: str, reasoning_end: str) -> None:
        """Print more of the reply. `reasoning_end` is `Stream.reasoning_end`."""
        if self._parser is not None and reasoning_end:
            # A mark that is a special token arrives rewritten, unless the request has chosen whether to think.
            self._parser.begin(reasoning_end, THINK.end)
        for piece in [text] if self._parser is None else self._parser.push(text):
            self._print(piece)

    def finish(self) -> None:
        """Print what was held back, and end the last line."""
        for piece in () if self._parser is None else self._parser.finish():
            self._print(piece)
        self._end_line()
        print(flush=True)

    def _print(self, piece: str) -> None:
        if isinstance(piece, ReasoningText):
            self._reason(piece if self._is_reasoning else piece.lstrip())
        elif piece and not isinstance(piece, Markup):
            if self._is_reasoning:
                self._is_reasoning = False
                self._end_line()
                note(ENDS)
            self.answer += piece
            print(printable(piece) if sys.stdout.isatty() else piece, end="", flush=True)

    def _reason(self, text: str) -> None:
        if not text:
            return
        if not self._is_reasoning:
            note(BEGINS)
        self._is_reasoning, self._within_line = True, not text.endswith("\n")
        with suppress(OSError):  # as in `note`
            shown = f"{_DIM}{printable(text)}{_NORMAL}" if sys.stderr.isatty() else printable(text)
            print(shown, end="", file=sys.stderr, flush=True)

    def _end_line(self) -> None:
        if self._within_line:
            self._within_line = False
            note("")
