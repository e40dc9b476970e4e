"""The requests of one ring as its owner knows them: by the reports of the server at the ring's first site."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, Final, NamedTuple, Protocol

import trio
from google.protobuf.message import DecodeError

from mesh.daemon.jobs.helpers import Helpers
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.peers import LoadedShard
from mesh.daemon.owner.requests.counters import DraftCounts, RequestTotals
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.timing import RETRY_S, TICK_S
from mesh.daemon.serving.context_need import ContextNeed
from mesh.daemon.serving.messages import (
    MAX_ADMITTED,
    Acquit,
    Command,
    CountLoss,
    LiveRequest,
    Remeasure,
    Reply,
    Resume,
    RingConfig,
    RingLoad,
    RingReport,
    Sample,
    SampleRun,
    Suspicion,
)
from mesh.daemon.serving.pace import FRESH_S, MeanPass, Pace
from mesh.daemon.serving.pass_log import PassLog
from mesh.daemon.serving.quarantine import SUSPECT_BREAKS
from mesh.errors import MeshError, WorkerError
from mesh.wire.v1 import peer_pb2
from topology import Plan
from topology.cost.computing import PREFILL_TOKENS

#: How many reports of ended requests are kept.
MAX_REPORTS: Final = 50
#: For so long the requests of a former server count as the ring's: their entry peers bring them to the next one.
AWAITED_S: Final = RETRY_S
#: A bound for predictions in messages.
_LONGEST_PREFILL_S: Final = 3600.0
#: How often the server hears that the ring works although it gives no token.
_PROGRESS_S: Final = 2 * TICK_S


class Servers(Protocol):
    """The members of `JobTraffic` that a ring needs."""

    is_closing: bool

    def wake(self) -> None: ...
    def command(self, site: str, command: Command) -> None: ...
    async def call(self, site: str, task: Resume | Sample | None = None) -> Reply: ...


class Resumed(NamedTuple):
    """From which positions an epoch resumes its `requests` and `prefixes`: see `messages.Resumption`."""

    requests: list[peer_pb2.Resumed]
    prefixes: list[peer_pb2.Resumed]
    lengths: list[int]
    has_starts: bool


class RingTraffic:
    """The figures of one `ring`'s requests, and the owner's orders about them. `totals` is for the job's model."""

    def __init__(self, ring: RingState, servers: Servers, helpers: Helpers, totals: RequestTotals | None) -> None:
        self.ring = ring
        self.totals = RequestTotals() if totals is None else totals
        #: The site that serves the ring's requests; empty just after that was lost. `JobTraffic` moves it.
        self.site = ring.owner if ring.plan is None else first_site(ring.plan)
        self.moved_at = trio.current_time()
        #: See `RingAddress.lost`.
        self.lost_site = ""
        #: The last epoch that has begun at that site.
        self.resumed_in = 0
        #: How many of its requests have come to any server since, while it did not serve: see `Report.resuming`.
        self.resuming = 0
        #: The model, once `open` has loaded its tokenizer.
        self.info: ModelInfo | None = None
        #: For a job without a plan: the one that it had before a restart, or would get with sleeping sites.
        self.expected_plan: Plan | None = None
        #: Whether the ring goes on under another owner.
        self.handed_over = False
        #: See `WokenPlans.may_hold`, `RingLosses.sites` and `CacheSizer.note_long_request`.
        self.may_hold: Callable[[int], Awaitable[bool]] | None = None
        self.lost_sites: Callable[[], Collection[str]] = frozenset
        self.on_long_request: Callable[[], None] = lambda: None
        #: Called when results have arrived, and when the server suspects a site.
        self.on_results: Callable[[], None] = lambda: None
        self.on_suspicion: Callable[[Suspicion], None] = lambda suspicion: None

        self.tokens_total = 0
        #: When the ring last gave a token or a vector; 0 if it never has.
        self.answered_s = 0.0
        self.last_token_s = -math.inf
        #: When a request last started on the idle ring or got a result, and when a worker last took a step.
        self.progress_at = self.worked_s = -math.inf
        #: How many requests have ended, by how often they had to start again.
        self.recoveries: Counter[int] = Counter()
        #: The largest error, root mean square, seen of quantised hidden states; 0 if they are not quantised.
        self.code_rms = 0.0
        #: The last requests that ended: when, and `Request.report`.
        self.reports: deque[tuple[float, dict[str, Any]]] = deque(maxlen=MAX_REPORTS)
        #: The recent passes of this epoch's ring, and the mean pass of its latest window.
        self.passes = PassLog(0)
        self.last_pass: MeanPass | None = None
        #: The latest pace, however old, and also from before `forget_pace`. None if there has never been one.
        self.last_pace: Pace | None = None

        self._servers = servers
        self._helpers = helpers
        self._report = RingReport()
        self._awaited: list[LiveRequest] = []
        self._awaited_need, self._awaited_until = ContextNeed(), -math.inf
        self._paced_at = self._used_at = -math.inf
        self._poisoned_in = 0
        #: The context that new requests get while the ring waits to shrink, and until when.
        self._limit = (0, -math.inf)
        self._is_finishing = False
        #: `RingConfig.progress`, when it last rose, and the steps of loading then.
        self._progress, self._progressed_at, self._load_steps = 0, -math.inf, ring.progress.steps
        self._token, self._reported = trio.Event(), trio.Event()

    async def open(self, info: ModelInfo) -> None:
        """Set the model that the requests are for, and load its tokenizer. Raises ModelError."""
        await self._helpers.open(info.tokenizer)
        self.info = info
        self._servers.wake()

    # -- figures

    @property
    def is_open(self) -> bool:
        """Whether `open` has loaded the model's tokenizer."""
        return self.info is not None

    @property
    def plan(self) -> Plan | None:
        """The plan by which requests are checked."""
        return self.ring.plan or self.expected_plan

    @property
    def can_check(self) -> bool:
        """Whether the model is open and has a plan or an expected one."""
        return self.is_open and self.plan is not None

    @property
    def ready(self) -> bool:
        """Whether the ring accepts requests now."""
        return self.ring.is_ready

    @property
    def closing(self) -> bool:
        """Whether the peer leaves: live requests finish, and no others are accepted."""
        return self._servers.is_closing

    @property
    def draft_counts(self) -> DraftCounts:
        """How many draft tokens the job's model has recently accepted and rejected."""
        return self.totals.draft_counts

    @property
    def live(self) -> list[LiveRequest]:
        """The requests that have been admitted to the ring and have not ended, with those on their way from a former
        server.
        """
        live = self._report.live
        return live + self._awaited[len(live) :]

    @property
    def load(self) -> int:
        """How many requests the ring serves."""
        return len(self.live)

    @property
    def waiting(self) -> int:
        """How many requests wait for capacity."""
        return self._report.load.waiting

    @property
    def queued(self) -> int:
        """How many requests wait behind others for their first token, at the server or at the first stage."""
        return min(self._report.load.starting, max(0, self.load + self.waiting - 1))

    @property
    def need(self) -> ContextNeed:
        """The context length that the ring's requests need."""
        is_awaiting = self.load > len(self._report.live)
        return ContextNeed.covering((self._report.need, self._awaited_need)) if is_awaiting else self._report.need

    @property
    def quiet_s(self) -> float:
        """For how long the ring has had no request; infinite before the first."""
        return 0.0 if self.load or self.waiting else trio.current_time() - self._used_at

    @property
    def context(self) -> int:
        """The maximum context length, in tokens, for a request that starts now. The ring must have a plan."""
        assert self.plan is not None
        return min(self.plan.context, self._context_limit or self.plan.context)

    @property
    def _context_limit(self) -> int:
        limit, until = self._limit
        return limit if trio.current_time() < until else 0

    @property
    def positions(self) -> int:
        """How many tokens the running generations have together: what a lost stage's layers would compute again."""
        return sum(each.prompt_tokens + each.tokens for each in self.live if each.is_resumable)

    @property
    def decoding(self) -> bool:
        """Whether any request has received a token in the ring's current epoch and is waiting for its next one."""
        return any(each.is_decoding for each in self.live)

    def computed(self) -> dict[str, int]:
        """For each decoding request, how many positions every stage must have computed: all before the last token."""
        return {each.name: each.prompt_tokens + each.tokens - 1 for each in self.live if each.is_decoding}

    @property
    def has_suspect(self) -> bool:
        """Whether a request is suspected of breaking the ring."""
        return any(each.breaks >= SUSPECT_BREAKS for each in self.live)

    @property
    def cache_share(self) -> float:
        """The fraction of the ring's KV cache capacity that is reserved for requests."""
        plan = self.ring.plan
        return 0.0 if plan is None else min(1.0, self._report.load.reserved / (plan.context * plan.concurrency))

    @property
    def pace(self) -> Pace | None:
        """The ring's present pace; None if it has had too few tokens, or none for long."""
        return self.last_pace if trio.current_time() < self._paced_at + FRESH_S else None

    async def next_token(self) -> None:
        """Return when the next token arrives, or at once if no request waits for one. The caller sets the timeout."""
        if self.decoding:
            await self._token.wait()

    async def idle(self) -> None:
        """Wait until no request is admitted or waiting. The caller sets the timeout."""
        while self.load or self.waiting:
            with trio.move_on_after(_PROGRESS_S):  # awaited requests expire
                await self._reported.wait()

    # -- from the server

    def take(self, report: RingReport, *, is_present: bool, is_measured: bool) -> None:
        """Count what a server reports as having happened, and adopt its state if that `is_present`.

        Unless the report `is_measured` after the owner's last command, its pace and its passes are outdated.
        """
        now, ring = trio.current_time(), self.ring
        ring.answered_in = max(ring.answered_in, min(report.answered_in, ring.counter))
        self.tokens_total += report.tokens
        self._poisoned_in = max(self._poisoned_in, min(report.poisoned_in, ring.counter))
        self.code_rms = max(self.code_rms, report.code_rms)
        for ended in report.ended:
            self.recoveries[ended.recoveries] += 1
            self.reports.append((now, ended.report))
            if ended.is_complete and ring.plan is not None:
                self.totals.count_drafts(ring.plan.model, ended.accepted_drafts, ended.missed_drafts)
        if report.ended or self._report.live:
            self._used_at = now
        if is_present:
            if not any(each.is_started for each in self._report.live):
                self.progress_at = now
            self._report = report
            self._reported.set()
            self._reported = trio.Event()
            if report.suspicion is not None:
                self.on_suspicion(report.suspicion)
        if report.results:
            self.last_token_s = self.answered_s = self.progress_at = now
        if report.results and report.answered_in == ring.counter:
            self._note_results(report, is_measured=is_measured)

    def _note_results(self, report: RingReport, *, is_measured: bool) -> None:
        ring, now = self.ring, trio.current_time()
        if is_measured and report.passes is not None and report.passes.stages == self.passes.stages:
            self.passes = report.passes
        if is_measured and report.paces is not None:
            pace, mean = report.paces
            is_whole = mean is not None and len(mean.compute_s) == len(mean.collectives_s) == self.passes.stages
            self.last_pass = mean._replace(at_s=now) if mean and is_whole else None
            if pace is not None:
                self.last_pace, self._paced_at = pace, now
        self.on_results()
        self._token.set()
        self._token = trio.Event()
        if ring.recovery_log.ongoing is not None and self.resumed_in == ring.counter:  # not a former owner's epoch
            ring.recovery_log.first_token(now, report.computed_s)
            ring.notify()

    def lose_server(self) -> None:
        """Expect the ring's requests at its next server, since the present one has been lost or replaced."""
        if self._report.live:
            self._awaited, self._awaited_need = self.live, self.need
            self._awaited_until = trio.current_time() + AWAITED_S
        self._report = RingReport(RingLoad(cached_since=self._report.load.cached_since))

    def expire(self) -> None:
        """Stop expecting the requests that have not come in time."""
        if trio.current_time() >= self._awaited_until:
            self._awaited = []

    def expect(self, requests: int, positions: int) -> None:
        """After a takeover: expect so many `requests` of the former owner's time, with so many tokens together."""
        each = LiveRequest("", positions // max(requests, 1), 0, 1, False, False, True, False, 0)
        self._awaited, self._awaited_until = [each] * min(requests, MAX_ADMITTED), trio.current_time() + AWAITED_S

    # -- to the server

    def config(self, plan_key: str) -> RingConfig:
        """Describe the ring to the job's servers, which know its `plan` by that key."""
        ring, now = self.ring, trio.current_time()
        has_worked = self.worked_s > max(self._progressed_at, self.last_token_s + _PROGRESS_S)
        if now >= self._progressed_at + _PROGRESS_S and (has_worked or ring.progress.steps != self._load_steps):
            self._progress, self._progressed_at, self._load_steps = self._progress + 1, now, ring.progress.steps
        load = self._report.load
        return RingConfig(
            id=ring.id,
            site=self.site,
            state=ring.state,
            counter=ring.counter,
            plan=plan_key,
            is_expected=ring.plan is None,
            is_placed=ring.is_placed,
            is_failing_over=ring.is_failing_over,
            waiting=ring.waiting[:2000],
            cause=ring.recovery_log.cause[:2000],
            progress=self._progress,
            slowdown=ring.speed.slowdown,
            context_limit=self._context_limit,
            is_finishing=self._is_finishing,
            load=RingLoad(load.running, load.waiting, load.starting, load.reserved, load.cached_since, self.pace),
        )

    def limit_context(self, context: int, seconds: float) -> None:
        """Cap the context of new requests for `seconds`, so that they do not keep the KV caches from shrinking."""
        self._limit = (context, trio.current_time() + seconds)
        self._servers.wake()

    def hold_back(self, is_finishing: bool) -> None:
        """Keep new requests in the queue while the ring finishes its answers, or with False admit them again."""
        self._is_finishing = is_finishing
        self._servers.wake()

    def forget_pace(self) -> None:
        """Measure the pace anew, because the speed of a device or a link has changed."""
        self._paced_at, self.last_pass = -math.inf, None
        self._servers.command(self.site, Remeasure(self.ring.id, passes=False))

    def forget_passes(self) -> None:
        """Measure the passes anew, because they show a fault that is over."""
        self.passes = PassLog(self.passes.stages)
        self._servers.command(self.site, Remeasure(self.ring.id, passes=True))

    def acquit(self) -> None:
        """Forget the breaks that count against the requests, because the plan is to blame for them."""
        self._servers.command(self.site, Acquit(self.ring.id))

    def note_loss(self, reason: str, *, blameless: bool, is_external: bool = False) -> None:
        """Tell the server that the ring has failed: see `RequestManager.lost`."""
        cause = self.ring.recovery_log.cause
        self._servers.command(self.site, CountLoss(self.ring.id, reason[:2000], cause[:2000], blameless, is_external))

    async def lost(self, reason: str, *, blameless: bool, is_external: bool = False) -> bool:
        """As `note_loss`. Returns whether a request has ended because it repeatedly crashes the ring."""
        self.note_loss(reason, blameless=blameless, is_external=is_external)
        if self.has_suspect and not blameless and self.site:  # otherwise no request ends, and a recovery need not wait
            try:
                await self._servers.call(self.site)
            except MeshError:
                return False
        return self._poisoned_in == self.ring.counter

    async def resume(self, loaded: Mapping[str, LoadedShard], refused_counter: int) -> Resumed:
        """Begin the ring's epoch at its first site, and learn what its `loaded` workers keep. Raises MeshError."""
        ring, plan = self.ring, self.ring.plan
        assert plan is not None, "an epoch has a plan"
        self.resumed_in = ring.counter
        self._servers.wake()
        has_moved = not ring.is_failing_over and any(other.is_ready for other in ring.job.rings)
        cached_share = sum(bool(shard.held) for shard in loaded.values()) / len(loaded)
        saved_s = cached_share * plan.predicted.first_token_ms / 1e3 * self.positions / PREFILL_TOKENS
        task = Resume(
            ring.id,
            ring.counter,
            {worker: [each.SerializeToString() for each in shard.held] for worker, shard in loaded.items()},
            refused_counter,
            ring.answered_in,
            awaited=0 if has_moved else min(max(self.load, self.resuming), MAX_ADMITTED),
            saved_s=min(saved_s, _LONGEST_PREFILL_S),
        )
        found = (await self._servers.call(first_site(plan), task)).resumption
        self._awaited, self.resuming, self._paced_at = [], 0, -math.inf
        self.passes, self.last_pass, self.progress_at = PassLog(len(plan.stages)), None, trio.current_time()
        try:
            if found is not None:
                requests, prefixes = (
                    list(map(peer_pb2.Resumed.FromString, each)) for each in (found.requests, found.prefixes)
                )
                if all(len(each.starts) == len(plan.stages) for each in (*requests, *prefixes)):
                    return Resumed(requests, prefixes, found.lengths, found.has_starts)
        except DecodeError:
            pass
        raise WorkerError(f"{self.site} does not say where the requests resume")

    async def sample(self, user: str, *, is_trial: bool = False) -> SampleRun:
        """Have the server run the request of `mesh verify`, or the trial of an update. Raises MeshError."""
        if (found := (await self._servers.call(self.site, Sample(self.ring.id, user, is_trial))).sample) is None:
            raise WorkerError(f"{self.site} has run no sample")
        return found


def first_site(plan: Plan) -> str:
    """The site at which a plan's requests start."""
    return plan.stages[0].rank0.site
