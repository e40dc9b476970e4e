"""Takes the revisions of this peer's jobs through their updates.

No site directs an update. Each owner looks at the revisions that gossip has, and acts on its own jobs only. So an
update goes on at a successor, after a restart and after a partition as it would have before:

- A job on trial answers a trial request, and then publishes its revision as current. It fails if it cannot, or if a
  revision of a higher rank comes first.
- A current job gives up one ring, or all its memory, while a later revision needs that. It takes the memory back if
  that revision fails.
- A job whose name a higher current revision holds is replaced. It ends after its answers, unless others hold it.
- A job that cannot follow an update in place returns to its former constraints, in a further revision.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.revisions import Carrier, Revision, Services, Standing, Weights
from mesh.daemon.owner.coordinator import Coordinator
from mesh.daemon.owner.idle import is_surely_idle
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.planning.capacity import free_units
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.rings.runner import RingRunner
from mesh.daemon.owner.timing import AGAIN_S, FRESH_S, GLANCE_S, GOSSIP_S, OUTAGE_S, STEADY_S, TICK_S
from mesh.daemon.owner.updates import changes
from mesh.daemon.owner.updates.revising import revise
from mesh.errors import JobFailed, MeshError, PeerBusy
from mesh.protocol.samples import TRIAL_TOKENS
from topology import TopologyError
from topology.survival.rules import rings_wanted

logger = logging.getLogger(__name__)

#: A revision fails after so many failed trial requests, or losses before it has passed one. One may be a site's.
ATTEMPTS: Final = 3
#: The longest that the answers of a replaced revision may take.
FINISHING_S: Final = 3 * OUTAGE_S

_Work = Callable[[Coordinator], Awaitable[None]]


class Rollout:
    """Advances the revisions of the jobs in `registry`.

    `services()` returns those of the whole mesh, and `withdrawn()` the ids of the jobs that have ended for good at
    other sites. `wall()` is the Unix time.
    """

    def __init__(
        self,
        registry: Registry,
        view: ClusterView,
        *,
        services: Callable[[], Services],
        withdrawn: Callable[[], Container[str]],
        wall: Callable[[], float],
    ) -> None:
        self._registry = registry
        self._view = view
        self._services = services
        self._withdrawn = withdrawn
        self._wall = wall
        #: The jobs for which a task runs, and since when each job of an update has made no progress.
        self._busy: set[Coordinator] = set()
        self._stalled_at: dict[OwnedJob, float] = {}

    async def run(self) -> None:
        """Look at the revisions again and again, and more often during an update. Runs until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(GLANCE_S if self._busy or self._stalled_at else TICK_S / 2)
                own = [each for each in self._registry if isinstance(each, Coordinator) and each.job.revisions]
                own = [each for each in own if _is_live(each) and not self._registry.closing]
                self._stalled_at = {each.job: at for each in own if (at := self._stalled_at.get(each.job)) is not None}
                for coordinator in own:
                    if (work := self._advance(coordinator)) is not None and coordinator not in self._busy:
                        self._busy.add(coordinator)
                        nursery.start_soon(self._work, coordinator, work)

    async def _work(self, coordinator: Coordinator, work: _Work) -> None:
        try:
            await work(coordinator)
        finally:
            self._busy.remove(coordinator)

    def _advance(self, coordinator: Coordinator) -> _Work | None:
        """Take the next step for each revision of a job. Returns what the job has to do that takes time."""
        job, services = coordinator.job, self._services()
        work: _Work | None = None
        for revision in job.revisions:
            carriers = services.of(revision.name)
            if (own := next((each for each in carriers if each.job == job.id), None)) is None:
                continue
            above = [each for each in carriers if each.rank > own.rank]
            revision = self._with_weights(coordinator, revision)  # noqa: PLW2901
            if revision.is_on_trial:
                work = self._try if self._may_go_on(coordinator, revision, carriers, above) else None
            elif winner := next((each for each in above if each.revision.standing is Standing.CURRENT), None):
                self._replace(coordinator, revision, winner)
            elif later := next((each for each in above if each.revision.base_must_yield(revision)), None):
                work = self._make_room(coordinator, revision, later)
            elif revision.has_made_room:
                self._take_room_back(coordinator, revision)
            elif revision.pending:
                self._follow(coordinator, revision)
        return self._retire if job.is_replaced else work

    def _with_weights(self, coordinator: Coordinator, revision: Revision) -> Revision:
        """Note which files a revision has, as soon as its job has opened them."""
        job, info, specification = coordinator.job, coordinator.info, revision.specification
        if info is None or specification.weights.contents:
            return revision
        weights = Weights(job.owner, info.contents, job.fingerprint)
        return _set(coordinator, replace(revision, specification=replace(specification, weights=weights)))

    def _has_stalled(self, job: OwnedJob, *, is_stalled: bool, for_s: float) -> bool:
        if not is_stalled:
            self._stalled_at.pop(job, None)
        return is_stalled and trio.current_time() > self._stalled_at.setdefault(job, trio.current_time()) + for_s

    # ---------------------------------------------------------------- a new job

    async def wait_for_room(self, job: OwnedJob, runner: RingRunner) -> None:
        """Wait until a new job of a service fits, or earlier revisions have nothing more to free. Raises MeshError."""
        (revision,), info, seen = job.revisions, await runner.open_model(), None
        runner.ring.set_waiting(f"the memory that {revision.name} has now, once its answers are complete")
        freed_at = math.inf
        with trio.move_on_after(FINISHING_S):
            while (now := trio.current_time()) < freed_at + AGAIN_S:
                others = [each for each in self._services().of(revision.name) if each.job != job.id]
                if all(each.revision.has_made_room or not revision.base_must_yield(each.revision) for each in others):
                    freed_at = min(freed_at, now)
                is_early = revision.needs_ring and now < freed_at + GOSSIP_S  # only a worse plan would fit yet
                if not is_early and seen != (seen := free_units(self._view.recent())):
                    with suppress(TopologyError, PeerBusy):
                        if {each.job for each in others}.isdisjoint((await runner.planning.plan(info)).displaces):
                            break
                await trio.sleep(GLANCE_S)
        runner.ring.set_waiting("")

    def _may_go_on(
        self, coordinator: Coordinator, revision: Revision, carriers: list[Carrier], above: list[Carrier]
    ) -> bool:
        """End a job on trial if it has no future, and return whether it has one."""
        job, base = coordinator.job, revision.base
        limit_s = OUTAGE_S if job.ownership.dormant else STEADY_S
        is_stopped = self._registry.get(base).job.withdrawn if base in self._registry else base in self._withdrawn()
        if above:
            winner = above[0].revision
            _fail(coordinator, f"revision {winner.number}, submitted at {winner.site or 'another site'}, is later")
        elif is_stopped and len(carriers) == 1 and revision.standing is Standing.TRIAL:
            _set(coordinator, replace(revision, standing=Standing.AWAITED))  # or the name would lead nowhere
        elif job.recovery_log.losses >= ATTEMPTS:
            _fail(coordinator, f"it has broken down {ATTEMPTS} times: {job.recovery_log.last_loss}")
        elif self._has_stalled(job, is_stalled=bool(job.lacking), for_s=limit_s):
            _fail(coordinator, f"it waits for {job.lacking}")
        return _is_live(coordinator)

    async def _try(self, coordinator: Coordinator) -> None:
        """Run trial requests on a job once its rings serve, and then make its revision current or fail it."""
        job, why = coordinator.job, ""
        for _ in range(ATTEMPTS):
            await _while(coordinator, lambda: not (job.is_ready and _are_loaded(job)))
            if not _is_live(coordinator) or not (why := await _trial_failure(coordinator)):
                break
            await trio.sleep(TICK_S)
        if why:
            _fail(coordinator, f"its trial request has failed: {why}")
        # The base is about to end, so this job has to outlast its owner.
        if job.revisions[0].standing is Standing.TRIAL:
            began_at, successors = trio.current_time(), job.successors

            def are_behind() -> bool:
                now = trio.current_time()
                is_early = now < began_at + FRESH_S and bool(successors.sites)
                return not successors.in_sync(job.counter) and (is_early or successors.any_preparing(now - FRESH_S))

            with trio.move_on_after(OUTAGE_S):
                await _while(coordinator, are_behind)
        if _is_live(coordinator):
            revision = _set(coordinator, replace(job.revisions[0], standing=Standing.CURRENT, needs_ring=False))
            logger.info("job %s serves revision %d of %s", job.id, revision.number, revision.name)
            _restore_copies(job, revision)

    # ---------------------------------------------------------------- its base

    def _make_room(self, coordinator: Coordinator, revision: Revision, later: Carrier) -> _Work | None:
        job = coordinator.job
        if later.revision.standing is Standing.AWAITED:
            if job.serves_only(revision) and not job.is_unloaded:
                return partial(self._suspend, name=revision.name)
        elif not revision.has_made_room and (rings := len(job.listed_rings)) > 1:
            job.constrain(replicas=rings - 1, max_replicas=None, survive=None, max_pause_s=None)
        if not revision.has_made_room:
            _set(coordinator, replace(revision, has_made_room=True))
        return None

    async def _suspend(self, coordinator: Coordinator, name: str) -> None:
        """Unload a job after its answers, unless the revision that waits for its memory has gone by then."""

        def is_needed() -> bool:
            holder = self._services().holder(name)
            return holder is not None and holder.revision.standing is Standing.AWAITED and _is_live(coordinator)

        await trio.sleep(GOSSIP_S)  # other sites may still send it requests
        while is_needed():
            if not coordinator.job.is_ready or await is_surely_idle(coordinator):
                if is_needed() and (revision := coordinator.job.revision_of(name)) is not None:
                    _set(coordinator, replace(revision, has_made_room=True))
                    coordinator.suspend()
                return
            await trio.sleep(GLANCE_S)

    def _take_room_back(self, coordinator: Coordinator, revision: Revision) -> None:
        _restore_copies(coordinator.job, revision)
        coordinator.job.reload()
        _set(coordinator, replace(revision, has_made_room=False))

    def _replace(self, coordinator: Coordinator, revision: Revision, winner: Carrier) -> None:
        """Take a name from a job, and with it the submissions under that name.

        They stay if the winner is a namesake: it is not what they have asked for. A configuration submits again.
        """
        job = coordinator.job
        logger.info("job %s gives the name %s to job %s", job.id, revision.name, winner.job)
        is_namesake = winner.revision.service != revision.service and bool(revision.created_s)
        job.drop_name(replace(revision, submissions={}) if is_namesake else revision)
        coordinator.on_change()

    async def _retire(self, coordinator: Coordinator) -> None:
        """End a replaced job once its answers are complete. Requests that it has not begun go on at the new job."""
        job = coordinator.job
        if job.is_ready:
            await trio.sleep(GOSSIP_S)  # other sites may still send it requests
        with trio.move_on_after(FINISHING_S):
            while _is_live(coordinator) and not (job.lead.is_stuck or job.ownership.dormant):
                coordinator.requests.hold_back()
                if not coordinator.requests.is_busy and await coordinator.requests.confirm_idle():
                    break
                await trio.sleep(GLANCE_S)
        if _is_live(coordinator) and not self._registry.closing:
            self._registry.withdraw(job.id)

    # ---------------------------------------------------------------- in place

    def _follow(self, coordinator: Coordinator, revision: Revision) -> None:
        """Note what a job still lacks of an update in place, and undo the update if nothing is done about that."""
        job, pending = coordinator.job, _lacks(coordinator.job)
        is_stalled = bool(pending) and not _is_working(job)
        if self._has_stalled(job, is_stalled=is_stalled, for_s=STEADY_S) and revision.previous is not None:
            why = next(filter(None, (ring.waiting for ring in job.rings)), pending)
            failure = f"revision {revision.number} of {revision.name} was undone: it has waited in vain for {why}"
            logger.warning("job %s: %s", job.id, failure)
            now = revision.specification
            former = replace(now, constraints=changes.with_privacy(revision.previous.constraints, now.constraints))
            undone = revision.followed_by(former, number=0, site=job.owner, now_s=self._wall())
            undone = replace(undone, previous=None, submissions=revision.submissions, failure=failure)
            revise(coordinator, undone, job.rights.granted, is_open=self._registry.is_open())
            coordinator.on_change()
            del self._stalled_at[job]
        elif pending != revision.pending:
            _set(coordinator, replace(revision, pending=pending))


