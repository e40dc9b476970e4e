"""Searches for a plan for a ring that is down or still loads, and records why there is none."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import trio

from mesh.daemon.jobs.deadlines import DISPLACE_DEADLINE_S
from mesh.daemon.owner.decision.candidates import Candidate, Kind
from mesh.daemon.owner.decision.facts import Setback
from mesh.daemon.owner.decision.ranking import Patience
from mesh.daemon.owner.deployment.eviction import FINISH_S
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.deployment.outcomes import ShardFailed
from mesh.daemon.owner.dropped import dropped
from mesh.daemon.owner.planning.capacity import await_rival_owner, free_units, turn_s
from mesh.daemon.owner.planning.estimates import estimate
from mesh.daemon.owner.planning.losses import worth_another_try
from mesh.daemon.owner.proposals.at_hand import given
from mesh.daemon.owner.proposals.returns import Returns
from mesh.daemon.owner.proposals.ring_context import RingContext
from mesh.daemon.owner.proposals.woken import WokenPlans
from mesh.daemon.owner.timing import AGAIN_S, GOSSIP_S, STEADY_S, TICK_S
from mesh.errors import REPLACED, MeshError, ModelError, PlanError, is_without_source
from topology import TopologyError
from topology.slots import device_of
from topology.snapshot import Snapshot
from topology.survival.losses import site_of
from topology.weights.rules import is_much_sooner, may_rival

logger = logging.getLogger(__name__)


class _Outlook(NamedTuple):
    """What a search has seen: the mesh, the sites that it had to avoid, and those that could be woken."""

    mesh: Snapshot
    lost: frozenset[str]
    wakeable: frozenset[str]

    @property
    def free(self) -> dict[str, int]:
        return {key: units for key, units in free_units(self.mesh).items() if site_of(key) not in self.lost}

    @property
    def paths(self) -> set[tuple[str, str, str]]:
        """The source, target and relay of each path. A link names a lost relay until it has another."""
        return {(link.source, link.target, link.via) for link in self.mesh.links if link.reachable or link.via}


class Replacements:
    """The searches of one ring while it does not serve. `RingView` explains the public attributes."""

    def __init__(self, context: RingContext, woken: WokenPlans) -> None:
        self._context = context
        self._ring = context.ring
        self._view = context.view
        self._losses = context.losses
        self._shortage = context.shortage
        self._woken = woken
        self.returns = Returns(context, woken, self._note_pardon)
        self.searched_s = -math.inf
        self.has_news = self.has_site_back = False
        self.transfer_s = 0.0
        self._seen: _Outlook | None = None
        #: How long the transfer of the plan that loads was thought to take at the last search.
        self._assumed_s = math.inf
        #: Until when a job that may not wait tries again after a lost race for memory.
        self._races_until_s = -math.inf

    # ---------------------------------------------------------------- whether to search again

    def begin(self, snapshot: Snapshot) -> None:
        """Count changes from this snapshot on, because the ring begins a search or an epoch."""
        self._seen, self.searched_s = self._outlook(snapshot), trio.current_time()
        self.has_news = self.has_site_back = False
        self._assumed_s, self.transfer_s = math.inf, 0.0

    def look(self, live: LiveEpoch | None) -> None:
        """Compare the mesh with what the last search has seen. Call it each second while the ring waits or loads."""
        recent = self._view.recent()
        if live is not None:
            self.transfer_s = estimate(recent, self._ring, live.plan).transfer.seconds
            self._assumed_s = self.transfer_s if self._assumed_s == math.inf else self._assumed_s
            self.has_news |= is_much_sooner(self._assumed_s, self.transfer_s)
        # The cached snapshot may be older than the search's.
        self.has_news = self.has_news or (self._has_changed(recent) and self._has_changed(self._view.snapshot()))

    def _outlook(self, snapshot: Snapshot) -> _Outlook:
        wakeable = frozenset(each.name for each in self._view.sleepers.known() if not each.obstacle)
        return _Outlook(snapshot, self._losses.sites(trio.current_time()), wakeable)

    def _has_changed(self, snapshot: Snapshot) -> bool:
        seen, now, setback = self._seen, self._outlook(snapshot), self._shortage.setback
        if seen is None or now.wakeable - seen.wakeable:
            return True
        if setback is not None and setback.lacks_source:
            return bool(now.free.keys() - seen.free.keys())
        lacks_paths = setback is not None and isinstance(setback.error, TopologyError) and setback.error.lacks_paths
        return now.free != seen.free or (lacks_paths and bool(now.paths - seen.paths))

    def _note_pardon(self, has_workers: bool) -> None:
        self.has_news = True
        self.has_site_back |= has_workers
        self._context.shared.control.reconcile()

    # ---------------------------------------------------------------- for a ring that is down

    def note_end(self) -> None:
        """Record that the ring has no epoch, and has not searched since."""
        # Two requests may start two models that race for the same memory. The loser keeps trying for a while, because
        # it can evict the winner once that has answered.
        self._races_until_s = trio.current_time() + (FINISH_S if self._ring.job.is_requested else 0.0)
        self.returns.note_absences(self._view.recent())

    async def search(self, on_waking: Callable[[], None]) -> None:
        """Propose a plan, or record a setback. Calls `on_waking` once the planner has none. Raises MeshError."""
        ring, planning = self._ring, self._context.planning
        if self._shortage.has_begun:
            await await_rival_owner(ring, self._view)
            await self.returns.offer(None)
        self.begin(self._view.snapshot())
        try:
            plan = await planning.following(self._context.model())
            if ring.plan is not None and not (ring.has_served or ring.patience):
                planning.compromised(plan, ring.recovery_log.last_loss, has_served=False)
        except (PlanError, TopologyError) as error:
            self._shortage.setback = None
            self.returns.note_absences(self._view.snapshot())
            on_waking()
            await self._after_refusal(error)
        else:
            self._shortage.setback = None
            candidate = Candidate(plan, Kind.REPLACEMENT, trio.current_time(), is_shortened=planning.is_shortened)
            self._context.candidates.add(candidate)
        self.searched_s = trio.current_time()

    async def _after_refusal(self, error: PlanError | TopologyError) -> None:
        """Try the remedies for a missing plan. Each returns without a setback, so that the ring searches again."""
        ring, job, planning = self._ring, self._ring.job, self._context.planning
        if not (ring.is_covered or (ring.is_scaled and not ring.patience)):
            if await self._woken.wake_for_plan():
                return
            if job.plan is None and self._shortage.awaits_paths(error):
                self._losses.pause(trio.current_time(), TICK_S)
                return
            if job.plan is None and (lack := await self._woken.shortfall()):
                error = lack
            else:
                self._woken.waking.explained(error)
            if ring.patience and job.crashes.pardon(ring.id):
                logger.info("job %s tries the suspects of its crashes again: %s", ring.id, error)
                return
        now = trio.current_time()
        if ring.patience or ring.plan is None:
            self._shortage.begin(Setback(error, Patience.FOR_CAPACITY))
        elif planning.outraced and (not ring.waiting or now < self._races_until_s):
            # Two jobs may each hold a part of what the other needs. They pause for different times, so that one of them
            # gets it all.
            what = f"memory at {device_of(planning.outraced)}, which another job took first"
            self._pause(Setback(error, Patience.NONE), GOSSIP_S + turn_s(ring.id, ring.counter), what)
        elif self._may_retry_first_plan():
            self._losses.pause(now, self._losses.note_no_plan())
            self._context.candidates.add(given(ring.plan, Kind.RETURN))
        else:
            self._shortage.begin(Setback(error, Patience.FOR_CAPACITY))

    def _may_retry_first_plan(self) -> bool:
        """Whether a job that never served may retry its first plan, because gossip still lists its lost sites as alive.

        For example, some peers may still know a site that has just rejoined by its former key.
        """
        lost = self._losses.sites(trio.current_time())
        has_attempts_left = not self._ring.has_served and not self._losses.last_attempt
        return has_attempts_left and bool(lost) and all(self._view.alive(site) for site in lost)

    def note_eviction(self, reason: str) -> None:
        """Leave another job the time to take the ring's memory."""
        self._pause(Setback(PlanError(reason), Patience.NONE), DISPLACE_DEADLINE_S)

    def note_exhaustion(self, fatal: MeshError) -> None:
        """Record the failure after which quick retries are of no use: see `LossVerdict.fatal`."""
        if not isinstance(fatal, ShardFailed):
            # Such a ring comes up between its breaks, so a `recovery_timeout` would never run out.
            self.note_error(fatal)
        elif isinstance(fatal.error, PlanError) or is_without_source(fatal.error):
            self._losses.note_wait()
            self._note_setback(fatal.error, Patience.FOR_CAPACITY, TICK_S, blames_workers=False)
        else:
            self.note_error(fatal.error, Patience.FOR_CAPACITY if worth_another_try(fatal.error) else None)

    def note_error(self, error: Exception, needs: Patience | None = None) -> None:
        """Record an error after which a ring tries again only if it has the patience, by default for any error."""
        plan, is_outage = self._ring.plan, is_without_source(error) and bool(self._shortage.away())
        is_outage = is_outage or (plan is not None and not self.returns.is_whole(plan, self._view.snapshot()))
        blames_workers = not (is_outage or self._losses.refusing_devices)
        self._note_setback(error, needs or Patience.FOR_ERRORS, AGAIN_S, blames_workers=blames_workers)

    def _note_setback(self, error: Exception, needs: Patience, pause_s: float, *, blames_workers: bool) -> None:
        # If the model's files were replaced, only an absent site can still have the old ones. Without such a site,
        # every further attempt would fail, and would take other jobs' spare memory for nothing.
        is_replaced = isinstance(error, ModelError) and error.reason == REPLACED
        if is_replaced and not (self._shortage.away() or self._ring.is_covered):
            needs = Patience.ENDLESS
        self.begin(self._view.snapshot())
        self._losses.pause(trio.current_time(), pause_s)
        lacks_source = is_without_source(error) and bool(self._losses.absent)
        self._shortage.begin(Setback(error, needs, blames_workers, lacks_source))

    def _pause(self, setback: Setback, seconds: float, what: str = "") -> None:
        """Wait for so many seconds, and then search whether or not the mesh has changed."""
        self._shortage.begin(setback, what)
        self._losses.pause(trio.current_time(), seconds)
        self.has_news = True

    # ---------------------------------------------------------------- for a ring that loads

    async def search_beside(self, live: LiveEpoch) -> None:
        """Propose another plan than the one that loads, and then a stopgap."""
        ring, context = self._ring, self._context
        self.begin(self._view.snapshot())
        await await_rival_owner(ring, self._view)
        with suppress(MeshError, TopologyError):
            plan = await context.planning.elsewhere(context.model(), must=False, shunned=self._refusing_devices())
            # Standbys exist to shorten pauses, so no answer waits for a plan that has more of them.
            wanted = replace(ring.wanted, standbys=0, mirror=False) if ring.has_served else ring.wanted
            own, other = (len(dropped(wanted, each, rings=1)) for each in (plan, live.plan))
            wait_s = context.time_to_serve.of(self._view.snapshot(), plan, live.serving.positions).wait_s
            gives_up = not may_rival(rival_drops=own, replacement_drops=other)
            rival = Candidate(plan, Kind.REPLACEMENT, trio.current_time(), wait_s=wait_s, gives_up=gives_up)
            await context.candidates.offer(rival)
            if stopgap := await context.planning.shortened_stopgap(context.model(), live.plan):
                context.candidates.add(Candidate(stopgap, Kind.STOPGAP, trio.current_time(), is_shortened=True))

    def _refusing_devices(self) -> frozenset[str]:
        """The devices on which workers have lately failed to start: see `RingLosses.exclusions`.

        They have the weights, so they would seem soonest, fail again, and interrupt the transfer each time.
        """
        now = trio.current_time()
        for sites, devices in self._losses.exclusions() if now < self._losses.refused_s + STEADY_S else ():
            whole = (site for site in self._view.recent().sites if site.name in sites)
            return devices | {f"{site.name}/{device.name}" for site in whole for device in site.devices}
        return frozenset()
