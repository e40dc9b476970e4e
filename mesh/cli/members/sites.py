"""The commands for a cluster's sites: `invite`, `members`, `revoke`, `rotate`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from mesh.cli.answer import Watch, answer
from mesh.cli.frame import Debug, Json, Peer, note, print_json
from mesh.cli.members.ttl import seconds
from mesh.errors import ConfigError

if TYPE_CHECKING:
    from mesh.wire.v1 import identity_pb2


def invite(
    *,
    site: Annotated[
        str | None, typer.Option("--site", metavar="NAME", help="Valid for this name only [default: any free name].")
    ] = None,
    ttl: Annotated[str, typer.Option(metavar="TIME", help="How long it is valid: 30m, 12h or 7d, for example.")] = "1h",
    address: Annotated[
        list[str] | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Where the new site reaches the peer; repeatable [default: where it listens].",
        ),
    ] = None,
    data_dir: Annotated[
        Path | None,
        typer.Option(
            "--data-dir",
            metavar="DIR",
            help="Use the authority in this folder while its peer is down. Needs --address.",
        ),
    ] = None,
    peer: Peer = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Create an invitation for one new site.

    It is valid once. The new site uses it with `mesh up --invite FILE`.

    Example: mesh invite --site fra --ttl 30m
    """
    if data_dir is not None:
        import time

        from mesh.cli.members.cluster import log_by_hand
        from mesh.identity.authority.authority import Authority

        authority = Authority.load(data_dir.expanduser())
        token = authority.invite(time.time(), address or [], site=site, ttl_s=seconds(ttl))
        log_by_hand(authority, "Invite", {"site": site or ""})
    else:
        from mesh.client.admin import Admin

        with Admin(peer) as admin:
            token = admin.invite(site or "", seconds(ttl), address or [])
    if json:
        print_json({"invitation": token})
    else:
        print(token)


def members(*, peer: Peer = None, watch: Watch = False, json: Json = False, debug: Debug = False) -> None:
    """Show the members, their versions and their identities.

    Example: mesh members
    """

    def show(status: dict[str, Any]) -> None:
        from mesh.cli.tables import show_members

        show_members(status)

    def document(status: dict[str, Any]) -> dict[str, Any]:
        return {key: status[key] for key in ("members", "identity", "incompatible") if key in status}

    answer(peer, lambda mesh: dict(mesh.status()), show, document, json=json, watch=watch)


def revoke(
    site: Annotated[str | None, typer.Argument(metavar="SITE", help="The site to revoke.")] = None,
    *,
    token: Annotated[
        str | None, typer.Option("--token-id", metavar="ID", help="Revoke a user's token instead.")
    ] = None,
    peer: Peer = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Revoke a site's key for good, or a user's token.

    Example: mesh revoke fra
    """
    from mesh.client.admin import Admin

    if (site is None) == (token is None):
        raise ConfigError("name a SITE to revoke, or a token with --token-id (see `mesh revoke --help`)")
    with Admin(peer) as admin:
        state = admin.revoke(site=site or "", token=token or "")
    if not json:
        note(f"{site} is revoked for good" if site else f"token {token} is revoked")
    _report(state, json)


def rotate(*, peer: Peer = None, json: Json = False, debug: Debug = False) -> None:
    """Replace the gossip key, without an interruption.

    The old one is dropped when all members have the new one.

    Example: mesh rotate
    """
    from mesh.client.admin import Admin

    with Admin(peer) as admin:
        state = admin.rotate()
    _report(state, json)


def _report(state: identity_pb2.ClusterState, json: bool) -> None:
    if json:
        print_json(
            {
                "version": state.version,
                "keyring_version": state.keyring_version,
                "revoked_sites": list(state.revoked_sites),
            }
        )
        return
    note(f"cluster document {state.version}, gossip keys {state.keyring_version}")
