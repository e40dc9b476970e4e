"""The commands about links: `rtt` between two sites, and `reach`, how each pair is connected."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from mesh.cli.answer import Watch, answer
from mesh.cli.frame import Debug, Json, Peer
from mesh.cli.gaps import Gap, lost
from mesh.errors import ConfigError
from mesh.protocol.job_states import JOB_CAUSES

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from mesh.client.blocking import Mesh
    from topology.network.pair_report import PairReport
    from topology.snapshot import Link, Snapshot


def rtt(
    site: Annotated[str, typer.Argument(metavar="SITE", help="One end.")],
    other: Annotated[str, typer.Argument(metavar="SITE", help="The other end [default: the peer's own site].")] = "",
    *,
    peer: Peer = None,
    watch: Watch = False,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Show the round trip between two sites.

    It shows both directions, as measured by the two ends.

    Example: mesh rtt frankfurt virginia
    """

    def ask(mesh: Mesh) -> tuple[list[Link], Snapshot]:
        ends = {site, other or mesh.status()["site"]}
        snapshot = mesh.topology()
        known = {each.name for each in snapshot.sites}
        for name in sorted(ends - known):
            raise ConfigError(f"no site {name!r} is known here: there are {', '.join(sorted(known))}")
        return [link for link in snapshot.links if {link.source, link.target} == ends], snapshot

    def show(found: tuple[list[Link], Snapshot]) -> None:
        from mesh.cli.tables import say, show_links

        show_links(*found) if found[0] else say("nobody has measured this link yet")

    answer(peer, ask, show, lambda found: {"links": [_link(link) for link in found[0]]}, json=json, watch=watch)


def reach(*, peer: Peer = None, watch: Watch = False, json: Json = False, debug: Debug = False) -> None:
    """Show how each pair of sites is connected, and what would make it better.

    A path is direct, punched through two routers, or relayed by a third site. The exit code is 1 if `mesh status` names
    a problem, or a pair is relayed or has no path.

    Example: mesh reach
    """
    from topology.network.pair_report import pair_reports

    gaps: list[Gap] = []

    def ask(mesh: Mesh) -> tuple[list[Gap], Snapshot]:
        silent, snapshot = list(lost(mesh.status(), but=["no_path", *JOB_CAUSES])), mesh.topology()
        gaps[:] = [*silent, *apart(pair_reports(snapshot).values())]
        return silent, snapshot

    def show(found: tuple[list[Gap], Snapshot]) -> None:
        from mesh.cli.tables import say, show_paths, table

        show_paths(found[1])
        if found[0]:
            table(["where", "found", "what to do"], [list(gap) for gap in found[0]])
        if not gaps:
            say("all sites answer, and no pair is known to be cut off")

    def document(found: tuple[list[Gap], Snapshot]) -> dict[str, Any]:
        paths = [report.to_dict() for report in pair_reports(found[1]).values()]
        return {"gaps": [gap._asdict() for gap in gaps], "paths": paths}

    answer(peer, ask, show, document, json=json, watch=watch)
    if gaps:
        raise typer.Exit(1)


def apart(reports: Iterable[PairReport]) -> Iterator[Gap]:
    """Yield a `Gap` for each pair of sites without a direct path."""
    from topology.network.pair_report import NO_PATH

    for report in reports:
        if report.via or report.kind == NO_PATH:
            found = f"only through {report.via}" if report.via else "no way"
            yield Gap(" - ".join(report.sites), found, report.advice or f"nothing: {report.why}")


def _link(link: Link) -> dict[str, Any]:
    return {
        "from": link.source,
        "to": link.target,
        "rtt_ms": link.rtt_s * 1e3,
        "jitter_ms": link.jitter_s * 1e3,
        "loss": link.loss,
        "reachable": link.reachable,
        "measured": link.measured,
        "via": link.via,
        "age_s": link.age_s,
    }
