"""Starts and stops a peer that runs in the background: for `mesh up -d`, `mesh down`, and commands that need a peer."""

from __future__ import annotations

import importlib
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

from mesh.cli.frame import note
from mesh.common.environment import PREFIX
from mesh.common.peer_lock import lock_holder
from mesh.errors import BY_CODE, ConfigError, DataDirInUse, DeadlineExceeded, MachineNotReady, MeshError
from mesh.processes.interpreter import python_module
from mesh.rpc.running import POLL_S, READY, START_S, STARTING, RunningPeer, running

if TYPE_CHECKING:
    from mesh.config import PeerConfig
    from mesh.config.remembered import Start

#: The settings that `mesh up` has a flag for, and that it remembers.
_FLAGS: Final = (
    *("site", "listen", "advertise", "join", "worker_ports", "http", "data_dir"),
    *("region", "location", "device", "price_per_hour", "resources"),
)
#: The log of a peer in the background, in its data directory.
LOG_FILE: Final = "peer.log"
#: A log of this size becomes `peer.log.1` at the next start.
MAX_LOG_BYTES: Final = 10 << 20


def ensure_peer(peer: str | None) -> str | None:
    """Return the address for a command's client, first starting a background peer if none runs on this machine.

    No peer is started if `peer` or `$MESH_PEER` is set. The client is imported while the peer starts. Raises the
    MeshError that kept the peer from starting.
    """
    from mesh.rpc.address import resolve
    from mesh.rpc.diagnosis import Responder, look

    if peer is not None or os.environ.get("MESH_PEER") or look(resolve(None)).answer is not Responder.REFUSED:
        return peer
    from mesh.config.remembered import recall

    sources = recall({}, os.environ)
    config = sources.config()
    data_dir = config.data_dir
    note("no peer runs on this machine: starting one in the background")
    note_recalled(sources, config)
    try:
        greeting = start((), data_dir, meanwhile=partial(importlib.import_module, "mesh.client.blocking"))
    except DataDirInUse:
        greeting = []  # another command started it concurrently
    started = wait_ready(data_dir, str(data_dir / LOG_FILE))
    note(f"{started.site} is up at {started.called}; {how_to_stop(data_dir)}")
    if dashboard := next((line for line in greeting if "://" in line), ""):
        note(dashboard)
    return started.called


def as_flags(options: Mapping[str, object]) -> list[str]:
    """Convert options back into command-line flags for `mesh up`."""
    return [
        f"--{key.replace('_', '-')}={each}"
        for key, value in options.items()
        for each in (value if isinstance(value, list | tuple) else [value])
        if each is not None
    ]


def note_recalled(sources: Start, config: PeerConfig) -> None:
    """Tell the user which remembered settings a peer starts with, and whether they let others run code."""
    flags = {key: sources.recalled.get(key) for key in _FLAGS}
    words = as_flags(flags | {"config": sources.file if sources.is_file_recalled else None})
    words += [PREFIX + key.upper() for key in sources.recalled if key not in _FLAGS]  # a value may be a secret
    if words:
        note(f"as before: {' '.join(words)}")
    if allowed := sources.code_allowed_by_file(config):
        settings = " and ".join(f'{key} = "{mode}"' for key, mode in allowed.items())
        note(f"{sources.file} lets others run code on this machine, with {settings}")


def how_to_stop(data_dir: Path) -> str:
    """The message that says how to stop a background peer, and where its log is."""
    return f"`mesh down` stops it, and its log is {data_dir / LOG_FILE}"


