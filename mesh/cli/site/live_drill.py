"""`mesh drill run kill --site NAME`: breaks a site of a running mesh, and reports how its jobs recover."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import typer

from mesh.common.address import peer_address
from mesh.errors import ConfigError, MeshError
from mesh.protocol.job_states import ENDED, JobState

if TYPE_CHECKING:
    from mesh.client.blocking import Job, Mesh
    from mesh.protocol.values import JobStatus

#: How long a job may take to be ready again.
RECOVERED_S: Final = 300.0


def kill(
    mesh: Mesh, site: str, typed: str | None, *, job: str = "", whole: bool = False, tell: Callable[[str], None]
) -> dict[str, Any]:
    """Kill the workers at `site`, or with `whole` its peer too, and wait until every job that used it is ready again.

    typed: the site's name again, as confirmation; None prompts for it. tell: a callback for each line of the report.
    Raises ConfigError if the confirmation does not match, or if the client's own peer would be killed.
    """
    from mesh.cli.members.administrator import Administrator
    from mesh.client.admin import Admin

    here = mesh.status()
    members = {str(each["site"]): each for each in here.get("members") or ()}
    if site not in members or members[site]["state"] != "alive":
        alive = ", ".join(name for name, each in members.items() if each["state"] == "alive")
        raise ConfigError(f"--site {site}: no such site is alive; there are {alive}")
    if whole and here["site"] == site:
        raise ConfigError(f"{site} is the peer that would report the recovery: ask another one, with --peer")
    _confirm(site, typed, "the peer and all workers" if whole else "the workers")
    jobs = [mesh.job(each.id) for each in mesh.jobs() if each.state not in ENDED and job in ("", each.id)]
    using = [(found, status.epoch) for found in jobs if _needs(status := found.refresh(), site, whole=whole)]

    def strike(token: str | None) -> tuple[float, list[str]]:
        with Admin(peer_address(members[site]), token=token) as victim:
            return time.monotonic(), victim.kill(site, job=job, peer=whole)

    began_s, killed = Administrator(mesh, "drill").call(strike)
    tell(f"    0.00 s  killed {site if whole else ', '.join(killed) or f'nothing: no worker runs at {site}'}")
    recoveries = [_recovery(found, epoch, began_s, tell) for found, epoch in using if whole or killed]
    return {"site": site, "killed": killed, "jobs": recoveries}


def _needs(status: JobStatus, site: str, *, whole: bool) -> bool:
    """Whether a drill's kill at `site` affects the job: it has a stage there, or the `whole` site dies and owns it."""
    return status.plan is not None and (site in status.plan.sites or (whole and status.owner == site))


def _confirm(site: str, typed: str | None, what: str) -> None:
    if typed is None:
        if not sys.stdin.isatty():
            raise ConfigError(f"this kills {what} at {site}: say so with --yes-kill {site}")
        typed = str(typer.prompt(f"This kills {what} at {site}. Type the site's name to go on", err=True))
    if typed.strip() != site:
        raise ConfigError(f"nothing was killed: {typed!r} is not {site!r}")


def _recovery(job: Job, before: int, began_s: float, log: Callable[[str], None]) -> dict[str, Any]:
    """Wait until a job has recovered, which means it is ready in a later epoch than `before`, or has ended."""
    last, after_s = "", 0.0
    try:
        for status in job.watch(RECOVERED_S):
            after_s = time.monotonic() - began_s
            line = f"{job.id}: {status.state}, epoch {status.epoch}"
            if status.state == JobState.READY and status.plan is not None:
                line += f": {' -> '.join(status.plan.ring)}"
            if line != last and (status.epoch, status.state) != (before, JobState.READY):
                log(f"{after_s:8.2f} s  {line}")
            last = line
            if status.state in ENDED or (status.state == JobState.READY and status.epoch > before):
                break
    except MeshError as error:
        return {"job": job.id, "recovered": False, "error": str(error)}
    ready = status.state == JobState.READY
    return {
        "job": job.id,
        "recovered": ready,
        "seconds": round(after_s, 2),
        "epoch": status.epoch,
        "error": status.error,
    }
