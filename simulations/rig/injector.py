"""Injects faults into the peers of a `Fleet`, their workers, their links and their disk.

Faults may overlap. A site comes back only when the last fault that keeps it away has ended: if it is killed from 10 to
20 s and its region is lost from 15 to 40 s, it starts at 40 s.
"""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections.abc import Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import psutil

import mesh
from simulations.processes import POLL_S, DrillError, Fleet
from simulations.rig.faults import ENDING_PEERS, hits_whole_sites, is_power_cut
from simulations.rig.surroundings import BALLAST, EmulatedLinks, fill
from topology.scenario import FaultAction, TimedFault

#: A slowed worker runs for this long between two stops, which is less than a step of a small model takes.
SLICE_S: Final = 0.002
#: How often a failed or slowed device is searched for new workers.
SEARCH_S: Final = 0.1
#: How long a peer that is starting may take to answer.
ANSWER_S: Final = 60.0
_SILENCING: Final = frozenset({FaultAction.FREEZE, FaultAction.LOSE})


class FleetInjector:
    """The `Injector` of a fleet. Faults of links need `links`, and a full disk needs `disk`."""

    def __init__(self, fleet: Fleet, links: EmulatedLinks | None = None, disk: Path | None = None) -> None:
        self._fleet = fleet
        self._links = links
        self._disk = disk
        self._lock = threading.RLock()
        self._active: list[TimedFault] = []
        #: The sites that were told to drain, and not yet to take work again.
        self._drained: set[str] = set()

    def begin(self, fault: TimedFault) -> None:
        """Inject a fault. Raises MeshError if a peer does not drain or leave."""
        with self._lock:
            self._active.append(fault)
            self._set_links()
            if fault.action is FaultAction.FILL_DISK and self._disk is not None:
                fill(self._disk)
            elif not fault.is_link:
                self._strike(fault)
        if fault.action is FaultAction.STOP:
            with ThreadPoolExecutor(len(fault.sites)) as threads:
                list(threads.map(self._stop, filter(self._fleet.alive, fault.sites)))
        elif fault.action is FaultAction.DRAIN:
            self._set_drains(fault.sites)

    def end(self, fault: TimedFault) -> None:
        """Undo a fault, as far as no other one has the same effect. Raises MeshError if a peer does not undrain."""
        with self._lock:
            if fault not in self._active:
                return
            self._active.remove(fault)
            if is_power_cut(fault):
                for site in filter(self._fleet.alive, fault.sites):
                    if not self._is_under({FaultAction.LOSE}, site):
                        self._fleet.kill(site)
            elif fault.action is FaultAction.FILL_DISK and self._disk is not None:
                (self._disk / BALLAST).unlink(missing_ok=True)
            self._set_links()
            for site in fault.sites:
                self._revive(site)
        self._set_drains(fault.sites)

    def end_all(self) -> None:
        """Undo every fault that still lasts, and start the peers that do not run."""
        for fault in list(self._active):
            self.end(fault)
        for site in self._fleet.sites:
            self._revive(site)

    def close(self) -> None:
        """Forget all faults, so that no thread goes on to signal or start the fleet's processes."""
        with self._lock:
            self._active.clear()
            self._drained.clear()

    def _strike(self, fault: TimedFault) -> None:
        if fault.slowdown > 1 or (fault.device and fault.action is FaultAction.LOSE):
            threading.Thread(target=self._hold_down, args=(fault,), daemon=True).start()
        elif fault.device and fault.action is FaultAction.KILL:
            _send(signal.SIGKILL, self._workers(fault))
        elif fault.device and fault.action is FaultAction.FREEZE:
            _send(signal.SIGSTOP, self._workers(fault))
        else:
            for site in filter(self._fleet.alive, fault.sites):
                if fault.action is FaultAction.KILL:
                    self._fleet.kill(site)
                elif fault.action in _SILENCING:
                    # A site without power is killed only at its return, because a kill resets its connections.
                    self._fleet.pause(site)

    def _stop(self, site: str) -> None:
        try:
            self._fleet.leave(site)
        except DrillError:
            self._fleet.kill(site)  # as a service manager would
            raise

    def _revive(self, site: str) -> None:
        """Start or resume a site, and keep stopped what the remaining faults freeze."""
        if self._is_under(ENDING_PEERS, site) and not self._fleet.alive(site):
            return
        if not self._fleet.alive(site):
            self._fleet.start(site)
        if self._is_under(_SILENCING, site):
            self._fleet.pause(site)
        else:
            frozen = self._frozen_workers()
            self._fleet.resume(site)
            _send(signal.SIGSTOP, frozen)

    def _hold_down(self, fault: TimedFault) -> None:
        """While a fault lasts, kill each worker of its failed device, or let its slowed workers run in slices."""
        while fault in self._active:
            workers = self._workers(fault)
            if fault.action is FaultAction.LOSE:
                _send(signal.SIGKILL, workers)
                time.sleep(SEARCH_S)
                continue
            search_at_s = time.monotonic() + SEARCH_S
            while time.monotonic() < search_at_s:
                _send(signal.SIGSTOP, workers)
                time.sleep(SLICE_S * (fault.slowdown - 1))
                with self._lock:
                    _send(signal.SIGCONT, set(workers) - self._frozen_workers())
                time.sleep(SLICE_S)

    def _frozen_workers(self) -> set[psutil.Process]:
        """The workers that are stopped, and have to stay so."""
        frozen = set()
        for fault in self._active:
            if fault.action in _SILENCING and not fault.is_link:
                for worker in self._workers(fault):
                    with contextlib.suppress(psutil.Error):
                        if worker.status() == psutil.STATUS_STOPPED:
                            frozen.add(worker)
        return frozen

    def _workers(self, fault: TimedFault) -> list[psutil.Process]:
        workers = []
        for site in filter(self._fleet.alive, fault.sites):
            with contextlib.suppress(psutil.NoSuchProcess):
                workers += self._fleet.workers(site, fault.device)
        return workers

    def _is_under(self, actions: Collection[FaultAction], site: str) -> bool:
        with self._lock:
            return any(
                fault.action in actions and hits_whole_sites(fault) and site in fault.sites for fault in self._active
            )

    def _set_links(self) -> None:
        if self._links is not None:
            self._links.set_faults(self._active)

    def _set_drains(self, sites: Iterable[str]) -> None:
        """Drain or undrain sites, as the faults say. A site that is away is told when it returns."""
        deadline_s = time.monotonic() + ANSWER_S
        for site in sites:
            while not self._is_under(ENDING_PEERS | _SILENCING, site):
                try:
                    self._set_drain(site)
                    break
                except mesh.PeerUnreachable, mesh.DeadlineExceeded:
                    if time.monotonic() > deadline_s:
                        raise
                    time.sleep(POLL_S)

    def _set_drain(self, site: str) -> None:
        is_drained = self._is_under({FaultAction.DRAIN}, site)
        if is_drained or site in self._drained:
            with mesh.Mesh(self._fleet.address(site), token=self._fleet.token) as client:
                client.drain(is_drained)
            (self._drained.add if is_drained else self._drained.discard)(site)


def _send(number: signal.Signals, processes: Iterable[psutil.Process]) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)
