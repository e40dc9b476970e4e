"""Keeps mirrors on idle devices while a job holds long texts, unless its constraints decide on standbys.

`topology.recovery.idle_mirrors` chooses them. They are in `OwnedJob.standbys` and not in the job's plan, so they count
for no planning and come and go within an epoch. A mirror ends as soon as anything else wants its device.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import trio

from mesh.daemon.owner.deployment.deploy import release
from mesh.daemon.owner.deployment.live_epoch import PING_DEADLINE_S, LiveEpoch
from mesh.daemon.owner.deployment.standbys import Standbys
from mesh.daemon.owner.helpers import Helpers
from mesh.errors import MeshError
from topology import Constraints
from topology.cost.computing import PREFILL_TOKENS
from topology.recovery.mirror_offer import PlacedMirror
from topology.snapshot import Device

logger = logging.getLogger(__name__)

#: How often the mirrors are checked, and how long a long text must decode before the planner is asked for one.
LOOK_S, STEADY_S = 0.5, 3.0
#: The longest time from a reason to end a mirror to the end of its worker.
MIRRORS_END_S: Final = LOOK_S + PING_DEADLINE_S
#: The planner is asked again after this time, or as soon as the texts have grown by this factor.
AGAIN_S, GROWN = 30.0, 1.25
#: A mirror stays this long after the last long text, for the next turn of a chat. A device on which one was given up
#: or has failed is not used for as long.
KEEP_S: Final = 600.0
#: A device is idle if other programs take at most this share of its time, and slow it by at most this factor.
MAX_LOAD, MAX_SLOWDOWN = 0.25, 1.5
#: The planner gets the nearest so many idle devices.
MAX_CANDIDATES: Final = 16


class AutoMirrors:
    """Places and supervises one job's automatic mirrors, over all of its epochs.

    `quota_left` returns the bytes that the job's user may still take, which are negative if mirrors exceed the quota.
    `on_change` publishes a change of the job.
    """

    def __init__(self, helpers: Helpers, quota_left: Callable[[], float], on_change: Callable[[], None]) -> None:
        self._helpers = helpers
        self._quota_left = quota_left
        self._on_change = on_change
        #: By `site/device`: when its mirror was last needed, and until when it gets none.
        self._needed_at: dict[str, float] = {}
        self._avoided_until: dict[str, float] = {}

    async def run(self, live: LiveEpoch, standbys: Standbys) -> None:
        """Keep the mirrors of an epoch that serves. Runs until cancelled, which leaves their workers to the next."""
        job, requested = live.ring, live.ring.wanted
        if requested.standbys or not requested.auto_mirror:
            await self.release_all(live)  # they may have been turned off between two epochs
            return
        async with trio.open_nursery() as nursery:
            for mirror in job.standbys.mirrors:
                nursery.start_soon(self._keep, live, standbys, mirror)
            long_since, asked_at, asked_for = math.inf, -math.inf, 0
            while True:
                await trio.sleep(LOOK_S)
                now, positions = trio.current_time(), live.serving.positions
                is_long = positions >= PREFILL_TOKENS and live.serving.decoding
                long_since = min(long_since, now) if is_long else math.inf
                if now - long_since >= STEADY_S and (now - asked_at >= AGAIN_S or positions >= GROWN * asked_for):
                    asked_at, asked_for = now, positions
                    for mirror in await self._place(live, requested, positions):
                        nursery.start_soon(self._keep, live, standbys, mirror)

    async def release_all(self, live: LiveEpoch) -> None:
        """End the mirrors' workers after `run` was cancelled, because the ring may move to their devices."""
        for mirror in live.ring.standbys.mirrors:
            await self._release(live, mirror)

    async def _place(self, live: LiveEpoch, requested: Constraints, positions: int) -> list[PlacedMirror]:
        job, plan = live.ring, live.ring.standbys.with_mirrors(live.plan)
        if _is_forbidden(live) or len(job.standbys.mirrors) == len(plan.stages) or self._quota_left() <= 0:
            return []
        if not (idle := self._idle_devices(live)):
            return []
        try:
            offers = await self._helpers.mirrors(
                live.view.recent(), plan, requested, positions=positions, idle=idle, origin=job.owner
            )
        except MeshError as error:
            logger.warning("job %s gets no mirror for now: %s", job.id, error)
            return []
        placed = []
        for offer in offers:
            if offer.standby.memory_bytes <= self._quota_left() and not _is_forbidden(live):
                logger.info("job %s: %s", job.id, offer.why)
                placed.append(PlacedMirror(offer, plan.stages[offer.standby.stage]))
                self._needed_at[offer.standby.key] = trio.current_time()
                job.set_standbys(job.standbys.mirrored((*job.standbys.mirrors, placed[-1])))
        return placed

    def _idle_devices(self, live: LiveEpoch) -> list[str]:
        """The devices that no job or task uses, at sites outside the ring that can take spare memory back."""
        snapshot, now = live.view.recent(), trio.current_time()
        busy = _used_devices(live) | {key for key, until in self._avoided_until.items() if now < until}
        rtts_s = {link.target: link.rtt_s for link in snapshot.links if link.source == live.plan.ring[0]}
        return [
            key
            for site in sorted(snapshot.sites, key=lambda site: rtts_s.get(site.name, math.inf))
            if not site.drained and site.name not in live.plan.sites
            if (lent := live.view.lent_bytes(site.name)) is not None
            for device in site.devices
            if (key := f"{site.name}/{device.name}") not in busy and not lent.get(device.name) and _is_idle(device)
        ][:MAX_CANDIDATES]

    async def _keep(self, live: LiveEpoch, standbys: Standbys, mirror: PlacedMirror) -> None:
        """Run a mirror until it fails or has to go, and then end its worker."""
        job, key, reason = live.ring, mirror.offer.standby.key, "it has failed"
        standby = mirror.standby_in(live.plan)
        assert standby is not None, "an epoch begins by dropping the mirrors of other stages"

        async def watch(scope: trio.CancelScope) -> None:
            nonlocal reason
            began, found = trio.current_time(), ""
            while not found:
                await trio.sleep(LOOK_S)
                found = self._reason_to_end(live, mirror, began)
            reason = found
            scope.cancel()

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(watch, nursery.cancel_scope)
                try:
                    await standbys.mirror(standby)
                except (MeshError, trio.TooSlowError) as error:
                    reason = str(error) or reason
                nursery.cancel_scope.cancel()
        finally:
            job.set_standbys(job.standbys.stopped(key, failed=False))
        logger.info("job %s gives up its mirror on %s: %s", job.id, key, reason)
        if trio.current_time() - self._needed_at[key] < KEEP_S:
            self._avoided_until[key] = trio.current_time() + KEEP_S
        await self._release(live, mirror)

    def _reason_to_end(self, live: LiveEpoch, mirror: PlacedMirror, began: float) -> str:
        """Why a mirror that runs since `began` has to go; empty if it may stay."""
        standby, now = mirror.offer.standby, trio.current_time()
        if live.serving.positions >= mirror.offer.positions:
            self._needed_at[standby.key] = now
        if standby.key in live.ring.feedback.spare_limits(since=began) or standby.key in _used_devices(live):
            return "another job or a task needs the device"
        if not any(site.name == standby.site and not site.drained for site in live.view.recent().sites):
            return "its site is drained or gone"
        if _is_forbidden(live):
            return "a submission that shares the job has mirror=false"
        if self._quota_left() < 0:
            return "its user's memory quota is used up"
        return "the job has no long texts" if now - self._needed_at[standby.key] >= KEEP_S else ""

    async def _release(self, live: LiveEpoch, mirror: PlacedMirror) -> None:
        job, former = live.ring, replace(live.plan, standbys=(mirror.offer.standby,))
        job.set_standbys(job.standbys.mirrored(each for each in job.standbys.mirrors if each is not mirror))
        self._on_change()
        with trio.move_on_after(PING_DEADLINE_S, shield=True):
            await release(live.view, former, live.plan, job=job.id, epoch=live.epoch, lost=())


def _is_forbidden(live: LiveEpoch) -> bool:
    """Whether a submission has turned the mirrors off since the epoch began (`OwnedJob.forbid_mirrors`)."""
    return live.ring.constraints.get("mirror") is False and not live.ring.constraints.get("auto_mirror")


def _used_devices(live: LiveEpoch) -> set[str]:
    """The devices on which any job's plan needs memory."""
    return {key for _, other in live.view.running().values() for key in other.held_bytes}


def _is_idle(device: Device) -> bool:
    """Whether other programs leave a device alone. One that only one process can open could not be taken back."""
    return device.load <= MAX_LOAD and device.slowdown < MAX_SLOWDOWN and not device.exclusive
