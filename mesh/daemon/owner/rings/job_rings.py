"""The control loops of all rings of one job: starts and ends them, and passes on what concerns them all."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import count
from typing import Final

import trio

from mesh.daemon.jobs.ids import REPLICA
from mesh.daemon.jobs.memory import Purpose
from mesh.daemon.owner.context import Admit, JobContext
from mesh.daemon.owner.listing import split
from mesh.daemon.owner.ring_state import WITHOUT_STANDBYS, RingState
from mesh.daemon.owner.rings.runner import RingRunner
from mesh.daemon.owner.timing import CALL_S, GOSSIP_S
from mesh.errors import MeshError
from mesh.protocol.job_states import JobState
from mesh.protocol.limits import MAX_TOKENS
from mesh.wire.v1 import peer_pb2
from topology.plan import Plan
from topology.slots import device_of

logger = logging.getLogger(__name__)

#: How long a ring may take to free its memory for another job.
YIELD_S: Final = CALL_S + GOSSIP_S


class JobRings:
    """A `RingRunner` for each ring of the job, the oldest first. `admit` checks the job's first plan."""

    def __init__(self, context: JobContext, admit: Admit) -> None:
        self._context = context
        self._job = job = context.job
        #: A runner stays until its workers are gone, which is a moment after its ring has left the job.
        self._runners = {ring.id: RingRunner(ring, context, admit) for ring in job.rings}
        # A new ring's epochs begin at 1, so it must not take the id of a former owner's, whose workers may serve. A
        # stored job's rings do take their former ids, so that their idle workers keep their KV caches.
        suffix = f"e{job.counter}" if job.counter and job.plan is not None else ""
        self._new_ids = (f"{job.id}{REPLICA}{number}{suffix}" for number in count(1))
        #: Set while the rings run.
        self._nursery: trio.Nursery | None = None
        self._fail: Callable[[MeshError], None] = lambda error: None

    def __iter__(self) -> Iterator[RingRunner]:
        return iter([self._runners[ring.id] for ring in self._job.rings])

    @property
    def with_ending(self) -> list[RingRunner]:
        """The runners, with those whose rings have ended and whose requests may still be leaving."""
        return list(self._runners.values())

    @property
    def lead(self) -> RingRunner:
        """The runner of `OwnedJob.lead`."""
        return self._runners[self._job.lead.id]

    def run(self, nursery: trio.Nursery, fail: Callable[[MeshError], None]) -> None:
        """Run the present rings and all later ones in `nursery`. `fail` is called if the job has to end."""
        self._nursery, self._fail = nursery, fail
        for runner in self:
            nursery.start_soon(self._run, runner)

    async def _run(self, runner: RingRunner) -> None:
        ring = runner.ring
        try:
            await runner.run()
        except Exception as error:
            if not ring.is_scaled:  # a listed ring gives up only if no other covers it
                return self._fail(runner.user_error(error))
            ring.fail(runner.user_error(error))
        ring.transition(JobState.CANCELLED)
        ring.recovery_log.end()
        self._context.control.on_change()
        await runner.release()
        del self._runners[ring.id]
        self._context.control.requests.retire(runner.serving)
        return self._context.control.on_change()

    def add(
        self,
        overrides: Mapping[str, object],
        *,
        plan: Plan | None = None,
        scaled_for: Purpose | None = None,
        admit: Admit = lambda plan: None,
        taken: frozenset[str] = frozenset(),
    ) -> RingRunner:
        """Give the job a further ring, and run it.

        Args:
            overrides: See `RingState.overrides`.
            plan: The plan to begin with. Without one, the ring asks the planner.
            scaled_for: See `RingState.scaled_for`.
            admit: Checks the ring's first plan, and raises a MeshError to refuse it.
            taken: Devices (`site/device`) that its plans avoid, beside those of the job's other rings.
        """
        ring_id = next(ring_id for ring_id in self._new_ids if ring_id not in self._runners)
        ring = RingState(ring_id, self._job, overrides=overrides, scaled_for=scaled_for)
        runner = self._runners[ring_id] = RingRunner(ring, self._context, admit, taken)
        runner.info = self.lead.info
        self._job.rings = (*self._job.rings, ring)
        if plan is not None:
            runner.begin_with(plan)
        if self._nursery is not None:
            self._nursery.start_soon(self._run, runner)
        return runner

    def add_listed(self, plan: Plan | None = None) -> None:
        """Give the job a further ring that it keeps whatever the load."""
        self.add(WITHOUT_STANDBYS if self._job.asked.standbys else {}, plan=plan)

    def deal(self, plan: Plan) -> Plan:
        """Start a ring for each replica that a job's plan lists, and return the plan of the ring that is left."""
        if self._job.plan is None and self._job.asked.survive and plan.redundancy is not None:
            self._job.equip(plan.redundancy)
        own, *others = split(plan, self._context.view.recent())
        for other in others:
            self.add_listed(other)
        return own

    def end(self, ring_id: str, reason: str) -> None:
        """End a ring and its workers. Its requests continue on other rings."""
        logger.info("job %s removes %s, because %s", self._job.id, ring_id, reason)
        self._runners[ring_id].cancel()
        self._runners[ring_id].ring.transition(JobState.CANCELLED)

    def promote(self, scaled_id: str, listed_id: str) -> None:
        """Keep a scaled ring whatever the load, in place of a listed ring that finds no devices."""
        scaled = self._runners[scaled_id].ring
        scaled.scaled_for, scaled.overrides = None, self._runners[listed_id].ring.overrides
        self.end(listed_id, f"{scaled_id} serves in its place")

    async def vacate(self, ring: RingState, plan: Plan) -> None:
        """Release the workers that rings without a place have left on the devices of another ring's `plan`."""
        devices = {device_of(shard.key) for shard in plan.shards}
        for other in self:
            if other.ring is not ring and not other.ring.is_placed and devices & other.ring.devices:
                await other.give_up_workers()

    def take_over(self, owner: str, quiet_s: float) -> None:
        """Prepare to continue all rings of the lost site `owner`, which was last heard `quiet_s` ago."""
        for runner in self:
            if runner.ring.plan is not None:
                runner.take_over(owner, quiet_s)

    def expect(self, in_flight: Iterable[peer_pb2.InFlight]) -> None:
        """Expect the requests that a former owner has last known of."""
        for each in in_flight:
            if (runner := self._runners.get(each.ring)) is not None:
                runner.serving.expect(each.requests, min(each.positions, MAX_TOKENS * each.requests))

    async def evict(self, reason: str) -> None:
        """Free the memory of all rings, after which the listed rings wait for capacity. The caller sets the timeout."""
        async with trio.open_nursery() as nursery:
            for runner in self:
                if runner.ring.is_scaled:
                    nursery.start_soon(self.evict_scaled, runner.ring.id)
                elif not runner.ring.is_stuck:
                    nursery.start_soon(runner.evict, reason)

    def unload(self) -> None:
        """End the scaled rings, and have the others end their workers and wait until the job loads again."""
        for runner in self:
            if runner.ring.is_scaled:
                self.end(runner.ring.id, "it is unloaded")
            else:
                runner.unload()

    async def wait_unloaded(self) -> None:
        """Wait until `unload` has freed the memory of all rings, for `YIELD_S` at most."""
        with trio.move_on_after(YIELD_S):
            for runner in self.with_ending:
                await (runner.released if runner.ring.ended else runner.unloaded).wait()

    async def evict_scaled(self, ring_id: str) -> None:
        """End the scaled ring with this id, if there is one, and wait until its workers are gone."""
        if (runner := self._runners.get(ring_id)) is not None and runner.ring.is_scaled:
            self.end(ring_id, "another job needs its memory")
            with trio.move_on_after(YIELD_S):
                await runner.released.wait()

    async def release(self) -> None:
        """End the workers of all rings, after the job has ended."""
        self._nursery = None
        with trio.CancelScope(shield=True):  # each ring's release has a deadline
            async with trio.open_nursery() as nursery:
                for runner in self.with_ending:
                    nursery.start_soon(runner.release)
