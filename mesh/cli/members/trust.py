"""`mesh trust` and `mesh untrust`: mark the sites that jobs with `trusted_only` may use."""

from __future__ import annotations

from typing import Annotated

import typer

from mesh.cli.frame import Debug, Json, Peer, note, print_json

Sites = Annotated[list[str], typer.Argument(metavar="SITE...", help="Members of the cluster.")]


def trust(sites: Sites, *, peer: Peer = None, json: Json = False, debug: Debug = False) -> None:
    """Mark sites as trusted, for jobs with trusted_only.

    Only marked sites are trusted. `mesh members` lists them.

    Example: mesh trust ams fra
    """
    _mark(sites, peer, trusted=True, json=json)


def untrust(sites: Sites, *, peer: Peer = None, json: Json = False, debug: Debug = False) -> None:
    """Remove the trust marks of sites.

    Jobs with trusted_only leave those sites within seconds.

    Example: mesh untrust fra
    """
    _mark(sites, peer, trusted=False, json=json)


def _mark(sites: list[str], peer: str | None, *, trusted: bool, json: bool) -> None:
    from mesh.client.admin import Admin

    with Admin(peer) as admin:
        marked = admin.set_trusted(sites, trusted)
    if json:
        print_json({"trusted": marked})
    else:
        note(f"trusted sites: {', '.join(marked) or 'none'}")
