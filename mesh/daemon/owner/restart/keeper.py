"""Keeps the store in step with the jobs that this peer owns, and brings the stored jobs back when the peer starts.

    a job gets a plan ──> record ──(cancelled, or idle for too long)──> tombstone
                            └──(failed, or another site's now)──> nothing

A job that failed while one of its sites was down keeps its record: that may have been the beginning of a restart of all
sites. It comes back with the next start, unless its model has been submitted again. A protected job
(`OwnedJob.is_protected`) keeps its record until a user stops it, however it has failed and however long it is idle.

A peer that leaves changes no record of a job that it hands over or stops: its successor may be leaving too.
"""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any, Final

import trio

from mesh.common.backoff import Backoff
from mesh.daemon.jobs.model import Inspector, ModelInfo
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.published import Elsewhere, PublishedJob
from mesh.daemon.owner.coordinator import Coordinator
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.restart.revival import Resolve, Revival
from mesh.daemon.owner.restart.store import MAX_TOMBSTONES, JobStore
from mesh.daemon.owner.restart.stored import StoredJob
from mesh.daemon.owner.state.ownership import Ownership
from mesh.daemon.owner.succession.successor import Adopt
from mesh.daemon.owner.timing import FRESH_S, PARTITION_S, TICK_S
from mesh.errors import MeshError
from mesh.protocol.job_states import JobState

logger = logging.getLogger(__name__)

#: The polling interval without changes: requests extend a keep-alive, and failed writes are retried.
POLL_S: Final = 2 * TICK_S
#: The pause after each pass over the jobs: in a large mesh some job always changes.
PAUSE_S: Final = TICK_S / 10
#: A record is rewritten once requests have extended its keep-alive by this share of the keep-alive time.
KEEP_ALIVE_STEP: Final = 0.1
#: How long the record of a yielded job stays. Gossip shows by then whether the other owner has kept the job.
YIELDED_S: Final = FRESH_S
#: Gossip keeps at least this many trailing characters of a model's name.
_NAME_END: Final = 60


@dataclass
class _Entry:
    """The keeper's state of one job: the desired record (`stored`), and the record last `written`."""

    stored: StoredJob
    written: StoredJob | None = None
    #: The time of the job's last result when its keep-alive was last renewed.
    answered_s: float = 0.0
    is_revived: bool = False
    #: For a revived job: the sites that it waits for.
    sites: Collection[str] = ()
    #: For a revived job: the back-off between attempts, until it has served.
    retries: Backoff | None = None
    #: The job as it last ran here, and when it was found to be yielded.
    job: OwnedJob | None = None
    yielded_at: float = math.inf


