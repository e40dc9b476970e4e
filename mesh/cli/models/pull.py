"""`mesh pull`: downloads a whole model to this machine."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Annotated, Any

import typer

from mesh.cli.answer import versioned
from mesh.cli.frame import Debug, Json, note, print_json
from mesh.cli.load_meter import duration
from mesh.cli.models.inspection import inspected, say_wait
from mesh.cli.progress import LINE_S
from mesh.errors import MeshError, ModelError, one_line


def pull(
    model: Annotated[str, typer.Argument(metavar="MODEL", help="A Hugging Face id or URL, or a short name.")],
    *,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Download a whole model into this machine's Hugging Face cache.

    It needs no peer, and resumes where an earlier attempt stopped. A model need not be pulled to run: each site
    downloads the layers that it computes. Pull one to work offline, or to give it to sites without access to the hub.
    It shares the repository with the other sites, also if another program had downloaded it.

    Example: mesh pull smollm2:135m
    """
    from mesh.cli.tables import size_of
    from mesh.models.gguf_parts import model_files
    from mesh.models.resolve import lacking, pull_model
    from mesh.names.local import resolve_here
    from mesh.names.quantised import with_suggestion
    from mesh.names.reference import ModelRef
    from mesh.weights.locate import exists

    if held := _held_by_sites(model):
        if json:
            print_json(versioned({"model": held["name"], "path": None, "bytes": held["bytes"], "sites": held["sites"]}))
        else:
            note(f"{held['name']} is held at {', '.join(held['sites'])} and needs no pull: `mesh run {model}` loads it")
        return
    name = resolve_here(model)
    if exists(name) or ModelRef.resolved(name).hub is None:
        raise ModelError(f"{name} is not a model at the Hugging Face hub: give an id such as OWNER/NAME")
    if lacking(name):
        try:
            inspected(name)  # refuses what cannot run
        except ModelError as error:
            raise with_suggestion(error, name, math.inf) from None  # a download needs no memory
    with _progress(name) as on_progress:
        path = pull_model(name, on_progress, say_wait)
    size = sum(
        file.stat().st_size for file in (path.iterdir() if path.is_dir() else model_files(path)) if file.is_file()
    )
    if json:
        print_json(versioned({"model": name, "path": str(path), "bytes": size}))
    else:
        note(f"{name} ({size_of(size)}) is at {path}")


def _held_by_sites(typed: str) -> dict[str, Any] | None:
    """The row of `mesh list` for the site's own model that a name means. None without one, or without a peer.

    A catalog's short name or a hub id still means the download. Raises ModelError for a tie.
    """
    from mesh.names.catalog import catalog
    from mesh.names.reference import Form, parse

    ref = parse(typed)
    if ref.form is not Form.SHORT or any(ref.name in entry.names for entry in catalog()):
        return None
    from mesh.client.blocking import Mesh
    from mesh.names.entries import KnownModel
    from mesh.names.forms import repository_of
    from mesh.names.listing import listing
    from mesh.names.refusals import UnknownModel
    from mesh.names.rules import ModelIndex

    try:
        with Mesh(None) as mesh:
            listed = listing((), mesh.models(), 0)
    except MeshError:
        return None
    rows: dict[str, dict[str, Any]] = {row["name"]: row for row in listed["models"] if row["sites"]}
    own = [KnownModel(name, name) for name in rows if not repository_of(name)]
    at_hub = [KnownModel(name, name) for name in rows if repository_of(name)]
    try:
        model = ModelIndex(listed["aliases"], held=own, remote=at_hub).model(ref)
    except UnknownModel:
        return None
    return None if repository_of(model) else rows.get(model)


@contextmanager
def _progress(name: str) -> Iterator[Callable[[int, int], None]]:
    """Yield a callback `(done, total)` that shows download progress: a bar on a terminal, else periodic lines."""
    if sys.stderr.isatty():
        from rich.console import Console
        from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn, TransferSpeedColumn

        columns = (BarColumn(), DownloadColumn(binary_units=True), TransferSpeedColumn(), TimeRemainingColumn())
        with Progress(one_line(name), *columns, console=Console(stderr=True), transient=True) as bar:
            task = bar.add_task("", total=None)
            yield lambda done, total: bar.update(task, completed=done, total=total)
        return
    from mesh.cli.tables import size_of

    last: tuple[float, int] | None = None

    def show(done: int, total: int) -> None:
        nonlocal last
        now_s = time.monotonic()
        last = last or (now_s, done)
        if now_s - last[0] >= LINE_S and done > last[1]:
            rate, last = (done - last[1]) / (now_s - last[0]), (now_s, done)
            left = duration((total - done) / rate)
            note(f"{name}: {100 * done // total}% of {size_of(total)}, {size_of(round(rate))}/s, {left} left")

    yield show
