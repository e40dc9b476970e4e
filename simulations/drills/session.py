"""Starts sites for a set of named drills, runs the drills on them, and shows their reports."""

from __future__ import annotations

import contextlib
import statistics
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import trio

from mesh.cli.models.offline import model_from
from mesh.cli.tables import say, table
from mesh.errors import ConfigError, MeshError
from simulations.drills import lose_region, sleep_and_wake, slow_links, two_homes, upgrade
from simulations.drills.catalogue import (
    LOSE_REGION,
    ROLLING_UPGRADE,
    SLEEP_AND_WAKE,
    SLOW_LINKS,
    TWO_HOMES,
    Drill,
    descriptions,
    read_drill,
)
from simulations.drills.earlier import earlier_command
from simulations.drills.perform import Sites, perform
from simulations.drills.recording import recording
from simulations.drills.roles import OF_ROUTERS, Role, most_lost, named_roles
from simulations.drills.routers import routed_sites, without_links
from simulations.processes import ending_on_signals
from simulations.rehearsal.output import check_output, say_lines, showing_progress, write_page
from simulations.rehearsal.page import page
from simulations.rehearsal.report import DrillReport
from simulations.rig.answers import IDLE_S, Question
from simulations.rig.faults import needs_links
from simulations.rig.ground import (
    default_dtype,
    device_for,
    gguf_file,
    ground,
    memory_for,
    model_folder,
    rest,
    sites_apart,
)
from simulations.rig.prompts import COUNTING, STORY, prompt_of
from simulations.rig.surroundings import join_trio_threads
from topology import ConstraintError, Constraints
from transport import available

#: The context in tokens with the default prompt, and what is added to the length of a longer prompt.
CONTEXT, BESIDE = 2048, 1024
#: The default number of sites, unless the drills need more.
MIN_SITES: Final = 3
#: The drills whose sites are typed commands, each with the function that runs it on a GGUF file.
_TYPED: Final = {TWO_HOMES: two_homes.run, SLEEP_AND_WAKE: sleep_and_wake.run, LOSE_REGION: lose_region.run}


@dataclass(frozen=True)
class _Options:
    """The options of `mesh drill run` that shape sites and jobs. `text` is the length of the prompt in tokens."""

    sites: int | None = None
    rtt: Path | None = None
    model: str | None = None
    constraints: Mapping[str, Any] | None = None
    text: int | None = None
    transport: str = "auto"
    loopback: bool = False
    record: Path | None = None
    #: See `earlier_command`.
    earlier: Path | None = None

    @property
    def context(self) -> int:
        """The context for which the sites have memory."""
        return max(CONTEXT, BESIDE + (self.text or 0))

    @property
    def wanted(self) -> dict[str, Any]:
        """All constraints of a drill's job but those of its file."""
        # The sites have no spare memory for a draft model.
        wanted = {"dtype": default_dtype(), "context": self.context, "draft": "off", "recovery_timeout": IDLE_S}
        if self.context > CONTEXT:  # the loss would shrink the default concurrency, and drop the caches being measured
            wanted["concurrency"] = 1
        return wanted | dict(self.constraints or {})


def run(
    names: Sequence[str], *, constraints: Mapping[str, Any], repeats: int, quiet: bool, html: Path | None, **given: Any
) -> dict[str, Any]:
    """Run the drills of these names `repeats` times each, print their reports unless `quiet`, and return their JSON.

    `given` are the other `_Options`. Raises ConfigError for what cannot be run so, and DrillError where the sites do
    not start.
    """
    options = _Options(constraints=constraints or None, **given)
    _check(names, options)
    check_output("--html", html, options.rtt)
    reports: list[DrillReport] = []
    errors: dict[str, str] = {}
    with contextlib.closing(_runs(names, options, repeats, errors, quiet=quiet)) as runs:
        for report in runs:
            reports.append(report)
            if not quiet:
                say_lines(f"{report}\n".split("\n"))
    if not quiet:
        _show_summary(names, reports, errors)
    if html is not None and reports:
        write_page(html, page(reports))
    passed = not errors and all(report.passed for report in reports)
    return {"simulated": False, "passed": passed, "runs": [report.to_dict() for report in reports], "errors": errors}


def _check(names: Sequence[str], options: _Options) -> None:
    """Raise ConfigError for unknown names, and for options that do not go with them."""
    for name in names:
        if name not in descriptions():
            raise ConfigError(f"no drill is named {name!r}: see `mesh drill list`")
        if name in (*_TYPED, SLOW_LINKS) and (names[1:] or options != _Options(model=options.model)):
            raise ConfigError(f"{name} starts sites of its own: run it alone, with --model or --repeats at most")
        if name == ROLLING_UPGRADE and (names[1:] or options.record):
            raise ConfigError(f"{name} starts sites of its own: run it alone, and without --record")
        if name != ROLLING_UPGRADE and options.earlier:
            raise ConfigError(f"--earlier is for the drill {ROLLING_UPGRADE}")
    if options.transport not in (known := ("auto", *available())):
        raise ConfigError(f"--transport {options.transport}: this machine has {', '.join(known)}")


def _runs(
    names: Sequence[str], options: _Options, repeats: int, errors: dict[str, str], *, quiet: bool
) -> Generator[DrillReport]:
    """Yield the report of each run. Drills with a file share their sites, and `errors` gets why one could not run."""
    name = names[0]
    if name in _TYPED:
        yield from (_TYPED[name](gguf_file(options.model)).report(name) for _ in range(repeats))
    elif name == SLOW_LINKS:
        yield from (slow_links.run(gguf_file(options.model), quiet=quiet) for _ in range(repeats))
    elif name == ROLLING_UPGRADE:
        yield from _upgrades(options, repeats)
    else:
        drills = [read_drill(name) for name in names]
        with _sites_for(drills, options) as (sites, model):
            for drill in drills:
                try:
                    for _ in range(repeats):
                        with showing_progress(quiet=quiet) as progress:
                            report = perform(drill.with_job(model, options.wanted, options.text), sites, progress)
                        yield report
                except MeshError as error:
                    errors[drill.name] = str(error)


