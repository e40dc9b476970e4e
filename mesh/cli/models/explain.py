"""`mesh explain`: where a job runs and why, what it waits for, and what to do next."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple

import typer

from mesh.cli.answer import Watch, answer
from mesh.cli.frame import Debug, Json, Peer
from mesh.cli.models.jobs import JobArgument
from mesh.errors import MeshError
from mesh.protocol.job_states import ASLEEP, DEGRADED, JobState

if TYPE_CHECKING:
    from mesh.client.blocking import Mesh
    from mesh.protocol.values import JobStatus


#: The width of the labels before the lines of the summary.
_LABEL: Final = 9


class _Explained(NamedTuple):
    """A job's status, its document of `Mesh.describe` if it is served, and each site's state if it waits."""

    status: JobStatus
    described: dict[str, Any]
    sites: dict[str, dict[str, Any]]


def explain(
    job: JobArgument = "",
    *,
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="Also recoveries, and all of the plan.")] = False,
    peer: Peer = None,
    watch: Watch = False,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Show where a model runs and why, how fast it is, or what it waits for.

    Example: mesh explain smollm2:135m
    """
    from mesh.cli.named import job_named
    from mesh.protocol.advice import happening, next_step
    from mesh.protocol.figures import model_figures

    def ask(mesh: Mesh) -> _Explained:
        status, described, sites = job_named(mesh, job).refresh(), {}, {}
        with suppress(MeshError):  # the status says most of it
            if status.state == JobState.READY and not status.workload:
                found = mesh.describe(status.id)
                described = {key: found.get(key) for key in ("requests", "constraints", "strategy")}
            if status.waiting_for or status.condition in (ASLEEP, DEGRADED):
                rows = mesh.status().get("sites") or ()
                sites = {row["site"]: _state_of(row) for row in rows}
        return _Explained(status, described, sites)

    def document(found: _Explained) -> dict[str, Any]:
        status = found.status
        figures = model_figures(status.plan, found.described.get("requests") or ())
        advice = {"happening": happening(status, _progress, found.sites), "next": next_step(status, found.sites)}
        return {**status.to_dict(), **advice, **figures}

    answer(peer, ask, partial(_show, verbose=verbose), document, json=json, watch=watch)


def _state_of(site: Mapping[str, Any]) -> dict[str, Any]:
    """What the advice needs of a site's row. The rest changes all the time, and `--watch` would print it anew."""
    power = {key: site.get("power", {}).get(key) for key in ("waker", "refusal")}
    return {"state": site["state"], "cause": site["cause"], "power": power}


def _show(found: _Explained, *, verbose: bool) -> None:
    from mesh.cli.models.summary import summary
    from mesh.cli.tables import say, show_plan
    from mesh.cli.view.rings import ring_lines
    from mesh.protocol.advice import happening, next_step

    status, plan = found.status, found.status.plan
    is_served = plan is not None and status.condition in (JobState.READY, DEGRADED)
    if plan is not None and is_served:
        for label, line in summary(status, plan, found.described).items():
            say(f"{label + ':':<{_LABEL}}{line}", indent=_LABEL)
        if verbose or status.shortfalls:
            say("")
    if verbose or status.shortfalls or not is_served:
        after = f" (if that is lost: {', then '.join(status.successors)})" if status.successors and verbose else ""
        say(f"job {status.id}, {status.model}, owned by {status.owner}{after}: {status.condition}")
        say(happening(status, _progress, found.sites))
        if status.report.get("stages"):
            say(status.report["why"])
        say(f"next: {next_step(status, found.sites)}")
    if plan is not None and (verbose or status.rings[1:] or status.standbys):
        for line in ring_lines(status, plan.model):
            say(line, indent=2)
    for fallback in status.fallbacks:
        suspect = fallback["suspect"]
        what = "GPU groups, after a failure" if suspect == "group" else f"{suspect}, after two crashes"
        say(f"it does without {what} at {fallback['cause']}")
    if not verbose:
        return
    for recovery in status.recoveries:
        say(recovery_line(recovery), indent=2)
    if plan is not None:
        say("")
        show_plan(plan)


def _progress(report: dict[str, Any]) -> str:
    from mesh.cli.models.training import progress_of

    return progress_of(report)


def recovery_line(recovery: Mapping[str, Any]) -> str:
    """Describe one recovery in a line: what failed, who detected it, and how long each step took."""
    noticed, ms = recovery["noticed"], recovery["ms"]
    moved = ", ".join(f"layers {start}-{end - 1} to {key}" for key, (start, end) in recovery["moved"].items())
    parts = [
        f"{'moved' if recovery.get('move') else 'recovered'} in {sum(ms.values()) / 1e3:.1f} s: {recovery['failed']}",
        f"noticed by {noticed['by']} ({noticed['how']})",
        *(["from {} to {}".format(*recovery["strategies"]).replace("_", " ")] if "strategies" in recovery else []),
        f"moved {moved}" if moved else "nothing moved",
        f"{recovery['replayed']} positions of {recovery['requests']} requests computed again",
        ", ".join(f"{step.replace('_', ' ')} {took} ms" for step, took in ms.items()) + _computed(recovery),
        "the tokens are exact" if recovery["exact"] else f"tokens may differ in their last bits: {recovery['inexact']}",
    ]
    return "; ".join(parts)


def _computed(recovery: Mapping[str, Any]) -> str:
    """Format the time that a failure recovery spent on model computation: ` (12 ms of it computing)`, or ""."""
    return f" ({recovery['computed_ms']} ms of it computing)" if recovery["computed_ms"] else ""
