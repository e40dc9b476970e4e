"""The four sites of a soak, as their operator sees and disturbs them: by the client, commands, signals and `ps`."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from itertools import permutations
from pathlib import Path
from typing import Final

import psutil
from msgspec import Struct

import mesh
from benchmarks.jobs.linked_sites import namespaces
from benchmarks.jobs.soak.faults import FaultKind
from benchmarks.jobs.soak.figures import surplus
from simulations.processes import MESH, DrillError, Fleet, Place, SiteSpec, wait_calibrated
from simulations.wide_area import Line, host

#: The first has the authority and the model's file, and submits the job.
REGIONS: Final = {"eu1": "eu", "eu2": "eu", "us1": "us", "us2": "us"}
FIRST: Final = "eu1"
NEAR, FAR = Line(200e6, 0.010), Line(200e6, 0.080)
NAME: Final = "soak"
WAIT_S: Final = 600.0
_OPERATOR_LINE: Final = Line(1e9, 0.0)
_POLL_S: Final = 0.5


class Census(Struct, frozen=True):
    """Who owns the job by its own account, and what the process table holds, by site."""

    owners: list[str]
    workers: dict[str, int]
    #: Those that their site reports as idle, and those that are neither idle nor in the job's plan.
    idle_workers: dict[str, int]
    surplus_workers: dict[str, int]
    #: The resident memory of each daemon, and how long it has run: a killed one began anew.
    daemon_bytes: dict[str, int]
    daemon_age_s: dict[str, int]

    @property
    def is_tidy(self) -> bool:
        """Whether there is one owner, and no surplus worker."""
        return len(self.owners) == 1 and not self.surplus_workers


class Cluster:
    """The running sites. `spaces` are their namespaces."""

    def __init__(self, fleet: Fleet, spaces: dict[str, str]) -> None:
        self.fleet, self.spaces = fleet, spaces

    def connect(self, site: str = FIRST) -> mesh.Mesh:
        """A new client of a site's peer. An older one may have gone on to another peer."""
        return mesh.Mesh(self.fleet.address(site), token=self.fleet.token)

    def status(self) -> mesh.JobStatus:
        """The job's status."""
        with self.connect() as client:
            return client.job(NAME).refresh()

    def submit(self, model: Path) -> None:
        """Submit the job for all sites, and wait until it meets its goal. Raises DrillError."""
        self._type("submit", str(model), "--name", NAME, "-c", "survive=region")
        self._type("grant", NAME, *(f"local@{site}" for site in REGIONS))  # whom HTTP clients without a key count as
        if not self.within(WAIT_S, lambda: self.status().survival.get("goal_met")):
            raise DrillError(f"after {WAIT_S:g} s, {self.status().survival.get('line')}")

    def strike(self, kind: FaultKind, site: str) -> Callable[[], object]:
        """Begin a fault, and return the function that undoes it. Both raise DrillError."""
        workers = self.workers(site)
        if kind in (FaultKind.KILL_WORKER, FaultKind.FREEZE_WORKER) and not workers:
            raise DrillError(f"the process table has no worker of {site} to strike")
        match kind:
            case FaultKind.KILL_PEER:
                self.fleet.kill(site)
                return lambda: self._restart(site)
            case FaultKind.FREEZE_PEER:
                self.fleet.pause(site)
                return lambda: self.fleet.resume(site)
            case FaultKind.DRAIN:
                self._drain(site, drained=True)
                return lambda: self._drain(site, drained=False)
            case FaultKind.KILL_WORKER:
                _signal(workers, psutil.Process.kill)
                return lambda: None
            case FaultKind.FREEZE_WORKER:
                _signal(workers, psutil.Process.suspend)
                return lambda: _signal(workers, psutil.Process.resume)

    def workers(self, site: str) -> list[psutil.Process]:
        """The workers in a site's namespace, which include any that has lost its daemon."""
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(OSError, psutil.Error):
                is_here = Path(f"/proc/{process.pid}/ns/net").samefile(self.spaces[site])
                if is_here and "mesh.worker.process" in " ".join(process.cmdline()).split():
                    found.append(process)
        return found

    def census(self) -> Census:
        """Ask each peer whether it owns the job and which of its workers are idle, and count the processes."""
        status, owners, idle = self.status(), [], {}
        for site in REGIONS:
            with self.connect(site) as client:
                told = client.status()
            owners += [site for job in told["jobs"] if job["job"] == status.id]
            idle[site] = sum(len(row["idle_workers"]) for row in told["sites"] if row["site"] == site)
        workers = {site: len(self.workers(site)) for site in REGIONS}
        devices = [*(status.plan.memory_bytes if status.plan else ()), *status.standing_by]
        daemons = {site: psutil.Process(self.fleet.pid(site)) for site in REGIONS}
        return Census(
            owners,
            workers,
            idle,
            surplus(workers, devices, idle),
            {site: daemon.memory_info().rss for site, daemon in daemons.items()},
            {site: round(time.time() - daemon.create_time()) for site, daemon in daemons.items()},
        )

    def within(self, timeout_s: float, holds: Callable[[], object]) -> bool:
        """Whether something `holds` within this time. Raises DrillError if a peer ends by itself."""
        deadline = time.monotonic() + timeout_s
        while True:
            self.fleet.check()
            if holds():
                return True
            if time.monotonic() > deadline:
                return False
            time.sleep(_POLL_S)

    def _restart(self, site: str) -> None:
        def starts() -> int:
            return self.fleet.log(site).splitlines().count("ready")

        before = starts()
        self.fleet.start(site)
        if not self.within(WAIT_S, lambda: starts() > before):
            raise DrillError(f"{site} was not ready {WAIT_S:g} s after its start")

    def _drain(self, site: str, *, drained: bool) -> None:
        with self.connect(site) as client:
            client.drain(drained)

    def _type(self, *words: str) -> None:
        done = subprocess.run(
            [*MESH, *words, "--peer", self.fleet.address(FIRST)],
            env={**os.environ, "MESH_TOKEN": self.fleet.token or ""},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise DrillError(f"`mesh {words[0]}` failed: {' '.join(done.stderr.split())[-400:]}")


@contextlib.contextmanager
def serving(model: Path, memory: str, logs: Path | None) -> Iterator[Cluster]:
    """Start the sites and the job. The peers' logs are copied to the folder `logs` at the end. Raises DrillError.

    This process enters a fifth namespace for good, which has a link to each site.
    """
    numbers = {site: number for number, site in enumerate(REGIONS, 1)}
    with namespaces(len(REGIONS) + 1) as network, tempfile.TemporaryDirectory(prefix="isthmus-soak-") as folder:
        for one, other in permutations(REGIONS, 2):
            network.set(numbers[one], numbers[other], NEAR if REGIONS[one] == REGIONS[other] else FAR)
        specs = []
        for site, number in numbers.items():
            network.set(0, number, _OPERATOR_LINE)
            network.set(number, 0, _OPERATOR_LINE)
            (models := Path(folder, site)).mkdir()
            specs.append(SiteSpec(site, (f"cpu,threads=1,memory={memory}",), REGIONS[site], {"models": str(models)}))
        file = Path(shutil.copy(model, Path(folder, FIRST)))
        places = {site: Place(host(number), network.spaces[number]) for site, number in numbers.items()}
        with Fleet(specs, places=places, settings={"preload": "auto"}, http=True, own_disks=True) as fleet:
            try:
                wait_calibrated(fleet, FIRST, WAIT_S)
                cluster = Cluster(fleet, {site: place.space for site, place in places.items()})
                cluster.submit(file)
                yield cluster
            finally:
                if logs is not None:
                    for site in REGIONS:
                        (logs / f"{site}.log").write_text(fleet.log(site))


def _signal(workers: list[psutil.Process], send: Callable[[psutil.Process], None]) -> None:
    for worker in workers:
        with contextlib.suppress(psutil.NoSuchProcess):  # its daemon may have ended it
            send(worker)
