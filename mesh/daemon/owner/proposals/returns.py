"""Looks for the absent sites of a ring that does not serve, and proposes a former plan once its sites are back.

The former plans are the one that has served last, and the last few whose loads the ring had to leave: their workers
may have finished meanwhile. Each plan gets one try for each return.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Final

import trio

from mesh.daemon.owner.decision.candidates import Candidate, Kind
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.planning.capacity import answering, await_rival_owner
from mesh.daemon.owner.planning.estimates import estimate, usable_sites
from mesh.daemon.owner.proposals.ring_context import RingContext
from mesh.daemon.owner.proposals.woken import WokenPlans
from mesh.daemon.owner.timing import AGAIN_S, GLANCE_S, TICK_S
from mesh.errors import MeshError
from topology.network.reach import are_connected
from topology.plan import Plan, Stage
from topology.snapshot import Snapshot
from topology.weights.rules import USUAL_WAKE_S, fetches_first, is_clearly_sooner, wakes_former_sites

logger = logging.getLogger(__name__)

#: A ring awaits at most so many plans, so that a long outage with many attempts does not pile them up.
_MAX_AWAITED: Final = 4


class Returns:
    """The returns of one ring's sites. `on_pardon(has_workers)` is called when plans may use a lost site again."""

    def __init__(self, context: RingContext, woken: WokenPlans, on_pardon: Callable[[bool], None]) -> None:
        self._context = context
        self._ring = context.ring
        self._view = context.view
        self._losses = context.losses
        self._woken = woken
        self._on_pardon = on_pardon
        #: The former plans that have lacked a site or a path since the ring last tried them.
        self._awaited: list[Plan] = []
        self._sought_s = -math.inf

    def note_absences(self, snapshot: Snapshot) -> None:
        """Await those former plans that cannot serve now."""
        awaited = [plan.stages for plan in self._awaited]
        distinct: dict[tuple[Stage, ...], Plan] = {}
        for plan in filter(None, (self._ring.home, self._ring.plan, *self._awaited)):
            if plan.stages in awaited or not self.is_whole(plan, snapshot):
                distinct.setdefault(plan.stages, plan)
        self._awaited = [*distinct.values()][:_MAX_AWAITED]

    def note_epoch(self, plan: Plan) -> None:
        """Record that the ring tries a plan."""
        others = [each for each in self._awaited if each.stages != plan.stages]
        if len(others) < len(self._awaited):
            self._losses.pardon(plan.sites)
        self._awaited = others

    def note_served(self) -> None:
        """Await no plan, because the ring serves."""
        self._awaited = []

    def is_whole(self, plan: Plan, snapshot: Snapshot, back: Collection[str] = ()) -> bool:
        """Whether a plan's sites take work and reach each other. Those that were lost must be among the ones `back`."""
        present = usable_sites(snapshot) - self._losses.missed.difference(back)
        return present.issuperset(plan.sites) and are_connected(snapshot, plan.hops)

    async def offer(self, live: LiveEpoch | None, back: Collection[str] = ()) -> None:
        """Propose the awaited plans that are whole again, and wait until they are taken or dropped."""
        if not self._whole(live, back):
            return
        await await_rival_owner(self._ring, self._view)
        snapshot, standbys = self._view.snapshot(), self._ring.standbys
        async with trio.open_nursery() as nursery:
            for former in self._whole(live, back):
                plan = replace(standbys.without_mirrors(standbys.without_failed(former)), displaces=())
                own = self._context.time_to_serve.of(snapshot, plan, self._context.serving.positions, back=back)
                lacks_weights = bool(own.transfer.lacking_bytes)
                candidate = Candidate(plan, Kind.RETURN, -math.inf, wait_s=own.wait_s, lacks_weights=lacks_weights)
                nursery.start_soon(self._context.candidates.offer, candidate)

    def _whole(self, live: LiveEpoch | None, back: Collection[str]) -> list[Plan]:
        own = live.plan.sites if live else ()
        plans = (plan for plan in self._awaited if live is None or plan.stages != live.plan.stages)
        alive = (plan for plan in plans if all(map(self._view.alive, plan.sites)))  # which saves a snapshot
        return [plan for plan in alive if self.is_whole(plan, self._view.snapshot(), {*back, *own})]

    async def watch(self, live: LiveEpoch | None) -> None:
        """Look for returns until the epoch `live` has loaded, or without an epoch until cancelled."""
        shortage, has_answered = self._context.shortage, False
        while live is None or live.is_loading:
            is_hurried = self._absent(live) and shortage.is_urgent and not has_answered
            await trio.sleep(GLANCE_S if is_hurried else TICK_S)
            if live.is_loading if live else shortage.setback is not None:
                self.note_absences(self._view.recent())
                has_answered = await self._look(live)

    def _absent(self, live: LiveEpoch | None) -> set[str]:
        """The sites whose return could help."""
        dead = (site for plan in self._awaited for site in plan.sites if not self._view.alive(site))
        lost = self._losses.missed.union(self._losses.sites(trio.current_time()), dead)
        return lost.difference(live.plan.sites if live else ())

    async def _look(self, live: LiveEpoch | None) -> bool:
        """Ping the absent sites, and act on those that answer. Returns whether any does."""
        absent, now = self._absent(live), trio.current_time()
        asked = set(filter(self._view.alive, absent))
        if now >= self._sought_s + TICK_S:
            self._sought_s = now
            for site in sorted(absent - asked) if self._context.shortage.is_urgent else ():
                self._view.look_for(site)
            if live is None:  # gossip may be the last to know
                asked |= self._losses.sites(now) | self._context.shortage.sources
        back = await answering(self._view, asked)
        await self.offer(live, back)
        if back and (live is None or live.is_loading):
            self._pardon(live, back)
        return bool(back)

    def _pardon(self, live: LiveEpoch | None, back: set[str]) -> None:
        """Let plans use the sites that are `back`, if the ring has no plan, or if they may shorten its load."""
        times, snapshot, holders = self._context.time_to_serve, self._view.recent(), set[str]()
        if live is not None:
            if is_clearly_sooner(TICK_S, times.left_s(snapshot, live.plan, self._context.serving.positions)):
                holders = set(times.workers(back))
            if not fetches_first(estimate(snapshot, self._ring, live.plan).transfer.seconds):
                back = holders  # what the others' disks have would save nothing
        if back:
            self._losses.pardon(back)
            self._on_pardon(bool(holders))

    async def wake_home(self, live: LiveEpoch, home: Plan) -> None:
        """Wake the sites of the plan `home` if they sleep, and would serve clearly sooner than the epoch that loads."""
        while live.is_loading:
            await trio.sleep(TICK_S)
            asleep = [each for each in self._view.sleepers.known() if each.name in home.sites and not each.obstacle]
            if not asleep:
                continue
            snapshot, away = self._view.recent(), frozenset(each.name for each in asleep)
            if not (usable_sites(snapshot) - self._losses.missed).union(live.plan.sites, away).issuperset(home.sites):
                continue
            wake_s = max(each.wake_s or USUAL_WAKE_S for each in asleep)
            own = estimate(self._view.sleepers.added(snapshot, away), self._ring, home, wake_s=wake_s)
            try:
                replacement = estimate(snapshot, self._ring, live.plan)
                if wakes_former_sites(former_s=own.wait_s, replacement_s=replacement.wait_s):
                    await self._woken.wake(asleep)
            except MeshError as error:
                logger.info("job %s wakes no site in place of its transfer: %s", self._ring.id, error)
                await trio.sleep(AGAIN_S)
