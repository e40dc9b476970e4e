"""The side of a successor, which is a backup owner: keeps the records of other sites' jobs, and takes a job over when
its owner is lost.

    follow ──(the owner falls silent)──> judge ──> pre-vote at its hosts ──> take over in a new term
       ^─────────────────────────────────┘

A successor that only lost its own connection hears from a host that the owner answers, and follows again. One that
reaches nobody cannot tell whether it is cut off or the last survivor. It takes over provisionally: it serves, but
yields to any owner that it meets. An owner that was cut off or asleep becomes provisional too.

The successor that takes over is the *heir*. It may be lost a moment later, before any site has its record, as when a
region goes down. So the other successor keeps the former owner's record for a while, and then takes over with that.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from dataclasses import replace
from functools import partial
from itertools import takewhile
from typing import Any, Final

import trio

from mesh.common.concurrency import first_of
from mesh.daemon.jobs.appointments import MAX_APPOINTMENTS, shortened
from mesh.daemon.jobs.helpers import Helpers
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.peers import ClusterView, hosts_of
from mesh.daemon.jobs.published import Elsewhere, PublishedJob
from mesh.daemon.jobs.terms import Term, raised
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.registry import Registry, Takeover
from mesh.daemon.owner.succession.claims import FINISHED, Claim, Orphans, claim_of, own_claim
from mesh.daemon.owner.succession.record import RecordedJob
from mesh.daemon.owner.succession.verdict import SuccessionVerdict, judge
from mesh.daemon.owner.timing import CALL_S, FRESH_S, GOSSIP_S, STEADY_S, TICK_S
from mesh.errors import JobFailed, JobNotFound, MeshError, ModelMissing, NotAllowed, PeerUnreachable, RequestError
from mesh.identity.errors import says_revoked
from mesh.rpc.patience import allowance_s
from mesh.wire.v1 import peer_pb2

logger = logging.getLogger(__name__)

#: Claims are compared whenever another site's jobs change, and so often. This site's own claims change, too.
COMPARE_S: Final = FRESH_S
#: The pause before a successor looks again what it has to do.
RETRY_S: Final = TICK_S / 10
#: An owner that is silent for this long may be lost, whatever gossip says. It sends a record once a second.
SILENT_S: Final = TICK_S + CALL_S
#: The timeout for the owner's reply when the successor resubscribes after a silence.
ANSWER_S: Final = 1.5
#: How long the first successor may take to publish that the job is its own, before the next one tries.
EARLIER_S: Final = CALL_S + GOSSIP_S
#: Within this time an heir has sent its record to its own successors, or gossip has found it lost.
HEIR_S: Final = 3 * EARLIER_S
#: Within this time an owner that is going has stopped answering hosts.
RELEASED_S: Final = CALL_S / 2
#: Successors preload a job's tokenizer after following the job for this long. Shorter jobs are not worth that.
SETTLED_S: Final = 3.0
#: How often successors ping the job's sites. Plans change, peers restart, and gRPC closes idle connections.
WARM_S: Final = STEADY_S
#: A site that has not compared claims for this long, by its wall clock, was asleep.
ASLEEP_S: Final = 3 * COMPARE_S
#: A successor that has not looked after a job for this long was asleep or frozen, and its gossip is outdated.
STALLED_S: Final = SILENT_S + EARLIER_S
#: Sites that are lost within this time of each other are taken to have one cause: the line of this site.
TOGETHER_S: Final = STEADY_S
#: Within this time after two sites can talk again, gossip has brought each the other's present claim.
REFRESHED_S: Final = 2.0
#: A provisional owner that has been among other sites for this long, without meeting another owner, is the owner.
UNCONTESTED_S: Final = STEADY_S / 2
#: How many sites a successor pings to learn whether it is cut off.
WITNESSES: Final = 8

#: Finds a job's model at this site: `mesh.daemon.host.weights.weights.SiteWeights.adopt`.
Adopt = Callable[[str, ModelInfo, bytes], Awaitable[ModelInfo]]
#: Asks a site for the record of a job that it owns: `mesh.daemon.network.calls.RemotePeer.follow`.
Follow = Callable[[str, peer_pb2.FollowRequest], AbstractAsyncContextManager[AsyncIterator[peer_pb2.JobRecord]]]


class Successor:
    """This site's role as a backup owner: follows the records of other sites' jobs, and takes over from lost owners.

    `jobs` returns other sites' jobs (`claims.owned`), and `withdrawn` those that have ended for good
    (`claims.withdrawn`). `refuses(site)` says whether the site's machine answers that no peer runs there.
    `wall` returns seconds since 1970. For `revoked_signer` see `Appointments`. `on_orphans(entries)` gets the gossip
    entries, by owner and id, of the followed jobs whose owner has fallen silent, whenever those change.
    """

    def __init__(
        self,
        site: str,
        registry: Registry,
        view: ClusterView,
        helpers: Helpers,
        *,
        jobs: Elsewhere,
        withdrawn: Callable[[], Mapping[str, str]],
        follow: Follow,
        adopt: Adopt,
        refuses: Callable[[str], Awaitable[bool]],
        wall: Callable[[], float] = time.time,
        revoked_signer: Callable[[str, Sequence[bytes]], str] = lambda job, chain: "",
        on_orphans: Callable[[Orphans], None] = lambda orphans: None,
    ) -> None:
        self._on_orphans = on_orphans
        self._orphans: dict[tuple[str, str], PublishedJob] = {}
        self._revoked_signer = revoked_signer
        self._wall = wall
        self._compared_at = wall()
        #: When this peer last saw each other site alive while it owned a job.
        self._met: dict[str, float] = {}
        self._site = site
        self._registry = registry
        self._view = view
        self._helpers = helpers
        self._jobs = jobs
        self._withdrawn = withdrawn
        self._follow_at = follow
        self._adopt = adopt
        self._refuses = refuses
        #: By the job's id and its owner.
        self._followed: dict[tuple[str, str], _FollowedJob] = {}
        #: By job taken over, and by lost site: the counter of the last epoch up to which its claims may be stale.
        self._taken: dict[str, dict[str, float]] = {}
        #: The jobs for which the site with a better claim is being asked whether it still has them.
        self._asking: set[str] = set()
        #: When this site last knew of no other live one, or took a job over provisionally.
        self._alone_at = -math.inf
        #: When each site was last found to have restarted, which makes it forget all records.
        self._restarted_at: dict[str, float] = {}

    async def run(self, changes: Callable[[], AbstractContextManager[AsyncIterator[Any]]]) -> None:
        """Watch gossip for jobs that name this site as a successor, and follow them. Runs until cancelled.

        `changes()` yields the gossip events, with the updates of the entries "jobs" and "load".
        """
        with changes() as events:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._reconcile_periodically, nursery)
                async for event in events:
                    if (event.kind, event.key) == ("updated", "jobs"):
                        self.reconcile(nursery)
                    elif event.kind == "updated":
                        self._raise_terms([event.site])
                    elif event.kind in ("dead", "restarted"):
                        if event.kind == "restarted":
                            self._restarted_at[event.site] = trio.current_time()
                        self.lost(event.site)
                        self._note_absence()

    async def _reconcile_periodically(self, nursery: trio.Nursery) -> None:
        while True:
            self.reconcile(nursery)
            self._confirm_uncontested()
            self._end_void_jobs()
            await trio.sleep(COMPARE_S)

    def _end_void_jobs(self) -> None:
        """End the jobs that came from or to a revoked site. They would hold memory, and no other site sees them."""
        for each in list(self._registry):
            if not each.job.ended and (site := self._revoked_signer(each.job.id, each.job.ownership.appointments)):
                how = "by" if site == self._site else "from"
                each.abort(JobFailed(f"it was taken over {how} {site}, which was revoked: submit it again"))

    def _confirm_uncontested(self) -> None:
        """End the provisional state of jobs that no other site claims, although there are other sites again."""
        for job in (each.job for each in self._registry if each.job.ownership.provisional):
            if not self._others():
                self._alone_at = trio.current_time()
            elif trio.current_time() > self._alone_at + UNCONTESTED_S and job.id not in self._jobs():
                self._registry.set_provisional(job, False)

    def _note_absence(self) -> None:
        """Make this site's served jobs provisional if it has slept, or has lost all of several other sites at once.

        In a mesh of two nobody can tell who is cut off, and the owner keeps its rank.
        """
        before, self._compared_at = self._compared_at, self._wall()
        jobs = [each.job for each in self._registry if each.job.plan and not (each.job.workload or each.job.ended)]
        if not jobs:
            return
        others, now = self._others(), trio.current_time()
        self._met |= dict.fromkeys(others, now)
        recent = sum(now - seen_at < TOGETHER_S for seen_at in self._met.values())
        if (self._met and self._compared_at > before + ASLEEP_S) or (recent > 1 and not others):
            self._alone_at = trio.current_time()
            for job in jobs:
                if not job.ownership.provisional:
                    self._registry.set_provisional(job, True)

    def _others(self) -> list[str]:
        """The other sites that gossip considers alive."""
        names = (site.name for site in self._view.recent().sites)
        return [name for name in names if name != self._site and self._view.alive(name)]

    def reconcile(self, nursery: trio.Nursery) -> None:
        """Act on the jobs that other sites publish: follow those that appoint this site, and yield to better claims.

        A job that has failed only here, as in a partition, is yielded too, so that its users see the running one. A job
        that has ended for good is ended here as well. New tasks run in `nursery`.
        """
        self._note_absence()
        for job, how in self._withdrawn().items():
            if job in self._registry and not self._registry.get(job).job.withdrawn:
                logger.info("job %s was %s at another site", job, how)
                self._registry.withdraw(job, finished=how == FINISHED)
        for job, (owner, entry) in self._jobs().items():
            if job in self._registry:
                own = self._registry.get(job).job
                if own.withdrawn:
                    continue  # the other site ends it as soon as it knows
                claim = claim_of(owner, entry)
                if (own.ended or own.ownership.dormant) and not self._is_stale_claim(job, claim):
                    self._yield_if_outranked(job, owner)
                elif job not in self._asking and (own.ended or own_claim(own) < claim):
                    self._asking.add(job)
                    nursery.start_soon(self._check_claim, job, owner, claim, nursery)
            elif self._site in entry.successors and (job, owner) not in self._followed:
                followed = self._followed[job, owner] = _FollowedJob(job, owner, entry)
                nursery.start_soon(self._follow_job, followed)
        self._raise_terms(self._view.members())

    def _raise_terms(self, hosts: Sequence[str]) -> None:
        """Raise the term of each job above those that `hosts` obey, unless another site has the better claim."""
        jobs = [each.job for each in self._registry if not each.job.ended]
        obeyed = [self._view.terms(host) for host in hosts] if jobs else []
        for job in jobs:
            own = Term(job.ownership.term, self._site)
            if (number := raised(own, (terms[job.id] for terms in obeyed if job.id in terms))) > own.number:
                rival = self._jobs().get(job.id)
                if rival is None or claim_of(*rival) < own_claim(job) or self._is_stale_claim(job.id, claim_of(*rival)):
                    logger.info("job %s begins term %d", job.id, number)
                    job.ownership.term = number

    def _is_stale_claim(self, job: str, claim: Claim) -> bool:
        """Whether a claim may be an outdated gossip entry of a site that was lost when this site took the job over."""
        (_, (claimed, site)) = claim
        return claimed <= self._taken.get(job, {}).get(site, -1)

    async def _check_claim(self, job: str, rival: str, claim: Claim, nursery: trio.Nursery) -> None:
        """Yield a job to a better claim, unless gossip is outdated and the `rival` no longer has the job.

        The rival may have yielded to this site meanwhile. If this site yielded too, nobody would own the job. A rival
        with an older epoch may have slept, and be about to weaken its claim, so a job that serves here is in no hurry.
        """
        own = self._registry.get(job).job if job in self._registry else None
        is_ahead = own is not None and own.is_ready and own.epoch > claim[1]
        is_stale, has_job = self._is_stale_claim(job, claim), await self._has_job(rival, job)
        if is_stale or is_ahead or not has_job:
            await trio.sleep(REFRESHED_S)
        self._asking.discard(job)
        if has_job:
            self._taken.get(job, {}).pop(rival, None)
        if has_job or (has_job is None and not is_stale):  # some pairs of sites hear of each other only by gossip
            self._yield_if_outranked(job, rival)
        self.reconcile(nursery)

    async def _has_job(self, site: str, job: str) -> bool | None:
        """Whether a site sends a job's record; None if it does not answer.

        A ping would not do: a peer that has restarted answers too, while gossip still has its former claim.
        """
        with trio.move_on_after(max(SILENT_S, allowance_s(self._view.round_trip_s(site)))), suppress(MeshError):
            try:
                async with self._follow_at(site, peer_pb2.FollowRequest(job=job, preparing=True)) as records:
                    first = await anext(records, None)
                    return first is not None and not (first.ended or first.handed_over)
            except NotAllowed:  # it has appointed other successors
                return True
            except JobNotFound:
                return False
        return None

    def _yield_if_outranked(self, job: str, rival: str) -> None:
        owner, entry = self._jobs().get(job, (None, None))
        if owner != rival or entry is None or job not in self._registry:
            return
        own = self._registry.get(job).job
        if not own.withdrawn and (own.ended or own_claim(own) < claim_of(rival, entry)):
            logger.warning("job %s: %s has taken it over", job, rival)
            self._registry.give_up(job)

    def lost(self, site: str) -> None:
        """Stop reading job records from a site that is dead or has restarted, even if the connections look open."""
        for followed in self._followed.values():
            if followed.owner == site:
                followed.scope.cancel()

    async def _follow_job(self, followed: _FollowedJob) -> None:
        """Keep a copy of one job's state as its successor, until the job has ended or has another owner."""
        try:
            while True:
                with followed.scope:
                    if await self._follow_once(followed):
                        return
                resubscribes, followed.resubscribes = followed.resubscribes and not followed.is_handed_over, False
                if followed.job is None or not (resubscribes or await self._handle_lost_record(followed)):
                    return
                # Only now: news of a restart that came meanwhile must not end the call that asks the new peer.
                followed.scope = trio.CancelScope()
        except Exception:
            logger.exception("job %s of %s is not followed any more", followed.id, followed.owner)
        finally:
            del self._followed[followed.id, followed.owner]
            self._unmark_orphan(followed)

    def _mark_orphan(self, followed: _FollowedJob) -> None:
        """Publish a job for its silent owner, which may come back without the record, and should still list the job."""
        if (key := (followed.owner, followed.id)) not in self._orphans:
            owner, entry = self._jobs().get(followed.id, (None, followed.entry))
            self._orphans[key] = entry if owner == followed.owner else followed.entry
            self._on_orphans(self._orphans)

    def _unmark_orphan(self, followed: _FollowedJob) -> None:
        if self._orphans.pop((followed.owner, followed.id), None) is not None:
            self._on_orphans(self._orphans)

    async def _follow_once(self, followed: _FollowedJob) -> bool:
        """Read the owner's stream of job updates until the stream ends.

        Returns True if the job needs no successor now, and False if the owner may be lost.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._prepare, followed)
            nursery.start_soon(self._keep_connections_warm, followed)
            over = await self._read(followed)
            nursery.cancel_scope.cancel()
        return over

    async def _read(self, followed: _FollowedJob) -> bool:
        request = peer_pb2.FollowRequest(
            job=followed.id, wants_weights=followed.wants_weights, preparing=followed.is_preparing
        )
        try:
            async with self._follow_at(followed.owner, request) as messages:
                while True:
                    network_s = allowance_s(self._view.round_trip_s(followed.owner))
                    with trio.fail_after(max(ANSWER_S if followed.misses else SILENT_S, network_s)):
                        delta = await anext(messages, None)
                    if delta is None:
                        break
                    followed.misses, followed.connection_broke, followed.received_at = 0, False, trio.current_time()
                    followed.awake_at = self._wall()
                    if delta.ended:
                        return True
                    if delta.handed_over:
                        followed.is_handed_over = True
                        return False
                    self._unmark_orphan(followed)
                    if delta.job:
                        followed.job = RecordedJob.read(delta.job, followed.id, self._site)
                        followed.record_received.set()
                        if followed.job.record.offer:
                            followed.offer = followed.job.record.offer
                            followed.offer_received.set()
                    followed.in_flight = delta.in_flight
        except NotAllowed:
            return True
        except JobNotFound:
            followed.is_handed_over = True  # the owner has restarted, and lost it
        except ValueError as error:
            logger.warning("job %s: the record from %s is refused: %s", followed.id, followed.owner, error)
            return True
        except (MeshError, trio.TooSlowError) as error:
            if says_revoked(error, self._site):
                return True  # the owner is well, although gossip will soon miss it
            if not followed.misses:
                logger.info("job %s: the stream of its record has stopped: %s", followed.id, str(error) or "silence")
            followed.misses += 1
            followed.connection_broke = isinstance(error, PeerUnreachable)
        return False

    async def _prepare(self, followed: _FollowedJob) -> None:
        """Prepare for a quick takeover: find the job's model at this site, and load its tokenizer and the planner."""
        await followed.record_received.wait()
        if followed.is_preparing:
            await self._find_model(followed)
            followed.resubscribes = True  # so that the owner learns what has changed
            followed.scope.cancel()
            return
        await trio.sleep(SETTLED_S)
        try:
            info = await self._model(followed)
            if info is not None:
                await self._helpers.open(info.tokenizer)
                await self._helpers.load_planner()
        except MeshError as error:
            logger.info("job %s of %s could not be taken over here: %s", followed.id, followed.owner, error)

    async def _find_model(self, followed: _FollowedJob) -> None:
        """Locate or fetch the model right away: that may need the owner's help, and the owner may stop at any time."""
        if followed.wants_weights:
            await followed.offer_received.wait()
        try:
            await self._model(followed)
        except MeshError as error:  # `_prepare` tries once more, and logs it
            if isinstance(error, ModelMissing) and not followed.wants_weights:
                followed.wants_weights = True
                return
        followed.is_preparing = False

    async def _keep_connections_warm(self, followed: _FollowedJob) -> None:
        """Keep connections open to the sites with the job's workers. Opening one takes up to five round trips."""
        await followed.record_received.wait()
        await trio.sleep(SETTLED_S)
        while followed.job is not None:
            async with trio.open_nursery() as nursery:
                for site in sorted(followed.job.job.sites - {followed.owner, self._site}):
                    if self._view.alive(site):
                        nursery.start_soon(self._answers, site)
            await trio.sleep(WARM_S)

    async def _model(self, followed: _FollowedJob) -> ModelInfo | None:
        """The local copy of the job's model, located on first use; None if the job serves no model."""
        assert followed.job is not None
        if followed.info is None and followed.job.record.info is not None:
            followed.info = await self._adopt(followed.job.job.model, followed.job.record.info, followed.offer)
        return followed.info

    async def _handle_lost_record(self, followed: _FollowedJob) -> bool:
        """Decide what to do after the owner's record stream has stopped, and take over if it is this site's turn.

        Returns True to resubscribe to the owner, and False to stop following the job.
        """
        assert followed.job is not None
        if len(shortened(followed.job.record.appointments, self._site)) > MAX_APPOINTMENTS:
            logger.warning("job %s has had too many owners to be taken over: submit it again", followed.id)
            return False
        self._mark_orphan(followed)
        successors, earlier_until = followed.job.record.successors, trio.current_time() + EARLIER_S
        earlier = tuple(takewhile(self._site.__ne__, successors))
        while self._may_take(followed.id):
            before, followed.awake_at = followed.awake_at, self._wall()
            if followed.awake_at > before + STALLED_S:  # another successor may have taken over long ago
                await trio.sleep(REFRESHED_S)
                earlier_until += REFRESHED_S
            heir = self._owner_of(followed.id)
            if heir is not None and heir in successors and not await self._outlives_heir(followed, heir):
                return False
            too_late = trio.current_time() >= earlier_until
            lost = {site for site in earlier if too_late or await self._is_lost(site, followed)}
            is_sure = followed.is_handed_over or await self._has_no_peer(followed.owner)
            is_gone = is_sure or not self._view.alive(followed.owner)
            if is_gone or self._is_silent(followed):
                lost.add(followed.owner)
            current_owner = self._owner_of(followed.id)
            if current_owner != heir:
                continue
            if heir in successors:
                current_owner = None
            match judge(self._site, successors, owner=followed.owner, current_owner=current_owner, lost=lost):
                case SuccessionVerdict.FOLLOW:
                    await trio.sleep(RETRY_S)
                    return True
                case SuccessionVerdict.LEAVE:
                    return False
                case SuccessionVerdict.TAKE_OVER if not self._registry.closing:
                    try:
                        info = await self._model(followed)
                    except MeshError as error:
                        logger.warning(
                            "job %s of %s, which is lost, cannot be taken over here: %s",
                            followed.id,
                            followed.owner,
                            error,
                        )
                        return False
                    if (hosts := await self._pre_vote(followed)) is not None:
                        is_heard = is_sure or hosts - {self._site} or await self._reaches_others(followed.owner)
                        if self._may_take(followed.id):
                            self._take_over(followed, info, provisional=not is_heard)
                        return False
                    if not is_gone:  # other peers still hear the owner, so it may answer again
                        await trio.sleep(RETRY_S)
                        return True
            await trio.sleep(RETRY_S)
        return False

    def _owner_of(self, job: str) -> str | None:
        return self._jobs().get(job, (None, None))[0]

    async def _outlives_heir(self, followed: _FollowedJob, heir: str) -> bool:
        """Wait while the job's `heir` is new. Returns whether it was lost, and no site goes on with its record."""

        def is_needed() -> bool:
            newer = self._followed.get((followed.id, heir))
            is_unclaimed = self._owner_of(followed.id) in (None, followed.owner, heir)
            return is_unclaimed and not (newer and newer.job) and self._may_take(followed.id)

        self._unmark_orphan(followed)
        until, others = trio.current_time() + HEIR_S, set[str]()
        while is_needed() and self._view.alive(heir):
            if trio.current_time() > until:
                return False
            if (published := self._jobs().get(followed.id)) is not None and published[0] == heir:
                others = set(published[1].successors) - {self._site}
            await trio.sleep(RETRY_S)
        with trio.move_on_after(EARLIER_S):  # the heir's other successors may have its record
            while is_needed() and any(map(self._view.alive, others)):  # noqa: ASYNC110 - the view has no events
                await trio.sleep(RETRY_S)
        return is_needed()

    def _may_take(self, job: str) -> bool:
        """Whether a job has neither ended for good nor come here meanwhile: a site may follow two of its owners."""
        if job in self._registry and (
            (own := self._registry.get(job).job).withdrawn or not (own.ended or own.ownership.dormant)
        ):
            return False
        return job not in self._withdrawn()

    def _is_silent(self, followed: _FollowedJob) -> bool:
        """Whether the owner has been silent for long enough to ask its workers' peers whether they still hear from it.

        Gossip takes two seconds to confirm a loss, and up to a minute for a flapping site. A running process answers
        gRPC's pings even when busy. An owner that answers those but sends nothing gets a second try, because this site
        may have been the one that stalled.
        """
        assert followed.job is not None
        if not followed.job.job.sites - {followed.owner, self._site}:
            return False
        return followed.connection_broke or (
            followed.misses >= 2 and trio.current_time() >= followed.received_at + SILENT_S
        )

    async def _is_lost(self, site: str, followed: _FollowedJob) -> bool:
        """Whether an earlier successor cannot take over: it is gone, or has restarted since the owner's last
        message.
        """
        has_forgotten = self._restarted_at.get(site, -math.inf) > followed.received_at
        return has_forgotten or await self._has_no_peer(site) or not self._view.alive(site)

    async def _has_no_peer(self, site: str) -> bool:
        """Whether a site's machine says that no peer runs there, before gossip has given the site up."""
        return self._view.alive(site) and await first_of(partial(self._refuses, site), partial(self._outlive, site))

    async def _outlive(self, site: str) -> bool:
        """Wait until gossip gives a site up, and return False. The caller sets the timeout."""
        while self._view.alive(site):  # noqa: ASYNC110 - the view has no events
            await trio.sleep(RETRY_S)
        return False

    async def _answers(self, site: str) -> bool:
        try:
            await self._view.peer(site).ping(ANSWER_S)
        except MeshError:
            return False
        return True

    async def _reaches_others(self, owner: str) -> bool:
        """Whether any site beside the lost `owner` answers. Gossip takes longer to notice that none does."""

        async def ask(site: str) -> None:
            if await self._answers(site):
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for site in [each for each in self._others() if each != owner][:WITNESSES]:
                nursery.start_soon(ask, site)
        return nursery.cancel_scope.cancel_called

    def _take_over(self, followed: _FollowedJob, info: ModelInfo | None, *, provisional: bool) -> None:
        """Become the job's owner."""
        assert followed.job is not None
        record, now = followed.job.record, trio.current_time()
        record = replace(record, offer=followed.offer, appointments=shortened(record.appointments, self._site))
        if provisional := provisional and not record.workload:  # a training that yields loses its rounds
            self._alone_at = now
        self._taken = {taken: sites for taken, sites in self._taken.items() if taken in self._registry}
        # An earlier successor may have published a claim just before it was lost, while gossip still counts it alive.
        passed_over = filter(self._view.alive, takewhile(self._site.__ne__, record.successors))
        self._taken[record.id] = {**dict.fromkeys(passed_over, math.inf), followed.owner: record.counter}

        async def found(model: str) -> ModelInfo:
            assert info is not None, "a job that serves has a model"
            return info

        takeover = Takeover(followed.owner, now - followed.received_at, provisional, followed.in_flight)
        job = self._registry.resume(record, found, takeover)
        obeyed = filter(None, (self._view.terms(site).get(job.id) for site in self._view.members()))
        job.ownership.term = raised(Term(record.term + 1, self._site), obeyed)
        how = "hands it over" if followed.is_handed_over else "is lost"
        logger.warning("job %s: %s %s, and %s takes it over", job.id, followed.owner, how, self._site)

    def _hosts(self, job: OwnedJob) -> set[str]:
        """The sites that have a job's workers, by its record or by their own reports."""
        # A ring without a place has lost some of its sites.
        placed = [ring.sites for ring in job.rings if ring.is_placed] if job.rings else [job.sites]
        return hosts_of(self._view, job.id).union(*placed)

    async def _pre_vote(self, followed: _FollowedJob) -> set[str] | None:
        """Ask a job's hosts whether they would obey this site. Returns those that would; None after a veto.

        If no peer has a worker, the job may have ended while this site was cut off. Then the vote is won only if the
        owner handed the job over or does not answer.
        """
        assert followed.job is not None
        job, appointments = followed.job.job, shortened(followed.job.record.appointments, self._site)
        request = peer_pb2.PreVoteRequest(job=job.id, epoch=peer_pb2.Epoch(owner=self._site, appointments=appointments))
        used, held = list[str](), list[str]()

        async def ask(site: str) -> None:
            until = trio.current_time() + RELEASED_S
            while True:
                try:
                    peer = self._view.peer(site)
                    await first_of(partial(peer.pre_vote, request), partial(self._give_up_on, site, followed.owner))
                    return held.append(site)
                except RequestError as error:
                    if trio.current_time() > until:
                        logger.info("job %s: %s", job.id, error)
                        return used.append(site)
                except MeshError as error:
                    return logger.info("job %s: %s does not answer: %s", job.id, site, error)
                await trio.sleep(RETRY_S)

        async with trio.open_nursery() as nursery:
            # A site of another protocol refuses every call, which would pass for a veto.
            for site in sorted(self._hosts(job) - {followed.owner, *self._view.incompatible()}):
                nursery.start_soon(ask, site)
        is_free = not used and (held or followed.is_handed_over or not await self._answers(followed.owner))
        return set(held) if is_free else None

    async def _give_up_on(self, host: str, owner: str) -> None:
        """Raise PeerUnreachable once a host has had the time to vote. It asks the lost `owner` first.

        A site that was lost with the owner must not hold the takeover up, but gossip may be wrong about it.
        """
        via_here_s = self._view.round_trip_s(host) + self._view.round_trip_s(owner)
        with trio.move_on_after(2 * RELEASED_S + allowance_s(via_here_s)):
            await trio.sleep(RELEASED_S / 4)
            await self._outlive(host)
        raise PeerUnreachable("it is silent")


class _FollowedJob:
    """A successor's state for one job that it may take over. `info` is the job's model, once found at this site."""

    def __init__(self, job: str, owner: str, entry: PublishedJob) -> None:
        self.id = job
        #: The owner's gossip entry that appointed this site.
        self.entry = entry
        self.owner = owner
        #: Cancels the present subscription to the record.
        self.scope = trio.CancelScope()
        self.in_flight: Sequence[peer_pb2.InFlight] = ()
        self.job: RecordedJob | None = None
        self.info: ModelInfo | None = None
        self.wants_weights = False
        #: The last offer of the model's files. The first records of each subscription come without it.
        self.offer = b""
        #: Whether this site still looks for the model, and whether it ended its call only to ask for something else.
        self.is_preparing = True
        self.resubscribes = False
        #: The time of the owner's last message, and the number of failed subscriptions since.
        self.received_at = trio.current_time()
        self.misses = 0
        #: When this site last looked after the job, by its wall clock, which also runs while the machine sleeps.
        self.awake_at = math.inf
        #: Whether the connection to the owner broke.
        self.connection_broke = False
        #: The owner does not have the job any more, although it is still there.
        self.is_handed_over = False
        self.record_received = trio.Event()
        self.offer_received = trio.Event()
