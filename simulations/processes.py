"""Runs real peers on loopback for simulations and tests: one `mesh up` process each, with emulated distances.

A `Fleet` starts one daemon a site, each in its own process group, with a temporary data directory and a free port. The
daemons emulate the distances themselves (configuration key `emulate`): every site gets the round trip to every other
site's address.

No process is left behind. `Fleet.close` ends every group. If this process is killed, a *guardian* process notices that
its standard input closed, and ends them instead.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple, Self

import psutil

import mesh
from mesh.errors import IdentityError, MeshError
from mesh.rpc.account import VARIABLE

#: A peer that was asked to leave gets this long before its group is killed.
LEAVE_TIMEOUT_S = 8.0
#: The grace period when all peers stop together. None can move its jobs elsewhere, so it need not be long.
CLOSE_S = 2.0
#: Removing the sites' folders can take long while something else writes to the disk.
REMOVE_TIMEOUT_S = 120.0
#: The grace period of a single peer, which waits until others' jobs have moved off it (`mesh.app.peer`).
MOVE_TIMEOUT_S = 30.0
#: How often a drill asks a peer for its status: the answer costs the peer a few milliseconds.
POLL_S = 0.2

#: The command line of a peer, in the interpreter that runs the drill.
MESH = (sys.executable, "-c", "import sys; from mesh.cli import main; sys.exit(main())")
#: The same command line inside a network namespace, whose path is the next argument.
MESH_IN_SPACE = (
    sys.executable,
    "-c",
    "import sys; from simulations.wide_area import enter; enter(sys.argv.pop(1));"
    "from mesh.cli import main; sys.exit(main())",
)
#: The range to search for free ports. The system may take a higher one for an outgoing connection at any moment.
_PORTS = 10_240, 32_768

# Reads process group numbers, one a line. "+n" watches group n, "-n" forgets it; at the end of input all are killed and
# the folder of the drill is removed.
_GUARDIAN = """
import os, shutil, signal, sys
groups = set()
for line in sys.stdin:
    (groups.add if line[0] == "+" else groups.discard)(int(line[1:]))
for group in groups:
    try:
        os.killpg(group, signal.SIGKILL)
    except ProcessLookupError:
        pass
shutil.rmtree(sys.argv[1], ignore_errors=True)
"""


class DrillError(MeshError):
    """A simulation cannot continue: a peer died or did not start. One line, with the end of the peer's log."""

    code = "drill"


@dataclass(frozen=True, slots=True)
class SiteSpec:
    """A simulated site. `devices` are `--device` options, such as `cpu,threads=1,memory=400MiB`.

    `settings` are configuration keys of this site's peer alone.
    """

    name: str
    devices: tuple[str, ...] = ("cpu,threads=1",)
    region: str = ""
    settings: Mapping[str, Any] = field(default_factory=dict)


class Place(NamedTuple):
    """The address of a site in a network namespace of its own: see `simulations.wide_area`."""

    host: str
    space: str


