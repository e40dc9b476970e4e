"""Decides which site serves the requests of each of a job's rings, configures those servers, and sums their reports.

A ring's requests are served at its first site. While a ring has no place, they wait at the owner, which wakes sites or
loads the model again for them. A site that may soon be a ring's first, such as that of a mirror, gets a server in
advance, because loading a tokenizer takes longer than a failover.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from itertools import count
from typing import Any, Final

import trio
from msgspec.structs import replace

from mesh.daemon.jobs.model_document import info_document
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.published import RingAddress
from mesh.daemon.jobs.quotas import Meter
from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.requests.answers import Answers
from mesh.daemon.owner.requests.ring_traffic import RingTraffic, first_site
from mesh.daemon.owner.requests.server_link import ServerLink
from mesh.daemon.owner.timing import CALL_S, TICK_S
from mesh.daemon.serving.affinity import PrefixIndex
from mesh.daemon.serving.messages import (
    Command,
    Failure,
    Grow,
    JobConfig,
    JobDescription,
    MayHold,
    Refuse,
    Reply,
    Report,
    Resume,
    RingLoad,
    Sample,
)
from mesh.errors import MeshError, PeerUnreachable
from mesh.identity.users.quota import Quota
from mesh.weights.locate import shown
from mesh.wire.v1 import peer_pb2
from topology import Plan

#: Of so many requests the site is remembered where they entered.
RECENT_CALLERS: Final = 16
#: A job that waits for its turn asks again within this time.
HOLD_BACK_S: Final = TICK_S + CALL_S
#: Within this time a request that has left one server arrives at the next, and a ring that has lost its first site has
#: another. After it, the ring's requests wait at the owner.
TRANSIT_S: Final = CALL_S


class JobTraffic:
    """The requests of `job`, as its owner knows them. `rings()` has the traffic of each ring, also while it ends.

    `grow` answers a server that needs a longer context. `timeout_s()` is how long a stranded request waits, and
    `publish()` tells other sites of a change of the job.
    """

    def __init__(
        self,
        job: OwnedJob,
        view: ClusterView,
        rings: Callable[[], Sequence[RingTraffic]],
        *,
        meter: Meter,
        grow: Callable[[Grow], Awaitable[None]],
        timeout_s: Callable[[], float],
        publish: Callable[[], None],
    ) -> None:
        self.job = job
        self.prefixes = PrefixIndex()
        #: Set while the peer leaves: live requests finish, and no others are accepted.
        self.is_closing = False
        #: The time from the first request that was no guest's to the latest one.
        self.used_by_members_s = 0.0
        #: Whether a prompt was long enough for the disk tier.
        self.uses_disk = False
        #: Set once this site's own server has the job.
        self.configured = trio.Event()
        self._view = view
        self._rings = rings
        self._meter = meter
        self._grow = grow
        self._timeout_s = timeout_s
        self._publish = publish
        self._links: dict[str, ServerLink] = {}
        self._nursery: trio.Nursery | None = None
        self._is_handed_on: Callable[[], bool] = lambda: False
        self._sessions = count(1)
        #: Each ring's plan as the servers know it, with its number.
        self._numbered: dict[str, tuple[str, Plan]] = {}
        self._plan_numbers = count(1)
        self._described: tuple[object, JobDescription] | None = None
        #: The entry sites of each server that was lost, which have to be told where its requests go on.
        self._stranded_entries: dict[str, list[str]] = {}
        #: Tokens, and requests by recoveries, of rings that have ended.
        self._former_tokens = 0
        self._former_recoveries: Counter[int] = Counter()
        self._entries: deque[str] = deque(maxlen=RECENT_CALLERS)
        self._first_use_at = math.inf
        self._held_back_until = self._in_transit_until = -math.inf
        self._in_transit = self._confirming = 0
        #: The `users` and the sites whose servers are open, as of the last report.
        self._users: Collection[User] = ()
        self._open: Collection[str] = ()
        #: The running and waiting requests that are counted in the totals of its model.
        self._gauges = 0, 0
        self._changed = trio.Event()

    # ---------------------------------------------------------------- where the servers are

    async def run(self, is_handed_on: Callable[[], bool]) -> None:
        """Keep the servers configured until they know that the job has ended, or it `is_handed_on` to another owner."""
        async with trio.open_nursery() as nursery:
            self._nursery, self._is_handed_on = nursery, is_handed_on
            while not (self.job.ended or is_handed_on()):
                self.wake()
                with trio.move_on_after(TICK_S):
                    await self.job.changed()
            if is_handed_on():
                nursery.cancel_scope.cancel()
            else:
                self.wake()
            self.configured.set()
        self._nursery = None
        self._links.clear()
        self._notify()

    def wake(self) -> None:
        """Bring the servers up to date, because the job or one of its rings has changed."""
        if self._update():
            self._publish()

    def _update(self) -> bool:
        """Move the rings' servers, and have each server sent its news. Returns whether the job's addresses changed."""
        job = self.job
        if self._nursery is None or self._is_handed_on():
            return False
        rings = self._present()
        if trio.current_time() >= self._in_transit_until:
            self._in_transit = 0
        for traffic in rings:
            traffic.expire()
            if (site := self._site_for(traffic)) != traffic.site:
                if traffic.site:
                    traffic.lost_site = traffic.site if self._is_lost(traffic, traffic.site) else ""
                if (link := self._links.get(traffic.lost_site)) is not None:
                    self._stranded_entries.setdefault(link.site, link.report.entries)
                traffic.lose_server()
                traffic.site, traffic.moved_at = site, trio.current_time()
        self._keep_links(set() if job.ended else {job.owner, *(site for each in rings for site in _sites(each))})
        addresses = tuple(map(_address, rings))
        if addresses == job.addresses:
            return False
        job.addresses, job.addresses_version = addresses, job.addresses_version + 1
        for entry in sorted({site for sites in self._stranded_entries.values() for site in sites} - {job.owner}):
            self._nursery.start_soon(self._reroute, entry)
        if all(each.site and each.ready for each in rings):
            self._stranded_entries.clear()
        return True

    def _present(self) -> list[RingTraffic]:
        """The traffic of the rings that the job has, the lead first."""
        lead = self.job.lead
        return sorted(
            (each for each in self._rings() if each.ring in self.job.rings), key=lambda each: each.ring is not lead
        )

    def _site_for(self, traffic: RingTraffic) -> str:
        """The site that is to serve a ring's requests now."""
        ring, owner, site = traffic.ring, self.job.owner, traffic.site
        if self.job.ended:
            return owner if not site or self._is_lost(traffic, site) else site
        has_begun = ring.is_placed and ring.next_plan is None and traffic.resumed_in == ring.counter
        if ring.plan is not None and (
            ring.is_ready or (has_begun and not self._is_lost(traffic, first_site(ring.plan)))
        ):
            return first_site(ring.plan)
        plan = ring.next_plan or ring.plan
        if plan is None or ring.is_stuck or ring.wakes is not None:
            return owner
        if ring.is_placed and not self._is_lost(traffic, first := first_site(plan)):
            is_open = first in self._links and self._links[first].report.is_open
            return first if is_open or site != owner else owner
        if not site:
            return owner if trio.current_time() > traffic.moved_at + TRANSIT_S else ""
        return "" if self._is_lost(traffic, site) and not ring.is_failing_over else site

    def _is_lost(self, traffic: RingTraffic, site: str) -> bool:
        link = self._links.get(site)
        is_silent = link is not None and trio.current_time() > link.lost_at + TRANSIT_S
        return site != self.job.owner and (is_silent or site in traffic.lost_sites())

    def _keep_links(self, sites: set[str]) -> None:
        assert self._nursery is not None
        for site in sorted(sites - self._links.keys()):
            answers = Answers(self._meter, self._decide)
            self._links[site] = link = ServerLink(site, self, self._view, answers, self._session_name)
            self._nursery.start_soon(self._run_link, link)
        for site, link in self._links.items():
            link.is_last |= site not in sites
            link.notify()

    async def _run_link(self, link: ServerLink) -> None:
        await link.run()
        del self._links[link.site]
        self.wake()
        self._notify()

    def _session_name(self) -> str:
        return f"{trio.current_time():.6f}-{next(self._sessions)}"

    async def _reroute(self, site: str) -> None:
        """Tell an entry peer the job's addresses, sooner than gossip would."""
        job = self.job
        request = peer_pb2.RerouteRequest(job=job.id, owner=job.owner, version=job.addresses_version)
        for ring, server, is_ready, is_mirrored, lost in job.addresses:
            request.rings.add(id=ring, server=server, is_ready=is_ready, is_mirrored=is_mirrored, lost=lost)
        with suppress(MeshError), trio.move_on_after(TRANSIT_S):
            await self._view.peer(site).reroute(request)

    # ---------------------------------------------------------------- what the servers are told

    @property
    def plans(self) -> Mapping[str, Plan]:
        """The rings' plans, by the numbers in their configurations."""
        return dict(self._numbered.values())

    @property
    def description(self) -> JobDescription:
        """The parts of the job that seldom change."""
        job, rights = self.job, self.job.rights
        info = next(filter(None, (each.info for each in self._rings())), None)
        key = info is None, job.offer, job.constraints, rights.submitter, sorted(rights.granted)
        if self._described is None or self._described[0] != key:
            document = None if info is None else info_document(info)
            described = JobDescription(
                shown(job.model), job.constraints, rights.submitter, key[-1], rights.is_inherited, document, job.offer
            )
            self._described = key, described
        return self._described[1]

    def config(self, site: str) -> JobConfig:
        """The job as the server at a site needs to know it, without what belongs to a session."""
        job = self.job
        self._number_plans()
        rings = [each.config(self._numbered.get(each.ring.id, ("",))[0]) for each in self._present()]
        balances = any(ring.site == site for ring in rings)
        ended = None
        try:
            job.raise_if_ended()
        except MeshError as error:
            ended = Failure.of(error)
        return JobConfig(
            session="",
            rings=tuple(
                ring
                if balances and ring.site != site
                else replace(ring, load=RingLoad(cached_since=ring.load.cached_since))
                for ring in rings
            ),
            waiting=job.waiting[:2000],
            is_ready=job.is_ready,
            is_asleep=job.is_asleep,
            context_may_grow=job.context_may_grow,
            has_replaced_files=job.has_replaced_files,
            answer_tokens=job.plan.typical.answer_tokens if job.plan else 1,
            recovery_timeout_s=self._timeout_s(),
            ended=ended,
            overdue=None if job.overdue is None else Failure.of(job.overdue),
            holds_back=bool(self._confirming) or trio.current_time() < self._held_back_until,
            is_closing=self.is_closing,
        )

    def _number_plans(self) -> None:
        """Give each ring's plan a number, which rises with every change."""
        former, self._numbered = self._numbered, {}
        for traffic in self._present():
            if (plan := traffic.plan) is not None:
                number, known = former.get(traffic.ring.id, ("", None))
                self._numbered[traffic.ring.id] = number if plan is known else str(next(self._plan_numbers)), plan

    def command(self, site: str, command: Command) -> None:
        """Send a command to the server at a site, if there is one."""
        if (link := self._links.get(site)) is not None:
            link.command(command)

    async def call(self, site: str, task: Resume | Sample | None = None) -> Reply:
        """See `ServerLink.call`."""
        with trio.move_on_after(TRANSIT_S):
            while (link := self._links.get(site)) is None or link.is_last:  # a former link is just ending
                await self._changed.wait()
        if (link := self._links.get(site)) is None or link.is_last:
            raise PeerUnreachable(f"{site} serves no requests of job {self.job.id}")
        return await link.call(task)

    def refuse(self, users: Collection[User], error: MeshError) -> None:
        """End the requests of these users with an error."""
        for link in self._links.values():
            link.command(Refuse(list(users), Failure.of(error)))
            link.report.users = [each for each in link.report.users if each[0] not in users]

    def hold_back(self) -> None:
        """Accept no new request for `HOLD_BACK_S`, because another job waits for this job's memory."""
        self._held_back_until = trio.current_time() + HOLD_BACK_S
        self.wake()

    async def confirm_idle(self) -> bool:
        """Whether no server has a request. Servers begin no new one until the caller next waits."""

        async def ask(link: ServerLink) -> None:
            with suppress(MeshError):
                await link.call()

        self._confirming += 1
        try:
            with trio.move_on_after(TRANSIT_S):
                async with trio.open_nursery() as nursery:
                    for site in () if self.is_busy else {each.site for each in self._rings()} & self._links.keys():
                        nursery.start_soon(ask, self._links[site])
            return not self.is_busy
        finally:
            self._confirming -= 1
            self.wake()

    def close(self) -> None:
        """Accept no more requests."""
        self.is_closing = True
        self.wake()

    # ---------------------------------------------------------------- what the servers report

    def take(self, link: ServerLink, report: Report, *, is_latest: bool) -> None:
        """Take a server's report. Unless it `is_latest`, only what has happened counts, and not its state."""
        job, now = self.job, trio.current_time()
        for traffic in self._rings():
            if (own := report.rings.get(traffic.ring.id)) is not None:
                is_present = is_latest and traffic.site == link.site
                traffic.take(own, is_present=is_present, is_measured=not link.has_commands)
                for each in (each for each in own.ended if each.is_complete):
                    job.recent_requests.add(
                        each.entry,
                        prompt_tokens=each.prompt_tokens,
                        cached_tokens=each.cached_tokens,
                        answer_tokens=each.answer_tokens,
                    )
            if not traffic.ready:
                traffic.resuming += report.resuming.get(traffic.ring.id, 0)
            if report.has_long_request:
                traffic.on_long_request()
        self._entries += report.arrivals
        self._note_transit(report.in_transit)
        self.prefixes.learn(report.prefixes)
        self.uses_disk |= report.uses_disk
        if report.has_member_request:
            self._first_use_at = min(self._first_use_at, now)
            self.used_by_members_s = now - self._first_use_at
        if report.calls or report.arrivals or any(each.ended for each in report.rings.values()):
            job.used_at_s = now
        if link.site == job.owner:
            self.configured.set()
        users, opened = self.users, {site for site, each in self._links.items() if each.report.is_open}
        if users != self._users and not job.is_ready:
            job.notify()
        if len(job.rings) > 1 or opened != self._open:
            self.wake()
        self._users, self._open = users, opened
        self._notify()

    def lose(self, link: ServerLink) -> None:
        """Note that a server does not answer. Its requests come to other servers, or back to it."""
        self._stranded_entries[link.site] = link.report.entries
        self._note_transit(link.report.calls)
        for traffic in self._rings():
            if traffic.site == link.site:
                traffic.lose_server()

    def _note_transit(self, requests: int) -> None:
        if requests:
            self._in_transit += requests
            self._in_transit_until = trio.current_time() + TRANSIT_S

    def _notify(self) -> None:
        totals, gauges = self._rings()[0].totals, (self.running, self.waiting)
        totals.running += gauges[0] - self._gauges[0]
        totals.waiting += gauges[1] - self._gauges[1]
        totals.cache_share, self._gauges = self.cache_share, gauges
        self._changed.set()
        self._changed = trio.Event()

    async def _decide(self, ask: Grow | MayHold) -> bool:
        if isinstance(ask, Grow):
            if self.job.plan is not None:
                await self._grow(ask)
            return True
        may_hold = next((each.may_hold for each in self._present() if each.can_check), None)
        return may_hold is None or await may_hold(ask.context)

    def retire(self, traffic: RingTraffic) -> None:
        """Keep the totals of a ring that has ended."""
        self._former_tokens += traffic.tokens_total
        self._former_recoveries += traffic.recoveries

    # ---------------------------------------------------------------- figures

    @property
    def _is_over(self) -> bool:
        return self.job.ended or self._is_handed_on()

    @property
    def _reports(self) -> list[Report]:
        return [link.report for link in self._links.values()]

    @property
    def is_busy(self) -> bool:
        """Whether the job has a request, which may still wait for its ring or its tokens."""
        return self._in_transit > 0 or any(report.calls for report in self._reports)

    @property
    def users(self) -> Collection[User]:
        """The users for whom sites may be woken: their requests have passed every check that is possible yet."""
        return {user for report in self._reports for user, may_wake in report.users if may_wake}

    @property
    def callers_quotas(self) -> list[Quota]:
        """The quota of each user who has a request."""
        return [user.quota for report in self._reports for user, _ in report.users]

    def callers(self) -> list[str]:
        """The sites where the recent requests entered, the busiest first."""
        return [site for site, _ in Counter(self._entries).most_common()]

    def in_flight(self) -> list[peer_pb2.InFlight]:
        """For a successor: how many requests each ring has, and their tokens."""
        busy = (each for each in self._rings() if each.load)
        return [peer_pb2.InFlight(ring=each.ring.id, requests=each.load, positions=each.positions) for each in busy]

    @property
    def tokens_total(self) -> int:
        """The number of tokens that the job has generated, including those of rings that have ended."""
        return sum(each.tokens_total for each in self._rings()) + self._former_tokens

    @property
    def answered_s(self) -> float:
        """When a ring last gave a token or a vector; 0 if none has."""
        return max(each.answered_s for each in self._rings())

    @property
    def recoveries(self) -> Counter[int]:
        """A histogram of finished requests by the number of recoveries that each went through."""
        return sum((each.recoveries for each in self._rings()), self._former_recoveries)

    @property
    def running(self) -> int:
        """How many requests the rings serve now."""
        return 0 if self._is_over else sum(each.load for each in self._rings())

    @property
    def queued(self) -> int:
        """How many requests wait behind others for their first token."""
        return sum(each.queued for each in self._rings())

    @property
    def quiet_s(self) -> float:
        """For how long no ring has had a request."""
        return min(each.quiet_s for each in self._rings())

    @property
    def waiting(self) -> int:
        """How many requests wait for capacity."""
        if self._is_over:
            return 0
        return sum(report.stranded for report in self._reports) + sum(each.waiting for each in self._rings())

    @property
    def cache_share(self) -> float:
        """How much of the fullest ring's KV caches is reserved."""
        return 0.0 if self._is_over else max(each.cache_share for each in self._rings())

    @property
    def reports(self) -> list[tuple[float, dict[str, Any]]]:
        """The last finished requests, newest first, as pairs of end time (on trio's clock) and `Request.report`."""
        return sorted((each for ring in self._rings() for each in reversed(ring.reports)), key=lambda each: -each[0])

    @property
    def code_rms(self) -> float:
        """The largest root-mean-square error seen in quantised hidden states on any ring; 0 if none are quantised."""
        return max(each.code_rms for each in self._rings())

    async def idle(self) -> None:
        """Wait until no request is admitted or waits for capacity. The caller sets the timeout."""
        await self.confirm_idle()
        for traffic in self._rings():
            await traffic.idle()


