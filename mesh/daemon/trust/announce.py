"""Writes the file by which this OS account's commands find a running local peer: see `mesh.rpc.running`."""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from mesh.errors import ConfigError
from mesh.identity.keys import private_folder, write_private
from mesh.rpc.running import READY, RunningPeer, folders, prune_registrations

logger = logging.getLogger(__name__)


@contextmanager
def announced(site: str, data_dir: Path, listen: str, advertise: str, ending: str = READY) -> Iterator[None]:
    """Make the peer discoverable by local commands during the block. `listen` and `advertise` are its `HOST:PORT`.

    If `ending` is STARTING, commands wait for the peer to become ready.
    """
    peer = RunningPeer(site, str(data_dir), listen, advertise, os.getpid(), socket.gethostname())
    written = _write(peer, ending)
    prune_registrations()
    if written is None and ending == READY:
        logger.warning("commands need --peer %s: there is no folder to announce this peer in", listen)
    try:
        yield
    finally:
        if written is not None:
            written.unlink(missing_ok=True)


def _write(peer: RunningPeer, ending: str) -> Path | None:
    for place in folders():
        try:
            private_folder(place)  # also raises for another user's folder, where chmod fails
            write_private(place / peer.file_name(ending), peer.to_json())
        except ConfigError:
            continue  # a home that cannot be written
        return place / peer.file_name(ending)
    return None