def _check_constraints(constraints: Mapping[str, Any]) -> None:
    try:
        Constraints.parse(constraints)
    except ConstraintError as error:
        raise ConfigError(f"--constraint: {error}") from None


@contextlib.contextmanager
def _sites_for(drills: Sequence[Drill], options: _Options) -> Iterator[tuple[Sites, str]]:
    """Start sites that suit all `drills`, and yield them with the path of their model.

    They are in network namespaces where that is allowed, unless `loopback` or `record` is given.
    """
    scenarios, wanted = [drill.scenario for drill in drills], options.wanted
    is_local = options.loopback or options.record
    _check_constraints({**scenarios[0].jobs[0].constraints, **wanted})
    lost = max(most_lost(scenario.faults) for scenario in scenarios)
    standbys = max(int(each.get("standbys", 0)) for each in (wanted, *(each.jobs[0].constraints for each in scenarios)))
    ring = 3 if any(Role.OTHER in named_roles(scenario) for scenario in scenarios) else 2
    count = options.sites or max(MIN_SITES, ring + standbys)
    if count < ring + standbys:
        raise ConfigError(f"--sites {count}: a ring of {ring} sites and {standbys} standbys take more")
    faults = [fault for scenario in scenarios for fault in scenario.faults]
    of_routers = [fault.target in OF_ROUTERS for fault in faults]
    if any(of_routers) and (not all(of_routers) or is_local or options.rtt or standbys):
        raise ConfigError(
            "drills of routers and relays start sites of their own: run them without other drills, standbys, "
            "--loopback, --record and --rtt"
        )
    if options.record and any(map(needs_links, faults)):
        raise ConfigError("--record cannot reach the sites of drills of links: leave it out, or name other drills")
    if options.loopback and any(map(needs_links, faults)):
        raise ConfigError("--loopback has no links that a drill could harm: leave it out, or name other drills")
    model, serving, backend = model_folder(options.model), count - standbys, wanted.get("backend")
    memory_bytes, reserve = memory_for(
        model_from(str(model)), serving, min(lost, serving - 1), options.context, backend, dtype=default_dtype()
    )
    apart, device = sites_apart(count, options.rtt), device_for(memory_bytes)
    # Without `preload` the first worker of a site starts seconds later. True also imports PyTorch.
    preload = "auto" if backend == "ggml" else True
    settings: dict[str, Any] = {"reserve": reserve, "preload": preload, "transport": options.transport}
    with ending_on_signals(), contextlib.ExitStack() as stack:
        sites: Sites
        if any(of_routers):
            model = stack.enter_context(without_links(model))
            sites = stack.enter_context(routed_sites(apart.names, device, model, **settings))
        else:
            http = options.record is not None
            sites = stack.enter_context(ground(apart, device, faults, namespaces=not is_local, http=http, **settings))
        if options.record is not None:
            stack.enter_context(recording(list(map(sites.fleet.http_address, sites.fleet.sites)), options.record))
        rest(sites.fleet)
        if sites.network != "loopback":
            join_trio_threads()  # inspecting a GGUF file leaves one
        yield sites, str(model)


def _upgrades(options: _Options, repeats: int) -> Iterator[DrillReport]:
    """Run the `rolling-upgrade` drill `repeats` times, each time on new sites, and yield each run's report."""
    sites, wanted = options.sites or upgrade.MIN_SITES, options.wanted
    _check_constraints(wanted)
    if sites < upgrade.MIN_SITES:
        raise ConfigError(f"--sites {sites}: {ROLLING_UPGRADE} takes at least {upgrade.MIN_SITES}")
    prompt = prompt_of(options.text) if options.text else STORY if wanted["dtype"] else COUNTING
    command = earlier_command(options.earlier)
    with ending_on_signals():
        folder, apart = str(model_folder(options.model)), sites_apart(sites, options.rtt)
        whole_bytes, _ = memory_for(model_from(folder), sites - 1, sites - 2, wanted["context"], wanted.get("backend"))
        settings = {"preload": True, "transport": options.transport}
        for _ in range(repeats):
            # Room for any stage of two jobs, and for their next ones while they move.
            with upgrade.earlier_sites(apart, command, 4 * whole_bytes, **settings) as fleet:
                record = trio.run(upgrade.RollingUpgrade(fleet, folder, wanted).run, Question(prompt, upgrade.TOKENS))
                report = record.report(ROLLING_UPGRADE)
            yield report


def _show_summary(names: Iterable[str], reports: Sequence[DrillReport], errors: Mapping[str, str]) -> None:
    """Print a table with each drill's verdict, and with the longest pauses of its runs."""
    rows = []
    for name in dict.fromkeys(names):
        runs = [report for report in reports if report.name == name]
        pauses_s = [max((fault.pause_s for fault in report.faults), default=0.0) for report in runs] or [0.0]
        verdict = "passed" if name not in errors and all(report.passed for report in runs) else "FAILED"
        rows.append([name, str(len(runs)), verdict, f"{statistics.median(pauses_s):.2f}", f"{max(pauses_s):.2f}"])
    table(["drill", "runs", "verdict", "pause, median s", "worst s"], rows, right=range(3, 5))
    for name, error in errors.items():
        say(f"{name} could not run: {error}")
