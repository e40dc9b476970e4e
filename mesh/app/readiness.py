"""Waits for what a peer needs of its machine and may lack for a while: the network, and space on the disk."""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Callable
from typing import Final

import trio

from mesh.app.systemd import notify
from mesh.common.peer_lock import lock_holder
from mesh.config import PeerConfig
from mesh.daemon.host.places import advertised, own_host
from mesh.errors import DataDirInUse, MachineNotReady, MeshError

AGAIN_S: Final = 1.0
#: More than the files that a peer writes as it starts.
START_BYTES: Final = 256 << 10
#: The time that systemd is asked to leave for the start itself.
START_US: Final = 600_000_000


async def wait_for_machine(config: PeerConfig, tell: Callable[[str], None]) -> None:
    """Wait until the machine is ready, however long that takes. `tell` gets a line for each new reason to wait."""
    told = ""
    while reason := await _lack_of_network(config) or _lack_of_space(config):
        if told != (told := reason):
            tell(f"waiting: {reason}")
        notify(f"STATUS=waiting: {reason}\nEXTEND_TIMEOUT_USEC={START_US}")
        await trio.sleep(AGAIN_S)
    if told:
        notify("STATUS=")


async def check_vacancy(config: PeerConfig) -> None:
    """Raise DataDirInUse, AddressInUse or ConfigError if a peer could not have its data directory or its port."""
    if lock_holder(config.data_dir) is not None:
        raise DataDirInUse(f"a peer runs on {config.data_dir}: run `mesh down`, and then this command again")
    await own_host(config)


async def _lack_of_network(config: PeerConfig) -> str:
    try:
        advertised(config, *await own_host(config))
    except MeshError as error:
        return str(error) if isinstance(error, MachineNotReady) else ""  # the start reports the others
    return ""


def _lack_of_space(config: PeerConfig) -> str:
    try:
        folder = next(each for each in (config.data_dir, *config.data_dir.parents) if each.exists())
        with tempfile.TemporaryFile(dir=folder) as file:  # free blocks tell nothing of a quota
            file.write(os.urandom(START_BYTES))
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            return f"data directory {config.data_dir}: no space left; free some"
    return ""
