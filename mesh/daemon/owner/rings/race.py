"""The race between a replacement and a lost site's return: rule 3 of `topology.weights.rules`.

    the replacement:  fetch to disk (the former workers stay, idle if it has no use for them) ──> load ──> serve
    its rivals:       the former plan, once its sites answer; a new plan, once other sites are there

A rival that wins ends the replacement's epoch. The blocks that have arrived stay on disk.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from mesh.common.concurrency import first_of
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.progress import LoadProgress, LoadStep
from mesh.daemon.jobs.sleepers import Sleeper
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.deployment.outcomes import PlanChange
from mesh.daemon.owner.deployment.prefetch import prefetch
from mesh.daemon.owner.deployment.unused import renew_idle_workers
from mesh.daemon.owner.dropped import dropped
from mesh.daemon.owner.planning.capacity import (
    AGAIN_S,
    LOOK_S,
    RETURN_S,
    answering,
    await_rival_owner,
    free_units,
    restored,
)
from mesh.daemon.owner.planning.estimates import estimate, usable_sites
from mesh.daemon.owner.planning.inventory import loaded_workers
from mesh.daemon.owner.planning.losses import RingLosses
from mesh.daemon.owner.planning.planning import RingPlanner
from mesh.daemon.owner.ring_state import RingState
from mesh.errors import MeshError
from topology.errors import TopologyError
from topology.placement import placement
from topology.plan import Plan, Stage, device_of
from topology.replan.inventory import Inventory, loaded_stages
from topology.snapshot import Snapshot
from topology.weights.estimate import Estimate
from topology.weights.rules import (
    USUAL_WAKE_S,
    fetches_first,
    goes_back,
    is_clearly_sooner,
    is_much_sooner,
    may_rival,
    patience_s,
    takes_rival,
    wakes_former_sites,
)

logger = logging.getLogger(__name__)

#: For this long after workers have failed to start, a transfer has no rival on their devices and sites. Those have the
#: weights, so they would win each race, fail again, and interrupt the transfer each time.
REFUSED_S: Final = 60.0
#: How often a ring that fetches restarts the timer of its idle workers (`mesh.daemon.host.worker_cache`).
RENEW_S: Final = 60.0


class Race:
    """The races of one ring. `wake(sites)` wakes sites for the users who wait, if they may. It raises MeshError."""

    def __init__(
        self,
        ring: RingState,
        view: ClusterView,
        planning: RingPlanner,
        losses: RingLosses,
        wake: Callable[[Sequence[Sleeper]], Awaitable[None]],
    ) -> None:
        self._ring = ring
        self._view = view
        self._planning = planning
        self._losses = losses
        self._wake = wake

    def loads_later(self, plan: Plan) -> bool:
        """Whether a plan leaves the former workers alone at first: for its transfer, or for a lost site's return."""
        found = self._estimate(self._view.recent(), plan)
        return bool(found.transfer.unavailable or self._patience_s(plan, found)) or fetches_first(
            found.transfer.seconds
        )

    def _patience_s(self, plan: Plan, found: Estimate) -> float:
        home, absent = self._ring.home, self._losses.absent
        if home is None or not absent or not self._ring.has_served:
            return 0.0
        kept = set(map(_weights, _by_worker(plan)))
        survivors = self._loaded(plan, _by_worker(home), absent)
        return 0.0 if kept.issuperset(map(_weights, survivors)) else patience_s(found.load_s)

    async def fetch(self, plan: Plan, progress: LoadProgress, give_up_workers: Callable[[], Awaitable[None]]) -> None:
        """Fetch what a plan lacks, and keep the ring's idle workers meanwhile. Raises ShardFailed.

        The former workers that the plan goes on with become idle too if a site reclaims their memory.
        """
        ring = self._ring

        def report(key: str, done: int, total: int, step: LoadStep = LoadStep.LOADING) -> None:
            progress.report(key, done, total, step)
            ring.set_progress(progress.snapshot())

        async def yield_memory() -> None:
            await trio.sleep(LOOK_S)
            while not self._planning.sizing.is_reclaimed:  # noqa: ASYNC110 - sites remind each second
                await trio.sleep(LOOK_S / 2)
            await give_up_workers()
            await trio.sleep_forever()

        async def keep_idle_workers() -> None:
            while True:
                await trio.sleep(RENEW_S)
                await renew_idle_workers(self._view, ring, plan)

        found = self._estimate(self._view.recent(), plan)
        patient_until = trio.current_time() + self._patience_s(plan, found)
        shards = [each for each in plan.shards if each.site in found.transfer.lacking_bytes]
        await first_of(partial(prefetch, self._view, ring, plan, shards, report), yield_memory, keep_idle_workers)
        await trio.sleep_until(patient_until)

    async def run(self, live: LiveEpoch, info: ModelInfo, *, is_first: bool) -> None:
        """End an epoch that loads as soon as a rival would serve sooner. The `is_first` plan of a job has no rival."""
        home = self._ring.home = self._ring.home or live.plan
        if is_first:
            return
        await trio.sleep(RETURN_S)  # a quick recovery is not to wait for a snapshot
        present = (usable_sites(self._view.snapshot()) - self._losses.missed).union(live.plan.sites)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._look_for_better, live, info)
            if away := set(home.sites) - present:
                nursery.start_soon(self._wake_home, live, home, away)
                nursery.start_soon(self._await_return, live, home, away)
            for site in sorted(self._losses.missed - present - away):
                nursery.start_soon(self._await_other, live, info, site)

    async def _wait_back(self, live: LiveEpoch, sites: set[str]) -> bool:
        """Wait until all these sites answer. Returns False if the epoch has loaded first."""
        view, looked_at = self._view, 0.0
        while live.is_loading:
            await trio.sleep(RETURN_S)
            if dead := sorted(site for site in sites if not view.alive(site)):
                if trio.current_time() >= looked_at + LOOK_S:
                    looked_at = trio.current_time()
                    for site in dead:
                        view.look_for(site)
            elif await answering(view, sites) == sites:
                return True
        return False

    async def _await_other(self, live: LiveEpoch, info: ModelInfo, site: str) -> None:
        """Plan again once a site is back that an earlier replacement has lost, if it has loaded workers."""
        while await self._wait_back(live, {site}):
            if self._workers([site]) and is_clearly_sooner(LOOK_S, self._left_s(live, self._view.recent())):
                self._losses.pardon([site])
                await self._try_rival(live, info)
                return
            await trio.sleep(LOOK_S)

    async def _await_return(self, live: LiveEpoch, home: Plan, away: set[str]) -> None:
        view = self._view
        while await self._wait_back(live, away):
            plan, snapshot = await restored(self._ring, view, home), view.snapshot()
            if plan is not None and placement(snapshot, self._ring.wanted).weights.issuperset(plan.sites):
                own = self._estimate(snapshot, plan, live.serving.positions, back=away)
                has_to_fetch = bool(own.transfer.lacking_bytes)
                if live.is_loading and goes_back(own.wait_s, self._left_s(live, snapshot), has_to_fetch=has_to_fetch):
                    logger.info("job %s goes back to %s", self._ring.id, ", ".join(sorted(away)))
                    self._losses.pardon(away)
                    self._losses.missed -= away
                    live.end(PlanChange(plan))
                    return
                if fetches_first(estimate(snapshot, self._ring, live.plan).transfer.seconds):
                    self._losses.pardon(away)  # another plan may make use of what their disks have
                await trio.sleep(LOOK_S)
            await trio.sleep(RETURN_S)

    async def _wake_home(self, live: LiveEpoch, home: Plan, away: set[str]) -> None:
        """Wake the former plan's sites if they sleep, and would serve clearly sooner than the replacement."""
        while live.is_loading:
            asleep = [each for each in self._view.sleepers.known() if each.name in away and not each.obstacle]
            if len(asleep) == len(away):
                snapshot = self._view.recent()
                wake_s = max(each.wake_s or USUAL_WAKE_S for each in asleep)
                own = estimate(self._view.sleepers.added(snapshot, away), self._ring, home, wake_s=wake_s)
                try:
                    replacement = estimate(snapshot, self._ring, live.plan)
                    if wakes_former_sites(former_s=own.wait_s, replacement_s=replacement.wait_s):
                        await self._wake(asleep)
                except MeshError as error:
                    logger.info("job %s wakes no site in place of its transfer: %s", self._ring.id, error)
                    await trio.sleep(AGAIN_S)
            await trio.sleep(LOOK_S)

    async def _look_for_better(self, live: LiveEpoch, info: ModelInfo) -> None:
        """Plan again during a long transfer, every `AGAIN_S`.

        Also when sites or their free memory have changed, and when a line has proved much slower than was assumed.
        """
        ring, again_at = self._ring, trio.current_time() + AGAIN_S
        seen = self._usable()
        assumed_s = estimate(self._view.recent(), ring, live.plan).transfer.seconds
        while live.is_loading:
            await trio.sleep(LOOK_S)
            transfer_s = estimate(self._view.recent(), ring, live.plan).transfer.seconds
            is_due = trio.current_time() >= again_at or is_much_sooner(assumed_s, transfer_s)
            if seen == (seen := self._usable()) and not is_due:
                continue
            again_at, assumed_s = trio.current_time() + AGAIN_S, transfer_s
            if is_clearly_sooner(LOOK_S, transfer_s) and await self._try_rival(live, info):
                return

    async def _try_rival(self, live: LiveEpoch, info: ModelInfo) -> bool:
        """Plan again, and end the epoch if that plan or a stopgap serves much sooner. Returns whether it has."""
        ring = self._ring
        await await_rival_owner(ring, self._view)
        has_refused = trio.current_time() < self._losses.refused_at + REFUSED_S
        shunned = self._refusing_devices() if has_refused else frozenset[str]()
        with suppress(MeshError, TopologyError):
            plan = await self._planning.elsewhere(info, must=False, shunned=shunned)
            snapshot = self._view.snapshot()
            # Standbys exist to shorten pauses, so no answer waits for a plan that has more of them.
            wanted = replace(ring.wanted, standbys=0, mirror=False) if ring.has_served else ring.wanted
            is_rival = may_rival(
                rival_drops=len(dropped(wanted, plan, rings=1)),
                replacement_drops=len(dropped(wanted, live.plan, rings=1)),
            )
            own_s = self._estimate(snapshot, plan, live.serving.positions).wait_s
            if live.is_loading and is_rival and takes_rival(own_s, self._left_s(live, snapshot)):
                logger.info("job %s has its weights sooner at %s", ring.id, ", ".join(plan.sites))
                live.end(PlanChange(plan))
                return True
            if (stopgap := await self._planning.shortened_stopgap(info, live.plan)) and live.is_loading:
                logger.info("job %s serves with context %d until its weights arrive", ring.id, stopgap.context)
                live.end(PlanChange(stopgap))
                return True
        return False

    def _refusing_devices(self) -> frozenset[str]:
        """The devices that a recovery tries a plan without: see `RingLosses.exclusions`."""
        for sites, devices in self._losses.exclusions():
            whole = (site for site in self._view.recent().sites if site.name in sites)
            return devices | {f"{site.name}/{device.name}" for site in whole for device in site.devices}
        return frozenset()

    def _usable(self) -> dict[str, int]:
        """The free memory of the devices that a plan may use."""
        return free_units(self._view.recent().without(self._losses.sites(trio.current_time())))

    def _workers(self, sites: Iterable[str]) -> Inventory:
        return loaded_workers({site: self._view.workers(site) for site in sites}, self._ring.id)

    def _loaded(self, plan: Plan, stages: Sequence[Stage], absent: Collection[str]) -> list[Stage]:
        """Those `stages` of the model of `plan` whose workers are loaded, at other sites than the `absent` ones."""
        sites = {shard.site for stage in stages for shard in stage.shards}.difference(absent)
        return loaded_stages(plan.model, stages, self._workers(sites))

    def _estimate(self, snapshot: Snapshot, plan: Plan, positions: int = 0, *, back: Collection[str] = ()) -> Estimate:
        """How long `plan` needs. Any loaded worker saves a load, but only one that has served saves a prefill."""
        ring, absent = self._ring, self._losses.absent.difference(back)
        found = estimate(snapshot, ring, plan, loaded=self._loaded(plan, plan.stages, absent))
        if not positions:
            return found
        served = ring.home.stages if ring.home and ring.has_served else ()
        warm = [each for each in self._loaded(plan, served, absent) if each in served]
        return found._replace(prefill_s=estimate(snapshot, ring, plan, loaded=warm, positions=positions).prefill_s)

    def _left_s(self, live: LiveEpoch, snapshot: Snapshot) -> float:
        """The time that the replacement still needs."""
        ring = self._ring
        whole = self._estimate(snapshot, live.plan, live.serving.positions)
        shares = (each.done_bytes / each.total_bytes for each in ring.progress.steps if each.step == "loading")
        left_s = whole.wait_s - whole.load_s * (0.0 if whole.transfer.lacking_bytes else min(shares, default=0.0))
        # Gossip may make a transfer look brief: it lists no embedding, and may not have measured the link.
        is_brief = not is_clearly_sooner(LOOK_S, whole.transfer.seconds)
        return left_s + is_brief * max((each.left_s for each in ring.progress.steps), default=0.0)


def _by_worker(plan: Plan) -> list[Stage]:
    """A plan's stages, cut into the part of each worker. Shards may be at several sites, and survive alone."""
    return [
        part
        for stage in plan.stages
        for part in ([stage] if stage.is_group else (replace(stage, shards=(shard,)) for shard in stage.shards))
    ]


def _weights(part: Stage) -> tuple[object, ...]:
    return part.start, part.end, device_of(part.rank0.key), part.rank0.columns