class Fleet:
    """The peers of a simulation, by site name. A context manager: the peers run inside it, and none is left
    afterwards.

    `rtts_ms` holds emulated round trips by unordered pair of sites; a pair that is not there is as near as loopback is.
    `cut` holds pairs that cannot exchange anything. With `places` each site runs in its own namespace, as a member of a
    cluster: beyond loopback peers need identities. With `identities` they have them on loopback too.
    `folder` is where data directories and logs lie. With `own_disks` no site finds the models of another, or those of
    this account's Hugging Face cache, so weights have to travel.
    `settings` are configuration keys for every peer (`transport`, `reserve`). `command` is what `up --config FILE` is
    appended to.
    """

    def __init__(
        self,
        sites: Sequence[SiteSpec],
        *,
        rtts_ms: Mapping[frozenset[str], float] | None = None,
        cut: Collection[frozenset[str]] = (),
        settings: Mapping[str, Any] | None = None,
        http: bool = False,
        places: Mapping[str, Place] | None = None,
        folder: Path | None = None,
        command: Sequence[str] = MESH,
        identities: bool = False,
        own_disks: bool = False,
    ) -> None:
        self._has_own_disks = own_disks
        self._has_identities = identities or bool(places)
        self.sites = {site.name: site for site in sites}
        self._rtts_ms = dict(rtts_ms or {})
        self._cut = frozenset(cut)
        self._settings = dict(settings or {})
        self._command = tuple(command)
        ports = free_ports(len(sites) * (2 if http else 1))
        self._places = dict(places or {})
        # Ports differ in namespaces too: a client finds a peer's token by its address, among all of the machine.
        hosts = {site.name: "127.0.0.1" for site in sites} | {name: place.host for name, place in self._places.items()}
        self._addresses = {site.name: f"{hosts[site.name]}:{port}" for site, port in zip(sites, ports, strict=False)}
        web = ports[len(sites) :]
        self._http = {site.name: f"127.0.0.1:{port}" for site, port in zip(sites, web, strict=False)}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._folder = folder
        self._root = Path()
        self._guardian: subprocess.Popen[str] | None = None
        #: An administrator's token, if the sites form a cluster: the local OS account is only valid at a single peer.
        self.token: str | None = None

    def __enter__(self) -> Self:
        self._root = Path(tempfile.mkdtemp(prefix="isthmus-drill-", dir=self._folder))
        self._guardian = subprocess.Popen(
            [sys.executable, "-c", _GUARDIAN, str(self._root)],
            stdin=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        try:
            if self._has_identities:
                self._make_cluster()
            for name in self.sites:
                self.start(name)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def address(self, site: str) -> str:
        """Where the site's peer listens, `host:port`."""
        return self._addresses[site]

    def http_address(self, site: str) -> str:
        """The `host:port` where the site's peer serves `/health` and `/metrics`. KeyError unless `http` was set."""
        return self._http[site]

    def data_dir(self, site: str) -> Path:
        """The site's data directory; it survives a kill and a second start."""
        return self._root / site

    def log(self, site: str) -> str:
        """What the site's peer has written to its standard output and error."""
        path = self._root / f"{site}.log"
        return path.read_text(errors="replace") if path.exists() else ""

    def alive(self, site: str) -> bool:
        """Whether the site's daemon process runs."""
        process = self._processes.get(site)
        return process is not None and process.poll() is None

    def pid(self, site: str) -> int:
        """The process id of the site's daemon, which is also its process group."""
        return self._processes[site].pid

    def workers(self, site: str, device: str = "") -> list[psutil.Process]:
        """The worker processes below the site's daemon: those of one `device`, or all."""
        below = psutil.Process(self.pid(site)).children(recursive=True)
        return [process for process in below if _is_worker(process, device)]

    def cpu_s(self, *sites: str) -> float:
        """The CPU seconds that these sites (by default all) have used, with their child processes, if they run."""
        used = 0.0
        for site in filter(self.alive, sites or self.sites):
            daemon = psutil.Process(self.pid(site))
            for process in (daemon, *daemon.children(recursive=True)):
                with contextlib.suppress(psutil.Error):
                    used += sum(process.cpu_times()[:2])
        return used

    def start(self, site: str) -> None:
        """Start the site's daemon (again). Returns at once; `wait_converged` tells when it is ready."""
        if self.alive(site):
            raise DrillError(f"{site}: the peer runs already")
        config = self._root / f"{site}.toml"
        config.write_text(_toml(self._configuration(site)))
        with (self._root / f"{site}.log").open("ab") as log:
            process = subprocess.Popen(
                [*self._entered(site), "up", "--config", str(config)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                env=self._environment() | self._own_disk(site),
            )
        self._processes[site] = process
        self._watch("+", process.pid)

    def kill(self, site: str) -> None:
        """Kill the whole site with SIGKILL, its daemon and its workers together, like a power failure."""
        self._end_group(self._processes[site])

    def pause(self, site: str) -> None:
        """Suspend the daemon and its workers (SIGSTOP)."""
        os.killpg(self.pid(site), signal.SIGSTOP)

    def resume(self, site: str) -> None:
        """Resume a suspended site."""
        os.killpg(self.pid(site), signal.SIGCONT)

    def leave(self, site: str, timeout_s: float = MOVE_TIMEOUT_S) -> int:
        """Ask the site's daemon to leave (SIGTERM) and return its exit code. Raises DrillError if that takes
        too long.
        """
        process = self._processes[site]
        process.send_signal(signal.SIGTERM)
        try:
            code = process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise DrillError(
                f"{site}: the peer had not left {timeout_s:g} s after SIGTERM{self._last_words(site)}"
            ) from None
        self._end_group(process)
        return code

    def check(self) -> None:
        """Raise DrillError if a daemon has ended by itself."""
        for site, process in self._processes.items():
            code = process.poll()
            if code is not None and code != -signal.SIGKILL:
                raise DrillError(f"{site}: the peer ended with exit code {code}{self._last_words(site)}")

    def close(self) -> None:
        """End every peer, gracefully first, then its whole group, and remove the data directories. Idempotent."""
        running = [process for process in self._processes.values() if process.poll() is None]
        for process in running:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGCONT)
                process.terminate()
        deadline = time.monotonic() + CLOSE_S
        for process in running:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(max(0.0, deadline - time.monotonic()))
        for process in self._processes.values():
            self._end_group(process)
        if self._guardian is not None and self._guardian.stdin is not None:
            self._guardian.stdin.close()
            self._guardian.wait(REMOVE_TIMEOUT_S)
            self._guardian = None
        if self._root != Path():
            shutil.rmtree(self._root, ignore_errors=True)

    def _entered(self, site: str) -> tuple[str, ...]:
        """The command of a site's peer, in the site's namespace."""
        return (*MESH_IN_SPACE, self._places[site].space) if site in self._places else self._command

    def _make_cluster(self) -> None:
        """Give each site an identity; the first one has the authority."""
        from mesh.identity.authority.authority import Authority  # few simulations need what takes a second to import
        from mesh.identity.invitation import Invitation
        from mesh.identity.site import Joiner

        now = time.time()
        first, *others = self.sites
        Authority.create_cluster(self.data_dir(first), "drill", first, now)
        authority = Authority.load(self.data_dir(first))
        for site in others:
            invitation = Invitation.parse(authority.invite(now, [self.address(first)]))
            joining = Joiner(self.data_dir(site), invitation, site)
            joining.finish(authority.redeem(joining.request, now), now)
        self.token = authority.create_token("drill", "administer", now).text

    def _end_group(self, process: subprocess.Popen[bytes]) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait(LEAVE_TIMEOUT_S)
        self._watch("-", process.pid)

    def _watch(self, sign: str, group: int) -> None:
        # A guardian that somebody killed must not end the drill with a broken pipe.
        if self._guardian is not None and self._guardian.stdin is not None:
            with contextlib.suppress(BrokenPipeError):
                self._guardian.stdin.write(f"{sign}{group}\n")
                self._guardian.stdin.flush()

    def _configuration(self, site: str) -> dict[str, Any]:
        others = [name for name in self.sites if name != site]
        distances = {
            self._addresses[name]: self._rtts_ms[frozenset((site, name))]
            for name in others
            if frozenset((site, name)) in self._rtts_ms
        }
        unreached = [self._addresses[name] for name in others if frozenset((site, name)) in self._cut]
        spec = self.sites[site]
        return {
            "site": site,
            "listen": self._addresses[site],
            # Everyone knows everyone's address, so the order of starting does not matter.
            "join": [self._addresses[name] for name in others],
            "data_dir": str(self.data_dir(site)),
            "device": list(spec.devices),
            **({"region": spec.region} if spec.region else {}),
            "http": self._http.get(site, "off"),
            # Many peers that import at once would take the cores from each other.
            "preload": False,
            **self._settings,
            **spec.settings,
            **({"cut": unreached} if unreached else {}),
            **({"emulate": distances} if distances else {}),
        }

    @staticmethod
    def _environment() -> dict[str, str]:
        """The environment without the user's `MESH_*` variables, which would override the configuration.

        No peer compiles llama.cpp. That is set by a variable, because an earlier release refuses a key that it lacks.
        """
        own = {key: value for key, value in os.environ.items() if not key.startswith("MESH_") or key == VARIABLE}
        return {**own, "TOKENIZERS_PARALLELISM": "false", "MESH_COMPILE_KERNELS": "false"}

    def _own_disk(self, site: str) -> dict[str, str]:
        """The variables that name the folders in which sites of one machine would find each other's models."""
        if not self._has_own_disks:
            return {}
        (disk := self._root / f"{site}.disk").mkdir(mode=0o700, exist_ok=True)
        return {"XDG_RUNTIME_DIR": str(disk), "HF_HOME": str(disk), "HF_HUB_CACHE": str(disk / "hub")}

    def _last_words(self, site: str) -> str:
        lines = [line for line in self.log(site).splitlines() if line.strip()]
        return f": {lines[-1].strip()}" if lines else ""


def _is_worker(process: psutil.Process, device: str) -> bool:
    try:
        words = " ".join(process.cmdline()).split()  # a forked worker's title is a single word
    except psutil.NoSuchProcess, psutil.ZombieProcess:
        return False
    return "mesh.worker.process" in words and device in ("", words[-1])


def wait_converged(
    fleet: Fleet, site: str, timeout_s: float, *, unlinked: Collection[frozenset[str]] = ()
) -> mesh.Snapshot:
    """Wait until all peers see each other and every link is measured, and return the snapshot of `site`'s peer.

    A restarted peer counts only once the others know its new incarnation. Raises DrillError, which says what is
    missing, when a daemon exits meanwhile or the time is up. The pairs in `unlinked` have no link to measure.
    """
    deadline = time.monotonic() + timeout_s
    missing = f"an answer from {site}"
    with contextlib.ExitStack() as stack:
        clients = {name: stack.enter_context(mesh.Mesh(fleet.address(name))) for name in fleet.sites}
        while time.monotonic() < deadline:
            fleet.check()
            try:
                missing = _unseen({name: client.status()["members"] for name, client in clients.items()})
                snapshot = clients[site].topology()
            except (mesh.PeerUnreachable, mesh.DeadlineExceeded, IdentityError) as error:
                # A peer with an identity starts listening a moment before it writes the token for this OS account.
                missing = str(error)
            else:
                missing = missing or _unmeasured(snapshot, fleet.sites, unlinked)
                if not missing:
                    return snapshot
            time.sleep(POLL_S)
    raise DrillError(f"the sites did not find each other within {timeout_s:g} s: {missing}")


def wait_calibrated(
    fleet: Fleet, site: str, timeout_s: float, *, unlinked: Collection[frozenset[str]] = ()
) -> mesh.Snapshot:
    """Wait until every device is calibrated, which peers do while idle, and return the snapshot of `site`'s peer.

    Raises DrillError after `timeout_s`.
    """
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        snapshot = wait_converged(fleet, site, deadline - time.monotonic(), unlinked=unlinked)
        if not snapshot.preliminary:
            return snapshot
        time.sleep(5)  # frequent calls would disturb the calibration, which then starts again
    raise DrillError(f"the devices were not calibrated within {timeout_s:g} s")


def _unseen(members: Mapping[str, Sequence[Mapping[str, Any]]]) -> str:
    """The first peer whose present incarnation another one does not consider alive; empty if there is none."""
    seen = {name: {row["site"]: (row["state"], row["incarnation"]) for row in rows} for name, rows in members.items()}
    for name in seen:
        for observer, states in seen.items():
            if states.get(name) != ("alive", seen[name].get(name, ("", 0))[1]):
                return f"{observer} does not see {name}"
    return ""


def _unmeasured(
    snapshot: mesh.Snapshot, sites: Mapping[str, SiteSpec], unlinked: Collection[frozenset[str]] = ()
) -> str:
    """What is missing in the snapshot: sites without a device, links without a measurement; empty if nothing."""
    names = sorted(sites)
    ready = {site.name for site in snapshot.sites if site.devices}
    measured = {(link.source, link.target) for link in snapshot.links if link.measured and link.reachable}
    absent = [f"the devices of {name}" for name in names if name not in ready and sites[name].devices != ("none",)]
    linked = [(a, b) for a in names for b in names if a != b and frozenset((a, b)) not in unlinked]
    absent += [f"the link {a} -> {b}" for a, b in linked if (a, b) not in measured]
    return f"missing {', '.join(absent)}" if absent else ""


def free_ports(count: int) -> list[int]:
    """Ports of loopback that are free for TCP and UDP. They are not reserved: another process may take them."""
    chance = random.SystemRandom()
    with contextlib.ExitStack() as held:
        ports: list[int] = []
        while len(ports) < count:
            port = chance.randrange(*_PORTS)
            try:
                for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                    held.enter_context(socket.socket(socket.AF_INET, kind)).bind(("127.0.0.1", port))
            except OSError:
                continue
            ports.append(port)
        return ports


@contextlib.contextmanager
def ending_on_signals() -> Iterator[None]:
    """In this block SIGTERM and SIGHUP raise SystemExit, so that `with Fleet(...)` cleans up as after Ctrl-C."""

    code = 0

    def end(number: int, frame: object) -> None:
        nonlocal code
        code = 128 + number
        raise SystemExit(code)

    before = {number: signal.signal(number, end) for number in (signal.SIGTERM, signal.SIGHUP)}
    try:
        yield
    except BaseException:
        if code:  # nurseries wrap it in groups, and trio's scheduler in a TrioInternalError
            raise SystemExit(code) from None
        raise
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _toml(values: Mapping[str, Any]) -> str:
    """Write a peer's configuration as TOML. JSON's strings, numbers and lists are valid TOML too."""

    def written(value: Any) -> str:
        if not isinstance(value, Mapping):
            return json.dumps(value)
        return f"{{{', '.join(f'{json.dumps(key)} = {written(each)}' for key, each in value.items())}}}"

    return "".join(f"{key} = {written(value)}\n" for key, value in values.items())
