"""What `mesh drill run` shows and writes, for files and for named drills."""

from __future__ import annotations

import math
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from rich.console import Console
from rich.text import Text

from mesh.cli.frame import note
from mesh.cli.progress import LINE_S
from mesh.cli.tables import say
from mesh.errors import ConfigError
from simulations.peers.records.output import lines_to


def check_output(option: str, output: Path | None, read: Path | None) -> None:
    """Raise ConfigError for a file that cannot be written, or is the one to `read`, before a run has taken minutes."""
    if output is None:
        return
    if output.is_dir() or not os.access(output if output.exists() else output.parent, os.W_OK):
        raise ConfigError(f"{option} {output}: name a file that can be written")
    if read is not None and output.exists() and read.exists() and output.samefile(read):
        raise ConfigError(f"{option} {output}: that is the scenario itself; name another file")


def write_page(html: Path, text: str) -> None:
    """Write the file of `--html`. Raises ConfigError."""
    with lines_to(html, "--html") as write:
        write(text)


def say_lines(lines: Iterable[str]) -> None:
    """Print the lines of a report, wrapped below their own indentation."""
    for line in lines:
        say(line, indent=17 if line.lstrip().startswith("+") else len(line) - len(line.lstrip()) + 2)


@contextmanager
def showing_progress(*, quiet: bool) -> Iterator[Callable[[str], None]]:
    """Yield a function that shows progress on stderr: in place on a terminal, and otherwise a line now and then."""
    if sys.stderr.isatty():
        with Console(stderr=True).status("starting") as status:
            yield lambda line: status.update(Text(line))
        return
    shown_s = -math.inf

    def show(line: str) -> None:
        nonlocal shown_s
        if not quiet and time.monotonic() >= shown_s + LINE_S:
            shown_s = time.monotonic()
            note(line)

    yield show
