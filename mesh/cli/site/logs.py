"""`mesh logs` and `mesh events`: what a peer logged, and what it saw happen in the mesh."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Annotated, Any

import typer

from mesh.cli.answer import versioned
from mesh.cli.frame import Debug, Json, Peer, print_json, printable

Last = Annotated[int, typer.Option("--last", "-n", metavar="N", min=0, help="How many past entries to show.")]
Follow = Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new ones until Ctrl-C.")]


def logs(
    *,
    last: Last = 100,
    follow: Follow = False,
    level: Annotated[
        str,
        typer.Option(metavar="LEVEL", help="Let the peer log more or less from now on: debug, info, warning, error."),
    ] = "",
    peer: Peer = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Show the log of a peer.

    A peer keeps its last 2,000 messages, and beside them the lines of its last 2,000 requests.

    Example: mesh logs --last 20 --follow
    """
    from mesh.client.blocking import Mesh

    with Mesh(peer) as mesh:
        for message in mesh.logs(last, follow=follow, level=level):
            print_json(versioned(message)) if json else print(printable(_line(message)), flush=follow)


def events(
    *,
    last: Last = 100,
    follow: Follow = False,
    peer: Peer = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Show what happened in the mesh: sites and jobs that came, changed and went.

    It is what one peer has seen since it started.

    Example: mesh events --follow
    """
    from mesh.client.blocking import Mesh

    with Mesh(peer) as mesh:
        for event in mesh.events(last, follow=follow):
            print_json(versioned(event)) if json else print(printable(_formatted(event)), flush=follow)


def _formatted(event: Mapping[str, Any]) -> str:
    at = datetime.fromtimestamp(float(event["at"])).astimezone()
    job = f" (job {event['job']})" if event.get("job") else ""
    return f"{at:%Y-%m-%d %H:%M:%S} {event['who']} {event['text']}{job}"


def _line(message: Mapping[str, Any]) -> str:
    trace = f"\n{message['trace']}" if message.get("trace") else ""
    return f"{message.get('at')} {message.get('from')} {message.get('text')}{trace}"
