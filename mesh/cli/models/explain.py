"""`mesh explain`: where a job runs and why, what it waits for, and what to do next."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mesh.cli.answer import Watch, answer
from mesh.cli.frame import Debug, Json, Peer
from mesh.cli.models.jobs import JobArgument

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from mesh.client.blocking import Mesh
    from mesh.protocol.values import JobStatus
    from topology.plan import Standby


def explain(
    job: JobArgument = "", *, peer: Peer = None, watch: Watch = False, json: Json = False, debug: Debug = False
) -> None:
    """Show where a job runs and why, what it waits for, and what to do next.

    Example: mesh explain smollm2:135m-q4_K_M
    """
    from mesh.cli.named import job_named
    from mesh.protocol.advice import happening, next_step

    def ask(mesh: Mesh) -> JobStatus:
        return job_named(mesh, job).refresh()

    def show(status: JobStatus) -> None:
        from mesh.cli.tables import say, show_plan

        after = f" (if that is lost: {', then '.join(status.successors)})" if status.successors else ""
        say(f"job {status.id}, {status.model}, owned by {status.owner}{after}: {status.state}")
        say(happening(status, _progress))
        if status.report.get("stages"):
            say(status.report["why"])
        if status.plan is not None and status.plan.standbys:
            say(_standbys(status.plan.standbys, status.standing_by))
        say(f"next: {next_step(status)}")
        for fallback in status.fallbacks:
            say(f"it does without {fallback['suspect']}, after two crashes at {fallback['cause']}")
        for recovery in status.recoveries:
            say(recovery_line(recovery))
        if status.plan is not None:
            say("")
            show_plan(status.plan)

    def document(status: JobStatus) -> dict[str, Any]:
        return {**status.to_dict(), "happening": happening(status, _progress), "next": next_step(status)}

    answer(peer, ask, show, document, json=json, watch=watch)


def _progress(report: dict[str, Any]) -> str:
    from mesh.cli.models.training import progress_of

    return progress_of(report)


def _standbys(wanted: Iterable[Standby], ready: Collection[str]) -> str:
    """Format a line that lists the standbys and marks those that are not ready yet."""
    lines = (f"{each.key} for stage {each.stage}{'' if each.key in ready else ' (not ready yet)'}" for each in wanted)
    return f"standing by: {', '.join(lines)}"


def recovery_line(recovery: dict[str, Any]) -> str:
    """Describe one recovery in a line: what failed, who detected it, and how long each step took."""
    noticed, ms = recovery["noticed"], recovery["ms"]
    moved = ", ".join(f"layers {start}-{end - 1} to {key}" for key, (start, end) in recovery["moved"].items())
    parts = [
        f"recovered in {sum(ms.values()) / 1e3:.1f} s: {recovery['failed']}",
        f"noticed by {noticed['by']} ({noticed['how']})",
        f"moved {moved}" if moved else "nothing moved",
        f"{recovery['replayed']} positions of {recovery['requests']} requests computed again",
        ", ".join(f"{step.replace('_', ' ')} {took} ms" for step, took in ms.items()) + _computed(recovery),
        "the tokens are exact" if recovery["exact"] else f"tokens may differ in their last bits: {recovery['inexact']}",
    ]
    return "; ".join(parts)


def _computed(recovery: dict[str, Any]) -> str:
    """Format the time that a failure recovery spent on model computation: ` (12 ms of it computing)`, or ""."""
    return f" ({recovery['computed_ms']} ms of it computing)" if recovery["computed_ms"] else ""
