"""Injects the faults of a scenario into a simulated mesh. `topology.scenario.FaultAction` says what each one does.

Faults may overlap: a site comes back, and a device gets its speed again, when the last fault that hits it has ended.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from simulations.peers.peer import SimulatedSite
from simulations.peers.simulated_mesh import SimulatedMesh
from simulations.peers.user import SimulatedUser
from simulations.peers.virtual.network import Trouble
from topology.scenario import FaultAction, TimedFault

YEAR_S: Final = 365 * 86400.0
#: How often a peer that should come back is looked at while it still hands over its work.
_HANDOVER_S: Final = 1.0
#: The actions that end a site's peer.
_ENDING: Final = (FaultAction.LOSE, FaultAction.KILL, FaultAction.STOP, FaultAction.WIPE, FaultAction.YEAR)
#: By action, the most by which a wall clock is wrong.
_WRONG_S: Final = {FaultAction.WRONG_TIME: 1200.0, FaultAction.WRONG_DATE: 2 * YEAR_S}


@dataclass(eq=False)
class InjectedFault:
    """A fault that has begun, with its times on the simulation's clock."""

    fault: TimedFault
    began_s: float
    #: Infinite while it goes on.
    ended_s: float = math.inf

    def parts(self, one: str, other: str) -> bool:
        """Whether the fault may keep these two sites from reaching each other."""
        fault, pair = self.fault, {one, other}
        if fault.action is FaultAction.YEAR or not fault.sites:
            return True
        return pair <= set(fault.sites) if fault.is_link else not (fault.device or pair.isdisjoint(fault.sites))


