"""The owner's side: appoints the successors of its jobs, and sends them the records."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final

import trio

from mesh.daemon.jobs.appointments import Appointments
from mesh.daemon.jobs.peers import ClusterView, unheard
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.succession.order import successors
from mesh.daemon.owner.succession.record import pack_job
from mesh.daemon.owner.timing import TICK_S
from mesh.daemon.owner.workload import Workload
from mesh.errors import JobNotFound, MeshError, NotAllowed
from mesh.wire.v1 import peer_pb2
from topology import Constraints
from topology.placement import is_confined, to_leave

logger = logging.getLogger(__name__)

#: Changes are batched for this long, except a new epoch: it releases workers that the former record counts on.
BATCH_S: Final = TICK_S / 5
#: The interval of empty heartbeat records, because a connection to a dead machine looks open for a long time.
HEARTBEAT_S: Final = TICK_S
#: How often the successors are chosen again.
APPOINT_S: Final = TICK_S

Send = Callable[[peer_pb2.JobRecord], Awaitable[None]]


class JobReplicator:
    """Appoints successors for the jobs in `registry`, and streams the jobs' records to them.

    `on_change` is called when there is something to publish.
    """

    def __init__(
        self, registry: Registry, view: ClusterView, appointments: Appointments, on_change: Callable[[], None]
    ) -> None:
        self._registry = registry
        self._view = view
        self._appointments = appointments
        self._on_change = on_change
        self._seen: frozenset[tuple[object, ...]] = frozenset()
        #: The jobs that have their successors, by id, each with the constraints that it had then. A job that comes
        #: back to this site is another object.
        self._appointed: dict[str, tuple[OwnedJob, Constraints]] = {}
        #: The jobs that this site has owned while their constraints allowed it.
        self._allowed: set[str] = set()

    async def run(self) -> None:
        """Appoint successors periodically, which also replaces lost ones. Runs until cancelled."""
        while True:
            self.appoint()
            self._leave_excluded()
            await trio.sleep(APPOINT_S)

    def _leave_excluded(self) -> None:
        """Hand over the jobs whose constraints have come to exclude this site, because an owner sees every prompt.

        A job stays where a user has submitted it although the site was excluded then.
        """
        self._allowed = {job for job in self._allowed if job in self._registry}
        for coordinator in self._registry:
            job = coordinator.job
            if job.ended or self._registry.closing:
                continue
            if not is_confined(job.wanted):
                self._allowed.add(job.id)  # an update may confine it
                continue
            leaving = to_leave([job.owner, *job.successors.sites], self._view.recent(), job.wanted, self._view.trusts)
            if (why := leaving.pop(job.owner, None)) is None:
                self._allowed.add(job.id)
            elif leaving:  # those successors are about to be replaced
                continue
            elif (job.ownership.appointments or job.id in self._allowed) and job.successors.in_sync(job.counter):
                logger.warning("job %s goes to %s, because this site is %s", job.id, job.successors.sites[0], why)
                self._registry.pass_on(coordinator)

    def appoint_for_new_jobs(self) -> None:
        """Appoint at once if a job has just got its first sites, so that its successors prepare while it loads."""
        if any(self._lacks_successors(c.job) and c.job.sites and not c.job.ended for c in self._registry):
            self.appoint()

    def _lacks_successors(self, job: OwnedJob) -> bool:
        return self._appointed.get(job.id) != (job, job.asked)

    def appoint(self) -> None:
        """Choose and appoint the successors of every job from the sites that are alive now."""
        jobs = {c.job.id: c.job for c in self._registry if c.job.sites and not c.job.ended}
        if not jobs:
            self._appointed = {}
            return
        snapshot = self._view.recent()
        changed, sleeping = False, self._view.sleepers.when_idle()
        sites = frozenset((s.name, s.region, s.trusted, s.drained, s.name in sleeping) for s in snapshot.sites)
        if sites != self._seen:
            self._seen, self._appointed = sites, {}
        for job in filter(self._lacks_successors, jobs.values()):
            wanted = successors(
                job.id, job.owner, job.wanted, snapshot, sleeping=sleeping, present=job.successors.sites
            )
            if wanted != job.successors.sites:
                job.successors.sites = wanted
                job.notify()
                changed = True
        self._appointed = {job.id: (job, job.asked) for job in jobs.values()}
        if changed:
            self._on_change()

    def owns(self, job: str) -> bool:
        """Whether this site acts for a job, so that hosts are to refuse any other owner."""
        own = self._registry.get(job).job if job in self._registry else None
        return own is not None and not (own.ended or own.ownership.dormant)

    async def stream_record(self, request: peer_pb2.FollowRequest, site: str, send: Send) -> None:
        """Stream a job's state to the successor `site`: first in full, then each change, until the job has ended.

        Raises JobNotFound, and NotAllowed if `site` is not, or is no longer, one of the job's successors.
        """
        coordinator = self._registry.get(request.job)
        job = coordinator.job
        if job.ownership.dormant:  # a successor that still has the record has the workers, too
            raise JobNotFound(f"{job.owner} has started again, and does not serve job {job.id} yet")
        changes = _AutoResetEvent()
        weights, is_hashing = b"", request.wants_weights and site in job.successors.sites
        has_no_offer = False

        async def offer() -> None:
            nonlocal weights, is_hashing, has_no_offer
            try:
                weights = await self._view.offer(job.model, job.content, unheard, job.id)
            except MeshError as error:
                logger.warning("job %s could not be taken over at %s: %s", job.id, site, error)
                has_no_offer = True
            is_hashing = False
            changes.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(_forward_changes, job, changes)
            if is_hashing:
                nursery.start_soon(offer)  # it may take an hour, and the record is the owner's sign of life
            with _tracking_sync(job, site) as mark_synced:
                fingerprint: tuple[object, ...] = ()
                packed = sent = b""
                while site in job.successors.sites and not job.ended and job.id in self._registry:
                    counter = job.counter
                    is_ready = not (request.preparing or is_hashing or has_no_offer)
                    if fingerprint != (fingerprint := (*_fingerprint(coordinator), weights)):
                        packed = self._packed(coordinator, weights)
                    news, sent = b"" if packed == sent else packed, packed
                    await send(peer_pb2.JobRecord(job=news, in_flight=coordinator.requests.in_flight()))
                    if packed and is_ready:
                        mark_synced(counter)
                    elif packed and not has_no_offer:
                        job.successors.note_preparing(site, trio.current_time())
                    with trio.move_on_after(BATCH_S):
                        while job.counter == counter:
                            await job.changed()
                    with trio.move_on_after(HEARTBEAT_S):
                        await changes.wait()
            nursery.cancel_scope.cancel()
        if site not in job.successors.sites:
            raise NotAllowed(f"{site} is not a successor for job {job.id}")
        await send(peer_pb2.JobRecord(ended=not coordinator.handed_over, handed_over=coordinator.handed_over))

    def _packed(self, coordinator: Workload, weights: bytes) -> bytes:
        """Pack the job for a successor. Empty until the job has workers, because there is nothing to take over
        before.
        """
        job, info = coordinator.job, coordinator.info
        if not job.sites:
            return b""
        return pack_job(job, info, self._appointments.make(job.id, job.successors.sites), weights)


def _fingerprint(coordinator: Workload) -> tuple[object, ...]:
    """A cheap key that changes whenever the job must be serialised again for its successors.

    Serialising is costly: it takes a signature and includes the whole plan.
    """
    job, rights = coordinator.job, coordinator.job.rights
    submissions = frozenset(rights.submissions.items()), frozenset(rights.foreground.items())
    names, dials = tuple(job.names), frozenset(job.dials.items())
    granted = frozenset(rights.granted)
    keys = job.ownership.term, job.idempotency_keys, job.keep_alive_s, job.is_unloaded, job.revisions, job.constraints
    rings = [
        (
            ring.facts._replace(move=None),
            ring.answered_in,
            id(ring.plan),
            id(ring.target),
            ring.standbys.ready if ring.standbys.mirrors else None,
        )
        for ring in job.rings
    ]
    plan = rings, job.crashes.fallbacks
    return (job.counter, plan, job.successors.sites, names, dials, granted, submissions, keys)


@contextmanager
def _tracking_sync(job: OwnedJob, site: str) -> Iterator[Callable[[int], None]]:
    """Yield a callback that marks the successor as in sync for an epoch, and clear that mark when the block ends.

    A successor that restarts has lost the record.
    """
    has_synced = False

    def mark_synced(counter: int) -> None:
        nonlocal has_synced
        has_synced = True
        if job.successors.note_synced(site, counter):
            job.notify()

    try:
        yield mark_synced
    finally:
        if has_synced:  # otherwise the site's next call may have done so already
            job.successors.note_unsynced(site)
            job.notify()


class _AutoResetEvent:
    """An event for a single waiting task, which resets when the task wakes. Several sets cause one wake-up."""

    def __init__(self) -> None:
        self._event = trio.Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self) -> None:
        await self._event.wait()
        self._event = trio.Event()


async def _forward_changes(job: OwnedJob, changes: _AutoResetEvent) -> None:
    while True:
        await job.changed()
        changes.set()
