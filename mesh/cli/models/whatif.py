"""`mesh whatif`: predicts the effect of losing sites on the jobs, with the planner that a real recovery would use."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from mesh.cli.answer import versioned
from mesh.cli.frame import Debug, Json, Peer, print_json
from mesh.cli.models.plan import ConstraintsOption
from mesh.errors import ConfigError
from topology.units import format_bytes, format_duration

if TYPE_CHECKING:
    from topology.snapshot import Snapshot
    from topology.whatif import Aftermath, Fate

#: Tokens of a request for --at-load.
REQUEST_TOKENS: Final = 256


def whatif(
    *,
    lose: Annotated[
        list[str] | None, typer.Option(metavar="SITE", help="A site or a region to lose; repeat it to lose several.")
    ] = None,
    sweep: Annotated[
        int, typer.Option(metavar="N", min=0, max=3, help="Try every loss of up to N sites, and show the worst.")
    ] = 0,
    at_load: Annotated[
        float | None, typer.Option(metavar="RPS", min=0, help="Requests a second, instead of the jobs' present load.")
    ] = None,
    tokens: Annotated[int, typer.Option(metavar="N", min=1, help="Tokens of each such request.")] = REQUEST_TOKENS,
    cluster: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Sites and jobs from this JSON or TOML file; no peer is asked.")
    ] = None,
    model: Annotated[str | None, typer.Option(metavar="MODEL", help="With --cluster: a model that runs there.")] = None,
    constraint: ConstraintsOption = None,
    save: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Write sites, jobs and load to this file, for --cluster.")
    ] = None,
    peer: Peer = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Predict what losing a site would do to the jobs.

    For each job: how long its streams would wait, where its layers would go, and its throughput after that, or what it
    would lack. The running mesh is not changed.

    Example: mesh whatif --lose frankfurt --at-load 2
    """
    from mesh.cli.constraints import parse
    from mesh.cli.models.scenario import lost_sites, running, write, written
    from topology.whatif import aftermath, worst

    if (lose and sweep) or not (lose or sweep or save):
        raise ConfigError("say what is lost, with --lose SITE or with --sweep 1 (see `mesh whatif --help`)")
    if cluster is None and (model is not None or constraint):
        raise ConfigError("--model and --constraint go with --cluster: the jobs of a mesh are there already")
    if cluster is not None:
        scenario = written(cluster, model, parse(constraint or []))
    else:
        from mesh.client.blocking import Mesh

        with Mesh(peer) as mesh:
            scenario = running(mesh)
    if save is not None:
        write(scenario, save)
    if not (lose or sweep):
        if json:
            print_json(versioned({"losses": []}))
        return
    lost = lost_sites(scenario, lose or [])
    snapshot, jobs, file = scenario
    found = [aftermath(snapshot, jobs, lost)] if lose else worst(snapshot, jobs, sweep)
    load = None if at_load is None else at_load * tokens
    if json:
        assumed = {"assumptions": file.scenario.assumptions} if file and file.is_described else {}
        print_json(versioned({"losses": [document(each, load) for each in found], **assumed}))
        return
    if lose:
        _show(found[0], load)
    else:
        _rank(found, load)
    if file is not None:
        if lose:
            _show_spares(snapshot, found[0])
        _show_assumptions(file.scenario.assumptions)


def document(found: Aftermath, load: float | None) -> dict[str, Any]:
    """Convert the effects of losing sites to JSON.

    `served` is the share of the load that the remaining sites can handle; it is left out if there is no load. `load` is
    in tokens a second; None uses each job's own load.
    """
    served = _served(found, load)
    return found.to_dict() | ({} if served is None else {"served": round(served, 3)})


