"""Watches one epoch of a ring, from the start of its deployment to the outcome that ends it.

A `LiveEpoch` subscribes to the events of every site in the plan. It takes every event as a sign of life, and
hears of tokens from the ring's server. A failure is handled in three steps:

1. A `Symptom` appears. A failed worker, channel or connection becomes a *suspicion* at once. Weaker signs, such as a
   late token, a silent site or gossip's verdict, become one only if the site also fails to answer a ping.
   `failure_detector` and `deadlines` say what counts as late.
2. The first suspicion ends the epoch. Each epoch has its own queue of them, so that late errors of an older epoch
   cannot end a newer one.
3. `wait_outcome` pings the sites in doubt, and returns a `RingLoss` that names those that are silent. `rings.runner`
   then plans without them.

For example, a worker at ams reports that its channel to fra has broken. If the peer at fra answers the ping, only a
worker or the channel has failed, and the next plan may use fra again. If it does not, fra is lost.

The ping is skipped if a site's connection has broken and standbys are ready for all its shards, because failing over is
then as quick as asking.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum

import trio

from mesh.daemon.jobs.peers import ClusterView, LoadedShard
from mesh.daemon.owner.crashes import Crash
from mesh.daemon.owner.deployment.deadlines import STEP_S, AnswerTimeout, TokenDeadline
from mesh.daemon.owner.deployment.failure_detector import (
    CHECK_S,
    REPLACEABLE_S,
    REPORT_TIMEOUT_S,
    STALL_S,
    FailureDetector,
)
from mesh.daemon.owner.deployment.holdings import Holdings
from mesh.daemon.owner.deployment.outcomes import DeployFailure, Loss, PlannedEnd, RingLoss, ShardFailed
from mesh.daemon.owner.recovery import Detection
from mesh.daemon.owner.requests.ring_traffic import Resumed, RingTraffic, first_site
from mesh.daemon.owner.ring_state import RingState, wire_epoch
from mesh.daemon.owner.timing import CALL_S, GLANCE_S
from mesh.daemon.serving.messages import Suspicion
from mesh.errors import DeadlineExceeded, MeshError, PeerBusy, PeerUnreachable, WorkerError, is_fenced
from mesh.protocol.sequences import PREFIX
from mesh.wire.v1 import peer_pb2
from topology import Plan

logger = logging.getLogger(__name__)

#: How long after a worker's neighbour has missed it the report of its death may still arrive.
DEATH_REPORT_S = CALL_S / 2


class Symptom(StrEnum):
    """The way in which a failure was detected. A job's status shows the value as `noticed.how` of a recovery."""

    CHANNEL = "channel"
    CONNECTION = "connection"
    WORKER = "worker"
    LATE_TOKEN = "late token"
    LATE_REPORT = "late report"
    GOSSIP = "gossip"
    CALL = "call"
    DEPLOYMENT = "deployment"


@dataclass(frozen=True, slots=True)
class FailureSuspicion:
    """A suspected failure of a site, of one of its workers (`site/device`), or of the whole ring if both are empty."""

    reason: str
    site: str = ""
    worker: str = ""
    how: Symptom = Symptom.CALL
    #: The worker that noticed; empty for the owner.
    by: str = ""
    #: The worker that `by` blames: a neighbour, or itself.
    accused: str = ""

    @property
    def reports_missing(self) -> bool:
        """Whether the only symptom is that a site's reports do not arrive, which says nothing about its workers."""
        return self.how in (Symptom.CONNECTION, Symptom.LATE_REPORT) and not self.worker