def start(options: Sequence[str], data_dir: Path, meanwhile: Callable[[], object] = lambda: None) -> list[str]:
    """Run `mesh up OPTIONS` in a new session, call `meanwhile`, and return the peer's output once it is ready.

    Raises the MeshError that the peer exited with, and DeadlineExceeded after `START_S`.
    """
    # The start-up output goes to a file: a pipe would break when this command ends.
    with _open_log(data_dir) as log, tempfile.TemporaryFile(dir=data_dir) as output:
        logged_bytes = log.seek(0, os.SEEK_END)
        process = subprocess.Popen(
            python_module("mesh.cli", "up", *options),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=log,
            start_new_session=True,
        )
        try:
            meanwhile()
            greeting = _greeting(process, output)
        except BaseException:
            process.terminate()
            raise
        if greeting is None:
            log.seek(logged_bytes)
            raise _start_error(process.returncode, log.read().decode(errors="replace"), data_dir)
    threading.Thread(target=process.wait, daemon=True).start()  # else it stays a zombie if it ends before this process
    return greeting


def stop(peer: RunningPeer, timeout_s: float) -> None:
    """Send SIGTERM, so that the peer leaves the mesh, and wait until its process exits. Raises DeadlineExceeded."""
    data_dir, deadline = Path(peer.data_dir), time.monotonic() + timeout_s
    if lock_holder(data_dir) != peer.pid:
        return
    os.kill(peer.pid, signal.SIGTERM)
    while lock_holder(data_dir) == peer.pid:
        if time.monotonic() > deadline:
            raise DeadlineExceeded(
                f"{peer.site} is still moving its jobs away after {timeout_s:g} s: `mesh down` again ends it at once"
            )
        time.sleep(POLL_S)


def _open_log(data_dir: Path) -> IO[bytes]:
    path = data_dir / LOG_FILE
    try:
        data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        if path.exists() and path.stat().st_size > MAX_LOG_BYTES:
            path.replace(path.with_name(f"{LOG_FILE}.1"))
        path.touch(mode=0o600)
        return path.open("a+b")
    except OSError as error:
        raise ConfigError(f"{path} cannot be written ({error.strerror}): give another --data-dir") from None


def _greeting(process: subprocess.Popen[bytes], output: IO[bytes]) -> list[str] | None:
    """Wait for the peer to print `ready`, and return the lines before it; None if the process exits first."""
    deadline = time.monotonic() + START_S
    while process.poll() is None:
        lines = os.pread(output.fileno(), 1 << 20, 0).decode(sys.stdout.encoding or "utf-8", "replace").splitlines()
        if "ready" in lines:
            return lines[: lines.index("ready")]
        if time.monotonic() > deadline:
            raise DeadlineExceeded(f"the peer was not ready after {START_S:g} s: see why with `mesh up`")
        time.sleep(POLL_S)
    return None


def _start_error(exit_code: int, logged: str, data_dir: Path) -> MeshError:
    """Reconstruct the error of a peer that failed to start, from its exit code and its log output."""
    kinds: list[type[MeshError]] = [*BY_CODE.values(), MachineNotReady]
    kind = next((kind for kind in kinds if kind.exit_code == exit_code), MeshError)
    errors = [line.removeprefix("error: ") for line in logged.splitlines() if line.startswith("error: ")]
    return kind(errors[-1] if errors else f"the peer ended with code {exit_code}: see {data_dir / LOG_FILE}")


def wait_ready(data_dir: Path, log: str, begins_s: float = 0.0) -> RunningPeer:
    """Wait until the peer of `data_dir` is ready, and return it. Its process may take `begins_s` to appear.

    Raises MeshError if the peer has ended, and DeadlineExceeded. Both send the user to `log`.
    """
    now = time.monotonic()
    deadline, begins_by = now + START_S, now + begins_s
    while (now := time.monotonic()) < deadline:
        if (peer := _peer_of(data_dir, READY)) is not None:
            return peer
        # In this order, because a look at the lock could refuse it to a peer that is starting.
        if _peer_of(data_dir, STARTING) or lock_holder(data_dir):
            begins_by = now
        elif now >= begins_by:
            raise MeshError(f"the peer of {data_dir} ended right after it was started: see {log}")
        time.sleep(POLL_S)
    raise DeadlineExceeded(f"the peer of {data_dir} does not answer: see {log}")


def _peer_of(data_dir: Path, ending: str) -> RunningPeer | None:
    return next((peer for peer in running(ending) if Path(peer.data_dir) == data_dir), None)
