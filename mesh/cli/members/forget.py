"""`mesh forget`: drops a lost site from the lists of members."""

from __future__ import annotations

from typing import Annotated

import typer

from mesh.cli.frame import Debug, Json, Peer, note, print_json
from mesh.common.address import peer_address
from mesh.errors import ConfigError, MeshError


def forget(
    site: Annotated[str, typer.Argument(metavar="SITE", help="The lost site.")],
    *,
    peer: Peer = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Drop a lost site from the list of members.

    Use it for a site that will not come back; without it the others list the site as offline. If it does come back,
    it is a member again. To shut a site out, revoke it.

    Example: mesh forget virginia
    """
    from mesh.cli.members.administrator import Administrator
    from mesh.client.blocking import Mesh

    forgotten: list[str] = []
    with Mesh(peer) as mesh:
        status = mesh.status()
        members = {str(each["site"]): each for each in status.get("members") or ()}
        known = dict.fromkeys((*members, *(str(each["site"]) for each in status.get("sites") or ())))
        if site not in known:
            raise ConfigError(f"no site {site!r} is known here: there are {', '.join(known)}")
        if site in members and members[site]["state"] in ("alive", "suspect"):
            raise ConfigError(f"{site} is {members[site]['state']}: only a lost site can be forgotten")
        mesh.forget(site)
        here = str(status["site"])
        forgotten.append(here)
        # Each peer keeps its own list.
        administrator = Administrator(mesh, "forget")
        for name, member in members.items():
            if member["state"] == "alive" and name != here:
                try:
                    administrator.at(peer_address(member), lambda other: other.forget(site))
                    forgotten.append(name)
                except MeshError as error:
                    note(f"{name} may go on listing {site}: {error}")
    if json:
        print_json({"site": site, "forgotten_by": forgotten})
    else:
        note(f"{site} is forgotten by {', '.join(forgotten)}")