class JobKeeper:
    """Persists the served jobs of `site`, and restores them when the peer starts.

    `wall` returns seconds since 1970. `wait_s` is how long a restored job waits for its sites. `claimed()` returns the
    jobs that other sites publish, by id, and `withdrawn()` those that have ended there for good. `on_change` is called
    when there is something to publish.
    """

    def __init__(
        self,
        site: str,
        store: JobStore,
        registry: Registry,
        view: ClusterView,
        *,
        inspect: Inspector,
        adopt: Adopt,
        resolve: Resolve,
        claimed: Elsewhere,
        withdrawn: Callable[[], Collection[str]],
        on_change: Callable[[], None],
        wall: Callable[[], float],
        wait_s: float,
    ) -> None:
        self._site = site
        self._store = store
        self._registry = registry
        self._view = view
        self._inspect = inspect
        self._adopt = adopt
        self._resolve = resolve
        self._claimed = claimed
        self._withdrawn = withdrawn
        self._on_change = on_change
        self._wall = wall
        self._wait_s = wait_s
        self._entries: dict[str, _Entry] = {}
        #: The appointments of the jobs that have ended here, by id, the oldest first.
        self._tombstones: dict[str, tuple[bytes, ...]] = {}
        #: The tombstones whose jobs another site has claimed since this peer started.
        self._contested: set[str] = set()
        #: The tombstones of jobs that no user ended. Such a job may be in use beyond a partition, so only dormant
        #: claims to it are answered.
        self._idled: set[str] = set()
        #: The pending store operations (bury or delete) for jobs that have no entry any more.
        self._removals: dict[str, Callable[[str], Awaitable[None]]] = {}
        self._writing = trio.Lock()
        self._changed = trio.Event()
        self._failure = ""

    def restore(self, is_wanted: Callable[[StoredJob], bool] = lambda stored: True) -> None:
        """Read the stored jobs from disk, and restart those that are still wanted. Call this before the peer serves
        RPCs.
        """
        found = self._store.load()
        self._tombstones = {each.id: each.appointments for each in found.ended if each.owner == self._site}
        for stored in found.served:
            if stored.owner != self._site:
                logger.error("job %s is not served again: its site was called %s", stored.id, stored.owner)
                continue
            has_expired = 0 < stored.expires_at <= self._wall()
            if (has_expired and not stored.job().is_protected) or not is_wanted(stored):
                self._forget(stored.id)  # no tombstone: a successor may serve it, for users who came since
            else:
                logger.info("job %s was served before this start, and comes back", stored.id)
                self.begin(replace(stored, is_unloaded=has_expired), {*stored.successors, *_sites_of(stored)})

    def begin(self, stored: StoredJob, sites: Collection[str]) -> None:
        """Start reviving a stored job, which stays dormant while it waits for `sites`.

        The job's record is either in the store already, or has no plan yet.
        """
        retries, others = Backoff(FRESH_S, PARTITION_S), set(sites) - {self._site}
        entry = self._entries[stored.id] = _Entry(stored, stored, is_revived=True, sites=others, retries=retries)
        self._revive(entry)

    def _revive(self, entry: _Entry, pause_s: float = 0.0, failure: str = "") -> None:
        stored = entry.stored

        async def find(model: str) -> ModelInfo:
            if stored.info is None or not stored.appointments:
                return await self._inspect(model)
            # The job began at another site, and its model's name may mean nothing here.
            try:
                return await self._adopt(model, stored.info, stored.offer)
            except MeshError:
                if stored.offer:
                    raise
                return await self._inspect(stored.path)

        revival = Revival(
            stored,
            self._view,
            self._on_change,
            resolve=self._resolve,
            sites=entry.sites,
            wait_s=0.0 if failure else self._wait_s,
            pause_s=pause_s,
            failure=failure,
        )
        entry.job = self._registry.resume(stored, find, revival)

    def note_change(self) -> None:
        """Wake the task that writes job records to disk, because this peer's jobs have changed."""
        self._changed.set()

    def tombstones(self) -> list[OwnedJob]:
        """The jobs that have ended at this site but that another site has since claimed to own.

        The peer publishes them as withdrawn.
        """
        return [
            OwnedJob(
                job,
                "",
                "",
                {},
                self._site,
                state=JobState.CANCELLED,
                withdrawn=True,
                ownership=Ownership(self._tombstones[job]),
            )
            for job in sorted(self._contested & self._tombstones.keys())
            if not self._is_live(job)
        ]

    def _is_live(self, job: str) -> bool:
        return job in self._registry and not self._registry.get(job).job.ended

    async def run(self, changes: Callable[[], AbstractContextManager[AsyncIterator[Any]]]) -> None:
        """Keep the job records on disk up to date, and react to other sites' claims to own these jobs.

        `changes()` yields the gossip events. Runs until cancelled.
        """
        with changes() as events:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write)
                async for event in events:
                    if event.key in ("", "jobs"):  # a member comes or goes, or publishes its jobs
                        self.note_change()

    async def _write(self) -> None:
        while True:
            self._changed = trio.Event()
            await self.flush()
            self._answer_claims()
            await trio.sleep(PAUSE_S)
            with trio.move_on_after(POLL_S):
                await self._changed.wait()

    def _answer_claims(self) -> None:
        unanswered = self._tombstones.keys() - self._contested
        claims = self._claimed().items() if unanswered else ()
        claimed = {job for job, (_, entry) in claims if job not in self._idled or entry.dormant is not None}
        if found := claimed & unanswered:
            self._contested |= found
            self._on_change()

    async def flush(self) -> None:
        """Write the current state of all jobs to the store. Failures are logged. The caller sets the timeout."""
        async with self._writing:
            self._reconcile()
            failures = [await self._remove(job) for job in list(self._removals)]
            failures += [
                await self._save(each) for job, each in list(self._entries.items()) if job not in self._removals
            ]
            failure = next(filter(None, failures), "")
            if failure and not self._failure:
                logger.error("served models cannot be stored, and a restart may find earlier ones: %s", failure)
            elif self._failure and not failure:
                logger.info("served models are stored again")
            self._failure = failure

    async def _remove(self, job: str) -> str:
        removal = self._removals[job]
        try:
            await removal(job)
        except OSError as error:
            return str(error)
        del self._removals[job]
        return ""

    async def _save(self, entry: _Entry) -> str:
        stored = entry.stored
        if stored.plan is not None and stored != entry.written:
            try:
                await self._store.save(stored)
            except OSError as error:
                return str(error)
            entry.written = stored
        return ""

    def _reconcile(self) -> None:
        for coordinator in self._registry:
            if isinstance(coordinator, Coordinator):
                self._reconcile_job(coordinator)
        if not self._registry.closing:
            for job in [job for job in self._entries if job not in self._registry]:
                self._let_go(self._entries[job])
        while len(self._tombstones) > MAX_TOMBSTONES:
            self._forget(next(iter(self._tombstones)))

    def _let_go(self, entry: _Entry) -> None:
        """Forget a job that has left this peer, unless it was yielded and now has no owner.

        Two owners yield to each other if each goes by a claim that the other has just lost. The record also
        stays while the new owner is a site that sleeps: if no successor is up then, it takes its own record with it.
        """
        job, now = entry.job, trio.current_time()
        if job is not None and job.ownership.yielded and job.is_desired and job.id not in self._withdrawn():
            owner, published = self._claimed().get(job.id, ("", PublishedJob()))
            is_held = published.used is None
            sleeping = self._view.sleepers.when_idle()
            if is_held and owner in sleeping and self._site not in sleeping:
                entry.yielded_at = math.inf
                return
            entry.yielded_at = min(entry.yielded_at, now)
            if now < entry.yielded_at + YIELDED_S:
                return
            if job.id not in self._claimed():
                logger.warning("job %s has no owner any more, and comes back", job.id)
                self.begin(entry.stored, entry.stored.successors)
                return
        self._forget(entry.stored.id)

    def _reconcile_job(self, coordinator: Coordinator) -> None:
        job, entry = coordinator.job, self._entries.get(coordinator.job.id)
        if not (job.ended or coordinator.cancelled):
            self._update_record(coordinator, entry)
        elif entry is None or (self._registry.closing and not job.withdrawn):
            return
        elif job.withdrawn:
            self._make_tombstone(entry.stored)
        elif job.is_on_trial or (job.state != JobState.FAILED and job.ownership.dormant):
            self._forget(job.id)  # the revision before it serves on, or its record may be out of date
        elif job.state != JobState.FAILED:
            self._make_tombstone(entry.stored)
            self._idled.add(job.id)
        elif entry.retries is not None:
            entry.stored = replace(entry.stored, counter=job.counter, is_unloaded=job.is_unloaded)
            self._revive(entry, entry.retries.next_s(), str(job.error))
        elif job.is_protected:
            return
        elif (entry.stored.failed or self._has_lost_a_site(job, entry.stored)) and self._is_only(job):
            entry.stored = replace(entry.stored, failed=True)
        else:
            self._forget(job.id)  # no tombstone: it may have failed on this side of a partition only

    def _has_lost_a_site(self, job: OwnedJob, stored: StoredJob) -> bool:
        recovery = job.shown_log.ongoing
        return bool(recovery and recovery.lost) or not all(map(self._view.alive, _sites_of(stored)))

    def _is_only(self, job: OwnedJob) -> bool:
        """Whether this job is the only one in the mesh that serves a model of its name."""
        names = {each.job.id: each.job.model_name for each in self._registry if not each.job.ended}
        names |= {other: entry.model for other, (_, entry) in self._claimed().items()}
        ending = job.model_name[-_NAME_END:]
        return not any(other != job.id and name[-_NAME_END:] == ending for other, name in names.items())

    def _update_record(self, coordinator: Coordinator, entry: _Entry | None) -> None:
        """Bring the record of a job that has not ended up to date."""
        job, info = coordinator.job, coordinator.info
        if not (job.rights.lasting or job.keep_alive_s):  # it ends with the commands that hold it
            if entry is not None:
                self._forget(job.id)
            return
        if entry is None:
            if (first := coordinator.inherited_plan or job.plan or job.download_plan) is None or info is None:
                return
            if job.id in self._tombstones:  # it has come back from another site
                self._forget(job.id)
            entry = self._entries[job.id] = _Entry(StoredJob.of(job, first, info, info.path, 0.0))
        before, entry.job, entry.yielded_at = entry.stored, job, math.inf
        plan, known, path = before.plan, before.info, before.path
        if info is not None and job.plan is not None and (job.is_ready or plan is None):
            plan, known, path = job.plan, info, info.path  # a plan that never served may lack its weights
        if job.is_ready:
            entry.retries = None
        stored = StoredJob.of(job, plan, known, path, self._expiry(coordinator, entry))
        entry.stored = replace(stored, failed=before.failed and job.ownership.dormant)
        if entry.stored.failed and not self._is_only(job):
            coordinator.cancel()
        is_unused = not (job.held or coordinator.requests.running or coordinator.requests.answered_s)
        if entry.is_revived and is_unused and entry.stored.expires_at <= self._wall():
            coordinator.unload()  # a restart does not prolong a keep-alive

    def _expiry(self, coordinator: Coordinator, entry: _Entry) -> float:
        """When the stored job's keep-alive expires, in seconds since 1970; 0 if a lasting submission keeps the job.

        To save disk writes, the time is extended only in steps of `KEEP_ALIVE_STEP`.
        """
        job, requests, expires_at = coordinator.job, coordinator.requests, entry.stored.expires_at
        if job.rights.lasting:
            return 0.0
        later = self._wall() + job.keep_alive_s
        is_used = job.held or requests.running or requests.answered_s > entry.answered_s
        is_new = not expires_at or job.keep_alive_s != entry.stored.keep_alive_s
        if job.is_unloaded:
            return min(expires_at or math.inf, self._wall())
        if is_new or (is_used and later - expires_at > KEEP_ALIVE_STEP * job.keep_alive_s):
            entry.answered_s = requests.answered_s
            return later
        return expires_at

    def _make_tombstone(self, stored: StoredJob) -> None:
        self._entries.pop(stored.id, None)
        self._tombstones[stored.id] = stored.appointments
        self._removals[stored.id] = self._store.bury

    def _forget(self, job: str) -> None:
        self._entries.pop(job, None)
        self._tombstones.pop(job, None)
        self._contested.discard(job)
        self._idled.discard(job)
        self._removals[job] = self._store.delete


def _sites_of(stored: StoredJob) -> Iterable[str]:
    return () if stored.plan is None else (key.partition("/")[0] for key in stored.plan.memory_bytes)
