"""The requests of a job at one of its servers: sends each to a ring, here or at another site.

A request goes where its prefix is cached, unless that overloads the ring, and otherwise to the ring that would answer
it soonest (`shares`). While a ring does not serve, its requests continue on another one with their prompts and tokens.
For a ring that another site serves, the request ends here with a redirect, which its entry peer follows. A request that
is too long for every ring after a loss is *stranded*, and waits here.

Refusals come before any wait, so that they keep their HTTP status and start no machine. Their order is:

1. the user's right to the job, and the number of requests at once (`mesh.daemon.serving.server`);
2. the options, and a quota of tokens that is used up;
3. the prompt, whether it fits, and the tokens that it may take, as soon as the model is open and a plan is in sight;
4. the right to wake a site, and the budget (`mesh.daemon.owner.planning.waking`).
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from mesh.common.concurrency import first_of, run_all
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.quotas import Spend
from mesh.daemon.jobs.rights import User
from mesh.daemon.serving.asks import QUICK_S, Asks, QuotaHold
from mesh.daemon.serving.balancer import Balancer
from mesh.daemon.serving.context_need import wanted_contexts
from mesh.daemon.serving.history import history_of
from mesh.daemon.serving.manager import HEARTBEAT_S, Reporter, RequestManager
from mesh.daemon.serving.messages import MAX_REQUESTS, Grow, MayHold, Report
from mesh.daemon.serving.preparing import GrowFor, Preparer
from mesh.daemon.serving.request import EventSink, Request, check_options, request_name
from mesh.daemon.serving.state import ServedJob, ServedRing
from mesh.daemon.serving.streams import Redirected
from mesh.errors import MeshError, PeerBusy, context_exceeded
from mesh.wire.v1 import mesh_pb2
from topology.cache_size import CacheSize

#: The maximum inputs of one pooling request in flight: enough for full batches, while half of a ring's sequences remain
#: for other requests.
MAX_CONCURRENT_INPUTS: Final = 64
#: When to try again after a full queue has refused a request.
RETRY_AFTER_S: Final = 5
#: Of so many requests the site is reported where they entered.
_ARRIVALS: Final = 16


@dataclass(eq=False)
class _Call:
    """A user's `message` that is being served in `scope`. It has entered the mesh at the site `entry`."""

    message: mesh_pb2.GenerateRequest
    user: User
    entry: str
    emit: EventSink = lambda event: None
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    #: Whether its prompt and its tokens have passed their checks.
    is_checked: bool = False
    #: The error with which it is being refused.
    refusal: MeshError | None = None


