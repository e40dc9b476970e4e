"""Starts and ends the standbys, the automatic mirrors and the prefiller of a ring that serves. `wanted` says which.

Automatic mirrors are in `RingState.standbys` and not in the ring's plan, so they count for no planning, and come and go
within an epoch.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

import trio

from mesh.daemon.owner.context import JobContext
from mesh.daemon.owner.decision.suspicions import Charge
from mesh.daemon.owner.decision.wanted import KEEP_S, MirrorFacts, SpareFacts, allows_mirrors, is_vacant
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.deployment.migration import displaced_standbys
from mesh.daemon.owner.deployment.standbys import Standbys
from mesh.daemon.owner.rings.prefillers import RingPrefiller
from mesh.errors import MeshError
from topology.cost.computing import PREFILL_TOKENS
from topology.placement import withheld_sites
from topology.plan import Plan, Standby
from topology.recovery.mirror_offer import PlacedMirror
from topology.snapshot import Device

logger = logging.getLogger(__name__)

#: The planner gets the nearest so many vacant devices.
MAX_CANDIDATES: Final = 16


@dataclass
class MirrorHistory:
    """By `site/device`, over all epochs of a ring: when its mirror was last needed."""

    needed_at: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _Listener:
    """A `trio.TaskStatus` that calls a function."""

    on_ready: Callable[[], None]

    def started(self, value: object = None) -> None:
        self.on_ready()


class Spares:
    """The spare workers of the epoch `live`. Their tasks run in `nursery`, whose end leaves them to the next epoch.

    If the model `is_withheld`, its weights travel nowhere.
    """

    def __init__(
        self,
        context: JobContext,
        live: LiveEpoch,
        standbys: Standbys,
        history: MirrorHistory,
        nursery: trio.Nursery,
        *,
        is_withheld: bool,
    ) -> None:
        self._context, self._live, self._ring = context, live, live.ring
        self._standbys, self._history, self._nursery = standbys, history, nursery
        self._is_withheld = is_withheld
        standbys.drop_prefixes = live.drop_prefixes
        self.prefiller = RingPrefiller(context, live, standbys, nursery, self._is_claimed)
        #: By worker: its task, and when that began.
        self._running: dict[str, tuple[trio.CancelScope, float]] = {}
        #: When each standby has last failed. Empty until `allow_standbys`.
        self._failed_at: dict[str, float] = {}
        self._are_mirrors_allowed = False
        #: The plan that the ring migrates to.
        self._following: Plan | None = None
        self._long_since, self._asked_at, self._asked_positions = math.inf, -math.inf, 0

    def allow_standbys(self) -> None:
        """Let the standbys of the plan start."""
        self._failed_at = {each.key: -math.inf for each in self._live.plan.standbys}
        self._ring.set_standbys(self._ring.standbys.planned(self._failed_at.keys()))
        self._context.control.reconcile()

    def allow_mirrors(self) -> None:
        """Let automatic mirrors and a prefiller start, and those of the epoch before go on."""
        self._are_mirrors_allowed = True
        self._context.control.reconcile()

    @property
    def _has_mirrors(self) -> bool:
        return self._are_mirrors_allowed and self._following is None

    def yield_to(self, following: Plan) -> None:
        """Stop the spares that are in the way of a migration to `following`, until `take_back`.

        Those are all automatic ones, and the standbys whose worker gets other layers: it holds one part at a time.
        """
        self._following = following
        for mirror in self._ring.standbys.mirrors:
            self._drop(mirror.offer.standby.key)
        self.prefiller.drop()
        for worker in self.displaced:
            self._cancel(worker)

    def take_back(self) -> None:
        """Let the standbys that have yielded start again, because the migration was given up."""
        self._following = None
        self._context.control.reconcile()

    @property
    def displaced(self) -> frozenset[str]:
        """The standbys (`site/device`) that have yielded."""
        standbys = [] if self._following is None else displaced_standbys(self._live.plan, self._following)
        return frozenset(each.key for each in standbys)

    def _cancel(self, worker: str) -> None:
        if worker in self._running:
            self._running[worker][0].cancel()

    def observe(self, now: float) -> SpareFacts:
        """Sample the ring's texts, and describe its spares."""
        serving, mirrors = self._live.serving, self._ring.standbys.mirrors
        displaced = self.displaced
        standbys = {worker: now - at for worker, at in self._failed_at.items() if worker not in displaced}
        if not self._has_mirrors:
            return SpareFacts(self._ring.id, standbys)
        positions = serving.positions
        self._long_since = min(self._long_since, now) if positions >= PREFILL_TOKENS and serving.decoding else math.inf
        return SpareFacts(
            self._ring.id,
            standbys,
            [self._observe_mirror(each, positions, now) for each in mirrors],
            bare_stages=len(self._live.plan.stages) - len(mirrors),
            positions=positions,
            long_s=now - self._long_since,
            asked_s=now - self._asked_at,
            asked_positions=self._asked_positions,
            prefiller=self.prefiller.observe(now),
        )

    def _observe_mirror(self, mirror: PlacedMirror, positions: int, now: float) -> MirrorFacts:
        worker = mirror.offer.standby.key
        if positions >= mirror.offer.positions:
            self._history.needed_at[worker] = now
        _, began = self._running.get(worker, (None, now))
        return MirrorFacts(worker, now - self._history.needed_at[worker], self._is_claimed(worker, began))

    def _is_claimed(self, worker: str, since_s: float) -> bool:
        """Whether other work wants the device of an automatic spare that has run since then."""
        return worker in self._ring.feedback.spare_limits(since=since_s) or worker in self._held_devices()

    def _held_devices(self) -> set[str]:
        """The devices on which any job's plan needs memory."""
        return {key for _, other in self._context.view.running().values() for key in other.held_bytes}

    def keep(self, worker: str) -> None:
        """Start a standby or a mirror, unless it runs."""
        if worker not in self._running:
            (standby,) = (
                each for each in self._ring.standbys.with_mirrors(self._live.plan).standbys if each.key == worker
            )
            scope, _ = self._running[worker] = trio.CancelScope(), trio.current_time()
            self._nursery.start_soon(self._run, standby, scope)

    async def _run(self, standby: Standby, scope: trio.CancelScope) -> None:
        ring, plan, worker, failure = self._ring, self._live.plan, standby.key, ""
        is_listed = worker in self._failed_at
        follow = not is_listed or (ring.wanted.mirror and standby == plan.follower(standby.stage))

        def on_ready() -> None:
            ring.set_standbys(ring.standbys.loaded(worker))

        try:
            with scope:
                await self._standbys.hold(standby, follow=follow, task_status=_Listener(on_ready))
        except (MeshError, trio.TooSlowError) as error:
            failure = str(error) or "it took too long"
        finally:
            del self._running[worker]
            ring.set_standbys(ring.standbys.stopped(worker, failed=is_listed and bool(failure)))
        self._live.holdings.forget(worker)
        if is_listed:
            self._failed_at[worker] = trio.current_time()
            if failure:
                logger.warning("job %s: no standby on %s for now: %s", ring.id, worker, failure)
        elif not scope.cancel_called:
            self.dismiss(worker, failure or "it has failed")

    def dismiss(self, worker: str, reason: str) -> None:
        """End an automatic mirror."""
        logger.info("job %s gives up its mirror on %s: %s", self._ring.id, worker, reason)
        if (now := trio.current_time()) - self._history.needed_at[worker] < KEEP_S:
            self._ring.job.suspicions.add(self._ring.id, Charge.LOST_MIRROR, worker, now)
        self._drop(worker)

    def _drop(self, worker: str) -> None:
        state = self._ring.standbys.stopped(worker, failed=False)
        mirrors = {each.offer.standby.key: each for each in state.mirrors}
        del mirrors[worker]
        self._cancel(worker)
        self._ring.set_standbys(state.mirrored(mirrors.values()))
        self._context.control.on_change()

    def place_mirrors(self, idle: Mapping[str, Device]) -> None:
        """Ask the planner for mirrors on those of the `idle` devices that are vacant, at sites outside the ring."""
        self._asked_at, self._asked_positions = trio.current_time(), self._live.serving.positions
        if vacant := self._vacant(idle, Charge.LOST_MIRROR):
            self._nursery.start_soon(self._place, vacant)

    def place_prefiller(self, idle: Mapping[str, Device]) -> None:
        """The same for a prefiller."""
        if self._is_withheld:
            holders = withheld_sites(self._context.view.recent(), self._live.plan.model.name, [self._ring.owner])
            idle = {key: device for key, device in idle.items() if key.partition("/")[0] in holders}
        self.prefiller.place({key: idle[key] for key in self._vacant(idle, Charge.LOST_PREFILLER)})

    def _vacant(self, idle: Mapping[str, Device], charge: Charge) -> list[str]:
        """The nearest of the `idle` devices that are vacant, outside the ring's sites and free of that charge."""
        view, plan, now = self._context.view, self._live.plan, trio.current_time()
        rtts_s = {link.target: link.rtt_s for link in view.recent().links if link.source == plan.ring[0]}
        held, avoided = self._held_devices(), self._ring.job.suspicions.of(self._ring.id, charge, now)
        vacant = {
            key: rtts_s.get(site, math.inf)
            for key, device in idle.items()
            if (site := key.partition("/")[0]) not in plan.sites and key not in avoided
            if is_vacant(device, is_held=key in held, lent_bytes=view.lent_bytes(site))
        }
        return sorted(vacant, key=vacant.__getitem__)[:MAX_CANDIDATES]

    async def _place(self, vacant: list[str]) -> None:
        context, ring, before = self._context, self._ring, self._context.job.automatic_bytes
        plan = ring.standbys.with_mirrors(self._live.plan)
        try:
            offers = await context.helpers.mirrors(
                context.view.recent(),
                plan,
                ring.wanted,
                positions=self._asked_positions,
                idle=vacant,
                origin=ring.owner,
            )
        except MeshError as error:
            logger.warning("job %s gets no mirror for now: %s", ring.id, error)
            return
        if context.job.automatic_bytes != before or not (self._has_mirrors and allows_mirrors(context.job.wanted)):
            self._asked_at = -math.inf  # the offers are out of date: another ring may have taken their devices
            return
        for offer in offers:
            if offer.standby.memory_bytes <= context.quota_left():
                logger.info("job %s: %s", ring.id, offer.why)
                self._history.needed_at[offer.standby.key] = trio.current_time()
                placed = PlacedMirror(offer, plan.stages[offer.standby.stage])
                ring.set_standbys(ring.standbys.mirrored((*ring.standbys.mirrors, placed)))
        context.control.reconcile()
