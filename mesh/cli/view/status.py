"""The commands `status`, `models` and `topology`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from mesh.cli.answer import Watch, answer
from mesh.cli.frame import Debug, Json, Peer
from mesh.errors import MeshError
from mesh.protocol.job_states import ENDED

if TYPE_CHECKING:
    from mesh.client.blocking import Mesh
    from topology.snapshot import Snapshot


def status(*, peer: Peer = None, watch: Watch = False, json: Json = False, debug: Debug = False) -> None:
    """Show a peer's site, members, devices and jobs.

    Example: mesh status --watch
    """

    def show(document: dict[str, Any]) -> None:
        from mesh.cli.tables import show_status

        show_status(document)

    answer(peer, lambda mesh: mesh.status() if json else with_other_jobs(mesh), show, dict, json=json, watch=watch)


def with_other_jobs(mesh: Mesh) -> dict[str, Any]:
    """Fetch a peer's status, which lists its own jobs, and add the live jobs of other owners if the peer tells them."""
    document = dict(mesh.status())
    jobs = {job["job"]: job for job in document.get("jobs") or ()}
    with suppress(MeshError):  # the status has to show also when something is wrong
        jobs |= {job["job"]: job for job in live_jobs(mesh, document)}
    return {**document, "jobs": list(jobs.values())}


def live_jobs(mesh: Mesh, document: Mapping[str, Any]) -> list[dict[str, Any]]:
    """List every job that has not ended: as in the peer's status `document` if the peer owns it, else in short."""
    own = {job["job"]: job for job in document.get("jobs") or ()}
    return [
        own.get(job.id) or {"job": job.id, "model": job.model, "state": job.state, "owner": job.owner}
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
        return list(mesh.models().get("sites") or [])

    answer(peer, ask, show, lambda sites: {"sites": sites}, json=json, watch=watch)


def topology(*, peer: Peer = None, watch: Watch = False, json: Json = False, debug: Debug = False) -> None:
    """Show sites, devices, and the links between them.

    With --json the output is a file for `mesh plan --cluster`.

    Example: mesh topology
    """

    def show(snapshot: Snapshot) -> None:
        from mesh.cli.tables import show_topology

        show_topology(snapshot)

    def document(snapshot: Snapshot) -> dict[str, Any]:
        from topology.files.cluster import cluster_document
        from topology.files.snapshot_keys import with_snapshot_keys
        from topology.network.pair_report import pair_reports

        paths = [report.to_dict() for report in pair_reports(snapshot).values()]
        return {**with_snapshot_keys(cluster_document(snapshot), snapshot.to_dict()), "paths": paths}

    answer(peer, lambda mesh: mesh.topology(), show, document, json=json, watch=watch)
