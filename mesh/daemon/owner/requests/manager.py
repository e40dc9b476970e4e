"""The requests of one ring: admits them, starts them at the workers in each epoch, and relays their results.

In each epoch the coordinator calls `begin_epoch` and then runs `serve_epoch`. When an epoch is lost it calls `lost`.
`mesh.protocol.admission` explains the queue.
"""

from __future__ import annotations

import logging
import math
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from functools import partial
from itertools import takewhile
from typing import Any, Final

import trio

from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.helpers import Helpers
from mesh.daemon.owner.requests.adapters import chosen, with_scales
from mesh.daemon.owner.requests.cache_keys import CacheKeys
from mesh.daemon.owner.requests.context_need import lacks_answer_room
from mesh.daemon.owner.requests.counters import DraftCounts, RequestTotals
from mesh.daemon.owner.requests.pace import Pace, PaceLog
from mesh.daemon.owner.requests.pass_log import PassLog
from mesh.daemon.owner.requests.quarantine import PROOF_TOKENS, count_break, startable, unproven
from mesh.daemon.owner.requests.request import EventSink, PoolingRequest, Request, TextRequest, request_name
from mesh.daemon.owner.ring_state import RingState, wire_epoch
from mesh.errors import (
    CONTEXT_EXCEEDED,
    DeadlineExceeded,
    MeshError,
    PeerBusy,
    PeerUnreachable,
    RequestError,
    context_exceeded,
)
from mesh.frontend.calls import TokenisedPrompt
from mesh.protocol.admission import admission_rank, expected_positions
from mesh.protocol.disk_tier import MIN_DISK_TOKENS
from mesh.protocol.job_states import JobState
from mesh.protocol.options import NO_MAX_TOKENS
from mesh.wire.v1 import mesh_pb2, peer_pb2
from topology import Plan

logger = logging.getLogger(__name__)

#: A client gets an event at least this often while its request waits for capacity, a prefill, or a recovery.
HEARTBEAT_S: Final = 10.0
#: How many reports of ended requests are kept.
MAX_REPORTS: Final = 50
#: How long a worker may take to free a request.
STOP_DEADLINE_S: Final = 2.0
#: A start without an answer is repeated after this time: it may only wait behind a long chunk of another prompt.
START_AGAIN_S: Final = 0.5
#: The maximum requests and tokens that are sent along with the ring's Connect call. A message can hold four times as
#: many tokens.
AT_ONCE, AT_ONCE_TOKENS = 256, 1 << 19
#: After this many starts in a row without any answer the peer is suspected.
MAX_UNREACHED: Final = 3
#: A ring failure that a request caused is detected within this time. Until then no other suspect starts.
BREAKS_S: Final = 1.0
_NO_ROOM: Final = "but the mesh has no room for more: shorten the prompt, or stop a job of `mesh ps`"

#: Reports to the coordinator that a site failed a call: the site, and the reason.
Suspect = Callable[[str, str], None]
#: Grows the context, as far as there is room, for so many tokens of a prompt and of its answer so far.
GrowFor = Callable[[int, int], Awaitable[None]]


