"""Explains to users why a pair of sites is direct, hole-punched or relayed, and how to improve that. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import combinations, islice
from typing import Final

from mesh.daemon.network.nat.paths import OutboundCause, PairPath, PathKind, SitePaths, chosen_links, pair_path
from topology.network.pair_report import DIRECT, PUNCHED, RELAYED
from topology.snapshot import PathNote

#: The most pairs that are described: all pairs of 64 sites. In a larger mesh this site's own pairs come first.
MAX_NOTES: Final = 2016


def path_notes(own: str, published: Mapping[str, SitePaths]) -> tuple[PathNote, ...]:
    """Explain for users the path of each pair of sites that needs NAT traversal, or has chosen among links.

    `published` are the sites' gossip entries `paths`.
    """
    return tuple(islice(_notes(own, published), MAX_NOTES))


def _notes(own: str, published: Mapping[str, SitePaths]) -> Iterator[PathNote]:
    for ends in combinations(sorted(published, key=lambda site: (site != own, site)), 2):
        one, other = sorted(ends)
        path, chosen = pair_path(one, other, published), chosen_links(one, other, published)
        if chosen and (path is None or path.kind is not PathKind.RELAYED):
            ends_taken = " and ".join(f"{site}'s {link}" for site, link in chosen.items())
            yield PathNote((one, other), DIRECT, f"their best link: {ends_taken}")
        elif path is not None:
            yield PathNote((one, other), *_described(path, {site: published[site] for site in (one, other)}))


def _described(path: PairPath, ends: Mapping[str, SitePaths]) -> tuple[str, str, str]:
    """The kind, the explanation and the advice of a pair's `PathNote`."""
    if path.kind is PathKind.RELAYED:
        return RELAYED, path.reason, "wait some seconds" if path.code == "trying" else _advice(ends)
    if path.kind is PathKind.PUNCHED:
        return PUNCHED, "both are behind routers, which let a connection through once each has dialled out", ""
    outbound = {site: paths.outbound for site, paths in ends.items() if paths.outbound is not None}
    if path.kind is PathKind.LOCAL:
        return DIRECT, f"{path.reason}, and use their local addresses", ""
    if len(outbound) == 2:
        return DIRECT, "one's router lets the other's connections in", ""
    return DIRECT, f"{path.reason}, and dials out" if outbound else f"{path.reason}: they use the port of `listen`", ""


def _advice(ends: Mapping[str, SitePaths]) -> str:
    """Advise how a relayed pair can get a direct path. One reachable port is enough; a proxied site cannot have one."""
    sites = [site for site, paths in ends.items() if paths.outbound is not OutboundCause.PROXY]
    if not sites:
        return "a relay nearer to both; sites that need a proxy accept no connections"
    if all(ends[site].outbound is None for site in ends):
        return "look for a firewall rule between the two: each needs the other's `listen` port for TCP"
    if all(ends[site].outbound is None for site in sites):
        return f"let the proxy connect to the `listen` port of {sites[0]}"
    return (
        f"at {' or at '.join(sites)}: `--listen 0.0.0.0:7700` with `port_mapping = true`, "
        "or forward that port at the router and name it in `--advertise`"
    )