class RequestRouter:
    """Serves the requests of `job`. `managers` has those of the rings that this site serves, by id."""

    def __init__(
        self,
        job: ServedJob,
        view: ClusterView,
        managers: Mapping[str, RequestManager],
        *,
        preparer: Preparer,
        asks: Asks,
        report: Reporter,
    ) -> None:
        self._job = job
        self._managers = managers
        self._preparer = preparer
        self._asks = asks
        self._report = report
        self.balancer = Balancer(job, view, managers)
        self._calls: set[_Call] = set()
        #: How many of the calls each user has, by whether they are checked, and how many have entered at each site.
        self._users: Counter[tuple[User, bool]] = Counter()
        self._entries: Counter[str] = Counter()
        self._held_back = self._stranded = 0
        #: What has happened since the last report.
        self._arrivals: deque[str] = deque(maxlen=_ARRIVALS)
        self._in_transit = 0
        self._resuming: Counter[str] = Counter()
        self._has_member_request = self._has_long_request = False

    def describe(self, report: Report) -> None:
        """Add the requests to a report."""
        report.calls, report.stranded, report.entries = len(self._calls), self._stranded, list(self._entries)
        report.users = [(user, is_checked or not self._job.can_check) for user, is_checked in self._users]
        report.arrivals, report.in_transit = list(self._arrivals), self._in_transit
        report.has_member_request, report.has_long_request = self._has_member_request, self._has_long_request
        report.resuming, self._resuming = dict(self._resuming), Counter()
        self._arrivals.clear()
        self._in_transit, self._has_member_request, self._has_long_request = 0, False, False

    def resuming(self, ring: str) -> int:
        """How many of the requests here a ring had admitted at a former server."""
        return sum(call.message.attempt.ring == ring for call in self._calls)

    async def serve(self, message: mesh_pb2.GenerateRequest, emit: EventSink, *, spend: Spend, user: User) -> None:
        """Serve one message of a client. The last event has a finish reason.

        `spend` charges this server's meter: first with the request's token budget, which it may refuse, and at the end
        with the difference to the actual use. Raises Redirected, and as `RequestManager.serve`.
        """
        check_options(message)
        attempt, job = message.attempt, self._job
        is_new = not (message.received or attempt.ring or attempt.target)
        if len(self._calls) + self._held_back >= MAX_REQUESTS and not attempt.ring:
            full = f"{job.site} holds {MAX_REQUESTS} requests for job {job.id}: try again later"
            raise PeerBusy(full, retry_after_s=RETRY_AFTER_S)
        self._in_transit -= bool(attempt.target)
        if attempt.ring in job.rings and not attempt.target:
            self._resuming[attempt.ring] += 1
        call = _Call(message, user, attempt.entry or job.site, emit, is_checked=bool(message.received))
        try:
            with self._asks.charging(user, spend) as quota:
                if is_new:
                    await self._wait_for_turn(call, quota)
                with self._accepted(call):
                    await self._serve(call, quota)
        except Redirected:
            self._in_transit += 1
            self._report(at_once=True)
            raise

    async def _wait_for_turn(self, call: _Call, quota: QuotaHold) -> None:
        job = self._job
        self._held_back += 1
        try:
            while job.config.holds_back and not job.is_ownerless:
                self._raise_if_gone()
                await self._check(call, quota)
                call.emit(mesh_pb2.GenerateEvent(working=True, waiting_for="another model's turn"))
                if job.config.holds_back:
                    await self._changed()
        finally:
            self._held_back -= 1

    async def _changed(self) -> None:
        with trio.move_on_after(HEARTBEAT_S):
            await self._job.changed()

    def _raise_if_gone(self) -> None:
        """Raise the job's error if it has ended, and Redirected if only this server has."""
        self._job.raise_if_ended()
        if self._job.is_left:
            lead = self._job.lead.config
            raise Redirected(lead.id, "" if lead.site == self._job.site else lead.site)

    async def tokenize(self, message: mesh_pb2.GenerateRequest, user: User) -> mesh_pb2.Tokenized:
        """Tokenise a prompt. That wakes a site only if no other has the tokenizer. Raises MeshError."""
        if not self._job.can_check:
            with self._accepted(_Call(message, user, self._job.site)):
                while not self._job.can_check:
                    self._raise_if_gone()
                    await self._job.changed()
        return await self._preparer.tokenize(message)

    @contextmanager
    def _accepted(self, call: _Call) -> Iterator[None]:
        """Count a call among the job's while the block runs. Raises the error with which `refuse` ends it."""
        self._calls.add(call)
        self._count(call, 1)
        try:
            with call.scope:
                yield
        finally:
            self._count(call, -1)
            self._calls.remove(call)
        if call.refusal is not None and call.scope.cancelled_caught:
            raise call.refusal.reworded(str(call.refusal))

    def _count(self, call: _Call, change: int) -> None:
        for counter, key in ((self._users, (call.user, call.is_checked)), (self._entries, call.entry)):
            counter[key] += change  # type: ignore[index]
            if not counter[key]:  # type: ignore[index]
                del counter[key]
        self._report(at_once=len(self._calls) == 1 and not self._job.config.is_ready)

    def _note_checked(self, call: _Call) -> None:
        if not call.is_checked and call in self._calls:
            self._count(call, -1)
            call.is_checked = True
            self._count(call, 1)
        call.is_checked = True

    def refuse(self, users: Collection[User], error: MeshError) -> None:
        """End the requests of these users with an error."""
        for call in self._calls:
            if call.user in users:
                call.refusal = error
                call.scope.cancel()

    async def _check(self, call: _Call, quota: QuotaHold) -> None:
        """Check what can be checked of a message that has to wait. Raises RequestError and QuotaExceeded."""
        tokens_per_minute = call.user.quota.tokens_per_minute
        if call.is_checked:
            return
        if not self._job.can_check:
            await quota.hold(min(1, tokens_per_minute))
            return
        lengths = await self._preparer.check(call.message, lambda context: self._asks.ask(MayHold(context)))
        await quota.hold(self._preparer.expected_budget(call.message, lengths, tokens_per_minute))
        self._note_checked(call)

    def _admits(self, call: _Call) -> bool:
        """Whether a message can be prepared: a ring serves, or may have the KV cache of a request that it had."""
        job = self._job
        former = job.rings.get(call.message.attempt.ring)
        is_expected = former is not None and former.planned_context > 0 and not job.config.is_asleep
        return job.info is not None and (job.lead.is_ready or is_expected)

    async def _wait_admitting(self, call: _Call, quota: QuotaHold) -> None:
        """Wait until a message can be prepared here. Raises Redirected if another site is going to serve it."""
        job = self._job
        progress = job.lead.config.progress
        while not self._admits(call):
            self._raise_if_gone()
            job.raise_if_unavailable()
            lead = job.lead.config
            if lead.site != job.site and not self._managers and lead.site not in call.message.attempt.avoided:
                raise Redirected(lead.id, lead.site)
            config = job.config
            await self._check(call, quota)
            if job.config is not config or self._admits(call):  # since the check began
                continue
            if not config.is_asleep:  # a refusal is still to come as the response's status
                is_loading = progress != (progress := lead.progress)
                call.emit(mesh_pb2.GenerateEvent(working=is_loading, waiting_for=config.waiting))
            await self._changed()

    async def _wait_for_news(self, attempt: mesh_pb2.Attempt) -> None:
        """Wait for the owner's word if the entry peer has heard sooner that this site replaces a lost one."""
        job = self._job
        with trio.move_on_after(QUICK_S):
            while not (self._managers or job.is_ownerless or job.is_left or job.site == job.owner):
                if (
                    not attempt.lost
                    or (ring := job.rings.get(attempt.ring)) is None
                    or ring.config.site != attempt.lost
                ):
                    return
                await job.changed()

    async def _serve(self, call: _Call, quota: QuotaHold) -> None:
        job, message, user = self._job, call.message, call.user
        attempt = message.attempt
        if not (attempt.ring or attempt.target):
            self._arrivals.append(call.entry)
            self._has_member_request |= user.may_load
        if not attempt.target and (ring := self.balancer.running(request_name(job.id, message.request), attempt)):
            raise Redirected(ring.id, ring.config.site)
        await self._wait_for_news(attempt)
        await self._wait_admitting(call, quota)
        self._raise_if_gone()
        grow = partial(self._grow, call, quota)
        requests = await self._preparer.prepare(message, user.name, grow)
        for request in requests:
            request.limit_to(user.quota.tokens_per_minute)
        await quota.hold(sum(map(self._preparer.budget, requests)))
        self._note_checked(call)
        is_redirected = False
        try:
            if requests and not message.HasField("inputs"):
                await self._route(call, requests[0], grow)
            else:
                # Only the first input may take the message to another site for its load.
                routes = (partial(self._route, call, each, grow, stays=at > 0) for at, each in enumerate(requests))
                await run_all(routes, MAX_CONCURRENT_INPUTS)
                call.emit(mesh_pb2.GenerateEvent(finish_reason="stop"))
        except Redirected:
            is_redirected = True  # the next server charges all of it
            raise
        finally:
            quota.used_tokens = 0 if is_redirected else sum(len(each.prompt) + len(each.tokens) for each in requests)

    async def _grow(self, call: _Call, quota: QuotaHold, prompt_tokens: int, generated: int) -> None:
        """Have the owner grow the context for a prompt and its answer so far, unless it is long enough."""
        job, message, user = self._job, call.message, call.user
        if user.quota.tokens_per_minute and not generated:  # a longer context may evict models and wake sites
            await quota.hold(self._preparer.expected_budget(message, [prompt_tokens], user.quota.tokens_per_minute))
        self._note_checked(call)
        present = job.context
        contexts = wanted_contexts(message, prompt_tokens, generated, present=present, longest=job.plan.model.context)
        self._has_long_request |= contexts[0] > CacheSize.least(job.plan).context
        is_resumed = bool(message.received or message.attempt.history)
        if contexts[-1 if generated or is_resumed else 0] <= present:
            return

        async def beat() -> bool:
            while True:
                await trio.sleep(HEARTBEAT_S)
                call.emit(mesh_pb2.GenerateEvent(working=True, waiting_for="a longer context"))

        may_wake = not (generated or message.inputs.truncate)  # both have an answer without it
        await first_of(partial(self._asks.ask, Grow(user, contexts, bool(generated), is_resumed, may_wake)), beat)
        self._raise_if_gone()
        job.raise_if_unavailable()

    async def _route(self, call: _Call, request: Request, grow: GrowFor, *, stays: bool = False) -> None:
        attempt, balancer = call.message.attempt, self.balancer
        following = balancer.named(request, attempt.target or attempt.ring)
        while True:
            self._job.raise_if_ended()
            ring = following or balancer.choose(request, stays=stays) or await self._wait_for_room(call, request, grow)
            if (manager := self._managers.get(ring.id)) is None:
                balancer.note_sent(ring, request)
                site = "" if ring.config.site == self._job.site else ring.config.site
                raise Redirected(ring.id, site, history_of(request))
            balancer.prefixes.add(manager.cache_id, request.user, request.prefixes)
            try:
                await manager.serve(request, call.emit, partial(balancer.should_move, manager, request), call.entry)
            finally:
                following = balancer.leaving.pop(request, None)
            if request.finished and not request.pending and request.error is None:
                return

    async def _wait_for_room(self, call: _Call, request: Request, grow: GrowFor) -> ServedRing:
        """Wait for a ring that holds a stranded request. Raises RequestError at the job's recovery deadline."""
        job, choose = self._job, partial(self.balancer.choose, request)
        deadline = trio.current_time() + (job.config.recovery_timeout_s or math.inf)
        self._stranded += 1
        self._report()
        try:
            while True:
                self._raise_if_gone()
                job.raise_if_unavailable()
                if job.config.context_may_grow:
                    await grow(len(request.prompt), len(request.tokens))
                if (ring := choose()) is not None:
                    return ring
                if trio.current_time() >= deadline:
                    length = f"{len(request.prompt) + len(request.tokens)} tokens"
                    raise context_exceeded(length, job.lead.context, " after a loss: shorten the prompt")
                call.emit(mesh_pb2.GenerateEvent(waiting_for=f"room for a context of {request.least_context} tokens"))
                with trio.move_on_after(min(HEARTBEAT_S, deadline - trio.current_time())):
                    while choose() is None and not (job.config.ended or job.config.overdue or job.is_left):
                        await job.changed()
        finally:
            self._stranded -= 1
            self._report()