class RequestManager:
    """Admits, starts and relays the requests of one `ring`. `totals` counts the requests for the job's model."""

    def __init__(
        self,
        ring: RingState,
        view: ClusterView,
        helpers: Helpers,
        totals: RequestTotals | None = None,
        cache_keys: CacheKeys | None = None,
    ) -> None:
        self.tokens_total = 0
        #: When the ring last gave a token or a vector, also to its own site; 0 if it never has.
        self.answered_s = 0.0
        self.last_token_s = -math.inf
        #: See `NearbyPrefixes.gather`.
        self.gather_prefixes: Callable[[peer_pb2.StartRequest, Plan], Awaitable[None]] | None = None
        #: For a job without a plan: the one that it had before a restart, or would get with sleeping sites.
        self.expected_plan: Plan | None = None
        #: Says whether the context may grow to so many tokens once the ring serves. True if that is unknown.
        self.may_hold: Callable[[int], Awaitable[bool]] | None = None
        #: Returns the longest context that a request can have on any ring of the job.
        self.longest_context: Callable[[], int] = lambda: self.context
        #: The time of the last progress of a worker, with a step or within one.
        self.worked_s = -math.inf
        #: How many requests have ended, by how often they had to start again.
        self.recoveries: Counter[int] = Counter()
        #: The largest error, root mean square, seen of quantised hidden states; 0 if they are not quantised.
        self.code_rms = 0.0
        #: The last requests that ended: when, and `Request.report`.
        self.reports: deque[tuple[float, dict[str, Any]]] = deque(maxlen=MAX_REPORTS)
        #: Set while the peer leaves: live requests finish, and no others are accepted.
        self.closing = False
        #: Set for a job taken over from another site, until its first epoch here. Its requests are admitted before that
        #: epoch, so that they resume from the workers' KV caches.
        self.inherited = False
        #: Whether the requests continue at another owner: workers then keep their KV caches.
        self.handed_over = False
        #: Called with `cache_id`, the ring's own site and its report, whenever that site reports (`note_direct`).
        self.on_direct: Callable[[Hashable, str, peer_pb2.DirectEvent], None] = lambda cache, site, event: None
        #: How many requests the ring's own site has started on it, and how many of those are queued.
        self._direct_running = self._direct_queued = 0
        #: When a request last ended here, or the ring's site reported one.
        self._used_at = -math.inf
        self.ring = ring
        self._view = view
        self._helpers = helpers
        self._cache_keys = cache_keys
        self._totals = RequestTotals() if totals is None else totals
        #: The recent passes of this epoch's ring, and when it last began or had several requests.
        self.passes, self._shared_s = PassLog(0), 0.0
        self.paces = PaceLog()
        #: When the last prefill ended, and the tokens of its prompt.
        self._last_prefill = (0.0, 0)
        self._info: ModelInfo | None = None
        #: The admitted requests by name, and the positions of KV cache that are reserved for them by user.
        self._requests: dict[str, Request] = {}
        self._reserved: Counter[str] = Counter()
        #: Requests that wait for capacity, in order of arrival, and which of them is next, where that is known.
        self._queue: deque[Request] = deque()
        self._next: Request | None = None
        #: The context that new requests get while the ring waits to shrink, and until when.
        self._limit = (0, -math.inf)
        #: Whether new requests wait in the queue, because the ring finishes its answers before it moves.
        self._is_finishing = False
        #: The counter of the epoch that began the ring's prefix cache.
        self._cached_since = 0
        #: Requests whose clients have just left, each with the time until which the ring may still break under it.
        self._left: list[tuple[float, Request]] = []
        #: The requests that `begin_epoch` started.
        self._begun: list[tuple[Request, peer_pb2.StartRequest]] = []
        #: The names of ended requests that the workers may still compute in this epoch.
        self._unstopped: set[str] = set()
        #: Whether the quarantine keeps an admitted request from starting.
        self._held_back = False
        self._changed, self._token, self._start_due = trio.Event(), trio.Event(), trio.Event()

    async def open(self, info: ModelInfo) -> None:
        """Set the model that the requests are for, and load its tokenizer. Raises ModelError."""
        await self._helpers.open(info.tokenizer)
        self._info = info
        self._notify()

    # -- state

    @property
    def admits(self) -> bool:
        """Whether requests can be admitted: the ring is ready, or the job was just taken over and its requests
        resume.
        """
        return self.ready or (self.inherited and self._info is not None)

    @property
    def is_open(self) -> bool:
        """Whether `open` has loaded the model's tokenizer."""
        return self._info is not None

    @property
    def can_check(self) -> bool:
        """Whether the model is open and has a plan or an expected one, which `check` and `tokenize` need."""
        return self._info is not None and (self.ring.plan or self.expected_plan) is not None

    @property
    def totals(self) -> RequestTotals:
        """What has been counted and measured for the job's model, by this job and by earlier ones."""
        return self._totals

    @property
    def draft_counts(self) -> DraftCounts:
        """How many draft tokens the job's model has recently accepted and rejected."""
        return self._totals.draft_counts

    @property
    def ready(self) -> bool:
        """Whether the ring accepts requests now."""
        return self.ring.state == JobState.READY

    @property
    def live(self) -> tuple[Request, ...]:
        """The requests that have been admitted to the ring and have not ended."""
        return tuple(self._requests.values())

    @property
    def accepted(self) -> tuple[Request, ...]:
        """The admitted requests, and those that wait for capacity."""
        return (*self._requests.values(), *self._queue)

    @property
    def load(self) -> int:
        """How many requests the ring serves, with those that its site answers directly (`mesh.daemon.owner.direct`)."""
        return len(self._requests) + self._direct_running

    @property
    def backlog(self) -> int:
        """The `load`, with the requests that wait for room in the ring's KV caches."""
        return self.load + len(self._queue)

    @property
    def sites(self) -> tuple[str, ...]:
        """The sites of the ring's stages. The job must have a plan."""
        return self._plan.sites

    @property
    def quiet_s(self) -> float:
        """For how long the ring has had no request; infinite before the first."""
        return 0.0 if self.load or self._queue else trio.current_time() - self._used_at

    def ahead_of(self, request: Request) -> int:
        """How many requests that the ring accepted before this one have no result yet."""
        return sum(map(_is_starting, takewhile(lambda each: each is not request, self.accepted)))

    @property
    def starting(self) -> int:
        """How many accepted requests have no result yet."""
        return sum(map(_is_starting, self.accepted))

    @property
    def queued(self) -> int:
        """How many requests wait behind others for their first token, here or at the first stage."""
        return min(self.starting, max(0, self.backlog - 1)) + self._direct_queued

    @property
    def context(self) -> int:
        """The maximum context length, in tokens, for a request that starts now. The ring must have a plan."""
        limit, until = self._limit
        return min(self._plan.context, limit) if trio.current_time() < until else self._plan.context

    def limit_context(self, context: int, seconds: float) -> None:
        """Cap the context length of new requests for `seconds`, so that they do not keep the KV caches from
        shrinking.
        """
        self._limit = (context, trio.current_time() + seconds)

    def hold_back(self, is_finishing: bool) -> None:
        """Keep new requests in the queue while the ring finishes its answers, or with False admit them again."""
        if is_finishing != self._is_finishing:
            self._is_finishing = is_finishing
            self._notify()

    def texts(self) -> dict[str, list[int]]:
        """The tokens of each request that can resume from the workers' KV caches: its prompt and its answer so far."""
        resumable = (each for each in self.live if isinstance(each, TextRequest) and not each.finished)
        return {request.name: [*request.prompt, *request.tokens] for request in resumable}

    @property
    def positions(self) -> int:
        """How many tokens the requests of `texts` have together: what a lost stage's layers would compute again."""
        resumable = (each for each in self.live if isinstance(each, TextRequest) and not each.finished)
        return sum(len(each.prompt) + len(each.tokens) for each in resumable)

    @property
    def decoding(self) -> bool:
        """Whether any request has received a token in the job's current epoch and is waiting for its next one."""
        return any(map(_decodes, self.live))

    def computed(self) -> dict[str, int]:
        """For each decoding request, how many positions every stage must have computed: all before the last token."""
        return {each.name: len(each.prompt) + len(each.tokens) - 1 for each in self.live if _decodes(each)}

    @property
    def cache_share(self) -> float:
        """The fraction of the ring's KV cache capacity that is reserved for requests."""
        plan = self.ring.plan
        return 0.0 if plan is None else min(1.0, self._reserved.total() / (plan.context * plan.concurrency))

    @property
    def waiting(self) -> int:
        """How many requests wait for capacity."""
        return len(self._queue)

    @property
    def cache_id(self) -> tuple[str, int]:
        """Identifies the ring's prefix cache, which ends when an epoch begins without its prefixes."""
        return self.ring.id, self._cached_since

    def has_room(self, request: Request) -> bool:
        """Whether the ring, which must be ready, would admit a request without making it wait."""
        return not self._queue and self._fits(request)

    @property
    def _plan(self) -> Plan:
        plan = self.ring.plan or self.expected_plan
        assert plan is not None, "a job that is ready, or can check requests, has a plan"
        return plan

    async def idle(self) -> None:
        """Wait until no request is admitted or waiting. The caller sets the timeout."""
        while self._requests or self._queue:
            await self._changed.wait()

    async def next_token(self) -> None:
        """Return when the next token arrives, or at once if no request waits for one. The caller sets the timeout."""
        if self.decoding:
            await self._token.wait()

    async def changed(self) -> None:
        """Wait until a request has ended or a ring of the job has changed its state, for `HEARTBEAT_S` at most."""
        with trio.move_on_after(HEARTBEAT_S):
            await self._changed.wait()

    def wake(self) -> None:
        """Wake the task of every request, because the job or another of its rings has changed its state."""
        self._notify()
        for request in self._requests.values():
            request.wake()

    def _notify(self) -> None:
        # One event for all waiting requests, replaced when it is set. If each created its own, the others would miss
        # it.
        self._next = None
        self._changed.set()
        self._changed = trio.Event()

    # -- from the client

    async def prepare(
        self, message: mesh_pb2.GenerateRequest, caller: str = "", grow: GrowFor | None = None
    ) -> list[Request]:
        """Tokenise and validate a client's message, and return its `Request` objects.

        A generation gives one, and a pooling request one for each input. The job must have a plan. If its context may
        grow, `grow` is asked for room. Raises RequestError, and PeerUnreachable once `closing`.

        A chat that `drops_turns` loses them, and an input is truncated, only where the context does not grow.
        """
        if self.closing:
            raise PeerUnreachable(f"{self.ring.owner}, which owns job {self.ring.job.id}, is leaving the mesh")
        assert self._info is not None
        info, context, pools = self._info, self.longest_context(), message.HasField("inputs")
        if not self.ring.job.context_may_grow:
            grow = None
        if grow is not None:
            context = info.spec.context
        name = request_name(self.ring.job.id, message.request or str(next(self.ring.job.request_numbers)))
        prompts = await self._prompts(message, context)
        scales = chosen(message.sampling, info.spec.adapters)
        if self._cache_keys is not None and not pools:
            await self._cache_keys.prepare(message.cache_salt, len(prompts[0]["tokens"]), waits=not self.inherited)
        if grow is not None:
            prompts = await self._grown_for(message, prompts, grow)
            context = self.longest_context()
        elif context > self.longest_context():  # the ring has shrunk meanwhile
            return await self.prepare(message, caller)
        for prompt in prompts if info.spec.adapters else ():
            prompt["sampling"] = with_scales(prompt["sampling"], scales)
        requests: list[Request]
        if pools:
            requests = [PoolingRequest(name, message, each, caller, index=index) for index, each in enumerate(prompts)]
        else:
            text = self._helpers.text(info.tokenizer, name, prompts[0]["tokens"], prompts[0]["shown"])
            requests = [generation := TextRequest(name, message, prompts[0], caller, text=text, eos=info.eos)]
            generation.resume(context)
            if grow is not None or self.ring.wanted.context:  # after a loss a ring may have less than was stated
                generation.grow = partial(self._context_for, grow, len(generation.prompt))
        for request in requests:
            request.adapters = [(info.spec.adapters[index].root, scale) for index, scale in scales]
            request.context = context if self._plan.elastic else 0
            breaks, tokens = self.ring.job.breaks.get(request.name, (0, 0))  # under a former owner
            request.breaks = breaks if len(request.tokens) < tokens + PROOF_TOKENS else 0
        return requests

    async def check(self, message: mesh_pb2.GenerateRequest) -> list[int]:
        """Refuse, without a ring, what `prepare` is sure to refuse. The manager must be one that `can_check`.

        Returns the length in tokens of each of the message's prompts. Raises RequestError.
        """
        assert self._info is not None
        longest = self._info.spec.context
        prompts = await self._prompts(message, self.ring.wanted.context or longest)
        chosen(message.sampling, self._info.spec.adapters)
        lengths = [len(prompt["tokens"]) for prompt in prompts]
        must_grow = (
            not (message.HasField("inputs") or message.chat.drops_turns) and lengths[0] >= self.longest_context()
        )
        if must_grow and self.may_hold is not None and not await self.may_hold(lengths[0] + 1):
            raise context_exceeded(
                f"{lengths[0]} tokens", self.longest_context(), f"; the model allows {longest}, {_NO_ROOM}"
            )
        return lengths

    async def _prompts(self, message: mesh_pb2.GenerateRequest, context: int) -> list[TokenisedPrompt]:
        """Tokenise a message's prompt or inputs, each of which has to fit `context`. Raises RequestError."""
        assert self._info is not None
        info = self._info
        pools = message.HasField("inputs")
        try:
            if pools:
                return await self._helpers.prepare_inputs(info.tokenizer, message, context)
            prompt = await self._helpers.prepare(info.tokenizer, message, context)
        except RequestError as error:
            if error.reason == CONTEXT_EXCEEDED:
                advice = "shorten it, or set truncate" if pools else _more_context(context, info.spec.context)
                error.args = (f"{error}; {advice}",)
            raise
        if prompt.get("images") and not self._plan.model.vision_elements:
            raise RequestError(
                f"job {self.ring.job.id} was planned without a vision encoder: serve the model with `-c images=true`",
                field="prompt",
            )
        return [prompt]

    async def _context_for(self, grow: GrowFor | None, prompt_tokens: int, generated: int) -> int:
        if grow is not None and not self.closing:
            await grow(prompt_tokens, generated)
        return self.longest_context()

    async def _grown_for(
        self, message: mesh_pb2.GenerateRequest, prompts: list[TokenisedPrompt], grow: GrowFor
    ) -> list[TokenisedPrompt]:
        """Grow the context for a message's prompts, and return those that fit then. Raises RequestError if none do."""
        assert self._info is not None
        while True:
            length = max(len(prompt["tokens"]) for prompt in prompts)
            await grow(length, 0)
            context = self.longest_context()
            if lacks_answer_room(message, length, context) and length < context:
                prompts = await self._prompts(message, context)
                length = len(prompts[0]["tokens"])
            if length + (not message.HasField("inputs")) <= context:
                return prompts
            if message.chat.drops_turns or message.inputs.truncate:
                # The mesh may have room for more than the present context, though not for the whole prompt.
                shorter = max(context, message.context if message.context < length else 0, length * 3 // 4)
                with suppress(RequestError):  # the question alone is too long
                    prompts = await self._prompts(message, shorter)
                    continue
            advice = _NO_ROOM
            if self.ring.job.has_replaced_files:
                advice = "but this job's files were replaced: shorten the prompt, or submit the model again"
            longest = self._info.spec.context
            raise context_exceeded(f"{length} tokens", context, f"; the model allows {longest}, {advice}")

    async def tokenize(self, message: mesh_pb2.GenerateRequest) -> mesh_pb2.Tokenized:
        """Tokenise a request's prompt. The manager must be one that `can_check`. Raises RequestError."""
        assert self._info is not None
        found = await self._helpers.tokenize(self._info.tokenizer, message)
        found.context, found.reads_images = self.longest_context(), bool(self._plan.model.vision_elements)
        return found

    def budget(self, request: Request) -> int:
        """The tokens to charge to a quota when a request begins: its prompt and its longest answer, within the context.

        An answer that only the context limits is charged as the minimum context. Otherwise a long default context would
        take a user's whole quota for each request. Any excess is charged when the request ends.
        """
        return self._budget(request.message, len(request.prompt), request.max_tokens)

    def expected_budget(self, message: mesh_pb2.GenerateRequest, lengths: list[int], tokens_per_minute: int) -> int:
        """The `budget` of a message with prompts of these `lengths` in the present context, for a user with a quota."""
        answer = tokens_per_minute if message.max_tokens == NO_MAX_TOKENS else message.max_tokens
        if self._plan.elastic is not None:
            answer = min(answer, max(0, self.context - max(lengths, default=0)))
        return sum(self._budget(message, length, answer) for length in lengths)

    def _budget(self, message: mesh_pb2.GenerateRequest, prompt_tokens: int, answer_tokens: int) -> int:
        plan = self._plan
        if plan.elastic is not None and answer_tokens < message.max_tokens:
            answer_tokens = min(answer_tokens, plan.elastic.context)
        return min(prompt_tokens + answer_tokens, plan.context)

    async def serve(self, request: Request, emit: EventSink, should_move: Callable[[], bool]) -> None:
        """Serve a new request, or one from another ring, until it has finished or `should_move` to another ring.

        Raises RequestError for a request that cannot be served, and the job's error if the job ends meanwhile.
        Cancelling ends the request at the workers.
        """
        if not await self._wait_for_capacity(request, emit, should_move):
            return
        positions = self._positions(request)
        self._reserve(request.user, positions)
        self._totals.running += 1
        request.started_with = None
        self._requests[request.name] = request
        self._start_due.set()
        try:
            emit(request.first_event())
            await self._relay(request, emit, should_move)
        finally:
            del self._requests[request.name]
            self._reserve(request.user, -positions)
            self._totals.running -= 1
            self._used_at = trio.current_time()
            if request.finished or not should_move():
                self.recoveries[request.recoveries] += 1
                report = request.report("job ended" if self.ring.ended else "client left")
                self.reports.append((trio.current_time(), report))
                logger.debug("request %s ended in epoch %d: %s", request.name, self.ring.counter, report["ended"])
                if unproven(request):
                    self._left.append((trio.current_time() + BREAKS_S, request))
            self._notify()
            self._start_due.set()
            await self._stop(request)

    async def _wait_for_capacity(self, request: Request, emit: EventSink, should_move: Callable[[], bool]) -> bool:
        """Queue a request until the ring can admit it. Returns False if it should move to another ring instead."""
        queued_at, steps = trio.current_time(), self.ring.progress.steps
        self._queue.append(request)
        self._totals.waiting += 1
        self._next = None
        try:
            while not self._has_capacity(request):
                if should_move():
                    return False
                self.ring.raise_if_unavailable()
                loads, steps = self.ring.progress.steps != steps, self.ring.progress.steps
                works = self.worked_s > trio.current_time() - HEARTBEAT_S  # on the requests ahead of this one
                emit(mesh_pb2.GenerateEvent(working=loads or works, waiting_for=self.ring.waiting))
                await self.changed()
        finally:
            self._queue.remove(request)
            self._totals.waiting -= 1
            self._notify()  # whoever is first now may fit, too
        request.timeline.queued_s += trio.current_time() - queued_at
        return True

    def _has_capacity(self, request: Request) -> bool:
        """Whether a waiting request is next in the queue and fits the KV caches. Smaller requests never overtake it."""
        if not self.ready:
            return self.inherited
        if request.least_context > self._plan.context:  # it is about to leave the ring
            return False
        if self._next is None:
            reserved = self._reserved
            self._next = min(self._queue, key=lambda each: admission_rank(each.message.priority, reserved[each.user]))
        return self._next is request and self._fits(request)

    def _fits(self, request: Request) -> bool:
        if self._is_finishing:
            return False
        capacity = self._plan.context * self._plan.concurrency
        return not self._reserved or self._reserved.total() + self._positions(request) <= capacity

    def _positions(self, request: Request) -> int:
        """How many KV cache positions to reserve for a request. Workers allocate more as its answer grows."""
        length = len(request.prompt)
        return expected_positions(length, min(length + request.max_tokens, self._plan.context))

    def _reserve(self, user: str, positions: int) -> None:
        self._reserved[user] += positions
        if not self._reserved[user]:
            del self._reserved[user]
        self._totals.cache_share = self.cache_share

    async def _relay(self, request: Request, emit: EventSink, should_move: Callable[[], bool]) -> None:
        """Send a request's results to `emit` as they arrive, and a heartbeat after each `HEARTBEAT_S` without one."""
        waiting_for = ""
        while True:
            if request.pending:
                if await request.outgrow() and not should_move():
                    self._unstopped.add(request.name)  # in the same epoch, workers would take it for a duplicate
                    self._start_due.set()
                for event in await request.drain():
                    emit(event)
                continue
            if request.error is not None:
                raise request.error
            if request.finished:
                self._totals.count_drafts(self._plan.model, request.timeline)
                return
            if should_move():
                return
            self.ring.raise_if_unavailable()
            if self.ring.waiting != waiting_for:
                waiting_for = self.ring.waiting
                emit(mesh_pb2.GenerateEvent(waiting_for=waiting_for))
            began, steps = trio.current_time(), self.ring.progress.steps
            with trio.move_on_after(HEARTBEAT_S) as scope:
                await request.wait()
            if scope.cancelled_caught:
                # Work on other requests counts, since this one may wait for its turn in a quarantine. So do weights
                # that travel for a recovery: a large model's take longer than a client's timeout.
                working = self.worked_s > began or self.ring.progress.steps != steps
                emit(mesh_pb2.GenerateEvent(working=working, waiting_for=self.ring.waiting))

    @property
    def pace(self) -> Pace | None:
        """The ring's present pace, if it has one."""
        return self.paces.pace(trio.current_time())

    def _prompt_rows(self, since_s: float) -> int:
        """The tokens of the prompts that a pass which began then may have waited for."""
        ended_s, rows = self._last_prefill
        under_way = sum(len(request.prompt) for request in self._requests.values() if not request.tokens)
        return under_way + (rows if ended_s > since_s else 0)

    # -- from the workers

    def accept(self, event: peer_pb2.TokenEvent) -> None:
        """Pass a worker's result (a token or a vector) to its request. Ignored unless it is the request's next
        result.
        """
        request = self._requests.get(event.request)
        before_s = None if request is None else request.timeline.last
        if request is None or not request.accept(event):
            return
        generated, self.ring.answered_in = len(request.tokens) - event.index, self.ring.counter
        self.tokens_total += generated
        if before_s is None:
            self._last_prefill = (request.progress_at, len(request.prompt))
            timeline = request.timeline
            if len(self._requests) == 1 and timeline.started > self._shared_s and not request.images:
                uncached = len(request.prompt) - timeline.counted["cached"]
                self.passes.add_prefill(uncached, request.progress_at - timeline.started - timeline.queued_s)
        else:
            gap_s, timings = request.progress_at - before_s, request.pending[-1][1]
            self.paces.add(
                request.progress_at,
                gap_s,
                timings,
                tokens=generated,
                streams=self.load,
                prompt_rows=self._prompt_rows(before_s),
            )
            if len(self._requests) == 1 and before_s > self._shared_s:
                self.passes.add(gap_s, generated, timings, may_draft=not request.message.undrafted)
        if len(self._requests) > 1:
            self._shared_s = request.progress_at
        self.last_token_s = self.answered_s = request.progress_at
        if self._token.statistics().tasks_waiting:
            self._token.set()
            self._token = trio.Event()
        if self.ring.recovery_log.ongoing is not None:
            self.ring.recovery_log.first_token(request.progress_at, request.timeline.computed_s)
            self.ring.notify()
        if request.breaks and not unproven(request):
            request.breaks = 0
        if self._held_back:  # the result may prove that others can start
            self._start_due.set()
        self.code_rms = max(self.code_rms, request.timeline.code_rms)

    def note_direct(self, event: peer_pb2.DirectEvent) -> None:
        """Record the load that the ring's own site has put on it."""
        self._direct_running, self._direct_queued = event.running, event.queued
        self._used_at = trio.current_time()
        if event.tokens or event.finished:
            self.answered_s = self._used_at
        self.tokens_total += event.tokens
        self.on_direct(self.cache_id, next(iter(self.sites), ""), event)

    def fail(self, name: str, reason: str) -> None:
        """Fail a request that the workers have ended with an error that concerns only that request."""
        request = self._requests.get(name)
        if request is not None and not request.finished:
            logger.warning("request %s failed in epoch %d: %s", name, self.ring.counter, reason)
            request.ended_by_worker = True
            request.fail(RequestError(reason))

    # -- epochs

    def begin_epoch(self, *, keeps_prefixes: bool = False) -> list[peer_pb2.StartRequest]:
        """Reset the live requests for a new epoch, and return the start messages to send along with Connect.

        The messages go to rank 0 of the first stage. Run `serve_epoch` afterwards.
        """
        self.inherited = False
        if not keeps_prefixes:
            self._cached_since = self.ring.counter
        self._direct_running = self._direct_queued = 0
        self.passes, self._shared_s = PassLog(len(self._plan.stages)), trio.current_time()
        self.paces.restart()
        for request in self.live:
            request.started_with = None
            request.progress_at = trio.current_time()
        self._begun, self._left, self._unstopped = [], [], set()
        tokens_left = AT_ONCE_TOKENS
        for request in startable(self.live, new_epoch=True)[:AT_ONCE]:
            image_bytes = request.message.ByteSize() if request.images else 0
            tokens_left -= len(request.prompt) + len(request.tokens) + image_bytes
            if tokens_left >= 0:
                self._begun.append((request, self._begin(request)))
        return [message for _, message in self._begun]

    async def serve_epoch(self, suspect: Suspect) -> None:
        """Send new requests to the ring during the current epoch, and resend the start messages of `begin_epoch`.

        Runs until cancelled.
        """
        async with trio.open_nursery() as nursery:
            for request, message in self._begun:
                nursery.start_soon(self._start, request, message, suspect, START_AGAIN_S)
            while True:
                self._start_due = trio.Event()
                now, live = trio.current_time(), self.live
                self._left = [(until, request) for until, request in self._left if until > now]
                for request in startable([*live, *(request for _, request in self._left)], new_epoch=False):
                    nursery.start_soon(self._start_with_key, request, self._begin(request), suspect)
                self._held_back = any(request.started_with is None and not request.finished for request in live)
                with trio.move_on_at(min((until for until, _ in self._left), default=math.inf)):
                    await self._start_due.wait()

    def lost(self, reason: str, *, blameless: bool, is_external: bool = False) -> int:
        """Record that the ring has failed, fail the requests that repeatedly crash it, and return their number.

        With `blameless`, a lost site or connection explains the failure, and it counts against no request. For
        `is_external` see `mesh.daemon.owner.requests.quarantine`.
        """
        self._direct_running = self._direct_queued = 0
        poisoned = [] if blameless else count_break(self.live, is_external=is_external)
        self.ring.set_breaks({each.name: (each.breaks, len(each.tokens)) for each in self.live if each.breaks})
        for request in self.live:
            if request.started_with is not None:
                request.recoveries += 1
                request.timeline.lost(self.ring.recovery_log.cause or reason)
        for request in poisoned:
            broke = f"the ring broke {request.breaks} times in a row under request {request.name}"
            request.fail(RequestError(f"{broke}; last: {reason}"))
        return len(poisoned)

    def acquit(self) -> None:
        """Forget the breaks that count against the requests, because the plan is to blame for them."""
        for request in self.live:
            request.breaks = 0

    def suspended(self, for_s: float) -> None:
        """Extend the requests' stall timeouts by the time for which this process was suspended."""
        for request in self.live:
            request.progress_at += for_s

    def _begin(self, request: Request) -> peer_pb2.StartRequest:
        """Mark a request as started in the current epoch, and return its message for rank 0 of the first stage."""
        request.start_on(self._plan)
        message = request.start_message(self.ring.id, wire_epoch(self.ring), self._plan.stages[0].rank0.device)
        if self._cache_keys is not None:
            message.cache_key = self._cache_keys.key(request, self._plan)
        return message

    async def _start_with_key(self, request: Request, message: peer_pb2.StartRequest, suspect: Suspect) -> None:
        """Start a request. If the model is still being hashed, repeat that with the cache key during the prefill."""
        is_stored = message.cache_key and len(request.prompt) >= MIN_DISK_TOKENS
        if self.gather_prefixes is not None and is_stored and not request.tokens:
            with suppress(RequestError):  # the start is refused for the same reason
                await self.gather_prefixes(message, self._plan)
        await self._start(request, message, suspect)
        if self._cache_keys is not None and not message.cache_key and len(request.prompt) >= MIN_DISK_TOKENS:
            message.cache_key = await self._cache_keys.late_key(request, self._plan)
            if message.cache_key:
                await self._start(request, message, suspect)

    async def _start(
        self, request: Request, message: peer_pb2.StartRequest, suspect: Suspect, after_s: float = 0.0
    ) -> None:
        """Wait `after_s`, then send a request to rank 0 of the first stage unless it already has a new result.

        A refusal fails the request. A timeout only repeats the start: workers ignore duplicates, and their liveness is
        checked elsewhere. Any other failure is reported to `suspect`.
        """
        await trio.sleep(after_s)
        rank0 = self._plan.stages[0].rank0
        unreached = 0
        # A client that has left and come back has another request of the same name.
        while self._requests.get(request.name) is request and not request.finished:
            if len(request.tokens) != request.started_with:
                break
            try:
                if request.name in self._unstopped:
                    await self._send_stop(request.name)
                await self._view.peer(rank0.site).start_request(message)
                break
            except RequestError as error:
                request.fail(error)
            except DeadlineExceeded, PeerBusy:
                await trio.sleep(START_AGAIN_S)
            except MeshError as error:
                unreached += isinstance(error, PeerUnreachable)
                if unreached in (0, MAX_UNREACHED):
                    suspect(rank0.site, f"{rank0.key}: {error}")
                    break
                await trio.sleep(START_AGAIN_S)
        if request.name not in self._requests:
            await self._stop(request)  # its client has gone meanwhile

    async def _stop(self, request: Request) -> None:
        """Free a request's KV cache at the workers, unless the workers have already freed it."""
        if request.started_with is None or request.ended_by_worker or self.handed_over:
            return
        self._unstopped.add(request.name)
        if self.ready:
            with trio.move_on_after(STOP_DEADLINE_S, shield=True):
                try:
                    await self._send_stop(request.name)
                except MeshError:
                    pass  # the worker is gone, and with it what it held

    async def _send_stop(self, name: str) -> None:
        rank0 = self._plan.stages[0].rank0
        epoch = wire_epoch(self.ring)
        await self._view.peer(rank0.site).stop_request(
            peer_pb2.StopRequest(job=self.ring.id, epoch=epoch, device=rank0.device, request=name)
        )
        self._unstopped.discard(name)


def _more_context(context: int, longest: int) -> str:
    """Advice for a prompt that exceeds the job's `context`. `longest` is the model's maximum context."""
    if context >= longest:
        return "that is all that the model allows: shorten the prompt"
    return f"the model allows {longest}: serve it with `-c context=N`, or shorten the prompt"


def _is_starting(request: Request) -> bool:
    return not (request.tokens or request.finished)


def _decodes(request: Request) -> bool:
    return request.started_with is not None and len(request.tokens) > request.started_with and not request.finished
