"""Shows what a peer answers: as a table or as JSON, once or with `--watch` again and again."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeVar

import typer

from mesh.cli.frame import print_json

if TYPE_CHECKING:
    from mesh.client.blocking import Mesh

T = TypeVar("T")

#: The version of the documents that `--json` prints. It rises when a key goes or changes its meaning, not for new ones.
VERSION: Final = 1
#: How often `--watch` asks.
PERIOD_S: Final = 2.0
#: Back to the upper left corner, and clear what is below.
_CLEAR = "\x1b[H\x1b[2J"

Watch = Annotated[bool, typer.Option("--watch", "-w", help="Refresh every 2 s, until Ctrl-C.")]


def answer(
    peer: str | None,
    ask: Callable[[Mesh], T],
    show: Callable[[T], None],
    document: Callable[[T], Mapping[str, Any]],
    *,
    json: bool,
    watch: bool = False,
) -> None:
    """Ask the peer and `show` the answer, or print its `document`. With `watch` whenever it differs from the last."""
    from mesh.client.blocking import Mesh

    with Mesh(peer) as mesh:
        present(lambda: ask(mesh), show, document, json=json, watch=watch)


def present(
    ask: Callable[[], T],
    show: Callable[[T], None],
    document: Callable[[T], Mapping[str, Any]],
    *,
    json: bool,
    watch: bool,
) -> T:
    """As `answer`, where `ask` needs another client, or none. Returns what was shown."""
    last: T | None = None
    while True:
        found = ask()
        if last is None or found != last:
            if json:
                print_json(versioned(document(found)))
            else:
                with redraw() if watch else nullcontext():
                    show(found)
        if not watch:
            return found
        last = found
        time.sleep(PERIOD_S)


@contextmanager
def redraw() -> Iterator[None]:
    """What is printed in the block takes the place of the terminal's content."""
    if sys.stdout.isatty():
        sys.stdout.write(_CLEAR)
    yield
    sys.stdout.flush()


def versioned(document: Mapping[str, Any]) -> dict[str, Any]:
    """A document as `--json` prints it."""
    return {"version": VERSION, **document}