def _is_live(coordinator: Coordinator) -> bool:
    return not (coordinator.job.ended or coordinator.cancelled)


def _set(coordinator: Coordinator, revision: Revision) -> Revision:
    coordinator.job.set_revision(revision)
    coordinator.on_change()
    return revision


def _fail(coordinator: Coordinator, why: str) -> None:
    if _is_live(coordinator):
        revision = coordinator.job.revisions[0]
        coordinator.abort(JobFailed(f"revision {revision.number} of {revision.name} was given up, because {why}"))


async def _while(coordinator: Coordinator, condition: Callable[[], bool]) -> None:
    """Wait while a condition holds and the job is live. The caller, or `Rollout._may_go_on`, sets the timeout."""
    while _is_live(coordinator) and condition():
        with trio.move_on_after(TICK_S):
            await coordinator.job.changed()


async def _trial_failure(coordinator: Coordinator) -> str:
    """Run a short request on each ring that serves. Returns why one has not answered; empty if all have."""
    job = coordinator.job
    for runner in [each for each in coordinator.rings if each.ring.is_ready]:
        epoch = runner.ring.epoch
        try:
            run = await runner.serving.sample(job.rights.submitter, is_trial=True)
        except MeshError as error:
            return str(error)
        if len(run.tokens) < TRIAL_TOKENS if run.is_generation else runner.ring.epoch != epoch:
            return job.recovery_log.last_loss or "its ring has stopped"
    return ""