def _sites(traffic: RingTraffic) -> set[str]:
    """The sites that serve a ring's requests, or may soon."""
    ring, sites = traffic.ring, {traffic.site}
    if ring.is_placed and ring.wakes is None:
        sites |= {first_site(plan) for plan in (ring.next_plan or ring.plan, ring.target) if plan is not None}
        standbys = ring.standbys.with_mirrors(ring.plan).standbys if ring.plan else ()
        sites |= {each.site for each in standbys if not each.stage}
    return sites - {""}


def _address(traffic: RingTraffic) -> RingAddress:
    return RingAddress(traffic.ring.id, traffic.site, traffic.ready, _is_mirrored(traffic), traffic.lost_site)


def _is_mirrored(traffic: RingTraffic) -> bool:
    """Whether a ring's requests keep their KV caches if its first site is lost."""
    ring = traffic.ring
    if ring.plan is None or not (ring.wanted.mirror or ring.standbys.mirrors):
        return ring.is_failing_over  # a mirror that takes over is no longer among them
    if ring.is_ready and ring.recovery_log.ongoing is not None:
        return True  # a loss has ended the mirrors' tasks, and the failover is about to be decided
    return ring.is_failing_over or ring.standbys.covers(ring.plan, ring.plan.stages[0].rank0.key)
