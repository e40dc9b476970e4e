"""Machines that sleep and wake in a simulation: their power switches, their faults, and what they really cost."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from mesh.daemon.power.machine import CommandResult
from simulations.clock import VirtualClock
from simulations.peers.peer import SimulatedSite
from simulations.peers.virtual.network import PeerNetwork

#: How long a machine takes to power off, and the time that a notice of preemption leaves.
SHUTDOWN_S, NOTICE_S = 3.0, 30.0
#: How a start may fail: its command ends with an error, or the machine runs and its peer never does.
REFUSED, HUNG = "refused", "hung"
FAILED: Final = CommandResult("ended with code 1")


@dataclass(frozen=True)
class SleepingMachine:
    """A machine that sleeps when idle. One with a price is started by a command, and another by a magic packet."""

    price_per_hour: float = 0.0
    idle_s: float = 60.0
    boot_s: float = 15.0
    #: The share of its starts that fail, and of its wakes that end in a preemption.
    fails: float = 0.0
    preempted: float = 0.0


class PoweredSites(Protocol):
    """The parts of a simulation that `PowerSwitches` needs."""

    clock: VirtualClock
    network: PeerNetwork
    sites: dict[str, SimulatedSite]

    def after(self, seconds: float, work: Callable[..., object], *arguments: object) -> None: ...
    def restart(self, sites: Sequence[str]) -> None: ...


class PowerSwitches:
    """Configures `machines` to sleep and the site `waker` to wake them, and carries out their commands."""

    def __init__(
        self,
        simulation: PoweredSites,
        machines: Mapping[str, SleepingMachine],
        waker: str,
        budget_per_day: float | None,
        chance: random.Random,
    ) -> None:
        self.machines = machines
        #: The sites whose peer must not run, because their machine is off, booting or hung.
        self.down: set[str] = set()
        #: When each machine that is on was switched on, and how often each has been.
        self.on_since = dict.fromkeys(machines, 0.0)
        self.wakes: Counter[str] = Counter()
        #: How the next starts of a site fail, whatever chance says.
        self.failing: dict[str, str] = {}
        self._simulation, self._chance = simulation, chance
        self._on_s = dict.fromkeys(machines, 0.0)
        self._woken_s = dict.fromkeys(machines, 0.0)
        self._noticed: set[str] = set()
        wake: dict[str, dict[str, object]] = {}
        for number, (name, machine) in enumerate(machines.items()):
            site = simulation.sites[name]
            site.settings |= {"sleep_command": ["stop", name], "sleep_after_s": machine.idle_s}
            site.settings |= {"price_per_hour": machine.price_per_hour}
            site.settings |= {"notice_command": ["notice", name]} if machine.price_per_hour else {}
            site.machine.on_command = self._run
            commands = {"command": ["start", "{site}"], "stop_command": ["stop", "{site}"]}
            method = commands if machine.price_per_hour else {"mac": f"{number:012x}"}
            wake[name] = {**method, "timeout_s": 3 * machine.boot_s}
        if machines:
            site = simulation.sites[waker]
            site.settings |= {"wake": wake, "budget_per_day": budget_per_day}
            site.machine.on_command = self._run
            site.machine.on_magic_packet = lambda mac: self._start(list(machines)[int(mac.replace(":", ""), 16)])

    def on_s(self, site: str, *, woken: bool = False) -> float:
        """For how long a machine has been on in all, or only after it was `woken`."""
        is_counted = site in self.on_since and (not woken or self.wakes[site] > 0)
        running_s = self._simulation.clock.now_s - self.on_since[site] if is_counted else 0.0
        return (self._woken_s if woken else self._on_s)[site] + running_s

    def cost(self, *, woken: bool = False) -> float:
        """What the machines have cost in all, or only after they were `woken`."""
        return sum(each.price_per_hour * self.on_s(name, woken=woken) / 3600 for name, each in self.machines.items())

    def preempt(self, site: str) -> None:
        """Give a machine that is on a notice, and take it away after `NOTICE_S`."""
        if site in self.on_since:
            self._noticed.add(site)
            self._simulation.after(NOTICE_S, self._power_off, site, self.wakes[site])

    def _run(self, command: Sequence[str]) -> CommandResult:
        verb, site = command
        if verb == "start":
            return self._start(site)
        if verb == "stop":
            self._simulation.after(SHUTDOWN_S, self._power_off, site, self.wakes[site])
        return FAILED if verb == "notice" and site not in self._noticed else CommandResult()

    def _start(self, site: str) -> CommandResult:
        machine, chance, simulation = self.machines[site], self._chance, self._simulation
        if site in self.on_since:
            return CommandResult()
        kinds = (REFUSED, HUNG) if machine.price_per_hour else (REFUSED,)
        failure = self.failing.get(site) or (chance.choice(kinds) if chance.random() < machine.fails else "")
        if failure == REFUSED:
            return FAILED
        simulation.network.note(f"{site} is switched on")
        self.on_since[site] = simulation.clock.now_s
        self.wakes[site] += 1
        if not failure:
            simulation.after(machine.boot_s, self._boot, site, self.wakes[site])
        if chance.random() < machine.preempted:
            simulation.after(machine.boot_s + chance.uniform(0, 40), partial(self._preempt_in, self.wakes[site]), site)
        return CommandResult()

    def _preempt_in(self, wake: int, site: str) -> None:
        if wake == self.wakes[site]:
            self.preempt(site)

    def _boot(self, site: str, wake: int) -> None:
        if site in self.on_since and wake == self.wakes[site]:
            self.down.discard(site)
            self._simulation.restart([site])

    def _power_off(self, site: str, wake: int) -> None:
        if site in self.on_since and wake == self.wakes[site]:
            self._simulation.network.note(f"{site} is switched off")
            self._on_s[site], self._woken_s[site] = self.on_s(site), self.on_s(site, woken=True)
            del self.on_since[site]
            self.down.add(site)
            self._noticed.discard(site)
            self._simulation.network.cut_power([site])
            self._simulation.sites[site].kill()
