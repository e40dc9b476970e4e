"""Keeps the KV caches of a ring as large as the free memory allows, where the user has not sized them.

`topology.cache_size` has the arithmetic. A ring shrinks as soon as a site reclaims its spare memory
(`mesh.daemon.host.spare_memory`), but not below what the requests under way need. It grows again while it is idle.
Either is a new epoch on the same devices.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache
from typing import Final

import trio

from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.planning.capacity import turn_s
from mesh.daemon.owner.requests.ring_traffic import RingTraffic
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.timing import FRESH_S, GLANCE_S, MEMORY_S, OUTAGE_S, STEADY_S, TICK_S
from mesh.daemon.serving.context_need import ContextNeed
from topology import Plan
from topology.cache_size import CacheSize, enlarged, explained, fits, free_beside, is_elastic, resized
from topology.explain.eviction import held_by
from topology.plan import Elastic
from topology.snapshot import Snapshot
from topology.workers import WorkerState

#: How often a ring compares its size with the free memory.
COMPARE_S: Final = 2 * TICK_S
#: How long a site's reclaim request stays valid. The site repeats it each second, and after this time gossip shows who
#: has the memory.
RECLAIMED_S: Final = 2 * FRESH_S
#: An idle ring resizes once the new size has been the best for this long. Each resize within an hour doubles that.
RESIZE_S: Final = STEADY_S / 2
#: For so long after a request above its minimum context, a ring shrinks only if a site reclaims the memory.
KEEP_LONG_S: Final = OUTAGE_S


class CacheSizer:
    """Chooses the size of one ring's KV caches, over all of its epochs."""

    def __init__(self, ring: RingState, view: ClusterView, serving: RingTraffic) -> None:
        self._ring = ring
        self._view = view
        self._serving = serving
        self._changes_s: list[float] = []
        self._long_until = -math.inf

    @property
    def context(self) -> int:
        """The context of a request that starts now."""
        return self._serving.context

    @property
    def is_reclaimed(self) -> bool:
        """Whether a site has lately asked for the ring's spare memory."""
        is_limited = self._ring.plan is not None and self.context < self._ring.plan.context
        return is_limited or bool(self._limits(trio.current_time()))

    @property
    def keeps_context(self) -> bool:
        """Whether requests have lately needed more than the minimum context."""
        return trio.current_time() < self._long_until

    def note_long_request(self) -> None:
        """Record a request that needs more than the minimum context."""
        self._long_until = trio.current_time() + KEEP_LONG_S

    @property
    def need(self) -> ContextNeed:
        """The context length that the ring's accepted requests need."""
        return self._serving.need

    def sized(self, plan: Plan, snapshot: Snapshot, *, at_least: int, draft_token_bytes: int) -> Plan:
        """Size the KV caches of a new plan made from `snapshot`, with a context of `at_least` tokens."""
        requested, former = self._ring.wanted, self._ring.plan
        minimum = CacheSize.least(plan)
        if former is not None and requested.context is None:  # the planner may have been asked for a longer context
            minimum = minimum._replace(context=min(minimum.context, CacheSize.least(former).context))
        plan = resized(replace(plan, elastic=Elastic(*minimum, draft_token_bytes)), CacheSize.of(plan))
        if not is_elastic(requested, plan):
            return replace(plan, elastic=None)
        if former is None:
            return enlarged(plan, requested, self._spare_bytes(plan, snapshot) | self._vacated(plan, snapshot))
        # Workers keep their KV caches only if the size is unchanged. While requests run, the reserve may be used for
        # that.
        free_bytes = self._spare_bytes(plan, snapshot, reserve=not self.need.whole)
        concurrency = former.concurrency if requested.concurrency is None else minimum.concurrency
        present = CacheSize(max(former.context, at_least, minimum.context), concurrency)
        if fits(same := resized(plan, present), free_bytes):
            return explained(same, requested)
        longest = enlarged(plan, requested, free_bytes, at_least=at_least, at_most=present).context
        at_least = max(at_least, min(longest, self.need.whole))
        return enlarged(plan, requested, self._spare_bytes(plan, snapshot), at_least=at_least, at_most=present)

    def kept(self, plan: Plan, snapshot: Snapshot) -> Plan | None:
        """Mark the spare memory of a new plan that has the job's present cache size. None if sites cannot lend it."""
        if self._ring.plan is None or self._ring.plan.elastic is None:
            return plan
        plan = explained(resized(replace(plan, elastic=self._ring.plan.elastic), CacheSize.of(plan)), self._ring.wanted)
        return plan if fits(plan, self._spare_bytes(plan, snapshot, reserve=False)) else None

    def _spare_bytes(self, plan: Plan, snapshot: Snapshot, *, reserve: bool = True) -> dict[str, int]:
        """The spare memory that the plan may take, by `site/device`. Sites that could not reclaim it allow no spare."""
        free_bytes, lent_at = {}, cache(self._lent_to_others)
        for key, size in free_beside(plan, snapshot, reserve=reserve).items():
            site, _, device = key.partition("/")
            if (lent := lent_at(site)) is not None:
                free_bytes[key] = max(0, size - lent[device])
        limits = self._limits(trio.current_time())
        return free_bytes | {key: min(size, free_bytes.get(key, 0)) for key, size in limits.items()}

    def _lent_to_others(self, site: str) -> Counter[str] | None:
        """`ClusterView.lent_bytes` without the spare memory of the ring's own workers."""
        if (lent := self._view.lent_bytes(site)) is None:
            return None
        others = Counter(lent)
        for worker in self._view.workers(site):
            if worker.ring == self._ring.id and worker.state is not WorkerState.IDLE:
                others -= Counter(worker.spare_bytes)
        return others

    def _vacated(self, plan: Plan, snapshot: Snapshot) -> dict[str, int]:
        """The spare memory on the devices whose jobs `plan` all evicts, by `site/device`."""
        running = [ring for _, ring in self._view.running().values()] if plan.displaces else []
        freed = held_by(ring for ring in running if ring.id in plan.displaces)
        kept = held_by(ring for ring in running if ring.id not in plan.displaces)
        free_bytes = free_beside(plan, snapshot.with_freed(freed))
        return {key: max(0, size) for key, size in free_bytes.items() if key in freed and key not in kept}

    def _limits(self, now: float) -> dict[str, int]:
        return self._ring.feedback.spare_limits(since=now - RECLAIMED_S)

    def shrunk(self, plan: Plan, context: int = 0, concurrency: int = 0) -> Plan | None:
        """Shrink the plan's KV caches to the given size, by default the minimum, but not below what running requests
        need.

        Returns None if the caches would not shrink.
        """
        minimum = CacheSize.least(plan)
        size = CacheSize(
            min(plan.context, max(context, minimum.context, self.need.whole)),
            min(plan.concurrency, max(concurrency, minimum.concurrency)),
        )
        return None if size == CacheSize.of(plan) else explained(resized(plan, size), self._ring.wanted)

    def is_outgrown(self, plan: Plan) -> bool:
        """Whether `plan` has a shorter context than the job's current plan, and too short for the requests
        running now.
        """
        return self._ring.plan is not None and plan.context < min(self._ring.plan.context, self.need.present)

    async def wait(self, current: Callable[[], Plan]) -> Plan:
        """Wait until the ring's KV caches should grow or shrink, and return its `current` plan with the new
        cache size.
        """
        better: Plan | None = None
        seen: tuple[Plan, dict[str, int]] | None = None
        since = compared = trio.current_time()
        while True:
            await trio.sleep(GLANCE_S)
            plan, now = current(), trio.current_time()
            if limits := self._limits(now):
                if (smaller := self._reclaimed(plan, limits)) is not None:
                    return smaller
            elif now - compared >= COMPARE_S:
                compared = now
                free_bytes = self._spare_bytes(plan, self._view.recent().without_workers([self._ring.id]))
                if seen != (plan, free_bytes):  # trying sizes takes long with hundreds of shards
                    seen, before, better = (plan, free_bytes), better, self._better(plan, free_bytes)
                    if before is None or better is None or CacheSize.of(before) != CacheSize.of(better):
                        since = now
                if better is not None and better.context < plan.context and self.keeps_context:
                    continue
                if better is not None and now - since >= self._steady_s(now) and self._is_between_requests():
                    self._changes_s.append(now)
                    return better

    def _reclaimed(self, plan: Plan, limits: Mapping[str, int]) -> Plan | None:
        """The plan with smaller KV caches after sites have cut its spare memory to `limits`; None if it stays
        for now.
        """
        free_bytes = plan.spare_bytes | dict(limits)
        if fits(plan, free_bytes):
            return None
        goal = enlarged(plan, self._ring.wanted, free_bytes, at_most=CacheSize.of(plan))
        self._serving.limit_context(goal.context, RECLAIMED_S)
        smaller = self.shrunk(plan, goal.context, goal.concurrency)
        if smaller is None or (smaller.context > goal.context and smaller.concurrency == plan.concurrency):
            return None  # one step when the long requests have ended, instead of one after each
        return smaller

    def _better(self, plan: Plan, free_bytes: Mapping[str, int]) -> Plan | None:
        """The plan with its KV caches resized to the spare `free_bytes`; None if that is not worth a new epoch."""
        best = enlarged(plan, self._ring.wanted, free_bytes)
        grows = best.context > plan.context or (
            best.context == plan.context and best.concurrency > plan.concurrency == 1
        )
        worth = grows or (free_bytes.keys() >= plan.spare_bytes.keys() and not fits(plan, free_bytes))
        return explained(resized(plan, CacheSize.of(best)), self._ring.wanted) if worth else None

    def _is_between_requests(self) -> bool:
        return self._serving.ready and not self.need.whole

    def _steady_s(self, now: float) -> float:
        """How many seconds a new KV cache size must remain the best before the ring is resized.

        Jittered, so that jobs do not all take the same memory.
        """
        self._changes_s = [at for at in self._changes_s if now - at < MEMORY_S]
        return float(RESIZE_S * 2 ** len(self._changes_s) + 3 * turn_s(self._ring.id, self._ring.counter))
