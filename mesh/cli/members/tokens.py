"""`mesh token`: access tokens of users, and API keys."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Annotated, Any

import typer

from mesh.cli.answer import Watch, present
from mesh.cli.frame import Debug, Json, Peer, note, print_json
from mesh.cli.members.ttl import seconds
from mesh.errors import ConfigError, PeerUnreachable

AuthorityDir = Annotated[
    Path | None,
    typer.Option("--data-dir", metavar="DIR", help="Read the authority in this folder instead; no peer is asked."),
]


def create(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The user's name; shown in logs.")],
    *,
    role: Annotated[str, typer.Option(metavar="ROLE", help="observe, submit, execute or administer.")] = "submit",
    ttl: Annotated[str, typer.Option(metavar="TIME", help="How long it is valid: 12h or 30d, for example.")] = "30d",
    jobs: Annotated[int, typer.Option(min=0, help="Quota at each peer: jobs at once; 0 is no limit.")] = 0,
    requests: Annotated[int, typer.Option(min=0, help="Quota at each peer: requests at once; 0 is no limit.")] = 0,
    tokens_per_minute: Annotated[
        int, typer.Option(min=0, help="Quota at each peer: tokens of prompts and answers; 0 is no limit.")
    ] = 0,
    memory: Annotated[
        str,
        typer.Option(metavar="SIZE", help="Quota at each peer: memory of the user's jobs, as 32GiB; 0 is no limit."),
    ] = "0",
    peer: Peer = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Create an access token for a user.

    The user sets MESH_TOKEN to it, and names a peer with --peer.

    Example: mesh token create alice --role submit --ttl 30d
    """
    from mesh.client.admin import Admin
    from mesh.wire.v1 import identity_pb2

    quota = identity_pb2.Quota(
        jobs=jobs, requests=requests, tokens_per_minute=tokens_per_minute, memory_bytes=_bytes(memory)
    )
    with Admin(peer) as admin:
        token = admin.create_token(name, role, seconds(ttl), quota)
    if json:
        print_json({"token": token})
    else:
        print(token)


def key(*, peer: Peer = None, json: Json = False, debug: Debug = False) -> None:
    """Create an API key for HTTP tools from your access token.

    It is valid at this peer only, and for as long as the token. Your own peer needs no token.

    Example: mesh token key --peer ams.example
    """
    from mesh.rpc.address import resolve
    from mesh.rpc.credentials import api_key

    text = api_key(None, resolve(peer))
    if json:
        print_json({"key": text})
    else:
        print(text)


def show(
    *, data_dir: AuthorityDir = None, peer: Peer = None, watch: Watch = False, json: Json = False, debug: Debug = False
) -> None:
    """List the tokens: user, role, expiry, and state.

    The tokens themselves are never shown.

    Example: mesh token list
    """
    from datetime import UTC, datetime

    from mesh.cli.tables import table

    def ask() -> list[dict[str, Any]]:
        if data_dir is not None:
            return _stored(data_dir.expanduser())
        from mesh.client.admin import Admin

        try:
            with Admin(peer) as admin:
                return admin.tokens()
        except PeerUnreachable:
            if peer is not None or (own := _own_authority()) is None:
                raise
        return _stored(own)

    def at(when_s: int | None) -> str:
        return f"{datetime.fromtimestamp(when_s, UTC):%Y-%m-%d %H:%M}" if when_s else "-"

    def tabulate(tokens: list[dict[str, Any]]) -> None:
        rows = [
            [each["id"], each["name"], each["role"], each["state"], at(each["created_s"]), at(each["expires_s"])]
            for each in tokens
        ]
        table(["id", "name", "role", "state", "created (UTC)", "expires (UTC)"], rows)
        if any(each["state"] == "unusable" for each in tokens):
            note("unusable tokens are of an earlier release: give their users new ones with `mesh token create`")

    present(ask, tabulate, lambda tokens: {"tokens": tokens}, json=json, watch=watch)


def _stored(data_dir: Path) -> list[dict[str, Any]]:
    from mesh.identity.authority.authority import Authority

    return Authority.load(data_dir).tokens(time.time())


def _own_authority() -> Path | None:
    """The data directory that `mesh up` would use, if it holds the authority and no other peer was named."""
    from mesh.config.remembered import locate
    from mesh.identity.folders import has_authority

    if os.environ.get("MESH_PEER"):
        return None
    _, data_dir = locate({}, os.environ)
    return data_dir if has_authority(data_dir) else None


def _bytes(text: str) -> int:
    """Parse a size such as "32GiB" into bytes. Raises ConfigError."""
    from topology.units import parse_bytes

    try:
        return 0 if text.strip() == "0" else parse_bytes(text)
    except ValueError as error:
        raise ConfigError(f"memory: {error}") from None
