"""`mesh pause`, `resume` and `lend`: a machine's owner takes its devices back, and lends them again."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

import typer

from mesh.cli.frame import Debug, Json, Peer, note, print_json, printable


def pause(*, peer: Peer = None, json: Json = False, debug: Debug = False) -> None:
    """Take this site's devices back until `mesh resume`.

    Models go on elsewhere if there is room, and otherwise wait. You can still use them. A restart keeps the pause.

    Example: mesh pause
    """
    _set(peer, paused=True, json=json)


def resume(*, peer: Peer = None, json: Json = False, debug: Debug = False) -> None:
    """Lend this site's devices again.

    Example: mesh resume
    """
    _set(peer, paused=False, json=json)


def lend(
    *,
    hours: Annotated[
        str | None, typer.Option(metavar="WHEN", help="In local time: 22:00-07:00, 'mon-fri 9-17, sat-sun' or always.")
    ] = None,
    give_way: Annotated[
        list[str] | None, typer.Option(metavar="CAUSES", help="battery, memory, both with a comma, or never.")
    ] = None,
    peer: Peer = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Set or show when this site lends its devices.

    The site pauses by itself outside its hours. It can also give way on battery, and when your programs need a
    device's memory. A restart keeps these terms.

    Example: mesh lend --hours 22:00-07:00 --give-way battery,memory
    """
    from mesh.client.admin import Admin

    with Admin(peer) as admin:
        terms = admin.lend(hours, ",".join(give_way) if give_way else None)
    if json:
        print_json(terms)
    else:
        for line in (f"hours: {terms['hours']}", f"give way: {terms['give_way']}", _state(terms, "lent now")):
            print(printable(line))


def _set(peer: str | None, *, paused: bool, json: bool) -> None:
    from mesh.client.blocking import Mesh

    with Mesh(peer) as mesh:
        mesh.pause(paused)
        status = mesh.status()
    if json:
        print_json({"paused": status["paused"]})
    else:
        note(_state(status, "the devices are lent again"))


def _state(status: Mapping[str, Any], otherwise: str) -> str:
    if reason := status.get("paused_for"):
        return f"paused by `mesh lend`: {reason}"
    return "paused: no model uses this site's devices until `mesh resume`" if status["paused"] else otherwise
