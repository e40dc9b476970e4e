"""Plans a ring as if sleeping sites were awake, and has them woken if that helps."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from mesh.daemon.jobs.sleepers import Sleeper, refusal
from mesh.daemon.owner.context import Admit
from mesh.daemon.owner.planning.waking import Waking, shortfall
from mesh.daemon.owner.proposals.ring_context import RingContext
from mesh.errors import MeshError
from topology import Plan, TopologyError
from topology.weights.disks import Disks


class WokenPlans:
    """The plans of one ring on sleeping sites. `admit` checks the job's first plan before a site is woken for it."""

    def __init__(self, context: RingContext, admit: Admit) -> None:
        self._context = context
        self._ring = context.ring
        self._job = context.shared.job
        self._view = context.view
        self._control = control = context.shared.control
        self._admit = admit
        self.waking = Waking(
            self._job, self._ring, self._view, context.losses, lambda: control.requests, on_change=control.on_change
        )

    async def wake_for_plan(self) -> bool:
        """Wait for sleeping sites with which the ring has a plan. Returns whether to plan again."""
        admit = self._admit if self._job.plan is None else lambda plan: None
        is_woken = await self.waking.for_plan(self._plan_with, admit)
        if self._ring.is_asleep:
            self._context.shortage.over()
        return is_woken

    async def shortfall(self) -> TopologyError | None:
        """Why there is no plan even with all sites awake; None if there is one, or if no site sleeps."""
        return await shortfall(self._view.sleepers.known(), self._plan_with)

    async def _plan_with(self, woken: frozenset[str]) -> Plan:
        plan = await self._context.planning.with_woken(self._context.model(), woken)
        self.expect(plan)
        return plan

    def expect(self, plan: Plan) -> None:
        """Use a plan that is not deployed yet to check and tokenise requests, until the ring has a real one."""
        if not self._context.serving.can_check:
            self._context.serving.expected_plan = plan
            self._job.notify()
            self._control.requests.wake()

    async def may_hold(self, context: int) -> bool:
        """Whether a request of `context` tokens is worth keeping.

        It is not if the job waits for sleeping sites, and would lack the room even with all of them awake.
        """
        plan_with = partial(self._context.planning.with_woken, self._context.model(), context=context, replicas=1)
        return self._job.wakes is None or await shortfall(self._view.sleepers.known(), plan_with) is None

    async def wake_for_weights(self, plan: Plan) -> bool:
        """Wait for a sleeping site with the weights that `plan` may lack. Returns whether to plan again."""
        former, sources = self._ring.plan, self._context.shared.sources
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
                plan_with = partial(self._context.planning.with_woken, self._context.model())
                await self.waking.beside(plan_with, self._control.requests.users)

    async def wake(self, sleepers: Sequence[Sleeper]) -> None:
        """Wake these sites, if requests wait for any ring and their users may wake them. Raises MeshError."""
        users = [] if self._job.is_ready else list(self._control.requests.users)
        if users and refusal(sleepers, users) is None:
            await self._view.sleepers.wake(sleepers, users)