def _restore_copies(job: OwnedJob, revision: Revision) -> None:
    """Have a job that did with fewer rings during an update get all that its revision asks for."""
    wanted = revision.specification.constraints
    keys = set(changes.changed_keys(job.constraints, wanted)).intersection(changes.REDUCED)
    if keys:
        job.constrain(**{key: wanted.get(key) for key in keys})


def _are_loaded(job: OwnedJob) -> bool:
    return all(ring.is_ready or ring.is_stuck for ring in job.listed_rings)


def _lacks(job: OwnedJob) -> str:
    """What a job has yet to get for its constraints; empty if it has all. A goal's copies may take hours, and wait."""
    if job.is_asleep:
        return ""
    asked, rings = job.asked, [ring for ring in job.listed_rings if ring.is_ready]
    wanted = rings_wanted(asked, None)
    if len(rings) < wanted:
        return f"{wanted} ring{'s' * (wanted > 1)}, of which {len(rings)} serve{'s' * (len(rings) == 1)}"
    if asked.replicas == wanted < len(job.listed_rings) and not asked.survive:
        return "its further rings to end"
    if asked.context and any(ring.plan and ring.plan.context < asked.context for ring in rings):
        return f"a context of {asked.context} tokens"
    return f"{asked.standbys} standbys" if sum(len(ring.standbys.ready) for ring in rings) < asked.standbys else ""


def _is_working(job: OwnedJob) -> bool:
    """Whether a ring of the job plans, loads or moves, or a standby loads."""
    return any(
        ring.move is not None
        or bool(ring.transfers)
        or not (ring.is_ready or ring.is_stuck)
        or bool(ring.plan and len(ring.standbys.without_failed(ring.plan).standbys) > len(ring.standbys.ready))
        for ring in job.rings
    )
