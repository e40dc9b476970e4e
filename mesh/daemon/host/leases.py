"""How long a site keeps a job's workers without word from the job's owner, so that an outage costs no reload.

Terms:

- A job's *owner* is the site that manages it. It *subscribes* to the job's events at every site with workers.
- A *parked* worker computes nothing, and keeps its weights and KV caches.
- A site knows each ring of a job as a job of its own, and applies these rules to each.
- An *epoch* is one deployment of a ring. Every recovery begins a new one.

Rules:

1. The subscription is the workers' lease. They run on for 5 s after it ends, because a recovery subscribes again.
2. After that, the workers are parked, unless their job has ended. The workers of a job that waits for capacity are
   parked at once.
3. Parked workers may never be needed, so the site publishes their memory as free, and any other job or task may take it
   (`mesh.daemon.host.spare_memory`). For the same reason none is parked on a device that only one process can open.
4. The job's next epoch adopts the parked workers, under whichever site then proves to own the job.
5. Parked workers end about five minutes after the subscription, which is enough for a router to restart. They stay
   longer while the job fetches weights for a replacement. They end sooner if the site is paused or drained, and 5 s
   after the site was revoked. They retire or end 5 s after the job has gone on without them, with its whole context
   (`mesh.daemon.host.retired`).
6. A ring may give up a load for a stopgap with a shorter context, and will then soon ask for the same load again. So
   the workers that load at a site which a recovering ring leaves are parked, and go on loading.

Example: a site's line fails. After 5 s its workers are parked (rule 2). If the line is back after a minute and the job
still waits, the next epoch adopts them, and loads nothing (rule 4). If the job serves elsewhere by then, they
retire (rule 5).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import trio

from mesh.daemon.host.hand_over import Acquaintance, HandOverFacts, hands_over
from mesh.daemon.host.hosted import HostedJob, OfJob
from mesh.daemon.host.retired import RETIRED_S, RetiredWorkers
from mesh.daemon.host.site_load import SiteLoad
from mesh.daemon.host.supervisor import WorkerSupervisor
from mesh.daemon.host.workers import WorkerPool
from mesh.daemon.jobs.ids import id_is_of, job_of_ring
from mesh.daemon.jobs.published import PublishedJob
from mesh.errors import MeshError
from mesh.protocol.assignment import Assignment
from mesh.protocol.job_states import ENDED, JobState

#: A recovery subscribes again within milliseconds.
LEASE_S: Final = 5.0
#: Long enough for a router to restart.
PARKED_S: Final = 300.0
#: Gossip brings a successor's claim within this time.
HAND_OVER_S: Final = 2.0
#: A successor that has asked for workers publishes its claim within this time.
_TAKEOVER_S: Final = 3.0


class Leases:
    """Parks or ends the workers of jobs without a subscriber."""

    def __init__(self, load: SiteLoad, pool: WorkerPool, supervisor: WorkerSupervisor) -> None:
        self._load = load
        self._pool = pool
        self._supervisor = supervisor
        self._retired = RetiredWorkers(load, pool)
        #: Returns a job's proven owner and its gossip entry, by id. An owner out of reach has no state in its entry.
        self.owner_of: Callable[[str], tuple[str, PublishedJob] | None] = lambda job: None
        #: Whether a site proves a claim to a job, by the job's id and the site. Another site's claim may be better.
        self.has_claim: Callable[[str, str], bool] = lambda job, site: False
        #: Whether gossip counts a site as alive.
        self.alive: Callable[[str], bool] = lambda site: True
        #: Whether a job may still come back, although gossip has forgotten its owner: by the job's id and that site.
        self.is_forgotten: Callable[[str, str], bool] = lambda job, site: False
        self.lease_s = LEASE_S
        self.may_park = True

    async def enforce(self, job: HostedJob, nursery: trio.Nursery) -> None:
        """Apply the rules to one job. Call it each second."""
        now = trio.current_time()
        if job.is_retired:
            if now - (job.orphaned_at or 0.0) > RETIRED_S or self._entry_if_parkable(job) is None:
                await self._supervisor.end_job(job, frozenset())
            return
        self._prove(job)
        if job.claimed_epoch != job.epoch and self.has_claim(job_of_ring(job.id), job.epoch[1]):
            job.claimed_epoch = job.epoch
        is_racing = job.needed_at > -math.inf and bool(job.parked) and self._is_fetching(job)
        if job.orphaned_at is None:
            job.needed_at = now if is_racing else job.needed_at
            if job.parked and (now - job.needed_at > self.lease_s or not self.may_park):
                self.retire(job, job.parked)
                await self.end_parked(job, frozenset(job.parked))
            return
        entry = self._entry_if_parkable(job) if is_racing or now - job.orphaned_at < PARKED_S else None
        if entry is not None and _needs_workers(entry):
            job.needed_at = now
        if now - max(job.orphaned_at, job.needed_at if self.may_park else -math.inf) > self.lease_s:
            self.retire(job, job.reserved_bytes if entry else ())
            await self._supervisor.end_job(job, frozenset())
        elif entry is not None:
            # Gossip may still say "waiting" of a job whose next epoch has begun here, and is about to subscribe.
            waits = (entry.waiting or entry.waking) and (entry.dormant or entry.epoch) >= job.epoch[0]
            if (waits or now - job.orphaned_at > self.lease_s) and job.parked != job.reserved_bytes.keys():
                self._park(job, nursery)

    def retire(self, job: HostedJob, slots: Iterable[str]) -> None:
        """Retire those of a job's workers that may. The caller ends the others."""
        if (entry := self._entry_if_parkable(job)) is not None and not entry.confined:
            for slot in sorted(slots):
                self._retired.retire(job, slot)

    def park_loading(self, job: HostedJob) -> frozenset[str]:
        """Park the workers that still load for a ring that leaves this site (rule 6), and return their slots."""
        entry = self._entry_if_parkable(job)
        if entry is None or entry.confined or not _needs_workers(entry):
            return frozenset()
        loading = frozenset(slot for slot in job.reserved_bytes if self._pool.is_loading(job.name, slot))
        job.parked |= loading
        job.needed_at = trio.current_time()
        return loading

    def reuse_worker(self, job: HostedJob, slot: str, wanted: Assignment) -> None:
        """Give a ring a retired or parked worker of its job for a shard, if one has some of the weights."""
        owner = job.epoch[1]
        if slot in job.shards and job.shards[slot].epoch > job.epoch:  # a successor did not know of the last epoch
            self._pool.forget_epoch(job.name, slot)

        def may_take(other: HostedJob) -> bool:
            is_entitled = self._owner_and_entry(other)[0] == owner or self.has_claim(job_of_ring(job.id), owner)
            return other.epoch[1] == owner or (self._is_genuine(other) and is_entitled)

        self._retired.adopt(job, slot, wanted, may_take)

    async def wait_for_claim(self, job: HostedJob, slot: str, wanted: Assignment) -> bool:
        """Wait up to `HAND_OVER_S` for gossip, if only a successor's claim is missing for `reuse_worker`.

        Returns whether it has waited.
        """
        name, owner = job_of_ring(job.id), job.epoch[1]
        fitting = (other for other, _ in self._retired.fitting(job, slot, wanted))
        if not any(map(self._is_genuine, fitting)) or self.has_claim(name, owner):
            return False
        with trio.move_on_after(HAND_OVER_S):
            while not self.has_claim(name, owner):  # noqa: ASYNC110 - gossip has no event for it
                await trio.sleep(HAND_OVER_S / 20)
        return True

    async def end_parked(self, job: HostedJob, slots: frozenset[str]) -> None:
        """End the workers in these slots of a job, unless an epoch has adopted them meanwhile."""
        await self._supervisor.end_job(job, frozenset(job.reserved_bytes.keys() - (slots & job.parked)))

    def note_yield(self, job: str) -> None:
        """Record that this site has yielded a job to another owner, who may thus have its workers at once."""
        for hosted in self._load.jobs:
            if job_of_ring(hosted.id) == job and hosted.epoch[1] == self._load.site:
                hosted.yielded_epoch = hosted.epoch

    async def hand_over(self, request: OfJob) -> None:
        """Give a job's owner the workers that nobody listens to, before `request` begins an epoch here.

        A successor's call may be quicker than the gossip that proves its claim, or than the end of the former owner's
        subscription. So it waits up to `HAND_OVER_S` for that owner's workers, instead of loading the same beside them.
        """
        if (own := self._load.jobs.find(request)) is not None:
            self._prove(own)  # now, because the caller may yield within a second
        self._hand_over(request)
        with trio.move_on_after(HAND_OVER_S):
            while self._may_yet_inherit(request):
                await trio.sleep(HAND_OVER_S / 20)
                self._hand_over(request)

    def _may_yet_inherit(self, request: OfJob) -> bool:
        """Whether another owner's workers of the ring are here, which the caller may succeed or get back."""
        jobs = self._load.jobs
        others = jobs.of_ring(request.job)
        if not others:
            return False
        if (known := self.owner_of(job_of_ring(request.job))) is None:  # the former owner's claim may be gone first
            return jobs.find(request) is None
        owner, entry = known
        if (addressed := jobs.find(request)) is not None:
            return request.epoch.owner == owner != addressed.epoch[1] and not addressed.listeners
        is_parked = any(job.parked for job in others)  # in an outage, each side may have had owners of its own
        is_rival = self.has_claim(job_of_ring(request.job), request.epoch.owner)  # one of the two is about to yield
        return is_parked or is_rival or not entry.state or request.epoch.owner in (owner, *entry.successors)

    def _hand_over(self, request: OfJob) -> None:
        """Do what `hand_over` can do now, by the rule in `mesh.daemon.host.hand_over`.

        Workers that have seen this epoch's counter already, under another owner or before a restart, keep only their
        weights.
        """
        counter, owner = request.epoch.counter, request.epoch.owner
        for job in filter(self._is_genuine, self._load.jobs.of_ring(request.job)):
            if not hands_over(facts := self._facts(job, request)):
                continue
            idle = job.shards.keys() if facts.is_abandoned or facts.acquaintance is Acquaintance.NONE else job.parked
            if job.reserved_bytes.keys() <= idle and any(job.shards[slot].epoch[0] >= counter for slot in idle):
                job.forget_epoch()
                for slot in idle:
                    self._pool.forget_epoch(job.name, slot)
            if job.epoch[0] < counter:
                self._load.jobs.inherit(job.id, job.epoch[1], owner)
                job.unsubscribe_all(trio.current_time())
                return

    def _facts(self, job: HostedJob, request: OfJob) -> HandOverFacts:
        addressed, caller = self._load.jobs.find(request), request.epoch.owner
        # An epoch that did not get the workers may have left an empty record.
        if addressed is None or not (addressed.reserved_bytes or addressed.listeners):
            acquaintance = Acquaintance.NONE
        else:
            acquaintance = Acquaintance.THESE if addressed is job else Acquaintance.OTHERS
        owner, entry = self.owner_of(job_of_ring(job.id)) or ("", None)
        return HandOverFacts(
            acquaintance,
            is_owner=owner == caller,
            has_claim=self.has_claim(job_of_ring(job.id), caller),
            is_parked=bool(job.parked),
            owner_is_missed=entry is not None and not entry.state,
            holder_listens=bool(job.listeners),
            holder_lives=job.epoch[1] == caller or self.alive(job.epoch[1]),
            has_given_up=self._is_given_up(job),
        )

    def _is_given_up(self, job: HostedJob) -> bool:
        """Whether the workers' owner has yielded the job, or has only asked for them: another host has refused it."""
        if job.yielded_epoch == job.epoch:
            return True
        is_overdue = job.orphaned_at is not None and trio.current_time() - job.orphaned_at >= _TAKEOVER_S
        should_claim = job.claimed_epoch == job.epoch or (is_overdue and job.subscribed_epoch[1] != job.epoch[1])
        return should_claim and not self.has_claim(job_of_ring(job.id), job.epoch[1])

    def _prove(self, job: HostedJob) -> None:
        """Record it if gossip shows that a successor has deployed these workers, and not an impostor."""
        if not self._is_genuine(job):
            job.is_proven = self.has_claim(job_of_ring(job.id), job.first_owner)

    def _is_genuine(self, job: HostedJob) -> bool:
        """Whether the workers are surely those of the job with this id. Any site can deploy under any id."""
        return job.is_proven or job.first_owner == self._load.site or id_is_of(job_of_ring(job.id), job.first_owner)

    def _owner_and_entry(self, job: HostedJob) -> tuple[str, PublishedJob | None]:
        owner, entry = self.owner_of(job_of_ring(job.id)) or ("", None)
        return owner, entry and entry.of_ring(job.id)

    def _is_fetching(self, job: HostedJob) -> bool:
        return (entry := self._entry_if_parkable(job)) is not None and _needs_workers(entry) and entry.fetching

    def _entry_if_parkable(self, job: HostedJob) -> PublishedJob | None:
        """The job's gossip entry if its workers may be parked; else None."""
        slots = job.reserved_bytes.keys()
        if not (self.may_park and slots and slots <= job.shards.keys() and self._is_genuine(job)):
            return None
        if any(self._load.capacity.of(slot).device.exclusive for slot in slots):
            return None  # no other worker could open the device
        _, entry = self._owner_and_entry(job)
        if entry is None and job.parked and self.is_forgotten(job_of_ring(job.id), job.epoch[1]):
            return PublishedJob()
        return None if entry is None or entry.state in ENDED else entry

    def _park(self, job: HostedJob, nursery: trio.Nursery) -> None:
        async def abort(slot: str, epoch: tuple[int, str]) -> None:
            with suppress(MeshError):  # it has ended, or has been adopted
                if job.epoch >= epoch:  # else the worker has forgotten that epoch meanwhile
                    await self._pool.abort(job.name, epoch, slot, keeps_caches=True)

        for slot in job.reserved_bytes.keys() - job.parked:
            nursery.start_soon(abort, slot, job.shards[slot].epoch)
        job.parked = set(job.reserved_bytes)
        self._load.notify()


def _needs_workers(entry: PublishedJob) -> bool:
    """Whether a job has not gone on without its absent workers, with its whole context."""
    return entry.state != JobState.READY or entry.shortened
