"""`mesh drain` and `mesh undrain`: move jobs off a site before it is stopped, and let it take work again."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from mesh.cli.frame import Debug, Json, Peer, note, print_json
from mesh.common.address import peer_address
from mesh.errors import ConfigError

if TYPE_CHECKING:
    from mesh.client.blocking import Mesh

SiteArgument = Annotated[str, typer.Argument(metavar="SITE", help="A site of the mesh.")]


def drain(site: SiteArgument, *, peer: Peer = None, json: Json = False, debug: Debug = False) -> None:
    """Move all work away from a site, before you stop it.

    Weights are loaded elsewhere first, so streams pause for a moment only. The site takes no new work until `mesh
    undrain`, or until it is started again. `mesh topology` shows when its memory is free.

    Example: mesh drain virginia
    """
    _set(site, peer, drained=True, json=json)


def undrain(site: SiteArgument, *, peer: Peer = None, json: Json = False, debug: Debug = False) -> None:
    """Let a drained site take work again.

    Example: mesh undrain virginia
    """
    _set(site, peer, drained=False, json=json)


def _set(site: str, peer: str | None, *, drained: bool, json: bool) -> None:
    from mesh.cli.members.administrator import Administrator
    from mesh.client.blocking import Mesh

    def change(other: Mesh) -> bool:
        other.drain(drained)
        return not drained and bool(other.status().get("paused"))

    with Mesh(peer) as mesh:
        stays_paused = Administrator(mesh, "drain").at(_address(mesh, site), change)
    if json:
        print_json({"site": site, "drained": drained})
    elif stays_paused:
        note(f"{site} is not drained, but stays paused: `mesh status` there says until when")
    else:
        note(f"{site} is drained: its jobs move away" if drained else f"{site} takes new work again")


def _address(mesh: Mesh, site: str) -> str:
    """Look up the address of `site`'s peer: only a site itself can mark itself as drained."""
    members = {str(each["site"]): each for each in mesh.status().get("members") or ()}
    if site not in members:
        raise ConfigError(f"no site {site!r} is known here: there are {', '.join(members)}")
    if members[site]["state"] not in ("alive", "suspect"):
        raise ConfigError(f"{site} is {members[site]['state']}: there is nothing to move away")
    return peer_address(members[site])
