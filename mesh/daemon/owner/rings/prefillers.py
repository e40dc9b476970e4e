"""Finds, starts and ends the prefiller of a ring that serves. `wanted` says when.

The ring depends on it for nothing, so its loss is no failure of the ring: the planner is just asked for another.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from dataclasses import replace

import trio

from mesh.daemon.owner.context import JobContext
from mesh.daemon.owner.decision.suspicions import Charge
from mesh.daemon.owner.decision.wanted import PrefillerFacts
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.deployment.standbys import Standbys
from mesh.daemon.owner.state.standbys import PlacedPrefiller
from mesh.daemon.owner.timing import CALL_S
from mesh.errors import MeshError
from mesh.frontend.planning import FindPrefiller
from topology.placement import StageTrust
from topology.plan import PREFILLER_REASONS, Prefiller
from topology.recovery.prefiller_offer import PrefillerOffer, obstacle
from topology.snapshot import Device
from topology.typical_request import PROMPT_TOKENS, TypicalRequest

logger = logging.getLogger(__name__)


class RingPrefiller:
    """The prefiller of the epoch `live`. Its tasks run in `nursery`, whose end leaves its worker to the next epoch.

    `is_claimed(worker, since_s)` tells whether other work has come to want a device.
    """

    def __init__(
        self,
        context: JobContext,
        live: LiveEpoch,
        standbys: Standbys,
        nursery: trio.Nursery,
        is_claimed: Callable[[str, float], bool],
    ) -> None:
        self._context, self._live, self._ring = context, live, live.ring
        self._standbys, self._nursery, self._is_claimed = standbys, nursery, is_claimed
        #: The worker's task, and when that began.
        self._running: tuple[trio.CancelScope, float] | None = None
        #: When to look for vacant devices again, and on what the planner's last answer depended.
        self._looks_at = -math.inf
        self._asked: object = None

    def observe(self, now: float) -> PrefillerFacts:
        """Describe the prefiller, or say whether it is time to look for one."""
        ring, prefiller = self._ring, self._ring.standbys.prefiller
        if prefiller is None:
            has_use = not obstacle(self._live.plan) or self._typical.prompt_tokens > PROMPT_TOKENS  # to say why not
            return PrefillerFacts(is_due=has_use and now >= self._looks_at)
        shard, since_s = prefiller.shard, now if self._running is None else self._running[1]
        may_see_text = StageTrust.of(ring.wanted, ring.owner).may_end([shard.site])
        return PrefillerFacts(shard.key, self._is_claimed(shard.key, since_s), may_see_text)

    @property
    def _typical(self) -> TypicalRequest:
        return self._context.job.recent_requests.typical or self._live.plan.typical

    def place(self, vacant: Mapping[str, Device]) -> None:
        """Ask the planner for a prefiller on the `vacant` devices, unless its last answer still holds."""
        self._looks_at = trio.current_time() + CALL_S
        snapshot, first, typical = self._context.view.recent(), self._live.plan.ring[0], self._typical
        links = [link for key in vacant if (link := snapshot.link(key.partition("/")[0], first))]
        figures = [
            typical.prompt_tokens,
            typical.answer_tokens,
            *(sum(each.flops.values()) for each in vacant.values()),
        ]
        figures += (figure for link in links for figure in (link.bandwidth, max(1e3 * link.rtt_s, 1.0)))
        asked = set(vacant), self._ring.wanted, [int(math.log2(1 + figure)) for figure in figures]
        if asked == self._asked:
            return
        self._asked = asked
        if vacant:
            self._looks_at = math.inf
            self._nursery.start_soon(self._place, list(vacant))
        elif self._ring.standbys.placed_prefiller is None:
            self._set(PrefillerOffer())

    async def _place(self, vacant: list[str]) -> None:
        context, ring, before = self._context, self._ring, self._context.job.automatic_bytes
        asked = dict(ring.wanted.to_dict())
        try:
            request = FindPrefiller(context.view.recent(), self._live.plan, asked, vacant, ring.owner, self._typical)
            offer = await context.helpers.prefiller(request)
        except MeshError as error:
            offer = _refused(f"the planner has failed: {error}")
        finally:
            self._looks_at = trio.current_time() + CALL_S
        if context.job.automatic_bytes != before or ring.target is not None:
            self._asked = None  # another ring may have taken the device, or this one moves
        elif offer.prefiller is not None and offer.prefiller.shard.memory_bytes > context.quota_left():
            self._set(_refused("it would exceed its user's memory quota"))
        else:
            if offer.prefiller is not None:
                logger.info("job %s: %s", ring.id, offer.why)
            self._set(offer)

    def keep(self) -> None:
        """Start the prefiller, unless it runs."""
        if self._running is None and (prefiller := self._ring.standbys.prefiller) is not None:
            scope, _ = self._running = trio.CancelScope(), trio.current_time()
            self._nursery.start_soon(self._run, prefiller, scope)

    async def _run(self, prefiller: Prefiller, scope: trio.CancelScope) -> None:
        failure = "its site is lost"
        try:
            with scope:
                await self._standbys.prefill(prefiller, lambda: self._set_ready(is_ready=True))
        except (MeshError, trio.TooSlowError) as error:
            failure = str(error) or "it took too long"
        finally:
            self._running = None
            self._set_ready(is_ready=False)
        if not scope.cancel_called:
            self.dismiss(failure)

    def _set_ready(self, *, is_ready: bool) -> None:
        if self._ring.standbys.is_prefiller_ready != is_ready:
            self._ring.set_standbys(replace(self._ring.standbys, is_prefiller_ready=is_ready))

    def dismiss(self, reason: str) -> None:
        """End the prefiller, and do without its device for a while."""
        if (prefiller := self._ring.standbys.prefiller) is None:
            return
        worker = prefiller.shard.key
        logger.info("job %s gives up its prefiller on %s: %s", self._ring.id, worker, reason)
        self._ring.job.suspicions.add(self._ring.id, Charge.LOST_PREFILLER, worker, trio.current_time())
        self.drop(_refused(f"{worker} was given up: {reason}"))

    def drop(self, offer: PrefillerOffer | None = None) -> None:
        """End the prefiller, if there is one. `offer` says why."""
        if self._running is not None:
            self._running[0].cancel()
        self._asked = None
        if self._ring.standbys.prefiller is not None:
            self._set(offer or PrefillerOffer())

    def _set(self, offer: PrefillerOffer) -> None:
        placed = PlacedPrefiller(offer, self._live.plan)
        if placed != self._ring.standbys.placed_prefiller:
            self._ring.set_standbys(replace(self._ring.standbys, placed_prefiller=placed))
            self._context.control.on_change()


def _refused(why: str) -> PrefillerOffer:
    return PrefillerOffer(why=f"{PREFILLER_REASONS[1]}{why}")
