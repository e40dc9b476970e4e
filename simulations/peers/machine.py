"""The machine of a simulated site, as sleep and wake see it."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import trio

from mesh.daemon.power.machine import CommandResult
from simulations.peers.stand_ins import WRITING_S, Disk

#: How long a command takes.
COMMAND_S = 0.5


class SimulatedMachine:
    """A `Machine` whose commands and magic packets do what a simulation sets. `disk()` returns the site's disk."""

    def __init__(self, disk: Callable[[], Disk]) -> None:
        self._disk = disk
        self.on_command: Callable[[Sequence[str]], CommandResult] = lambda command: CommandResult("ended with code 1")
        self.on_magic_packet: Callable[[str], object] = lambda mac: None
        self.has_user = False

    async def run(self, command: Sequence[str], timeout_s: float) -> CommandResult:
        """See `Machine.run`."""
        await trio.sleep(COMMAND_S)
        return self.on_command(command)

    async def send_magic_packet(self, mac: str) -> None:
        """See `Machine.send_magic_packet`."""
        await trio.lowlevel.checkpoint()
        self.on_magic_packet(mac)

    async def use(self) -> str | None:
        """See `Machine.use`."""
        await trio.lowlevel.checkpoint()
        return "" if self.has_user else None

    def read(self, name: str) -> bytes | None:
        """See `Machine.read`."""
        return self._disk().power.get(name)

    async def write(self, name: str, content: bytes) -> None:
        """See `Machine.write`."""
        await trio.sleep(WRITING_S)
        if self._disk().full:
            raise OSError("no space left")
        self._disk().power[name] = content
