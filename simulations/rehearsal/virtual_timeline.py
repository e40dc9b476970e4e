"""Plays a scenario's timeline on a simulated mesh, and skips its quiet time as `quiet_time` says."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from simulations.peers.injector import InjectedFault, VirtualInjector
from simulations.peers.simulated_mesh import SimulatedMesh
from simulations.rehearsal.figures import jobs_at
from simulations.rehearsal.quiet_time import MOVED_SETTLED_S, SETTLED_S, QuietPeriod, quiet_period
from simulations.rehearsal.virtual_observer import VirtualObserver
from simulations.rehearsal.words import described
from topology.scenario import FaultAction, MeshScenario, TimedFault

#: Within this time after a transfer, its job has asked for the next one.
NEXT_TRANSFER_S: Final = 15.0
#: A process that these actions have stopped wakes by its own clock, which does not jump.
_BY_OWN_CLOCK: Final = (FaultAction.FREEZE, FaultAction.SUSPEND)


class _Change(NamedTuple):
    at_s: float
    begins: bool
    #: The fault's index in the scenario.
    number: int


class VirtualTimeline:
    """The faults of a scenario that are still to begin or to end.

    `announce` is told of each fault that begins, and `on_end` is called when one has ended. `update` begins an update.
    """

    def __init__(
        self,
        scenario: MeshScenario,
        mesh: SimulatedMesh,
        injector: VirtualInjector,
        observer: VirtualObserver,
        *,
        announce: Callable[[str], None],
        on_end: Callable[[], None],
        update: Callable[[TimedFault], None],
    ) -> None:
        self._scenario = scenario
        self._mesh = mesh
        self._injector = injector
        self._observer = observer
        self._announce = announce
        self._on_end = on_end
        self._update = update
        self._injected: dict[int, InjectedFault] = {}
        changes = [_Change(fault.at_s, True, number) for number, fault in enumerate(scenario.faults)]
        changes += (_Change(fault.at_s + fault.for_s, False, number) for number, fault in enumerate(scenario.faults))
        self._changes = deque(sorted(changes, key=lambda change: (change.at_s, change.begins)))
        self._changed_s = 0.0
        self._period: QuietPeriod | None = None

    def schedule(self, seconds: float) -> None:
        """Skip what is quiet, and then put the changes of the next `seconds` on the mesh's clock."""
        if not self._scenario.simulator:  # its users are never quiet
            self._skip()
        while self._changes and self._changes[0].at_s <= self._observer.now_s + seconds:
            change = self._changes.popleft()
            self._mesh.after(change.at_s - self._observer.now_s, self._apply, change)

    def _apply(self, change: _Change) -> None:
        self._changed_s = change.at_s
        if change.begins:
            fault = self._scenario.faults[change.number]
            self._announce(described(fault))
            if fault.action is FaultAction.UPDATE:  # it excuses no wait and no error
                self._update(fault)
            else:
                self._injected[change.number] = self._injector.begin(fault)
        else:
            self._injector.end(self._injected[change.number])
            self._on_end()

    def _skip(self) -> None:
        seen, now_s = self._observer.seen, self._observer.now_s
        since_s = now_s if self._observer.is_updating else max(self._changed_s, seen.jobs[-1].at_s)
        if now_s < since_s + SETTLED_S or now_s < since_s + self._settling_s():
            self._period = None
            return
        self._period = self._period or quiet_period(seen.requests, self._scenario.loads, since_s=since_s, now_s=now_s)
        if self._period is None:
            return
        until_s = min(self._scenario.duration_s, self._changes[0].at_s if self._changes else math.inf)
        periods = math.ceil((until_s - now_s) / self._period.seconds) - 2
        if seen.transfers and now_s < seen.transfers[-1].at_s + NEXT_TRANSFER_S:
            periods = min(periods, 1 if seen.transfers[-1].at_s == now_s else 0)
        if periods > 0:
            for request in self._period.requests:
                request.count += periods
            self._observer.skip(periods * self._period.seconds)
            assert self._mesh.world.weights is not None
            self._mesh.world.weights.skip(periods * self._period.seconds)

    def _settling_s(self) -> float:
        """How long the mesh has to stay as it is now before it counts as quiet."""
        first, latest = (jobs_at(self._observer.seen, at_s).values() for at_s in (0.0, math.inf))
        active = self._injector.active
        thaws = any(fault.action in _BY_OWN_CLOCK and fault.for_s < math.inf for fault in active)
        if thaws or not all(job.serves for job in latest):
            return math.inf
        is_as_before = [job.plan and job.plan.index for job in first] == [job.plan and job.plan.index for job in latest]
        return SETTLED_S if is_as_before and not active else MOVED_SETTLED_S
