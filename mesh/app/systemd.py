"""Notifies systemd that the peer is ready, alive or stopping: the protocol of sd_notify(3).

Does nothing unless the peer was started by a unit with `Type=notify`.
"""

from __future__ import annotations

import os
import socket

import trio


def notify(state: str) -> None:
    """Send a state such as "READY=1" to systemd's notification socket. Does nothing if nobody listens."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        try:
            channel.sendto(state.encode(), f"\0{address[1:]}" if address.startswith("@") else address)
        except OSError:
            pass  # the service manager has gone, which is not the peer's concern


async def keep_alive() -> None:
    """Ping systemd's watchdog at twice the required rate. systemd restarts a peer that stops (WatchdogSec=)."""
    wanted_us = os.environ.get("WATCHDOG_USEC", "")
    while wanted_us.isdecimal() and int(wanted_us):
        notify("WATCHDOG=1")
        await trio.sleep(int(wanted_us) / 2e6)
