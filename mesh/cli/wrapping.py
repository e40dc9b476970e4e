"""Wraps text for a terminal, and never inside a word, a figure with its unit, or a command between backticks."""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Sequence
from typing import Final

from rich.cells import cell_len

_UNIT: Final = r"(?:[KMGT]?i?B|[KMGT]bit|[GT]FLOP|ms|s|min|h|d|tokens)(?:/s)?\b|%"
#: The spaces before a piece of text that stays on one line, and that piece.
_PIECE: Final = re.compile(rf"(\s*)((?:`[^`]*`|(?<!\S)-c (?=\w+=)|(?<=\d) (?={_UNIT})|\S)+)")


def terminal_width(*, stderr: bool = False) -> int | None:
    """The columns that the output may take; None for a pipe, whose reader may have inherited `COLUMNS` by chance."""
    return shutil.get_terminal_size().columns if _is_terminal(stderr) else None


def _is_terminal(stderr: bool) -> bool:
    return (sys.stderr if stderr else sys.stdout).isatty()


def wrapped(text: str, width: int, indent: int = 0) -> list[str]:
    """The lines of `text` in `width` cells. Lines that continue one begin with `indent` spaces.

    A longer piece gets a line of its own. The terminal folds that, and it can still be copied whole.
    """
    lines = []
    for paragraph in text.split("\n"):
        line = ""
        for gap, piece in _PIECE.findall(paragraph):
            if line and cell_len(line + gap + piece) > width:
                lines.append(line)
                line = " " * indent + piece
            else:
                line += gap + piece
        lines.append(line)
    return lines


def column_widths(columns: Sequence[Sequence[str]], room: int) -> list[int]:
    """The width of each column of cells: the widest ones shrink until all fit into `room`, or a piece would break."""
    widths = [max(cell_len(line) for cell in cells for line in cell.split("\n")) for cells in columns]
    least = [max(cell_len(line) for cell in cells for line in wrapped(cell, 0)) for cells in columns]
    while sum(widths) > room and (loose := [at for at, width in enumerate(widths) if width > least[at]]):
        widths[max(loose, key=widths.__getitem__)] -= 1
    return widths
