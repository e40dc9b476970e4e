"""The commands `status`, `models` and `topology`."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from mesh.cli.answer import Watch, answer, present
from mesh.cli.frame import Debug, Json, Peer, note
from mesh.errors import ConfigError, MeshError
from mesh.protocol.job_states import DEGRADED, ENDED, JobState
from mesh.protocol.site_states import ANSWERING

if TYPE_CHECKING:
    from mesh.client.blocking import Mesh
    from mesh.protocol.values import JobStatus
    from topology.snapshot import Snapshot


def status(
    *,
    verbose: Annotated[
        bool, typer.Option("--verbose", "-v", help="Addresses, epochs and the devices' speeds.")
    ] = False,
    peer: Peer = None,
    watch: Watch = False,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Show each site and each served model, and what is wrong.

    Example: mesh status --watch
    """

    def show(document: dict[str, Any]) -> None:
        from mesh.cli.tables import show_status
        from mesh.cli.view.overview import show_overview

        (show_overview if "served" in document else show_status)(document)

    def ask(mesh: Mesh) -> dict[str, Any]:
        return dict(mesh.status()) if json else with_other_jobs(mesh) if verbose else overview(mesh)

    answer(peer, ask, show, dict, json=json, watch=watch)


def overview(mesh: Mesh) -> dict[str, Any]:
    """Fetch a peer's status, and add each live job of the mesh with its figures, under `served`."""
    document = mesh.status()
    sites, served = {row["site"]: row for row in document["sites"]}, []
    with suppress(MeshError):  # the status has to show also when something is wrong
        served = [_served(mesh, job, sites) for job in mesh.jobs() if job.state not in ENDED]
    return {**document, "served": served}


def _served(mesh: Mesh, job: JobStatus, sites: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    from mesh.cli.view.rings import age, redundancy
    from mesh.protocol.advice import happening, next_step, transfers
    from mesh.protocol.figures import described_figures
    from mesh.protocol.observed import GOAL

    found: dict[str, Any] = {"job": job.id, "name": next(iter(job.names), job.model), "condition": job.condition}
    is_serving = job.condition in (JobState.READY, DEGRADED)
    waits = job.waiting_for and job.condition != DEGRADED  # the problems say what a degraded job lacks
    notes = [f"{happening(job, sites=sites)}; next: {next_step(job, sites)}" if waits else job.workload]
    if is_serving:
        notes.append(redundancy(job))
        if all(each["cause"] != GOAL for each in job.shortfalls):
            notes.append(job.survival.get("line", ""))
    notes.append(age(job))
    if not waits and sites.get(job.owner, {}).get("state") in ANSWERING:
        with suppress(MeshError):
            described = mesh.describe(job.id)
            notes.insert(0, described.get("slow", ""))
            notes.append(transfers(described.get("progress", ())))
            if is_serving:
                found.update(described_figures(described))
    return {**found, "note": "; ".join(filter(None, notes))}


def with_other_jobs(mesh: Mesh) -> dict[str, Any]:
    """Fetch a peer's status, which lists its own jobs, and add the live jobs of other owners if the peer tells them."""
    document: dict[str, Any] = dict(mesh.status())
    jobs = {job["job"]: job for job in document.get("jobs") or ()}
    with suppress(MeshError):  # the status has to show also when something is wrong
        jobs |= {job["job"]: job for job in live_jobs(mesh, document)}
    return {**document, "jobs": list(jobs.values())}


def live_jobs(mesh: Mesh, document: Mapping[str, Any]) -> list[dict[str, Any]]:
    """List every job that has not ended: as in the peer's status `document` if the peer owns it, else in short."""
    own = {job["job"]: job for job in document.get("jobs") or ()}
    return [
        own.get(job.id)
        or {"job": job.id, "model": job.model, "state": job.state, "condition": job.condition, "owner": job.owner}
        for job in mesh.jobs()
        if job.state not in ENDED
    ]


def models(*, peer: Peer = None, watch: Watch = False, json: Json = False, debug: Debug = False) -> None:
    """Show which models each site holds, whole or in part.

    Also shows how full each site's cache of weights is.

    Example: mesh models
    """

    def show(sites: list[dict[str, Any]]) -> None:
        from mesh.cli.tables import show_models

        show_models(sites)

    def ask(mesh: Mesh) -> list[dict[str, Any]]:
        return [dict(site) for site in mesh.models().get("sites") or ()]

    answer(peer, ask, show, lambda sites: {"sites": sites}, json=json, watch=watch)


def topology(
    *,
    cluster: Annotated[
        Path | None, typer.Option(metavar="FILE", help="The mesh in this JSON or TOML file; no peer is asked.")
    ] = None,
    graphml: Annotated[bool, typer.Option("--graphml", help="Print the graph as GraphML.")] = False,
    peer: Peer = None,
    watch: Watch = False,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Show sites, devices, and the links between them.

    With --json the output is a file for `mesh plan --cluster`, and with --graphml one for `networkx.read_graphml`.

    Example: mesh topology
    """
    if graphml and (json or watch):
        raise ConfigError(f"--graphml prints one document: leave it out, or {'--json' if json else '--watch'}")
    if cluster is not None and (peer is not None or watch):
        raise ConfigError(f"--cluster asks no peer: leave it out, or {'--watch' if watch else '--peer'}")

    def show(snapshot: Snapshot) -> None:
        from mesh.cli.tables import show_topology

        if graphml:
            sys.stdout.write(snapshot.to_graphml())
        else:
            show_topology(snapshot)

    def document(snapshot: Snapshot) -> dict[str, Any]:
        from topology.files.cluster import cluster_document
        from topology.network.pair_report import pair_reports

        paths = [report.to_dict() for report in pair_reports(snapshot).values()]
        return {**cluster_document(snapshot, with_defaults=True), "paths": paths}

    if cluster is None:
        answer(peer, lambda mesh: mesh.topology(), show, document, json=json, watch=watch)
    else:
        present(lambda: _described_mesh(cluster), show, document, json=json, watch=False)


def _described_mesh(path: Path) -> Snapshot:
    """The sites and links of a cluster file. Says on stderr what was assumed. Raises MeshError."""
    from mesh.scenarios.reader import open_scenario

    file = open_scenario(path)
    cluster = file.cluster
    for line in (*(f"assumed: {assumption}" for assumption in cluster.assumptions), *cluster.unconnected):
        note(line)
    return file.scenario.snapshot
