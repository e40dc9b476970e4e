"""The sites for drills of routers and relays: sites behind NAT, and two public relays without devices."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import mesh
from mesh.models.gguf_parts import part_files
from simulations.nat.fleet import NatFleet
from simulations.nat.internet import Internet, InternetAccess
from simulations.processes import DrillError
from simulations.wide_area import enter
from topology.network.pair_report import NO_PATH, pair_reports
from topology.scenario import FaultAction, TimedFault

RELAYS: Final = ("relay-1", "relay-2")


class RouterInjector:
    """The `Injector` of the faults of routers and relays."""

    def __init__(self, fleet: NatFleet) -> None:
        self._fleet = fleet

    def begin(self, fault: TimedFault) -> None:
        """Kill a site's relay, or switch its router off while the fault lasts. Raises DrillError."""
        (site,) = fault.sites
        if fault.action is FaultAction.KILL:
            reports = pair_reports(self._fleet.call(site, mesh.Mesh.topology)).values()
            relay = next((report.via for report in reports if site in report.sites and report.via in RELAYS), None)
            if relay is None:
                raise DrillError(f"{site} uses no relay")
            self._fleet.kill(relay)
        elif (router := self._fleet.machines[site].router) is not None:
            router.restart(fault.for_s, new_address=fault.action is FaultAction.RENUMBER)

    def end(self, fault: TimedFault | None = None) -> None:
        """Start the relays that were killed. A router comes back by itself."""
        for relay in RELAYS:
            if not self._fleet.alive(relay):
                self._fleet.start(relay)


class RoutedSites:
    """The running sites, like `DrillSites`. This process is on the owner's machine, and calls no other peer itself."""

    network = "routers"

    def __init__(self, fleet: NatFleet, owner: str) -> None:
        self.fleet, self.owner, self.in_reach = fleet, owner, (owner,)
        self.injector = RouterInjector(fleet)

    def settle(self) -> None:
        """Wait until all sites see each other, and the owner knows a path between any two."""
        self.fleet.wait_connected()
        self.fleet.wait(lambda: self.fleet.call(self.owner, _all_have_paths), "every pair of sites has a path")

    def as_accounts[T](self, ask: Callable[[mesh.Mesh], T]) -> dict[str, T]:
        """Call `ask` with a client of each running site's own account. Returns the results by site."""
        return {
            site: self.fleet.call(site, ask, as_account=True) for site in filter(self.fleet.alive, self.fleet.sites)
        }

    def restore(self) -> mesh.Snapshot:
        """Start the relays that were killed, and wait until no site holds memory for a job."""
        self.injector.end()
        self.settle()
        self.fleet.wait(lambda: self.fleet.call(self.owner, _all_free), "no site holds memory")
        return self.fleet.call(self.owner, mesh.Mesh.topology)


def _all_have_paths(client: mesh.Mesh) -> bool:
    return all(report.kind != NO_PATH for report in pair_reports(client.topology()).values())


def _all_free(client: mesh.Mesh) -> bool:
    return all(device.free_bytes >= device.memory_bytes for site in client.topology().sites for device in site.devices)


@contextlib.contextmanager
def routed_sites(names: Sequence[str], device: str, model: Path, **settings: Any) -> Iterator[RoutedSites]:
    """Sites of these names with one `device` each, which all have the `model`. Raises DrillError.

    The second is behind a symmetric NAT and the others behind home routers, so each has a relayed path. This process
    enters the first one's namespace for good: call it before any other thread starts.
    """
    with Internet() as internet, NatFleet(settings=settings) as fleet:
        for relay in RELAYS:
            fleet.add(relay, internet.machine(), device=["none"], preload=False)
        for number, name in enumerate(names):
            machine = internet.machine(InternetAccess.SYMMETRIC if number == 1 else InternetAccess.PORT_RESTRICTED)
            fleet.add(name, machine, device=[device], models=str(model.absolute().parent))
        enter(fleet.machines[names[0]].namespace.path)
        yield RoutedSites(fleet, names[0])


@contextlib.contextmanager
def without_links(model: Path) -> Iterator[Path]:
    """Yield `model`, or a copy if its files are symlinks, as in the hub's cache: sites follow none out of `models`."""
    files = list(model.iterdir() if model.is_dir() else part_files(model))
    if not any(file.is_symlink() for file in files):
        yield model
        return
    with tempfile.TemporaryDirectory(prefix="isthmus-model-") as folder:
        if model.is_dir():
            shutil.copytree(model, Path(folder, model.name))
        else:
            for file in files:
                shutil.copy(file, folder)
        yield Path(folder, model.name)