def _show(found: Aftermath, load: float | None) -> None:
    from mesh.cli.tables import say, table

    say(f"Without {' and '.join(found.lost)}:")
    rows = [[fate.job.id, _becomes(fate), _rates(fate.rates), *_places(fate)] for fate in found.fates]
    table(["job", "its streams", "tokens/s", "ring now", "ring then"], rows)
    _plot("job", [(fate.job.id, fate.stall_s, fate.rates) for fate in found.fates])
    for fate in (each for each in found.fates if each.fetched_bytes):
        say(f"{fate.job.id} first has to fetch {format_bytes(fate.fetched_bytes)} of weights")
    for fate in (each for each in found.fates if each.shorter_context):
        say(f"{fate.job.id} keeps a context of only {fate.shorter_context} tokens, so longer requests wait")
    for job, prefill_ms in ((each.job.id, each.prefill_ms) for each in found.fates if each.prefill_ms):
        before, after = (_stall(each / 1e3) for each in prefill_ms)
        say(f"{job} goes on without its prefiller, so a typical prompt takes {after} and not {before}")
    for fate in found.stranded:
        say(f"{fate.job.id} no longer fits: {fate.why}")
    say(f"in all {_rates(found.rates)} tokens/s over many requests{_at(found, load)}")


def _show_spares(snapshot: Snapshot, loss: Aftermath) -> None:
    """Say what spare copies would change: a file's jobs have had no time to make them."""
    from mesh.cli.tables import say
    from topology.whatif_spares import spare_outlook

    for fate in loss.fates:
        if outlook := spare_outlook(snapshot, loss, fate):
            how = f"they need {' and '.join(outlook.needs)}" if outlook.needs else "sites fetch them after the start"
            say(f"{fate.job.id} waits {_stall(outlook.stall_s)} once spare copies are in place: {how}", indent=2)


def _show_assumptions(assumptions: Sequence[str]) -> None:
    from mesh.cli.tables import say

    for assumption in assumptions:
        say(f"assumed: {assumption}", indent=2)
    say("All figures are predicted, not measured.")


def _rank(found: list[Aftermath], load: float | None) -> None:
    from mesh.cli.tables import say, table

    rows = [
        [
            " + ".join(each.lost),
            ", ".join(fate.job.id for fate in each.stranded) or "none",
            f"{each.stall_s:.1f}",
            _rates(each.rates) + _at(each, load),
        ]
        for each in found
    ]
    say("Losses, worst first. One that is not listed costs less, or no more than a part of it.")
    table(["lost", "jobs without room", "longest stall s", "tokens/s over many requests"], rows, right=(2,))
    _plot("lost", [(" + ".join(each.lost), math.inf if each.stranded else each.stall_s, each.rates) for each in found])


def _plot(title: str, rows: list[tuple[str, float, tuple[float, float]]]) -> None:
    """Plot two bars for each row: the stall in seconds, and the share of throughput that remains."""
    from mesh.cli.tables import bars

    longest_s = max((stall_s for _, stall_s, _ in rows if stall_s < math.inf), default=0.0) or 1.0
    shown = []
    for name, stall_s, (before, after) in rows:
        stall = min(1.0, stall_s / longest_s), _stall(stall_s) if stall_s < math.inf else "no way"
        left = after / before if before else 1.0
        shown.append((name, [stall, (min(1.0, left), f"{left:.0%}")]))
    bars([title, "stall", "capacity left"], shown)


def _becomes(fate: Fate) -> str:
    if fate.plan is None:
        return "wait for room"
    return f"wait {_stall(fate.stall_s)}" if fate.stall_s else "notice nothing"


def _stall(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds < 600 else format_duration(seconds)


def _places(fate: Fate) -> list[str]:
    return [
        "-" if plan is None else "; ".join(map(" -> ".join, (plan.ring, *(each.ring for each in plan.replicas))))
        for plan in (fate.job.plan, fate.plan)
    ]


def _rates(rates: tuple[float, float]) -> str:
    before, after = rates
    return f"{before:.1f}" if math.isclose(before, after) else f"{before:.1f} -> {after:.1f}"


def _served(found: Aftermath, load: float | None) -> float | None:
    if load is None:
        return found.served
    return min(1.0, found.rates[1] / load) if load else 1.0


def _at(found: Aftermath, load: float | None) -> str:
    served = _served(found, load)
    return "" if served is None else f", {served:.0%} of the load"
