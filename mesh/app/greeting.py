"""The lines that `mesh up` prints once the peer is up: its devices, its addresses, and how other sites join."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

import trio

from mesh.app.peer import Peer
from mesh.common.address import outbound_site
from mesh.common.host_system import is_wsl
from mesh.names.folders import unreadable_stores
from topology.units import format_bytes

#: How long a site that has just started may take to meet its hub, and how often that is checked.
HUB_S: Final = 6.0
LOOK_S: Final = 0.05


async def wait_for_hub(peer: Peer, stop: trio.Event) -> None:
    """Wait up to `HUB_S` while the hub counts as down, which it does until it first answers."""
    with trio.move_on_after(HUB_S):
        while any(_lost_hubs(peer)) and not stop.is_set():  # noqa: ASYNC110
            await trio.sleep(LOOK_S)


def greet(peer: Peer) -> None:
    """Print the `greeting`, unless stdout is on a full disk. A buffer would keep it, and fail again at the exit."""
    text = "".join(f"{line}\n" for line in greeting(peer))
    with suppress(OSError):
        os.write(sys.stdout.fileno(), text.encode(sys.stdout.encoding, "backslashreplace"))


def greeting(peer: Peer) -> Iterator[str]:
    """Yield the lines that `mesh up` prints after the start. The last one is `ready`."""
    document = peer.status()
    yield f"{peer.site} is up at {peer.local_address}"
    if outbound_site(peer.address):
        yield "other sites cannot connect to it, so it takes part over outgoing connections"
    for device in document["devices"]:
        yield f"{device['name']}: {_device(device)}"
    for problem in unreadable_stores(peer.model_stores):
        yield f"model_stores: {problem}"
    if peer.http:
        yield f"see the mesh and chat with its models at {peer.http}"
        yield f"tools that speak OpenAI's API find it at {peer.http}/v1"
        if is_wsl():  # WSL relays their connections under another account
            yield "a browser or tool on the Windows side needs the API key that `mesh token key` prints"
    yield _joining(peer.address, document.get("identity"))
    yield from _lost_hubs(peer)
    yield "ready"


def _lost_hubs(peer: Peer) -> Iterator[str]:
    for problem in peer.problems():
        if problem.cause == "hub_down":
            yield f"{problem.where} is the hub, and has not answered yet: this site keeps trying; see `mesh reach`"


def _joining(address: str, identity: Mapping[str, Any] | None) -> str:
    """Return the start-up line that says how another site joins the peer at `address`.

    In a cluster, only the site that holds the certificate authority can invite.
    """
    if identity is not None:
        where = "here" if identity["authority"] else f"at {identity['issuer']}"
        return f"another site joins with `mesh join invitation`, after `mesh invite > invitation` {where}"
    command = f"mesh up --site NAME --listen 127.0.0.1:0 --join {address}"
    return f"another site on this machine joins with `{command}`; those on others need `mesh cluster create` first"


def _device(device: Mapping[str, Any]) -> str:
    """Describe a device's kind, memory and speed in one line."""
    speeds = ", ".join(f"{speed / 1e9:.0f} GFLOP/s in {dtype}" for dtype, speed in device["flops"].items())
    speeds = speeds or f"{device['memory_bandwidth'] / 1e9:.1f} GB/s"  # llama.cpp alone computes there
    memory = f"{format_bytes(device['free_bytes'])} of {format_bytes(device['memory_bytes'])} free"
    about = "about " if device["preliminary"] else ""
    return f"{device['kind']} of {device['vendor']}, {memory}, {about}{speeds}"
