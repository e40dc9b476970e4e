"""Prepares the target of a serving ring, and tells `decide` how far that has come."""

from __future__ import annotations

import logging
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import trio

from mesh.daemon.owner.decision.candidates import Candidate, Kind
from mesh.daemon.owner.decision.facts import Progress, Target
from mesh.daemon.owner.decision.suspicions import Charge
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.deployment.migration import Migration, finish_answers, prepare_migration
from mesh.daemon.owner.deployment.prefetch import prefetch_beside
from mesh.daemon.owner.deployment.readiness import NewWorkers, is_urgent
from mesh.daemon.owner.deployment.release import RingWorkers
from mesh.daemon.owner.deployment.standbys import Standbys
from mesh.daemon.owner.planning.capacity import answering
from mesh.daemon.owner.planning.drafting import assigned
from mesh.daemon.owner.proposals.moves import Moves
from mesh.daemon.owner.proposals.renewals import renewal
from mesh.daemon.owner.proposals.ring_context import RingContext
from mesh.daemon.owner.rings.spares import Spares
from mesh.daemon.owner.timing import FRESH_S, GLANCE_S, RETRY_S, TICK_S
from mesh.errors import MeshError
from topology.cache_size import CacheSize, resized
from topology.survival.losses import site_of

logger = logging.getLogger(__name__)


class _Work:
    """The preparation of one candidate. The ring switches to the `result`, which may be a step on the way."""

    def __init__(self, candidate: Candidate, new: NewWorkers) -> None:
        self.candidate = self.result = candidate
        self.new = new
        self.progress = Progress.FETCHING
        self.may_load = trio.Event()
        self.scope = trio.CancelScope()


