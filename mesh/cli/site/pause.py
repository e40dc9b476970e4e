"""`mesh pause` and `mesh resume`: a machine's owner takes its devices back, and lends them again."""

from __future__ import annotations

from mesh.cli.frame import Debug, Json, Peer, note, print_json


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


def _set(peer: str | None, *, paused: bool, json: bool) -> None:
    from mesh.client.blocking import Mesh

    with Mesh(peer) as mesh:
        mesh.pause(paused)
    if json:
        print_json({"paused": paused})
    else:
        note(
            "paused: no model uses this site's devices until `mesh resume`" if paused else "the devices are lent again"
        )
