"""A file that is written while a simulation runs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from mesh.errors import ConfigError


@contextmanager
def lines_to(path: Path, option: str) -> Iterator[Callable[[str], None]]:
    """A function that writes a line to the file of a command-line `option`. Raises ConfigError if that fails.

    A failed write is raised at the end of the block: a simulated peer would take it for a fault of its own disk.
    """
    failures: list[OSError] = []

    def failed(error: OSError) -> ConfigError:
        return ConfigError(f"{option} {path}: {error.strerror}: name a file that can be written")

    def write(line: str) -> None:
        try:
            if not failures:
                file.write(line + "\n")
        except OSError as error:
            failures.append(error)

    try:
        file = path.open("w", encoding="utf-8")
    except OSError as error:
        raise failed(error) from None
    try:
        yield write
    finally:
        try:
            file.close()
        except OSError as error:
            failures.append(error)
    if failures:
        raise failed(failures[0])