class Preparation:
    """The targets of the epoch `live`, one at a time. Their tasks run in `nursery`."""

    def __init__(
        self,
        context: RingContext,
        live: LiveEpoch,
        standbys: Standbys,
        *,
        spares: Spares,
        moves: Moves,
        workers: RingWorkers,
        nursery: trio.Nursery,
    ) -> None:
        self._context, self._ring, self._live = context, context.ring, live
        self._standbys, self._spares, self._moves, self._workers = standbys, spares, moves, workers
        self._nursery = nursery
        self._work: _Work | None = None
        #: A move that was given up takes its workers back before the next one loads any.
        self._one_move = trio.Lock()

    @property
    def target(self) -> Target | None:
        """The present target, if there is one."""
        if (work := self._work) is None:
            return None
        return Target(work.candidate, work.progress, frozenset(work.new.keys), frozenset(work.new.late))

    @property
    def workers(self) -> frozenset[str]:
        """The workers (`site/device`) that the ring uses now: its own, its spares, and those of its target."""
        own = self._workers.of(self._live.plan) - self._spares.displaced
        return own.union(self._work.new.keys) if self._work else own

    def prepared(self, candidate: Candidate) -> Candidate:
        """A candidate with the plan that was loaded for it, if it is the target."""
        return self._work.result if self._work and self._work.candidate is candidate else candidate

    def begin(self, candidate: Candidate) -> None:
        """Make a candidate the target."""
        self._work = work = _Work(candidate, NewWorkers(self._live.plan))
        self._ring.begin_move(candidate.kind.change, candidate.plan if candidate.kind.is_move else None)
        self._nursery.start_soon(self._run, work)

    def load(self) -> None:
        """Let the target's workers load."""
        assert self._work is not None, "only a target loads"
        self._work.progress = Progress.LOADING
        self._work.may_load.set()

    def drop(self, candidate: Candidate) -> None:
        """Give a candidate up, if it is the target."""
        if self._work is not None and self._work.candidate is candidate:
            self._work.scope.cancel()
            self._work = None
            self._ring.end_move()

    async def _run(self, work: _Work) -> None:
        async with self._one_move if work.candidate.kind.is_move else nullcontext():
            with work.scope:
                async with trio.open_nursery() as loading:
                    await self._prepare(work, loading)
                    await trio.sleep_forever()
            if work.may_load.is_set():
                await self._workers.keep_only(self.workers, frozenset(work.new.keys))
                self._spares.take_back()
        if work.new.has_migrated:  # only a new epoch makes a worker drop the layers that it has gained
            self._context.candidates.add(renewal(self._live.plan))

    async def _prepare(self, work: _Work, nursery: trio.Nursery) -> None:
        candidate = work.candidate
        if candidate.kind.is_move:
            if not await self._fetch(candidate):
                self._context.candidates.remove(candidate)
                return
            self._reach(work, Progress.FETCHED)
            await work.may_load.wait()
            await self._load(work, nursery)
        with trio.move_on_after(TICK_S):  # even a pass across continents takes less
            await self._live.serving.next_token()  # the switch then discards the least work on the next token
        self._reach(work, Progress.READY)

    def _reach(self, work: _Work, progress: Progress) -> None:
        work.progress = progress
        self._context.shared.control.reconcile()

    async def _fetch(self, candidate: Candidate) -> bool:
        """Bring a candidate's weights to disk, and return whether all have arrived."""
        context, ring, plan, kind = self._context, self._ring, candidate.plan, candidate.kind
        failed = ring.id, Charge.FAILED_CHANGE, kind.name
        if kind > Kind.DRAIN and not await context.shared.control.can_reload():
            ring.job.suspicions.hold(*failed, trio.current_time(), RETRY_S)
            return False
        self._moves.note_fetch(candidate)
        try:
            draft = assigned(context.planning.drafts.for_plan(context.model(), plan), plan, ring)
            await prefetch_beside(context.view, ring, plan, draft)
        except MeshError as error:
            logger.warning("job %s stays for now although %s: %s", ring.id, candidate.why, error)
            if kind is Kind.DRAIN:  # somebody waits for it
                ring.job.suspicions.hold(*failed, trio.current_time(), FRESH_S)
            else:
                ring.job.suspicions.add(*failed, trio.current_time())
                ring.speed.remedy = "the weights for a move have not arrived"
            return False
        return True

    async def _load(self, work: _Work, nursery: trio.Nursery) -> None:
        """Load a move's workers, which tasks in `nursery` keep alive, and wait for the best moment to switch."""
        ring, live, candidate, new = self._ring, self._live, work.candidate, work.new
        following, must = candidate.plan, candidate.kind is Kind.DRAIN
        self._moves.note_load(candidate)
        former = self.workers
        self._spares.yield_to(following)
        await self._workers.keep_only(self.workers, former)
        await self._workers.settle()
        shrunk = partial(self._context.planning.sizing.shrunk, live.plan, *CacheSize.of(following))
        if must and not live.plan.devices.isdisjoint(following.devices) and (smaller := shrunk()):
            # Live layer migration needs KV caches of the same size in both plans, and free memory for the layers.
            await finish_answers(live, Migration(smaller, frozenset(stage.rank0.key for stage in smaller.stages)))
            work.result = renewal(shrunk() or live.plan)  # longer requests may have begun meanwhile
            return
        logger.info("job %s migrates because %s", ring.id, candidate.why)
        # Each step brings the ring closer to the target. After the last step, the rest loads while requests wait.
        steps = sum(each.failed == candidate.why for each in ring.recovery_log.last)
        in_steps = must and steps < len(live.plan.stages)
        on_loaded = partial(self._reach, work, Progress.LOADED)
        prepared = await prepare_migration(
            self._standbys,
            following,
            new,
            nursery,
            in_steps=in_steps,
            must=must,
            on_loaded=on_loaded,
            positions=lambda: live.serving.positions,
        )
        await finish_answers(live, prepared)
        sites = set(map(site_of, new.keys))  # they are asked, since a silent site reports no loss
        while not is_urgent(live.view, live.plan) and await answering(live.view, sites) != sites:  # noqa: ASYNC110
            await trio.sleep(GLANCE_S)
        # An intermediate plan has other layer ranges than both ends, and so other spare bytes.
        plan = prepared.plan
        work.result = replace(candidate, plan=plan if plan.elastic is None else resized(plan, CacheSize.of(plan)))
