"""Machines in namespaces that are set up and used only as their people would: by commands and HTTP."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Any, Final

from mesh.common.peer_lock import lock_holder
from simulations.nat.calls import CallProcess
from simulations.nat.internet import Internet, NamespaceHost, Router
from simulations.processes import MESH, DrillError, Fleet

HUB_NAME: Final = "hub.test"
#: The deadline of a command, and of a silence in an answer.
COMMAND_S, SILENCE_S = 300.0, 120.0
#: Runs a command with a hosts file of its own and without this machine's name servers, in a private mount namespace.
_WITH_HOSTS: Final = (
    "unshare",
    "--mount",
    "sh",
    "-c",
    'mount --bind "$0" /etc/hosts && mount --bind /dev/null /etc/resolv.conf && exec "$@"',
)


class TypedFleet(Fleet):
    """The `machines`, each with an empty home folder. A context manager, which ends the peers that commands start.

    The first machine is the hub, which others know as `HUB_NAME`.
    """

    def __init__(self, internet: Internet, machines: Mapping[str, NamespaceHost]) -> None:
        super().__init__(())
        self.internet = internet
        self.machines = dict(machines)
        self._pids: dict[str, int] = {}

    def publish_hub(self) -> None:
        """Point the hub's name at its present address."""
        hub = next(iter(self.machines.values()))
        (self._root / "hosts").write_text(f"127.0.0.1 localhost\n{hub.public_host} {HUB_NAME}\n")

    def create_cluster(self, *options: str) -> None:
        """Type the README's commands at the hub, whose peer gets these further options. Raises DrillError."""
        hub = next(iter(self.machines))
        self.publish_hub()
        self.type(hub, "cluster", "create", "friends", "--site", hub)
        self.type(
            hub, "up", "-d", "--site", hub, "--listen", "0.0.0.0:7700", "--advertise", f"{HUB_NAME}:7700", *options
        )

    def invite(self, site: str) -> str:
        """Have the hub invite a site. Returns the name of the file, in that site's home folder."""
        (self.folder(site) / "invitation").write_text(self.type(next(iter(self.machines)), "invite", "--site", site))
        return "invitation"

    def folder(self, site: str) -> Path:
        """The home folder of a site's account."""
        (folder := self._root / site).mkdir(mode=0o700, exist_ok=True)
        return folder

    def router(self, home: str) -> Router:
        """The router of a home."""
        router = self.machines[home].router
        assert router is not None
        return router

    def type(self, site: str, *arguments: str, check: bool = True) -> str:
        """Run a `mesh` command at a site, and return its output. With `check`, a failure raises DrillError."""
        try:
            done = subprocess.run(
                [*self._prefix(site), *MESH, *arguments],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                cwd=self.folder(site),
                env=self._variables(site),
                timeout=COMMAND_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise DrillError(f"`mesh {arguments[0]}` at {site} did not end within {COMMAND_S:g} s") from None
        finally:
            self._track(site)
        if check and done.returncode:
            raise DrillError(f"`mesh {arguments[0]}` at {site}: {' '.join(done.stderr.split())[-400:]}")
        return done.stdout if check else done.stdout + done.stderr

    def call[T](self, site: str, function: Callable[[], T]) -> T:
        """Call `function` in a Python program of the site's account."""
        with contextlib.closing(CallProcess(self._prefix(site), self._variables(site))) as program:
            return program.call(function, COMMAND_S)

    @contextlib.contextmanager
    def post(self, site: str, path: str, body: dict[str, Any]) -> Iterator[HTTPResponse]:
        """Send a request without a key to the site's own HTTP port. Raises OSError and HTTPException."""
        with contextlib.closing(HTTPConnection("127.0.0.1", 7780, timeout=SILENCE_S)) as connection:
            self.machines[site].namespace.call(connection.connect)
            connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
            with connection.getresponse() as response:
                yield response

    def pid(self, site: str) -> int:
        """The process id of the site's daemon, which is also its process group."""
        return self._pids[site]

    def log(self, site: str) -> str:
        """The log of the site's peer."""
        return "".join(path.read_text(errors="replace") for path in self.folder(site).rglob("peer.log"))

    def kill(self, site: str) -> None:
        """Kill the site's daemon and its workers, like a power failure."""
        pid = self._pids.pop(site)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
        self._watch("-", pid)

    def close(self) -> None:
        """End every peer, and remove the home folders."""
        for site in list(self._pids):
            self.kill(site)
        super().close()

    def _track(self, site: str) -> None:
        """Learn whether a command has started or stopped the site's peer."""
        if site in self._pids:
            self._watch("-", self._pids.pop(site))
        for log in self.folder(site).rglob("peer.log"):
            if pid := lock_holder(log.parent):
                self._pids[site] = pid
                self._watch("+", pid)

    def _prefix(self, site: str) -> tuple[str, ...]:
        return (*self.machines[site].namespace.prefix, *_WITH_HOSTS, str(self._root / "hosts"))

    def _variables(self, site: str) -> dict[str, str]:
        kept = {key: value for key, value in os.environ.items() if key.startswith(("PATH", "PYTHON", "LD_", "LANG"))}
        home = str(self.folder(site))
        return {**kept, "HOME": home, "XDG_RUNTIME_DIR": home, "HF_HUB_OFFLINE": "1", "COLUMNS": "240"}
