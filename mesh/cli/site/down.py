"""`mesh down`: stops a peer of this account on this machine."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Annotated

import typer

from mesh.cli.frame import Debug, Peer, note, printable
from mesh.errors import ConfigError

if TYPE_CHECKING:
    from mesh.rpc.running import RunningPeer


def down(
    site: Annotated[str, typer.Argument(metavar="SITE", help="The site to stop [default: the only one here].")] = "",
    *,
    every: Annotated[bool, typer.Option("--all", help="Stop every peer of this account on this machine.")] = False,
    timeout_s: Annotated[
        float, typer.Option("--timeout", metavar="SECONDS", min=0, help="How long to wait for it to end.")
    ] = 120.0,
    peer: Peer = None,
    debug: Debug = False,
) -> None:
    """Stop this site's peer.

    The peer moves its jobs to other sites first, as after SIGTERM. It is no error if none runs.

    Example: mesh down
    """
    from mesh.cli.site.background import stop

    peers = own_peers()
    if not peers and peer is None:
        note("no peer of this account runs on this machine")
        return
    for each in peers if every else [chosen_peer(peers, site, peer, "name one, or give --all")]:
        stop(each, timeout_s)
        print(printable(f"{each.site} is down"))


def own_peers() -> list[RunningPeer]:
    """The peers of this account on this machine, once those that are starting are ready."""
    from mesh.rpc.running import running, wait_for_starts

    wait_for_starts()
    return list(running())


def chosen_peer(peers: list[RunningPeer], site: str, address: str | None, advice: str = "name one") -> RunningPeer:
    """Select a peer: by `site`, by `address` or `$MESH_PEER`, or else the only one. Raises ConfigError."""
    from mesh.rpc.address import resolve
    from mesh.rpc.running import running_at

    wanted = site or address or os.environ.get("MESH_PEER")
    if site:
        found = [each for each in peers if each.site == site]
    else:
        found = [each for each in peers if not wanted or each == running_at(resolve(address))]
    if len(found) == 1:
        return found[0]
    listed = ", ".join(f"{each.site} ({each.called})" for each in peers) or "none"
    if found:
        raise ConfigError(f"several peers run on this machine: {advice}; they are {listed}")
    raise ConfigError(f"{wanted} is not among this account's peers on this machine, which are: {listed}")
