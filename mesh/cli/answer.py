"""Prints a peer's response as a table or as JSON, once or, with `--watch`, repeatedly."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from mesh.cli.frame import print_json

if TYPE_CHECKING:
    from mesh.client.blocking import Mesh


#: The schema version of `--json` output. It rises when a key is removed or changes its meaning, not for new keys.
VERSION: Final = 1
#: The polling interval of `--watch`.
PERIOD_S: Final = 2.0
#: ANSI codes that move the cursor to the top left and clear the screen.
_CLEAR = "\x1b[H\x1b[2J"

Watch = Annotated[bool, typer.Option("--watch", "-w", help="Refresh every 2 s, until Ctrl-C.")]


def answer[T](
    peer: str | None,
    ask: Callable[[Mesh], T],
    show: Callable[[T], None],
    document: Callable[[T], Mapping[str, Any]],
    *,
    json: bool,
    watch: bool = False,
) -> None:
    """Run a read-only command: call `ask` with a client of the peer, and print the result with `show`.

    With `json`, print `document(result)` as JSON instead. With `watch`, keep polling and print the result whenever it
    changes.
    """
    from mesh.client.blocking import Mesh

    with Mesh(peer) as mesh:
        present(lambda: ask(mesh), show, document, json=json, watch=watch)


def present[T](
    ask: Callable[[], T],
    show: Callable[[T], None],
    document: Callable[[T], Mapping[str, Any]],
    *,
    json: bool,
    watch: bool,
) -> T:
    """Call `ask`, print its result with `show` or as JSON, and return it. With `watch`, reprint whenever it changes.

    Unlike `answer`, it opens no connection to a peer.
    """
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
    """Clear the screen if stdout is a terminal, so that the block's output replaces the previous output."""
    if sys.stdout.isatty():
        sys.stdout.write(_CLEAR)
    yield
    sys.stdout.flush()


def versioned(document: Mapping[str, Any]) -> dict[str, Any]:
    """Add the schema version to a document for `--json`."""
    return {"version": VERSION, **document}
