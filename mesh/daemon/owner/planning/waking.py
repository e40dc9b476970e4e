"""Wakes sleeping sites for a job while users wait for it, and lets the job sleep with its sites while none does.

`mesh.daemon.jobs.sleepers` decides which sites.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from typing import Final, Protocol

import trio

from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.rights import User
from mesh.daemon.jobs.sleepers import Fits, Sleeper, awaited, cheapest, passed_over
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.planning.capacity import free_units
from mesh.daemon.owner.planning.losses import RingLosses
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.timing import TICK_S
from mesh.errors import MeshError, PlanError
from topology import Plan, TopologyError

logger = logging.getLogger(__name__)

#: Within this time the requests that were refused have ended.
REFUSED_S: Final = TICK_S / 10

#: Plans as if the sites of these names were awake. Raises TopologyError and MeshError.
PlanWith = Callable[[frozenset[str]], Awaitable[Plan]]


class Requests(Protocol):
    """The methods of `mesh.daemon.owner.requests.job_traffic.JobTraffic` that `Waking` needs."""

    @property
    def users(self) -> Collection[User]: ...
    def refuse(self, users: Collection[User], error: MeshError) -> None: ...


class ModelSources(Protocol):
    """The methods of `mesh.daemon.services.model_directory.ModelDirectory` that a job needs."""

    async def only_asleep(self, model: str) -> Collection[str]: ...
    async def wait_listed(self, model: str, holders: Collection[str]) -> None: ...
    async def find_root(self, model: str) -> None: ...
    async def is_replaced(self, content: str, sites: Collection[str]) -> bool: ...


def fitting(plan_with: PlanWith) -> Fits:
    """Turn a way to plan into the question whether there is a plan."""

    async def fits(names: frozenset[str]) -> bool:
        try:
            await plan_with(names)
        except MeshError, TopologyError:
            return False
        return True

    return fits


async def shortfall(sleepers: Sequence[Sleeper], plan_with: PlanWith) -> TopologyError | None:
    """Why there is no plan even with all these sites awake; None if there is one, or if no site sleeps."""
    try:
        if sleepers:
            await plan_with(frozenset(sleeper.name for sleeper in sleepers))
    except TopologyError as error:
        return error
    return None


class Waking:
    """The sleep and wake of one ring. `on_change` publishes what it waits for."""

    def __init__(
        self,
        job: OwnedJob,
        ring: RingState,
        view: ClusterView,
        losses: RingLosses,
        requests: Callable[[], Requests],
        *,
        on_change: Callable[[], None],
    ) -> None:
        self._ring, self._job, self._view, self._losses = ring, job, view, losses
        self._requests, self._on_change = requests, on_change
        #: The user who waits for the job's first ring without a request; None once that has served. If a request has
        #: started the job, its user is only told of refusals here, and waits by that request, which may end.
        self.submitter: User | None = None
        #: Raises QuotaExceeded for a user whose requests would all be refused.
        self.check_tokens: Callable[[User], None] = lambda user: None
        #: Why each site has failed this job since it last served or gave up.
        self._failed: dict[str, str] = {}
        #: Whether the job has slept since it last served. None of its requests has begun then.
        self._has_slept = False

    def _sleepers(self) -> list[Sleeper]:
        known = self._view.sleepers.known()
        return [replace(each, obstacle=each.obstacle or self._failed.get(each.name, "")) for each in known]

    def served(self) -> None:
        """Record that the job's ring serves."""
        self.submitter = None
        self._has_slept = False
        self._failed.clear()

    def explained(self, error: TopologyError | MeshError) -> None:
        """Add to the message of an error which sites were passed over, and why. The job may try them again."""
        if lines := passed_over(self._sleepers()):
            error.args = ("; ".join((str(error), *lines)),)
        self._failed.clear()

    async def for_plan(self, plan_with: PlanWith, admit: Callable[[Plan], None] = lambda plan: None) -> bool:
        """Wait for sleeping sites with which the job has a plan. Returns False at once if there are none.

        True means that planning is worth another try. `admit` checks the plan before a site is woken for it. Raises
        MeshError if the job's submitter may not wake the sites.
        """

        async def sites(names: frozenset[str]) -> Collection[str]:
            plan = await plan_with(names)
            admit(plan)
            return plan.sites

        return await self._for(fitting(plan_with), sites)

    async def for_weights(self, sources: ModelSources) -> bool:
        """As `for_plan`, for a sleeping site with the job's model if no awake site has it."""
        holders = await sources.only_asleep(self._job.model) if self._view.sleepers.known() else ()

        async def fits(names: frozenset[str]) -> bool:
            return not names.isdisjoint(holders)

        async def sites(names: frozenset[str]) -> Collection[str]:
            return names

        return bool(holders) and await self._for(fits, sites)

    async def beside(self, plan_with: PlanWith, users: Collection[User]) -> Sequence[Sleeper]:
        """Wake sites for a ring that serves meanwhile. Returns them once they are up; empty if none would help.

        Raises MeshError if the users may not wake them, or they do not come.
        """
        if chosen := await cheapest(self._view.sleepers.known(), users, fitting(plan_with)) if users else ():
            logger.info("job %s waits for %s", self._job.id, awaited(chosen))
            await self._view.sleepers.wake(chosen, users)
            self._losses.pardon([each.name for each in chosen])
        return chosen

    def _waiting(self) -> set[User]:
        return {*self._requests().users, *filter(None, [self.submitter])}

    async def _for(self, fits: Fits, sites: Callable[[frozenset[str]], Awaitable[Collection[str]]]) -> bool:
        sleepers = self._sleepers()
        users = self._waiting()
        if not sleepers:
            return False
        usable = frozenset(each.name for each in sleepers if not each.obstacle)
        if not users:
            if not usable or not await fits(usable) or await fits(frozenset()):
                return False
            await self._sleep()
            return True
        try:
            chosen = await cheapest(sleepers, users, fits)
        except MeshError as refused:
            if self.submitter is not None:
                raise
            await self._refuse(users, refused)
            return True
        if not chosen:
            if not (self._failed and self._has_slept and self.submitter is None) or await fits(usable):
                return False
            # The next try is minutes away, and most HTTP clients would not show what they wait for.
            await self._refuse(users, PlanError("; ".join(("the job's sites did not wake", *passed_over(sleepers)))))
            return True
        if self.submitter is not None and self._job.rights.foreground:  # it is submitted only to be asked
            self.check_tokens(self.submitter)
        needed = await sites(frozenset(sleeper.name for sleeper in chosen))
        if self._job.is_requested:
            self.submitter = None
        if users <= self._waiting():  # else one has left while the sites were chosen
            await self._wake(chosen, users, needed)
        return True

    async def _refuse(self, users: Collection[User], error: MeshError) -> None:
        logger.warning("job %s refuses its requests: %s", self._job.id, error)
        self._requests().refuse(users, error)
        await trio.sleep(REFUSED_S)

    async def _tell_of_starts(self, chosen: Sequence[Sleeper]) -> None:
        """Keep what the job waits for up to date with its wakers' tries, until cancelled."""
        while True:
            await trio.sleep(TICK_S)
            failures = {each.name: each.start_failure for each in self._view.sleepers.known()}
            what = awaited([replace(each, start_failure=failures.get(each.name, "")) for each in chosen])
            if self._ring.wakes and what != self._ring.waiting:
                self._ring.set_waking(what, self._ring.wakes)
                self._on_change()

    async def _wake(self, chosen: Sequence[Sleeper], users: Collection[User], sites: Collection[str]) -> None:
        names = [each.name for each in chosen]
        logger.info("job %s waits for %s", self._job.id, awaited(chosen))
        self._ring.set_waking(awaited(chosen), tuple(sorted({*names, *sites, *(self._ring.wakes or ())})))
        self._on_change()
        error: MeshError | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._tell_of_starts, chosen)
            try:
                await self._view.sleepers.wake(chosen, users)
            except MeshError as failure:
                error = failure
            nursery.cancel_scope.cancel()
        if error is not None:
            logger.warning("job %s: %s", self._job.id, error)
            await trio.sleep(TICK_S)  # gossip brings the waker's word on which of them it was
            waiting = [each for each in self._view.sleepers.known() if each.name in names]
            if not any(each.obstacle for each in waiting):
                self._failed |= {each.name: str(error).rpartition("passed over: ")[2] for each in waiting}
            self._failed |= {each.name: each.obstacle for each in waiting if each.obstacle}
        self._losses.pardon(names)

    async def _sleep(self) -> None:
        """Hold nothing until a request comes, or until the sites that are awake or can be woken have changed."""

        def mesh() -> object:
            return free_units(self._view.recent()), [(each.name, each.obstacle) for each in self._view.sleepers.known()]

        if not self._ring.is_asleep:
            logger.info("job %s sleeps until its next request", self._job.id)
            self._ring.set_waking("a request", ())
            self._on_change()
        self._has_slept = True
        self._failed.clear()
        before = mesh()
        while not self._requests().users and mesh() == before:
            with trio.move_on_after(TICK_S):
                while not self._requests().users:
                    await self._job.changed()
        self._losses.pardon([site for site in self._losses.sites(trio.current_time()) if self._view.alive(site)])
