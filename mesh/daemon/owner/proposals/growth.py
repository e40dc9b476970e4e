"""Grows the context of a job that was given none, when a request or a submission needs more.

The KV caches take free memory on the ring's devices, then that of models without requests there, and then the model
spreads to further devices, which are woken if the prompt does not fit without them. Each is a new epoch. What requests
add stays spare memory, which other jobs may reclaim. The ring serves on while sites fetch further layers. One ring with
the longer context is enough, because requests go where they fit. A job whose files were replaced does not grow.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Protocol

import trio

from mesh.common.concurrency import first_of
from mesh.daemon.jobs.memory import Claimant, context_purpose
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.decision.candidates import Candidate, Kind
from mesh.daemon.owner.deployment.eviction import evict_for
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.deployment.prefetch import prefetch_beside
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.planning.drafting import assigned
from mesh.daemon.owner.planning.planning import RingPlanner
from mesh.daemon.owner.planning.waking import Waking
from mesh.daemon.owner.proposals.table import CandidateTable
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.timing import AGAIN_S, GLANCE_S, TICK_S
from mesh.daemon.serving.messages import Grow
from mesh.errors import MeshError
from topology import Plan, TopologyError
from topology.cache_size import CacheSize, explained, without_spare
from topology.placement import placement
from topology.snapshot import Snapshot

logger = logging.getLogger(__name__)


class Ring(Protocol):
    """The members of `mesh.daemon.owner.rings.runner.RingRunner` that growth needs."""

    ring: RingState
    planning: RingPlanner
    candidates: CandidateTable

    @property
    def waking(self) -> Waking: ...
    def serving_epoch(self) -> tuple[LiveEpoch, ModelInfo] | None: ...


class ContextGrowth:
    """The growth of a job's `rings`."""

    def __init__(
        self,
        job: OwnedJob,
        view: ClusterView,
        rings: Iterable[Ring],
        *,
        can_reload: Callable[[], Awaitable[bool]],
        spawn: Callable[..., None],
    ) -> None:
        self._spawn = spawn
        #: Whether weights have been travelling for a longer context for a second or more.
        self._is_fetching = False
        self._can_reload = can_reload
        self._job = job
        self._view = view
        self._rings = rings
        self._lock = trio.Lock()
        #: After a context has found no room, prompts that fit without it do not ask again until this time.
        self._again_at = -math.inf

    def _longest_first(self) -> list[Ring]:
        """The rings that have a plan: those that are placed first, and of them the one with the longest context."""
        rings = [runner for runner in self._rings if runner.ring.plan is not None]
        return sorted(rings, key=lambda runner: (not runner.ring.is_placed, -runner.planning.sizing.context))

    @property
    def _longest(self) -> Ring:
        return self._longest_first()[0]

    @property
    def _plan(self) -> Plan:
        plan = self._longest.ring.plan
        assert plan is not None, "a job that accepts requests has a plan"
        return plan

    async def for_request(self, ask: Grow) -> None:
        """Grow the context for a server's request, as far as the mesh has room."""
        sizing, contexts, user = self._longest.planning.sizing, ask.contexts, ask.user
        if contexts[0] > CacheSize.least(self._plan).context:
            sizing.note_long_request()
        if ask.is_answering:
            if contexts[-1] <= sizing.context or sizing.is_reclaimed or not self._job.context_may_grow:
                return
        elif contexts[-1] <= sizing.context:
            can_wait = self._job.is_ready and not (ask.is_resumed or sizing.is_reclaimed or self._is_fetching)
            if contexts[0] <= sizing.context or not can_wait or trio.current_time() < self._again_at:
                return
        async with self._lock:
            has_grown = await self._grow_to_any(contexts, user)
            runner = self._longest
            if not has_grown and ask.may_wake and (serving := runner.serving_epoch()) is not None:
                plan_with = partial(runner.planning.with_woken, serving[1], context=contexts[-1], replicas=1)
                may_grow = self._job.context_may_grow and not self._job.has_replaced_files
                try:
                    if may_grow and await runner.waking.beside(plan_with, [user]):
                        await self._grow_to_any(contexts, user)
                except MeshError as error:
                    logger.info("job %s wakes no site for context %d: %s", self._job.id, contexts[-1], error)

    async def _grow_to_any(self, contexts: list[int], user: User) -> bool:
        """Grow to the first of these contexts that has room. Returns whether one has."""
        for context in contexts:
            await self._wait_settled()
            if self._plan.context < context and await self._grow(context, user, is_firm=False):
                await self._wait_settled()
            if self._plan.context >= context:
                return True
            self._again_at = trio.current_time() + AGAIN_S
        return False

    async def for_submission(self, context: int, user: User) -> bool:
        """Make a longer `context` the job's constraint, and begin an epoch with it. False if there is no room now."""
        if self._lock.locked():
            return False
        has_room, is_done = True, trio.Event()

        async def grow() -> None:
            nonlocal has_room
            async with self._lock:
                has_room = await self._grow(context, user, is_firm=True)
            is_done.set()

        self._spawn(grow)  # a transfer outlasts the submission's call. Requests that need the context wait for it
        while not (is_done.is_set() or self._is_fetching):
            with trio.move_on_after(GLANCE_S):
                await is_done.wait()
        return has_room

    async def _wait_settled(self) -> None:
        """Wait until the longest ring serves and no site reclaims its memory, or until requests are not to wait."""
        job = self._job
        while not (job.ended or job.overdue):
            longest = self._longest_first()
            equals = [other for other in longest if other.planning.sizing.context == longest[0].planning.sizing.context]
            if any(runner.ring.is_ready and not runner.planning.sizing.is_reclaimed for runner in equals):
                return
            if job.is_ready and job.has_replaced_files:
                return  # it gives its memory up only after this request
            with trio.move_on_after(GLANCE_S):
                await job.changed()

    async def _grow(self, context: int, user: User, *, is_firm: bool) -> bool:
        """Propose a plan for some ring with at least `context` tokens. Returns whether any has such a plan."""
        if await self._can_reload():
            for runner in self._longest_first():
                if await self._grow_ring(runner, context, user, is_firm=is_firm):
                    return True
        return False

    async def _grow_ring(self, runner: Ring, context: int, user: User, *, is_firm: bool) -> bool:
        job, ring = self._job, runner.ring
        claimant = Claimant(job.id, job.owner, context_purpose(user.quota, 0))
        evictable = runner.planning.victims(claimant)
        fetched: set[tuple[object, ...]] = set()
        while (serving := runner.serving_epoch()) is not None:
            live, info = serving
            try:
                plan = await runner.planning.longer(info, context, evictable, exactly=is_firm)
            except (MeshError, TopologyError) as error:
                logger.info("job %s has no room for context %d: %s", job.id, context, error)
                return False
            more_bytes = sum(plan.memory_bytes.values()) - sum(live.plan.needed_bytes.values())
            claimant = claimant._replace(purpose=context_purpose(user.quota, more_bytes))
            if spared := set(plan.displaces).difference(each.id for each in runner.planning.victims(claimant)):
                evictable = [each for each in evictable if each.id not in spared]
            elif (layers := _layers(plan)) not in {*fetched, _layers(live.plan)}:
                try:
                    if await self._fetch(runner, plan, serving):
                        fetched.add(layers)
                except MeshError as error:
                    logger.warning("job %s lacks the weights for context %d: %s", job.id, context, error)
                    return False
                await self._wait_settled()
            elif answering := await evict_for(self._view, claimant, plan.displaces):
                evictable = [each for each in evictable if each.id not in answering]
            elif runner.serving_epoch() == serving:
                if is_firm:
                    job.constrain(context=context)
                    plan = explained(without_spare(plan), job.wanted)
                logger.info("job %s grows to context %d at %s", ring.id, plan.context, ", ".join(plan.sites))
                resize = Candidate(replace(plan, displaces=()), Kind.RESIZE, trio.current_time())
                if not await runner.candidates.offer(resize):
                    await trio.sleep(TICK_S)
                    continue
                while ring.epoch == live.epoch and not (ring.ended or ring.waiting):
                    await ring.changed()
                return True
        return False

    async def _fetch(self, runner: Ring, plan: Plan, serving: tuple[LiveEpoch, ModelInfo]) -> bool:
        """Bring a plan's weights to disk. Returns False if the ring or the sites change meanwhile. Raises MeshError.

        Like a spare copy, the transfer holds up no move.
        """
        ring, view = runner.ring, self._view

        def is_usable(snapshot: Snapshot) -> bool:
            return placement(snapshot, ring.wanted).weights.issuperset(plan.sites)

        async def fetch() -> bool:
            await prefetch_beside(view, ring, plan, assigned(serving[1], plan, ring))
            return True

        async def watch() -> bool:
            while True:
                await trio.sleep(TICK_S)
                self._is_fetching = True
                # The cached snapshot may be from before a site woke.
                if runner.serving_epoch() != serving or not (is_usable(view.recent()) or is_usable(view.snapshot())):
                    return False

        try:
            return await first_of(fetch, watch)
        finally:
            self._is_fetching = False


def _layers(plan: Plan) -> tuple[object, ...]:
    return tuple((stage.end, *(shard.site for shard in stage.shards)) for stage in plan.stages)
