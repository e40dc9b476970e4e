"""Real peers on the machines of `simulations.nat.internet`, which join as users' sites do: with an invitation."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

import mesh
from mesh.common.address import PORT
from mesh.errors import MeshError
from mesh.identity.authority.authority import Authority
from mesh.rpc.running import LOCAL_TOKEN
from simulations.nat.calls import CallProcess
from simulations.nat.internet import NamespaceHost
from simulations.processes import MESH, POLL_S, DrillError, Fleet, SiteSpec

#: Its speeds are configured, so that no site spends seconds on calibration.
DEVICE: Final = "cpu,threads=1,memory=1GiB,flops=50e9,bandwidth=10e9"
#: The default deadline of every wait.
WAIT_S: Final = 120.0


class NatFleet(Fleet):
    """A cluster whose sites are added one by one. The first has the authority, and others join through it.

    Each site listens on `0.0.0.0:7700`, and shares no file with another: it reads models only below `models(site)`.
    Use `call` and `run` to talk to a peer, never a client in this process. `options` are those of `Fleet`.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__((), **options)
        self.machines: dict[str, NamespaceHost] = {}
        self._commands: dict[str, Sequence[str]] = {}
        self._variables: dict[str, dict[str, str]] = {}
        self._users: dict[str, CallProcess] = {}
        #: How often each site was started, and so how many `ready` lines its log must have.
        self._starts: dict[str, int] = {}

    def add(
        self,
        site: str,
        machine: NamespaceHost,
        *,
        command: Sequence[str] = MESH,
        variables: Mapping[str, str] | None = None,
        invitation: str | None = None,
        **settings: Any,
    ) -> None:
        """Start a site. Returns at once, when the first site is ready.

        `command` is its `mesh`, `variables` are added to its environment, and `settings` are keys of its configuration.
        """
        first = next(iter(self.sites), None)
        self.sites[site] = SiteSpec(site, (DEVICE,), settings=settings)
        self.machines[site], self._commands[site] = machine, command
        self._variables[site] = dict(variables or {})
        for folder in ("models", "data", "runtime"):
            (self._home(site) / folder).mkdir(mode=0o700, parents=True)
        if first is None:
            Authority.create_cluster(self.data_dir(site), "drill", site, time.time())
            self.token = Authority.load(self.data_dir(site)).create_token("drill", "administer", time.time()).text
        else:
            self.wait_ready(first)
            self._variables[site]["MESH_INVITE"] = invitation or self.invite()
        self.start(site)

    def invite(self) -> str:
        """Create an invitation to join the cluster, with the first site's current address."""
        first = next(iter(self.sites))
        return Authority.load(self.data_dir(first)).invite(time.time(), [self.address(first)])

    def start(self, site: str) -> None:
        """Start or restart the site's daemon, and return at once. `wait_ready` waits until it is ready."""
        self._starts[site] = self._ready_lines(site) + 1
        super().start(site)

    def leave(self, site: str, timeout_s: float = WAIT_S) -> int:
        """Stop the site's daemon with SIGTERM, and return its exit code. Later waits do not take that for a crash."""
        code = super().leave(site, timeout_s)
        del self._processes[site]
        return code

    def address(self, site: str) -> str:
        """The address of the site's peer in its own network."""
        return f"{self.machines[site].host}:{self._port(site)}"

    def models(self, site: str) -> Path:
        """The folder of the site's own models."""
        return self._home(site) / "models"

    def call[T](
        self,
        site: str,
        function: Callable[[mesh.Mesh], T],
        *,
        peer: str | None = None,
        as_account: bool = False,
        timeout_s: float = WAIT_S,
    ) -> T:
        """Call `function` on the site's machine, with an administrator's client of its peer, or of the address `peer`.

        The function, its result and its exception are pickled. The client stays open, and so do its jobs.
        With `as_account`, it is a client of the site's own account.
        """
        if site not in self._users or not self._users[site].alive:
            self._users[site] = CallProcess(self._prefix(site), self._user_environment())
        address = peer or f"127.0.0.1:{self._port(site)}"
        token = (self.data_dir(site) / LOCAL_TOKEN).read_text() if as_account else None
        return self._users[site].call(lambda: function(_client(address, token)), timeout_s)

    def run(self, site: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a `mesh` command on the site's machine, as an administrator."""
        return subprocess.run(
            [*self._entered(site), *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env={**self._user_environment(), "COLUMNS": "240"},
            timeout=WAIT_S,
            check=False,
        )

    def wait_ready(self, *sites: str) -> None:
        """Wait until these peers, or all, have printed `ready`. Raises DrillError."""
        for site in sites or self.sites:
            self.wait(partial(self._is_ready, site), f"{site} is ready")

    def wait_connected(self, *sites: str) -> None:
        """Wait until each of these sites (default: all) sees the others as alive, and can plan with them."""
        names = set(sites or self.sites)
        self.wait_ready(*names)
        for site in sorted(names):
            self.wait(partial(self.call, site, partial(_sees, names)), f"{site} sees {', '.join(sorted(names))}")

    def wait[T](self, holds: Callable[[], T], what: str, timeout_s: float = WAIT_S) -> T:
        """Poll `holds()` until it is true, and return its value. A MeshError counts as false.

        Raises DrillError, which names `what`, on a timeout.
        """
        deadline, why = time.monotonic() + timeout_s, ""
        while time.monotonic() < deadline:
            self.check()
            try:
                if value := holds():
                    return value
            except MeshError as error:
                why = f": {error}"
            time.sleep(POLL_S)
        raise DrillError(f"waited {timeout_s:g} s in vain until {what}{why}")

    def close(self) -> None:
        """Close the clients, stop every peer, and remove the data directories."""
        for user in self._users.values():
            user.close()
        super().close()

    def _home(self, site: str) -> Path:
        return self._root / f"{site}.home"

    def _port(self, site: str) -> int:
        return int(self._configuration(site)["listen"].rpartition(":")[2])

    def _is_ready(self, site: str) -> bool:
        return self._ready_lines(site) >= self._starts[site]

    def _ready_lines(self, site: str) -> int:
        return self.log(site).splitlines().count("ready")

    def _prefix(self, site: str) -> tuple[str, ...]:
        # Sites of one machine would find each other's tokens and model files in these folders.
        home = self._home(site)
        variables = {"XDG_DATA_HOME": home / "data", "XDG_RUNTIME_DIR": home / "runtime", **self._variables[site]}
        return (*self.machines[site].namespace.prefix, "env", *(f"{key}={value}" for key, value in variables.items()))

    def _entered(self, site: str) -> tuple[str, ...]:
        return (*self._prefix(site), *self._commands[site])

    def _configuration(self, site: str) -> dict[str, Any]:
        return {
            "site": site,
            "listen": f"0.0.0.0:{PORT}",
            "data_dir": str(self.data_dir(site)),
            "models": str(self.models(site)),
            "device": list(self.sites[site].devices),
            "http": "off",
            "preload": False,
            **self._settings,
            **self.sites[site].settings,
        }

    @staticmethod
    def _environment() -> dict[str, str]:
        """The fleet's environment without this machine's proxies, which no namespace can reach."""
        kept = {key: value for key, value in Fleet._environment().items() if not key.lower().endswith("_proxy")}
        return {**kept, "HF_HUB_OFFLINE": "1"}

    def _user_environment(self) -> dict[str, str]:
        return {**self._environment(), "MESH_TOKEN": self.token or ""}


@cache
def _client(address: str, token: str | None) -> mesh.Mesh:
    return mesh.Mesh(address, token=token)


def _sees(sites: set[str], client: mesh.Mesh) -> bool:
    alive = {member["site"] for member in client.status()["members"] if member["state"] == "alive"}
    return sites <= {site.name for site in client.topology().sites} & alive