class VirtualInjector:
    """The faults of a simulated `mesh`. A crowd is made of its `users`."""

    def __init__(self, mesh: SimulatedMesh, users: Sequence[SimulatedUser]) -> None:
        #: All faults so far, in the order of their beginning.
        self.history: list[InjectedFault] = []
        self._mesh = mesh
        self._users = users

    @property
    def active(self) -> list[TimedFault]:
        """The faults that go on."""
        return [each.fault for each in self.history if each.ended_s == math.inf]

    def begin(self, fault: TimedFault) -> InjectedFault:
        """Inject a fault now. It goes on until `end` is called with the result."""
        mesh = self._mesh
        mesh.network.note(f"--- {fault.action} {fault.target}")
        injected = InjectedFault(fault, mesh.clock.now_s)
        self.history.append(injected)
        self._set_devices(fault)
        if fault.action is FaultAction.CROWD:
            self._set_crowd()
        elif fault.action is FaultAction.FLAP:
            self._flap(injected, is_cut=True)
        elif fault.device:
            self._hit_workers(fault)
        elif (trouble := _trouble(fault)) is not None:
            mesh.network.trouble(injected, trouble)
        for site in self._whole_sites(fault):
            self._hit_site(fault, site)
        if fault.action is FaultAction.YEAR:
            mesh.identities.skipped_s += (0.7 + fault.strength) * YEAR_S
        return injected

    def _hit_workers(self, fault: TimedFault) -> None:
        hit = set(self._devices(fault))
        for worker in [worker for worker in self._mesh.floor.workers if not hit.isdisjoint(worker.devices)]:
            if fault.action is FaultAction.FREEZE:
                worker.stop(fault.for_s)
            elif fault.action in _ENDING:
                worker.kill()

    def _hit_site(self, fault: TimedFault, site: SimulatedSite) -> None:
        mesh, strength = self._mesh, fault.strength
        match fault.action:
            case FaultAction.LOSE | FaultAction.YEAR:
                mesh.network.cut_power([site.name])
                mesh.floor.page_caches.pop(site.name, None)
                site.kill()
            case FaultAction.KILL:
                site.kill()
            case FaultAction.WIPE:
                site.kill()
                site.wipe()
            case FaultAction.FREEZE:
                site.stop(fault.for_s, clock_stops=strength > 0.5)
            case FaultAction.SUSPEND:
                site.stop(fault.for_s, clock_stops=strength > 0.5)
                mesh.network.renumbered[site.name] += 1
            case FaultAction.RENUMBER:
                mesh.network.renumbered[site.name] += 1
                if self._ends_peer(fault, site.name):
                    site.kill()
                    mesh.network.moves[site.name] += 1
            case FaultAction.STOP:
                site.leave()
            case FaultAction.DRAIN:
                site.drain(True)
            case FaultAction.JOIN:
                mesh.restart([site.name])
            case FaultAction.KILL_WORKER:
                for worker in [worker for worker in mesh.floor.workers if worker.site == site.name][:1]:
                    worker.kill()
            case FaultAction.LIE:
                site.lie(0.0 if strength > 0.7 else 10.0 ** (6.0 * strength / 0.7 - 3.0))
            case _:
                self._set_machine(site, fault.action)

    def end(self, injected: InjectedFault) -> None:
        """End a fault now, unless it has ended. What another fault hits too stays as it is."""
        mesh, fault = self._mesh, injected.fault
        if injected.ended_s < math.inf:
            return
        injected.ended_s = mesh.clock.now_s
        self._set_devices(fault)
        mesh.network.trouble(injected, None)
        if fault.action is FaultAction.CROWD:
            self._set_crowd()
        for site in self._whole_sites(fault):
            self._set_machine(site, fault.action)
            if fault.action is FaultAction.DRAIN and self._latest(FaultAction.DRAIN, site.name) is None:
                site.drain(False)
            elif fault.action is FaultAction.LIE and site.runs:
                site.kill()
                self._bring_back(site)
            elif fault.action is FaultAction.FILL_DISK or self._ends_peer(fault, site.name):
                self._bring_back(site)

    def heal(self) -> None:
        """End all faults now."""
        for injected in self.history:
            self.end(injected)

    def _bring_back(self, site: SimulatedSite) -> None:
        if start_s := self._mesh.floor.overheads.peer_start_s:
            self._mesh.after(start_s, self._restart, site)
        else:
            self._restart(site)

    def _restart(self, site: SimulatedSite) -> None:
        if site.runs and not site.stays:
            self._mesh.after(_HANDOVER_S, self._restart, site)
        elif not any(self._ends_peer(fault, site.name) for fault in self.active):
            self._mesh.restart([site.name])

    def _ends_peer(self, fault: TimedFault, name: str) -> bool:
        if fault.device or fault.is_link or name not in fault.sites:
            return False
        if fault.action is FaultAction.RENUMBER:  # only a site that reaches the hub at its old address is found again
            hub = self._mesh.identities.hub
            return fault.strength > 0.5 and name != hub and (name, hub) in self._mesh.network.latency_s
        return fault.action in _ENDING

    def _flap(self, injected: InjectedFault, is_cut: bool) -> None:
        if injected.ended_s == math.inf:
            cut = Trouble(frozenset(injected.fault.sites), blocked=True)
            self._mesh.network.trouble(injected, cut if is_cut else None)
            self._mesh.after(1.0 + 15.0 * injected.fault.strength, self._flap, injected, not is_cut)

    # -- states that follow from the faults that go on

    def _latest(self, action: FaultAction, name: str) -> TimedFault | None:
        """The last fault with this action that goes on at a whole site."""
        of_sites = (fault for fault in reversed(self.active) if not (fault.device or fault.is_link))
        return next((fault for fault in of_sites if fault.action is action and name in fault.sites), None)

    def _set_machine(self, site: SimulatedSite, action: FaultAction) -> None:
        """Derive the state of a machine that `action` changes."""
        fault = self._latest(action, site.name)
        if action is FaultAction.FILL_DISK:
            site.disk.full = fault is not None
        elif action in _WRONG_S:
            self._mesh.identities.ahead_s[site.name] = _WRONG_S[action] * (2.0 * fault.strength - 1.0) if fault else 0.0
        elif action is FaultAction.LAG and site.process is not None:
            site.process.lag_s = 0.3 * fault.strength if fault else 0.0
        elif action is FaultAction.DRIFT and site.process is not None and site.runs:
            site.process.drift(0.9 + 0.2 * fault.strength if fault else 1.0)

    def _set_crowd(self) -> None:
        crowds = [2 + round(38 * fault.strength) for fault in self.active if fault.action is FaultAction.CROWD]
        for user in self._users:
            user.at_once = max(crowds, default=1)

    def _set_devices(self, changed: TimedFault) -> None:
        """Derive the speeds of a fault's devices, and which of them are broken."""
        floor = self._mesh.floor
        for device in self._devices(changed):
            hits = [fault for fault in self.active if device in self._devices(fault)]
            floor.slowdowns[device] = math.prod(fault.slowdown for fault in hits)
            floor.broken.discard(device)
            if any(fault.device and fault.action is FaultAction.LOSE for fault in hits):
                floor.broken.add(device)

    def _devices(self, fault: TimedFault) -> list[str]:
        if fault.device:
            return [f"{fault.sites[0]}/{fault.device}"]
        return [key for site in self._whole_sites(fault) for key in site.device_keys]

    def _whole_sites(self, fault: TimedFault) -> Iterator[SimulatedSite]:
        return (self._mesh.sites[name] for name in fault.sites if not (fault.device or fault.is_link))


def _trouble(fault: TimedFault) -> Trouble | None:
    """What a fault of sites or of a link does to the network's paths."""
    sites = frozenset(fault.sites)
    match fault.action:
        case FaultAction.SUSPEND | FaultAction.RENUMBER:
            return Trouble(sites, blocked=True)
        case FaultAction.CORRUPT:
            return Trouble(sites, corrupted=0.5 * fault.strength)
        case FaultAction.DUPLICATE:
            return Trouble(sites, doubled=fault.strength)
        case FaultAction.REORDER:
            return Trouble(sites, late=fault.strength, late_s=0.5)
    if not (fault.is_link or fault.action in (FaultAction.CUT, FaultAction.SLOW)):
        return None
    return Trouble(
        sources=frozenset(fault.sites[:1]) if fault.is_link else sites,
        targets=frozenset(fault.sites[1:]) if fault.is_link else None,
        both=fault.action is not FaultAction.ONE_WAY,
        inner=False,
        blocked=fault.action is not FaultAction.SLOW,
        loss=fault.loss,
        delay_s=fault.delay_s / 2,
        bytes_per_s=fault.bandwidth,
    )