class LiveEpoch:
    """The supervisor of one epoch: it reads the workers' events, and detects failures.

    Start `listen`, and run the deployment through `unless_ended`. Then call `mark_ready` and `wait_outcome`.
    """

    def __init__(
        self, ring: RingState, plan: Plan, view: ClusterView, serving: RingTraffic, delays_s: dict[str, float]
    ) -> None:
        """Begin to supervise the ring's present epoch.

        Args:
            ring: The ring's state, whose epoch has just been raised.
            plan: The plan that this epoch deploys.
            view: The way to call the plan's peers.
            serving: The figures of the ring's requests.
            delays_s: How late each site's reports have been. It is updated in place, for the ring's later epochs.
        """
        now = trio.current_time()
        self._began_at = now
        self.epoch = ring.epoch
        self.plan = plan
        #: When the ring began to serve; infinite until then.
        self.ready_at = math.inf
        #: What the workers have reported of their channels and caches, for a fast failover.
        self.holdings = Holdings(plan)
        self.ring = ring
        self.view = view
        self.serving = serving
        self._site_detector = FailureDetector(plan.sites, now, delays_s)
        #: It watches no worker until `mark_ready`.
        self._worker_detector = FailureDetector((), now)
        self._token_deadline = TokenDeadline(plan.predicted.token_ms / 1e3)
        #: The queue of reasons to end the epoch. The first one decides.
        self._send_ending, self._endings = trio.open_memory_channel[FailureSuspicion | PlannedEnd](math.inf)
        #: The suspicion that has ended the epoch, once one has.
        self._cause = FailureSuspicion("")
        #: Whether the deployment has sent requests to the ring.
        self._has_requests = False
        #: How many tokens the ring had made in earlier epochs.
        self._tokens_before = serving.tokens_total
        self._first_death: Crash | None = None
        #: Whether a worker has crashed or reported a failure of its own, as opposed to being killed or cut off.
        self._has_own_failure = False
        #: The first failure of a GPU group's worker that neither a neighbour nor a kill explains.
        self._group_failure: Crash | None = None
        #: Set when a worker's death is reported.
        self._died = trio.Event()
        #: The sites that are certainly lost, and so need no further ping.
        self._lost_sites: set[str] = set()
        #: Sites whose reports have ended, and those of them whose connection broke.
        self._streams_ended: set[str] = set()
        self._broken: set[str] = set()
        #: This event is set, and replaced, whenever `_streams_ended` grows.
        self._any_stream_ended = trio.Event()
        #: The sites that `probe` is pinging now.
        self._probing: set[str] = set()
        self._send_gossip_suspect, self._gossip_suspects = trio.open_memory_channel[str](math.inf)
        #: Set, and replaced, when a site has asked that the ring drop its prefixes.
        self._must_drop_prefixes = trio.Event()
        #: Set once the subscription to every site's events was opened, or has failed.
        self.listening = trio.Event()
        serving.on_results, serving.on_suspicion = self._on_results, self._on_suspicion

    @property
    def served_s(self) -> float:
        """How long the ring has worked: until the last token if requests wait for more, else until now."""
        until = self.serving.last_token_s if self.serving.live else trio.current_time()
        return max(0.0, until - self.ready_at)

    def suspect(self, site: str, reason: str, worker: str = "", *, how: Symptom = Symptom.CALL) -> None:
        """Report a suspected failure at a site, or of the whole ring if `site` is empty. This ends the epoch."""
        self._send_ending.send_nowait(FailureSuspicion(reason, site, worker, how))

    def end(self, change: PlannedEnd) -> None:
        """End the epoch for a planned change, unless something else has ended it first."""
        self._send_ending.send_nowait(change)

    def declare_lost(self, site: str, reason: str, how: Symptom = Symptom.GOSSIP) -> None:
        """Mark a site of the plan as certainly lost, and end the epoch."""
        self._lost_sites.add(site)
        self.suspect(site, reason, how=how)

    def drop_prefixes(self) -> None:
        """Have the ring and its mirrors drop the prefixes that they keep in memory."""
        self._must_drop_prefixes.set()

    async def _drop_prefixes(self) -> None:
        first = self.plan.stages[0].rank0
        stop = peer_pb2.StopRequest(job=self.ring.id, epoch=wire_epoch(self.ring), device=first.device, request=PREFIX)
        while True:
            await self._must_drop_prefixes.wait()
            while not self.was_ready:  # noqa: ASYNC110 - rare, and the end of the epoch cancels it
                await trio.sleep(CHECK_S)
            self._must_drop_prefixes = trio.Event()
            try:
                await self.view.peer(first.site).stop_request(stop)
            except MeshError as error:
                logger.warning("job %s keeps its prefixes: %s", self.ring.id, error)

    def detection(self) -> Detection:
        """Describe who detected the ring's failure, how, and after how many seconds of silence.

        The silence counts from the last token if requests wait for one, else from the site's last report. It began
        within this epoch: a successor may have seen no token, and an earlier recovery has counted its own time.
        """
        now = trio.current_time()
        suspicion = self._cause
        last_s = (
            self.serving.last_token_s
            if self.serving.decoding
            else self._site_detector.last_report_s(suspicion.site, now)
        )
        quiet_s = max(0.0, now - max(last_s, self._began_at))
        return Detection(suspicion.how.value, suspicion.by or self.ring.owner, quiet_s)

    def suspect_by_gossip(self, site: str) -> None:
        """Ping a site that gossip has declared dead. Gossip may be wrong, if the fault is at our own site."""
        self._send_gossip_suspect.send_nowait(site)

    async def probe(self, site: str, reason: str, how: Symptom) -> None:
        """Ping a site, and declare it lost unless it answers. For a late token, the site also checks its workers."""
        if site in self._probing:
            return
        self._probing.add(site)
        if await self._answers(site, late=how == Symptom.LATE_TOKEN):
            self._site_detector.answered(site, trio.current_time())
        else:
            self._site_detector.missed(site)
            self.declare_lost(site, reason, how)
        self._probing.discard(site)

    async def listen(self, nursery: trio.Nursery) -> None:
        """Subscribe to the events of every site of the plan, and start the tasks in `nursery` that watch them."""
        nursery.start_soon(self._probe_gossip_suspects, nursery)
        nursery.start_soon(self._monitor, nursery)
        nursery.start_soon(self._drop_prefixes)
        async with trio.open_nursery() as opening:
            for site in self.plan.sites:
                opening.start_soon(nursery.start, self._read_events, site)
        self.listening.set()

    async def unless_ended[T](self, deploying: Callable[[], Awaitable[T]]) -> T | ShardFailed | PlannedEnd:
        """Run the deployment, but stop as soon as the epoch ends: by `end`, or because a peer of the plan is lost.

        A failure is returned, not raised: it has to cross two nurseries, which would wrap it in groups.
        """
        interruption: ShardFailed | PlannedEnd | None = None
        self._cause = FailureSuspicion("", how=Symptom.DEPLOYMENT)
        async with trio.open_nursery() as nursery:

            async def watch() -> None:
                nonlocal interruption
                ending = await self._endings.receive()
                if isinstance(ending, FailureSuspicion):
                    self._cause = ending
                    interruption = ShardFailed(ending.site, PeerUnreachable(ending.reason))
                else:
                    interruption = ending
                nursery.cancel_scope.cancel()

            nursery.start_soon(watch)
            try:
                result = await deploying()
            except ShardFailed as error:
                interruption = error
                if isinstance(error.error, WorkerError):
                    self._first_death = self._first_death or Crash.read(error.worker, str(error))
            nursery.cancel_scope.cancel()
        if isinstance(interruption, ShardFailed) and (death := self._first_death) is not None:
            site = death.worker.partition("/")[0]
            return ShardFailed(site, WorkerError(f"{death.worker}: {death.cause}"), death.worker)
        return result if interruption is None else interruption

    async def resume_requests(self, loaded: Mapping[str, LoadedShard], refused_counter: int) -> Resumed:
        """Begin the epoch at the ring's server: see `RingTraffic.resume`. Raises ShardFailed."""
        try:
            resumed = await self.serving.resume(loaded, refused_counter)
        except MeshError as error:
            raise ShardFailed(first_site(self.plan), error) from error
        self._has_requests, self._tokens_before = resumed.has_starts, self.serving.tokens_total
        return resumed

    @property
    def broke_under_requests(self) -> bool:
        """Whether a worker or a channel ended the deployment after requests had been sent to the ring."""
        return self._has_requests and self._cause.how in (Symptom.WORKER, Symptom.CHANNEL)

    @property
    def is_loading(self) -> bool:
        """Whether no request can have reached the ring yet."""
        return not (self.was_ready or self._has_requests)

    @property
    def has_answered(self) -> bool:
        """Whether the ring got beyond its first step: a request has finished, or has had a second token."""
        return self.serving.tokens_total - self._tokens_before > len(self.serving.live)

    async def first_death(self) -> Crash | None:
        """Return the epoch's first death of a worker, or None.

        A neighbour may notice a death before it is reported, so after a broken channel this waits briefly.
        """
        if self._first_death is None and self._cause.how == Symptom.CHANNEL:
            with trio.move_on_after(DEATH_REPORT_S):
                await self._died.wait()
        return self._first_death

    async def broke_from_outside(self, loss: Loss) -> bool:
        """Whether a worker was killed or stopped, or a channel broke, although no worker failed by itself."""
        death = await self.first_death()
        if self._has_own_failure:
            return False
        if death is not None:
            return death.is_external
        return self._cause.how == Symptom.CHANNEL or (isinstance(loss, RingLoss) and bool(loss.hung_worker))

    @property
    def groups(self) -> list[str]:
        """The workers that run a GPU group."""
        return [stage.rank0.key for stage in self.plan.stages if stage.is_group]

    async def group_failure(self, loss: Loss) -> Crash | None:
        """The crash, hang or wrong result of a GPU group that explains a loss. None if something else does."""
        if not self.groups or loss.sites:
            return None
        if death := await self.first_death():
            is_own = death.worker in self.groups and not death.is_external
            return Crash.of_group(death.worker, death.cause) if is_own else None
        if self._group_failure is not None:
            return self._group_failure
        if isinstance(loss, DeployFailure):
            error = loss.shard.error
            has_failed = self.is_loading and isinstance(error, WorkerError | DeadlineExceeded) and not is_fenced(error)
            worker = loss.shard.worker if has_failed else ""
        elif self._cause.how == Symptom.LATE_TOKEN:  # nobody knows which stage stands still
            worker = self.groups[0]
        else:
            worker = loss.hung_worker
        return Crash.of_group(worker, loss.reason) if worker in self.groups else None

    def mark_ready(self) -> None:
        """Record that the ring now serves, and start monitoring the individual workers too."""
        now = trio.current_time()
        self.ready_at = now
        self._worker_detector = FailureDetector((shard.key for shard in self.plan.workers), now)

    @property
    def was_ready(self) -> bool:
        """Whether the ring became ready in this epoch."""
        return self.ready_at < math.inf

    async def wait_outcome(self) -> RingLoss | PlannedEnd:
        """Wait until the epoch of a ring that serves ends. After a suspicion, find out which sites are lost."""
        ending = await self._endings.receive()
        if not isinstance(ending, FailureSuspicion):
            return ending
        self._cause = ending
        sites = await self.unreachable_sites(accused={ending.site} - {""}, others=self.plan.sites)
        accused = ending.accused or ending.worker
        return RingLoss(
            reason=ending.reason,
            sites=sites,
            served_s=self.served_s,
            hung_worker=ending.worker,
            accused_worker=accused,
            replaceable_worker=accused if self.ring.standbys.can_replace(self.ring.plan, accused) else "",
            reports_missing=ending.reports_missing,
        )

    # ---------------------------------------------------------------- pinging sites

    async def unreachable_sites(self, accused: Collection[str], others: Collection[str] = ()) -> frozenset[str]:
        """Ping the `accused` sites, and the `others` that have not just reported. Returns the sites that do not answer.

        Sites already known to be lost are not pinged again. If another site is lost at the same moment as the accused,
        its connection breaks as well, which ends the next deployment.
        """
        responsive = self._site_detector.fresh(trio.current_time()) - self._streams_ended
        sites = {*accused, *(set(others) - responsive)}
        silent = sites & (self._lost_sites | self._replaceable_sites())

        async def ask(site: str) -> None:
            if not await self._answers(site):
                silent.add(site)

        async with trio.open_nursery() as nursery:
            for site in sorted(sites - silent):
                nursery.start_soon(ask, site)
        return frozenset(silent)

    async def _answers(self, site: str, *, late: bool = False) -> bool:
        """Whether a site answers a ping, or sends any report, within its adaptive timeout."""
        sent_at = trio.current_time()
        answered: bool | None = None

        async def ask(scope: trio.CancelScope) -> None:
            nonlocal answered
            answered = await self._ping(site, late=late)
            scope.cancel()

        timeout = AnswerTimeout(max(self._site_detector.answer_s(site), 2 * self.view.round_trip_s(site)), sent_at)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, nursery.cancel_scope)
            while not timeout.expired(trio.current_time()):
                if self._site_detector.reported_since(site, sent_at) or site in self._replaceable_sites():
                    break
                await trio.sleep(STEP_S)
            nursery.cancel_scope.cancel()
        return answered is True or self._site_detector.reported_since(site, sent_at)

    async def _ping(self, site: str, *, late: bool) -> bool:
        """Ping a site until it answers or is unreachable, without a timeout. One broken connection is tolerated."""
        has_failed_once = False
        while True:
            try:
                await self.view.peer(site).ping(CALL_S, late=late)
                return True
            except PeerBusy:
                return True
            except DeadlineExceeded:
                continue  # the caller says when it is too late
            except MeshError as error:
                is_lost = has_failed_once or site in self._streams_ended or not self.view.alive(site)
                if is_lost or not isinstance(error, PeerUnreachable):
                    return False
            has_failed_once = True
            with trio.move_on_after(GLANCE_S):  # shorter if its event stream ends, which confirms the loss
                while site not in self._streams_ended:
                    await self._any_stream_ended.wait()

    # ---------------------------------------------------------------- reading events, and noticing their absence

    async def _read_events(self, site: str, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Read the events of one site's workers, and suspect the site when the stream ends."""
        request = peer_pb2.EventsRequest(job=self.ring.id, epoch=wire_epoch(self.ring))
        if site in (self.plan.stages[0].rank0.site, self.plan.stages[-1].rank0.site):
            request.server = first_site(self.plan)
        reason = f"the peer at {site} stopped reporting"
        started = False
        try:
            async with self.view.peer(site).events(request) as events:
                task_status.started()
                started = True
                async for event in events:
                    self._site_detector.reported(site, trio.current_time())
                    self._on_event(site, event)
        except MeshError as error:
            reason = str(error)
            if isinstance(error, PeerUnreachable):
                self._broken.add(site)
                reason = f"the connection to {site} broke" if started else reason
        if not started:
            task_status.started()
        self._streams_ended.add(site)
        self._any_stream_ended.set()
        self._any_stream_ended = trio.Event()
        self.suspect(site, reason, how=Symptom.CONNECTION)

    def _on_event(self, site: str, event: peer_pb2.WorkerEvent) -> None:
        """Pass one event of a worker on to whatever it concerns, and count it as a sign of that worker's life."""
        if event.drop_prefixes:
            self.drop_prefixes()
        if (event.epoch.counter, event.epoch.owner) != self.epoch:
            return  # from an older epoch, or from the peer itself, which sends no epoch
        if event.HasField("reclaim"):
            self.ring.feedback.note_reclaim(site, event, trio.current_time())
            return
        worker = f"{site}/{event.device}"
        now = trio.current_time()
        self._worker_detector.reported(worker, now)
        match event.WhichOneof("event"):
            case "alive":
                if self._worker_detector.stepped(worker, event.alive.steps + event.alive.layers, now):
                    self.serving.worked_s = now
            case "holds":
                self.holdings.take(worker, event.holds)
            case "failure" if self._is_in_ring(worker):
                self._on_worker_failure(worker, event.failure)

    def _on_results(self) -> None:
        """Count tokens as a sign of life of the sites that they have come from."""
        now = trio.current_time()
        self._token_deadline.token(now)
        self._site_detector.answered(first_site(self.plan), now)

    def _on_suspicion(self, suspicion: Suspicion) -> None:
        if suspicion.counter == self.epoch[0] and suspicion.site in self.plan.sites:
            self.suspect(suspicion.site, suspicion.reason, how=Symptom.CONNECTION)

    def _on_worker_failure(self, worker: str, failure: peer_pb2.FailureEvent) -> None:
        """End the epoch because a worker has failed, or has lost its channel to `failure.neighbour`."""
        death = Crash.read(worker, failure.reason)
        was_killed = death is not None and death.is_external
        if not failure.neighbour and not was_killed:
            self._has_own_failure = True
            if worker in self.groups:
                self._group_failure = self._group_failure or Crash.of_group(worker, failure.reason)
        if failure.fatal:
            self._first_death = self._first_death or death
            self._died.set()
        accused = failure.neighbour or worker
        suspicion = FailureSuspicion(
            reason=f"{worker}: {failure.reason}",
            site=accused.split("/")[0],
            how=Symptom.CHANNEL if failure.neighbour else Symptom.WORKER,
            by=worker,
            accused=accused,
        )
        self._send_ending.send_nowait(suspicion)

    async def _probe_gossip_suspects(self, nursery: trio.Nursery) -> None:
        async for site in self._gossip_suspects:
            nursery.start_soon(self.probe, site, f"{site} fell silent, and gossip misses it too", Symptom.GOSSIP)

    def _replaceable_sites(self) -> set[str]:
        """Return the sites whose connection broke, if standbys elsewhere are ready for all their shards; else none."""
        sites = self._broken
        are_covered = sites and all(
            self.ring.standbys.covers(self.ring.plan, shard.key) for shard in self.plan.workers if shard.site in sites
        )
        plan_with_spares = self.ring.standbys.with_mirrors(self.ring.standbys.without_failed(self.plan), ready=True)
        return sites if are_covered and plan_with_spares.promoted(sites) is not None else set()

    def _is_in_ring(self, worker: str) -> bool:
        """Whether the ring needs the worker. The failure of a standby, or of a move's new worker, is no loss."""
        return any(shard.key == worker for shard in self.plan.workers)

    async def _monitor(self, nursery: trio.Nursery) -> None:
        """Ping silent sites, suspect silent workers, and suspect the ring if live requests make no progress."""
        while True:
            await trio.sleep(CHECK_S)
            now = trio.current_time()
            suspended_before_s = self._site_detector.suspended_s
            self._site_detector.check(now)
            self._worker_detector.check(now)
            self.serving.progress_at += self._site_detector.suspended_s - suspended_before_s
            for site in self._site_detector.silent(now):
                nursery.start_soon(self.probe, site, f"{site} fell silent", Symptom.LATE_REPORT)
            if not self.serving.decoding:
                self._token_deadline.pause()
            elif self._token_deadline.late(now):
                for site in self.plan.sites:
                    nursery.start_soon(
                        self.probe, site, f"{site} fell silent, and a token was late", Symptom.LATE_TOKEN
                    )
            for site in self._site_detector.overdue(now):
                reason = f"{site} answers, but its reports have not arrived for {REPORT_TIMEOUT_S:.0f} s"
                self.suspect(site, reason, how=Symptom.LATE_REPORT)
            if self.ready_at <= now:
                self._check_workers(now)

    def _can_go_on_without(self, worker: str) -> bool:
        """Whether a standby is ready for a worker, or another ring serves. A wrong suspicion then stops no answer."""
        ring = self.ring
        has_sibling = any(other.is_ready for other in ring.job.rings if other is not ring)
        return has_sibling or ring.standbys.can_replace(ring.plan, worker)

    def _check_workers(self, now: float) -> None:
        """Suspect a worker that has stopped reporting, and the whole ring if a started request makes no progress."""
        for worker in self._worker_detector.overdue(now):
            reason = f"the worker {worker} was silent for {REPORT_TIMEOUT_S:.0f} s"
            self.suspect(worker.split("/")[0], reason, worker, how=Symptom.LATE_REPORT)
        has_started = any(request.is_started for request in self.serving.live)
        for shard in self.plan.workers if has_started else ():
            silent_s = self._site_detector.last_report_s(shard.site, now) - self._worker_detector.last_report_s(
                shard.key, now
            )
            if silent_s > REPLACEABLE_S and self._can_go_on_without(shard.key):
                reason = f"the worker {shard.key} was silent for {REPLACEABLE_S:.0f} s"
                self.suspect(shard.site, reason, shard.key, how=Symptom.LATE_REPORT)
        if has_started and self._worker_detector.is_stalled(self.serving.progress_at, now):
            self.suspect("", f"no token and no step for any request in {STALL_S:.0f} s", how=Symptom.LATE_TOKEN)
