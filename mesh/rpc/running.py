"""Discovers the peers that run on this machine under this OS account, and the local tokens that they left.

While it runs, a peer keeps a small registration file in the user's data folder or, if that cannot be written, in the
user's runtime folder. So a command finds the peer at an address, whatever its data directory is and whichever of the
machine's addresses is used.
"""

from __future__ import annotations

import hashlib
import os
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import platformdirs
from msgspec import Meta

from mesh.common.address import join_address, split_address
from mesh.common.codec import decode_json, encode_json
from mesh.common.peer_lock import LOCK_FILE, lock_holder
from mesh.common.resolver import RESOLVER

#: The file in the data directory with an access token for the running peer.
LOCAL_TOKEN = "identity/local.token"
#: The max size of a registration file. A real one has about 300 bytes.
MAX_FILE_BYTES = 8192
#: The suffixes of the registration file: for a peer that serves, and for one that is still starting.
READY, STARTING = ".json", ".starting"
#: How long a peer may take to start: the first time it imports torch from a cold disk to find its devices.
START_S = 300.0
#: How often a command looks whether a peer has started or ended.
POLL_S = 0.05
_ANY = ("0.0.0.0", "::")


@dataclass(frozen=True)
class RunningPeer:
    """The record that a peer running on this machine writes to a file, so that local commands can find it."""

    site: str
    data_dir: str
    #: The `HOST:PORT` that it binds, which may be 0.0.0.0.
    listen: str
    #: The `HOST:PORT` that it gives to others.
    advertise: str
    pid: Annotated[int, Meta(ge=1, lt=2**31)]
    host: str

    @property
    def called(self) -> str:
        """The `HOST:PORT` that commands on the same machine connect to."""
        return called(self.listen)

    @property
    def token(self) -> Path:
        """The path of the peer's local token, which exists only if the peer has an identity."""
        return Path(self.data_dir) / LOCAL_TOKEN

    def file_name(self, ending: str) -> str:
        """Name the registration file after the data directory, so a restarted peer replaces a crashed one's file."""
        return f"{hashlib.sha256(os.fsencode(self.data_dir)).hexdigest()[:16]}{ending}"

    def to_json(self) -> bytes:
        """Serialise the registration for its file."""
        return encode_json(self)


def called(listen: str) -> str:
    """Convert a listen address to one that this machine can connect to: a wildcard host becomes loopback."""
    host, port = split_address(listen)
    return join_address({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), port)


def folders() -> tuple[Path, ...]:
    """List the folders that may hold registration files, the preferred one first.

    The runtime folder comes second, because it is deleted at the user's last logout and a peer may outlive that.
    """
    runtime = Path(os.environ.get("XDG_RUNTIME_DIR") or f"/run/user/{os.getuid()}")
    lasting = platformdirs.user_data_path("isthmus", appauthor=False) / "running"
    return (lasting, runtime / "isthmus") if runtime.is_dir() else (lasting,)


def running(ending: str = READY) -> Iterator[RunningPeer]:
    """Yield the peers of this OS account that seem to run on this machine, newest first.

    With `ending=STARTING`, yield the peers that are still starting instead.
    """
    for written, _, peer in _registrations(ending):
        if not _lives(peer.pid) or (peer.host != socket.gethostname() and not _has_lock(peer)):
            continue
        # A killed peer leaves its file, and another process may get its id. A peer that starts has no lock yet.
        if ending == STARTING:
            is_current = abs(time.time() - written) < START_S  # a file server's clock may be ahead
        else:
            is_current = lock_holder(Path(peer.data_dir)) == peer.pid
        if is_current:
            yield peer


def prune_registrations() -> None:
    """Delete the files of this machine's killed peers whose data directory is gone, as after a drill."""
    for _, path, peer in (*_registrations(READY), *_registrations(STARTING)):
        if peer.host == socket.gethostname() and not _lives(peer.pid):
            with suppress(OSError):
                if not Path(peer.data_dir).exists():
                    path.unlink()


def _registrations(ending: str) -> Iterator[tuple[float, Path, RunningPeer]]:
    """Yield the modification time, path and content of this account's registration files, newest first."""
    files: list[tuple[float, Path]] = []
    for folder in folders():
        with suppress(OSError):
            for path in folder.glob(f"*{ending}"):
                with suppress(OSError):  # a peer that ends meanwhile must not hide the others
                    if _is_ours(status := path.stat()):
                        files.append((status.st_mtime, path))
    for written, path in sorted(files, reverse=True):
        if (peer := _read(path)) is not None:
            yield written, path, peer


def wait_for_starts() -> None:
    """Block while no peer on this machine is ready but one is starting, as after `mesh up &`."""
    while not any(running()) and any(running(STARTING)):
        time.sleep(POLL_S)


def running_at(address: str) -> RunningPeer | None:
    """Find the local peer that listens at `address`, or return None."""
    host, port = split_address(address)
    if "@" in host:  # a ticket for another site, which no name server should see
        return None
    for peer in running():
        if address in (peer.listen, peer.advertise) or _listens(peer, host, port):
            return peer
    return None


def _listens(peer: RunningPeer, host: str, port: int) -> bool:
    """Whether `host` and `port` resolve to the listen or advertised address of `peer`."""
    for place in (peer.listen, peer.advertise):
        own, number = split_address(place)
        if number != port:
            continue
        called = _resolved(host)
        if own in _ANY:
            if any(map(_is_of_this_machine, called)):
                return True
        elif called & _resolved(own):
            return True
    return False


def _resolved(host: str) -> set[str]:
    try:
        return {str(endpoint.address[0]) for endpoint in RESOLVER.resolve(host)}
    except OSError:
        return set()


def _is_of_this_machine(ip: str) -> bool:
    """Whether an IP address belongs to this machine, tested by binding to it."""
    with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((ip, 0))
        except OSError:
            return False
        return True


def _is_ours(status: os.stat_result) -> bool:
    """Whether a file is small, owned by this account, and writable by no other."""
    return status.st_uid == os.getuid() and not status.st_mode & 0o022 and status.st_size <= MAX_FILE_BYTES


def _read(path: Path) -> RunningPeer | None:
    try:
        found = decode_json(path.read_bytes(), RunningPeer)
        split_address(found.listen)
        split_address(found.advertise)
        return found
    except OSError, ValueError:
        return None  # a file of another version, or deleted meanwhile


def _has_lock(peer: RunningPeer) -> bool:
    """Whether this machine's process of the peer's id has its data directory's lock file open.

    That tells a renamed machine from another one with the same home folder.
    """
    import psutil  # imported here because few commands get this far

    lock = os.path.realpath(Path(peer.data_dir, LOCK_FILE))
    try:
        return any(file.path == lock for file in psutil.Process(peer.pid).open_files())
    except psutil.Error, OSError, ValueError:
        return False


def _lives(pid: int) -> bool:
    """Whether a process with this id exists."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except OSError:
        return True
    return True
