"""What a ring does when no plan fits, or when its epochs keep failing: it wakes sites, waits, or gives up.

- A new job that does not fit fails, so that its user hears of it.
- A job that has served *waits for capacity*, since a lost site may come back.
- If it is *desired*, it also outlasts evictions and repeated errors. A job is desired while a submission holds it,
  unless it has a `recovery_timeout`.
- A ring that another ring *covers* waits and tries again without any limit, and wakes no site
  (`mesh.daemon.owner.ranking`). A scaled ring ends instead of waiting, and the job may add another. But while no
  listed ring serves, a scaled ring that has served waits too: its workers may be the quickest way back.

For example, a model needs both ams and fra, and fra loses power. No plan fits, so the ring waits, and the workers at
ams stay idle. When fra is back, the next epoch tries the former plan, whose weights are in place.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.sleepers import Sleeper, refusal
from mesh.daemon.owner.deployment.deploy import EpochSpec
from mesh.daemon.owner.next_action import RetryLater, WaitForCapacity
from mesh.daemon.owner.planning.capacity import AGAIN_S, Shortage, await_rival_owner, missing, restored
from mesh.daemon.owner.planning.losses import RingLosses
from mesh.daemon.owner.planning.planning import RingPlanner
from mesh.daemon.owner.planning.waking import Waking, shortfall
from mesh.daemon.owner.requests.ring_traffic import RingTraffic
from mesh.daemon.owner.rings.context import Admit, JobContext
from mesh.errors import REPLACED, MeshError, ModelError, PlanError, is_without_source
from mesh.protocol.job_states import RELOAD, JobState
from topology import Plan, TopologyError
from topology.network.reach import are_connected
from topology.weights.disks import Disks

logger = logging.getLogger(__name__)


class RingWaits:
    """The waits of the ring of `serving`. `model()` is its open model, and `release(ends)` lets its workers go."""

    def __init__(
        self,
        context: JobContext,
        serving: RingTraffic,
        planning: RingPlanner,
        losses: RingLosses,
        *,
        admit: Admit,
        model: Callable[[], ModelInfo],
        release: Callable[[bool], Awaitable[None]],
    ) -> None:
        self._context = context
        self._job = context.job
        self._view = context.view
        self._changed = context.control.on_change
        self._ring = serving.ring
        self._serving = serving
        self._planning = planning
        self._losses = losses
        self._admit = admit
        self._model = model
        self._release = release
        #: Wakes the sleeping sites that the ring needs.
        self.waking = Waking(
            self._job,
            self._ring,
            self._view,
            losses,
            lambda: context.control.requests,
            release=partial(release, True),
            on_change=self._changed,
        )
        #: Waits for capacity, and keeps the deadline of that wait.
        self.shortage = Shortage(self._job, self._ring, self._view, losses, self._changed)
        #: Whether an outage has interrupted a first load that had fetched weights, which then waits instead of failing.
        self.is_interrupted = False
        #: Whether the ring's last wait began with sites away, so that its former workers may still be there.
        self._is_in_outage = False

    @property
    def _is_dispensable(self) -> bool:
        """Whether the ring follows load, and ends where another ring would wait."""
        is_job_served = any(ring.is_ready for ring in self._job.listed_rings)
        return self._ring.is_scaled and (is_job_served or not self._ring.has_served)

    @property
    def may_wait(self) -> bool:
        """Whether the ring waits for capacity, instead of failing, when no plan fits the mesh."""
        return not self._is_dispensable and (self._job.has_served or self.is_interrupted or self._ring.is_covered)

    @property
    def outlasts_errors(self) -> bool:
        """Whether the ring pauses and tries again after errors that would otherwise end it."""
        return not self._ring.is_scaled and (self._job.outlasts_errors or self._ring.is_covered)

    def note_served(self) -> None:
        """End the waits, because the ring serves."""
        self._is_in_outage = False
        self.shortage.over()
        self.waking.served()

    # ---------------------------------------------------------------- waiting instead of failing

    async def after(self, action: WaitForCapacity | RetryLater) -> EpochSpec:
        """Carry out one of the two actions that wait, and return the next epoch's spec. Raises MeshError."""
        ring, error = self._ring, action.error
        ring.unplace(self.shortage.away())
        # If the model's files were replaced, only an absent site can still have the old ones. Without such a site,
        # every further attempt would fail, and would take other jobs' spare memory for nothing.
        is_replaced = isinstance(error, ModelError) and error.reason == REPLACED
        if is_replaced and not (self.shortage.away() or ring.is_covered):
            raise error
        if isinstance(action, WaitForCapacity):
            self._losses.note_wait()
        ring.is_failing_over = False
        ring.transition(JobState.RECOVERING if ring.plan is not None else ring.state)
        self._changed()
        is_outage = is_without_source(error) and bool(self.shortage.away())
        pause_s = AGAIN_S if isinstance(action, RetryLater) else 0.0
        return await self._wait_and_choose_spec(error, pause_s, is_outage=is_outage)

    async def for_plan(self, error: PlanError | TopologyError, *, is_outage: bool) -> EpochSpec | None:
        """Try the remedies for a missing plan in turn. Returns the spec of the next attempt; None if there is none.

        The ring first wakes sleeping sites, and a new job waits for paths between sites. A ring that may wait then
        takes back what the job has avoided since its crashes, and at last waits for capacity.
        """
        job, ring = self._job, self._ring
        if self._is_dispensable:
            return None
        if not ring.is_covered:
            if await self.wake_for_plan() or (job.plan is None and await self.shortage.wait_for_paths(error)):
                return EpochSpec()
            if job.plan is None and (lack := await shortfall(self._view.sleepers.known(), self._plan_with_woken)):
                raise lack
            self.waking.explained(error)
            if job.plan is None or not self.may_wait:
                return None
            if job.crashes.pardon(ring.id):
                logger.info("job %s tries the suspects of its crashes again: %s", ring.id, error)
                return EpochSpec()
        return await self._wait_and_choose_spec(error, is_outage=is_outage)

    async def _wait_and_choose_spec(
        self, error: MeshError | TopologyError, pause_s: float = 0.0, *, is_outage: bool
    ) -> EpochSpec:
        """Wait for capacity, and return the spec of the next epoch.

        `is_outage` means that sites of the ring are away, as are those that are drained or have no path to each other.
        If they all come back, the former plan is tried first.
        """
        if (spec := await self._after_outage()) is not None:  # it has ended while the planner looked for another way
            return spec
        is_outage = is_outage or (isinstance(error, TopologyError) and error.lacks_paths) or self._is_out_of_use()
        self._is_in_outage = is_outage
        # The surviving workers become idle, which lets other jobs take their memory. But after repeated errors they may
        # be the cause.
        ends = bool(pause_s) and not (is_outage or self._losses.refusing_devices)
        if ends or not self._ring.waiting:  # a further release would restart their timer
            await self._release(ends)
        await self.for_capacity(error, pause_s)
        if (spec := await self._after_outage()) is not None:
            return spec
        await await_rival_owner(self._ring, self._view)
        return EpochSpec()

    async def _after_outage(self) -> EpochSpec | None:
        """The spec that tries the former plan, once, if its sites are back from an outage and reach each other."""
        if self._ring.plan is None or not self._is_in_outage or self.shortage.away() or self._is_out_of_use():
            return None
        self._is_in_outage = False
        return EpochSpec(await restored(self._ring, self._view, self._ring.plan))

    def _is_out_of_use(self) -> bool:
        """Whether the ring's sites live, but are cut apart, or one of them is drained."""
        if (plan := self._ring.plan) is None:
            return False
        snapshot = self._view.snapshot()
        is_drained = any(site.drained and site.name in plan.sites for site in snapshot.sites)
        return is_drained or not are_connected(snapshot, plan.hops)

    async def for_capacity(self, error: MeshError | TopologyError, pause_s: float = 0.0) -> None:
        """Wait until the mesh may have room for the ring again (`Shortage.wait`).

        At the deadline the job's requests fail, and so does the job unless it is desired.
        """
        try:
            await self.shortage.wait(error, pause_s)
        except MeshError, TopologyError:
            if not self._job.is_desired:
                raise
            self._job.overdue = PlanError(f"job {self._job.id} waits for {missing(error, {})}: try again later")
            self._changed()
            await self.shortage.wait(error, pause_s)

    # ---------------------------------------------------------------- while the job is unloaded

    def note_unloaded(self) -> None:
        """Take the ring off its devices, and show it as asleep."""
        ring = self._ring
        self.shortage.over()
        ring.set_waking(RELOAD, ())
        ring.transition(JobState.RECOVERING if ring.plan is not None else ring.state)
        ring.unplace(ring.sites)

    async def while_unloaded(self) -> bool:
        """Wait until a request or a submission loads the job again. Returns False at once unless it is unloaded."""
        job = self._job
        if not (job.is_unloaded or self._ring.waiting == RELOAD):
            return False
        self.note_unloaded()
        self._changed()
        while job.is_unloaded and not self._context.control.requests.users:
            await job.changed()
        job.reload()
        self._ring.set_waiting("")
        self._changed()
        return True

    # ---------------------------------------------------------------- waking sites

    async def wake_for_plan(self) -> bool:
        """Wait for sleeping sites with which the ring has a plan. Returns whether to plan again."""
        admit = self._admit if self._job.plan is None else lambda plan: None
        is_woken = await self.waking.for_plan(self._plan_with_woken, admit)
        if self._ring.is_asleep:
            self.shortage.over()
        return is_woken

    async def _plan_with_woken(self, woken: frozenset[str]) -> Plan:
        """Plan as if the sleeping sites `woken` were awake."""
        plan = await self._planning.with_woken(self._model(), woken)
        self.expect(plan)
        return plan

    def expect(self, plan: Plan) -> None:
        """Use a plan that is not deployed yet to check and tokenise requests, until the ring has a real one."""
        if not self._serving.can_check:
            self._serving.expected_plan = plan
            self._job.notify()
            self._context.control.requests.wake()

    async def may_hold(self, context: int) -> bool:
        """Whether a request of `context` tokens is worth keeping.

        It is not if the job waits for sleeping sites, and would lack the room even with all of them awake.
        """
        plan_with = partial(self._planning.with_woken, self._model(), context=context, replicas=1)
        return self._job.wakes is None or await shortfall(self._view.sleepers.known(), plan_with) is None

    async def wake_for_weights(self, plan: Plan) -> bool:
        """Wait for a sleeping site with the weights that `plan` may lack. Returns whether to plan again."""
        former, sources = self._ring.plan, self._context.sources
        if sources is None or not self._view.sleepers.known() or (former and former.stages == plan.stages):
            return False
        if self._ring.is_scaled or self._ring.is_covered:
            return False
        self.expect(plan)
        layers_at_awake_sites = frozenset().union(*Disks(self._view.snapshot(), plan.model).layers.values())
        return len(layers_at_awake_sites) < plan.model.layers and await self.waking.for_weights(sources)

    async def wake_for_move(self) -> None:
        """Wake sleeping sites to move to, when the job has requests and the ring must leave its present sites."""
        if not self._ring.is_covered:
            with suppress(MeshError):  # if the ring is lost later, its recovery reports the error to the requests
                plan_with = partial(self._planning.with_woken, self._model())
                await self.waking.beside(plan_with, self._context.control.requests.users)

    async def wake_for_race(self, sleepers: Sequence[Sleeper]) -> None:
        """Wake these sites, if requests wait for any ring and their users may wake them. Raises MeshError."""
        users = [] if self._job.is_ready else list(self._context.control.requests.users)
        if users and refusal(sleepers, users) is None:
            await self._view.sleepers.wake(sleepers, users)
