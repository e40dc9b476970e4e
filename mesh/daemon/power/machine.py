"""What sleep and wake ask of the machine: run its owner's commands, send a magic packet, and tell if it is in use."""

from __future__ import annotations

import logging
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from ipaddress import IPv4Interface
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import psutil
import trio

from mesh.common.atomic_file import write_atomically
from mesh.common.environment import PREFIX
from mesh.daemon.lan.interfaces import is_excluded
from mesh.daemon.power import logind
from mesh.errors import one_line
from mesh.redaction import redacted

logger = logging.getLogger(__name__)

#: The folder in the data directory.
FOLDER: Final = "power"
#: Network cards find the pattern in any packet. By custom it goes to the discard port.
WAKE_PORT: Final = 9
#: A machine is in use for this long after the last input, where the system does not decide that itself.
INPUT_S: Final = 300.0
#: The timeout of a command that only answers a question.
ASK_S: Final = 10.0
_OUTPUT_BYTES: Final = 2000


class CommandResult(NamedTuple):
    """How a command ended. `failure` is empty if it succeeded, and otherwise follows the words "its command"."""

    failure: str = ""
    #: The end of what it printed. That stays at this site, because it may hold secrets.
    output: str = ""
    #: Whether it ran to its end, and so has given an answer.
    has_answered: bool = True


class Machine(Protocol):
    """The machine of a site: `LocalMachine`, or that of a simulation."""

    async def run(self, command: Sequence[str], timeout_s: float) -> CommandResult:
        """Run a command without a shell."""
        ...

    async def send_magic_packet(self, mac: str) -> None:
        """Broadcast a Wake-on-LAN packet in the local networks. Raises OSError if there is none to send it in."""
        ...

    async def use(self) -> str | None:
        """Where somebody works at the machine, which is empty if that is unknown. None if nobody does."""
        ...

    def read(self, name: str) -> bytes | None:
        """The content of a saved file; None if there is none. Raises OSError."""
        ...

    async def write(self, name: str, content: bytes) -> None:
        """Save a file so that it survives a crash. Raises OSError."""
        ...


def magic_packet(mac: str) -> bytes:
    """The payload that wakes a network card: six bytes of ones, then its address sixteen times."""
    return b"\xff" * 6 + bytes.fromhex(mac.replace(":", "")) * 16


def command_environment() -> dict[str, str]:
    """This process's environment without the peer's settings and tokens, and without its line to systemd."""
    hidden = (PREFIX, "NOTIFY_SOCKET", "WATCHDOG_")
    return {key: value for key, value in os.environ.items() if not key.startswith(hidden)}


def _keys_in(command: Sequence[str]) -> list[str]:
    """The words of a command's arguments that may be keys: those that are no plain word, option or absolute path."""
    words = re.findall(r"[^\s=:'\"]+", " ".join(command[1:]))
    return [word for word in words if not re.fullmatch(r"[a-z-]+|/.*", word)]


class LocalMachine:
    """This machine as a `Machine`. No packet is sent on interfaces that match `excluded`."""

    def __init__(self, data_dir: Path, excluded: Collection[str] = ()) -> None:
        self._folder = data_dir / FOLDER
        self._excluded = excluded

    async def run(self, command: Sequence[str], timeout_s: float) -> CommandResult:
        """See `Machine.run`. The command gets neither this peer's settings nor its tokens."""
        try:
            # A pipe would stay open for as long as a program that the command leaves running.
            with tempfile.TemporaryFile() as output, trio.move_on_after(timeout_s):
                done = await trio.run_process(
                    list(command),
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=subprocess.STDOUT,
                    env=command_environment(),
                    start_new_session=True,
                    check=False,
                )
                output.seek(max(0, output.seek(0, os.SEEK_END) - _OUTPUT_BYTES))
                printed = one_line(output.read().decode(errors="replace"))
                if done.returncode:  # the output is logged, and may repeat the arguments
                    return CommandResult(f"ended with code {done.returncode}", redacted(printed, _keys_in(command)))
                return CommandResult("", printed)
        except OSError as error:
            return CommandResult(f"cannot be run ({error.strerror})", has_answered=False)
        return CommandResult(f"did not end within {timeout_s:.0f} s", has_answered=False)

    async def send_magic_packet(self, mac: str) -> None:
        """See `Machine.send_magic_packet`."""
        is_sent = False
        for name, addresses in psutil.net_if_addrs().items():
            for each in addresses:
                if each.family == socket.AF_INET and each.netmask and not is_excluded(name, self._excluded):
                    with suppress(OSError):
                        is_sent |= await _broadcast(each.address, each.netmask, magic_packet(mac))
        if not is_sent:
            raise OSError("it is in no local network")

    async def use(self) -> str | None:
        """Look at the terminals, and ask macOS for the time since the last input, or systemd-logind for its logins."""
        if await trio.to_thread.run_sync(_terminal_input_s) < INPUT_S:
            return "a terminal"
        if sys.platform == "darwin":
            return "" if await trio.to_thread.run_sync(_input_on_mac_s) < INPUT_S else None
        return logind.busy_login(await described_logins() or "") or None

    def read(self, name: str) -> bytes | None:
        """See `Machine.read`."""
        try:
            return (self._folder / name).read_bytes()
        except FileNotFoundError:
            return None

    async def write(self, name: str, content: bytes) -> None:
        """See `Machine.write`."""

        def write() -> None:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            write_atomically(self._folder / name, content)

        await trio.to_thread.run_sync(write)


async def described_logins() -> str | None:
    """What logind says of this machine's logins, as `logind.show_sessions` prints it; None if it does not answer."""
    # Showing fails for a session that has ended since the list was made.
    for _ in range(2):
        if (listing := await _output_of(logind.LIST_SESSIONS)) is None:
            return None
        command = logind.show_sessions(listing)
        if (described := await _output_of(command) if command else "") is not None:
            return described
    return None


async def _output_of(command: Sequence[str]) -> str | None:
    """All that a command prints; None if it cannot be run, fails or does not end."""
    with suppress(OSError), trio.move_on_after(ASK_S):
        done = await trio.run_process(
            list(command), capture_stdout=True, stderr=subprocess.DEVNULL, env=command_environment(), check=False
        )
        return None if done.returncode else done.stdout.decode(errors="replace")
    return None


async def _broadcast(host: str, netmask: str, packet: bytes) -> bool:
    """Send a packet to all machines in the network of an address of this one. False if it has no others."""
    own = IPv4Interface(f"{host}/{netmask}")
    if own.is_loopback or own.network.num_addresses <= 2:
        return False
    with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        await sender.bind((host, 0))
        await sender.sendto(packet, (str(own.network.broadcast_address), WAKE_PORT))
    return True


def _terminal_input_s() -> float:
    """The time since a logged-in user last typed, which is the access time of the terminal, as `w` shows it."""
    times = [0.0]
    for user in psutil.users():
        with suppress(OSError):
            times.append(Path("/dev", user.terminal).stat().st_atime if user.terminal else 0.0)
    return time.time() - max(times)


def _input_on_mac_s() -> float:
    try:
        command = ["ioreg", "-c", "IOHIDSystem"]
        listing = subprocess.run(command, capture_output=True, timeout=ASK_S, check=False).stdout
    except OSError, subprocess.SubprocessError:
        return 0.0
    return hid_idle_s(listing.decode(errors="replace"))


def hid_idle_s(listing: str) -> float:
    """The seconds since the last input, from the output of `ioreg`, which gives nanoseconds. 0 if it has none."""
    return min((int(each) / 1e9 for each in re.findall(r'"HIDIdleTime" = (\d+)', listing)), default=0.0)
