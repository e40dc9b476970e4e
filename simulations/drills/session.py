"""Runs drills on sites of their own."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import trio

from mesh.cli.models.offline import model_from
from mesh.errors import ConfigError, MeshError
from simulations.drills.catalogue import DRILLS
from simulations.drills.drill import OF_LINKS, Act, Drill
from simulations.drills.ground import Ground, device_for, ground, memory_for, model_folder, sites_apart
from simulations.drills.page import page
from simulations.drills.play import IDLE_S, Question, perform
from simulations.drills.prompts import prompt_of
from simulations.drills.record import Record
from simulations.drills.recording import recording
from simulations.drills.report import show_run, show_summary, summary
from simulations.processes import ending_on_signals
from topology import ConstraintError, Constraints
from transport import available

PROMPT = "A long road led from the harbour to the old town, past gardens and a mill. The elder of two travellers said:"
#: Tokens of the KV caches: with the default prompt, and beside a longer one.
CONTEXT, BESIDE = 2048, 1024
#: Sites unless more are asked for, or needed.
LEAST_SITES = 3


def run(
    names: Sequence[str],
    *,
    sites: int | None,
    rtt: Path | None,
    model: str | None,
    constraints: Mapping[str, Any],
    repeats: int,
    quiet: bool,
    text: int | None = None,
    transport: str = "auto",
    loopback: bool = False,
    html: Path | None = None,
    record: Path | None = None,
) -> dict[str, Any]:
    """Run the drills of these names, `repeats` times each, all on the same sites. Returns the report.

    `text` is the length of the prompt in tokens, `transport` the setting of the sites. They are in network namespaces
    where that is allowed, unless `loopback` or `record` is given.

    Raises ConfigError for what cannot be run so, and DrillError where the sites do not start.
    """
    drills = [_named(name) for name in names]
    if transport not in (known := ("auto", *available())):
        raise ConfigError(f"--transport {transport}: this machine has {', '.join(known)}")
    try:
        Constraints.parse({**drills[0].constraints, **constraints})
    except ConstraintError as error:
        raise ConfigError(f"--constraint: {error}") from None
    lost = max(drill.lost for drill in drills)
    standbys = max(int(constraints.get("standbys", 0)), *(drill.standbys for drill in drills))
    ring = max(drill.ring for drill in drills)
    sites = max(LEAST_SITES, ring + standbys) if sites is None else sites
    if sites < ring + standbys:
        raise ConfigError(f"--sites {sites}: a ring of {ring} sites and {standbys} standbys take more")
    if sites <= lost:
        raise ConfigError(f"--sites {sites}: one has to survive, and {lost} are lost")
    folder = str(model_folder(model))
    context = max(CONTEXT, BESIDE + (text or 0))
    memory_bytes, reserve = memory_for(
        model_from(folder), sites - standbys, min(lost, sites - standbys - 1), context, constraints.get("backend")
    )
    acts = frozenset[Act]().union(*(drill.acts for drill in drills))
    apart, device = sites_apart(sites, rtt), device_for(memory_bytes)
    if record is not None and not OF_LINKS.isdisjoint(acts):
        raise ConfigError("--record cannot reach the sites of drills of links: leave it out, or name other drills")
    if loopback and not OF_LINKS.isdisjoint(acts):
        raise ConfigError("--loopback has no links that a drill could harm: leave it out, or name other drills")
    with contextlib.ExitStack() as stack:
        stack.enter_context(ending_on_signals())
        # As peers do by default: without `preload` the first worker of a site starts seconds later.
        settings: dict[str, Any] = {"reserve": reserve, "preload": True, "transport": transport}
        http = record is not None
        found = stack.enter_context(
            ground(apart, device, acts, namespaces=not (loopback or http), http=http, **settings)
        )
        if record is not None:
            stack.enter_context(recording([found.fleet.http_address(site) for site in found.fleet.sites], record))
        # The sites have no room to spare for a model that drafts.
        wanted = {"dtype": "float32", "context": context, "draft": "off", "recovery_timeout": IDLE_S, **constraints}
        prompt = prompt_of(text) if text else PROMPT
        found.rest()

        def performed(drill: Drill, known: Sequence[int]) -> Awaitable[Record]:
            return perform(drill, found, folder, wanted, Question(prompt, drill.tokens, known), timed=True)

        runs = trio.run(_all, found, drills, repeats, performed, (lambda *_: None) if quiet else show_run)
    found_out = [summary(drill, *runs[drill.name]) for drill in drills]
    if not quiet:
        show_summary(found_out, found.network)
    report = {"network": found.network, "drills": found_out}
    if html is not None:
        html.write_text(page(report), encoding="utf-8")
    return report


def _named(name: str) -> Drill:
    if name not in DRILLS:
        raise ConfigError(f"no drill is named {name!r}: see `mesh drill list`")
    return DRILLS[name]


async def _all(
    found: Ground,
    drills: Sequence[Drill],
    repeats: int,
    performed: Callable[[Drill, Sequence[int]], Awaitable[Record]],
    show: Callable[[Record, str], None],
) -> dict[str, tuple[list[Record], str]]:
    """The runs of each drill, and why there are no more, where one could not be carried out.

    The first run also gives the undisturbed answer, which all others must repeat.
    """
    whole: Sequence[int] = ()
    runs: dict[str, tuple[list[Record], str]] = {}
    for drill in drills:
        done, why = [], ""
        try:
            for number in range(1, repeats + 1):
                await trio.to_thread.run_sync(found.restore)
                known = whole[: drill.tokens] if len(whole) >= drill.tokens else ()
                record = await performed(drill, known)
                whole = max(whole, record.answers[0].expected, key=len)
                done.append(record)
                show(record, f", run {number} of {repeats}" if repeats > 1 else "")
        except MeshError as error:
            why = str(error)
        runs[drill.name] = done, why
    return runs
