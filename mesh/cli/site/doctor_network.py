"""The part of `mesh doctor` about the paths from a running peer to the other sites."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from topology.snapshot import Snapshot


def path_findings(data_dir: Path) -> Iterator[tuple[str, str, str, str]]:
    """Yield the `mesh doctor` results for the network paths from this site; nothing if no peer runs on `data_dir`."""
    from mesh.cli.gaps import lost
    from mesh.cli.site.doctor_power import CAUSES
    from mesh.client.blocking import Mesh
    from mesh.protocol.job_states import JOB_CAUSES
    from mesh.rpc.running import running

    peer = next((peer for peer in running() if Path(peer.data_dir) == data_dir), None)
    if peer is not None:
        with Mesh(peer.called) as mesh:
            yield from findings_of(peer.site, mesh.topology())
            status = mesh.status()
            for where, found, advice in lost(status, but=(*CAUSES, *JOB_CAUSES)):
                yield f"contact with {where}", "notice", found, advice


def findings_of(site: str, snapshot: Snapshot) -> Iterator[tuple[str, str, str, str]]:
    """Yield a `mesh doctor` result (title, state, description, advice) for the network path to each other site.

    Sites with identical results are grouped.
    """
    from topology.network.pair_report import NO_PATH, pair_reports

    alike: dict[tuple[str, str, str], list[str]] = {}
    for pair, report in pair_reports(snapshot).items():
        if site in pair:
            state = "fault" if report.kind == NO_PATH else "notice" if report.via and report.advice else "ok"
            found = state, f"{report.path}: {report.why}", report.advice
            alike.setdefault(found, []).append(pair[0] if pair[1] == site else pair[1])
    for found, others in alike.items():
        yield f"path to {', '.join(others)}", *found
