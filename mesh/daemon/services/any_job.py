"""Users' requests about any job of the mesh. Requests about other peers' jobs are forwarded to the owner.

The caller's credential is forwarded too, so that the owner knows the user.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, aclosing, suppress
from dataclasses import replace
from typing import Any, TypeVar

import grpc
import trio

from mesh.daemon.jobs.ids import mark
from mesh.daemon.jobs.memory import LOWEST
from mesh.daemon.jobs.published import Elsewhere, PublishedJob
from mesh.daemon.jobs.rights import Rights, User
from mesh.daemon.network.view import MeshView
from mesh.daemon.owner.direct.rings import DirectRings
from mesh.daemon.owner.figures import described
from mesh.daemon.owner.job import MAX_NAMES
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.requests.streams import Events, JobMoved
from mesh.daemon.owner.succession.claims import claim_of
from mesh.daemon.owner.verification import verify
from mesh.daemon.services.search import LOST, NotForwarded, OwnerSearch
from mesh.daemon.trust.guard import Caller, user_of
from mesh.errors import MeshError, PeerBusy
from mesh.names.entries import JobLocation
from mesh.names.fingerprint import Fingerprint
from mesh.protocol.job_states import JobState
from mesh.rpc.channel import CANCEL_S, PLAN_S, PUBLISH_S, VERIFY_S, Connection
from mesh.rpc.client_bridge import ReplyStream, unary
from mesh.rpc.credentials import Credentials
from mesh.rpc.errors import ConnectionLost
from mesh.wire.v1 import mesh_pb2
from topology.model import MAX_ADAPTERS
from topology.placement import placement

#: The pause after a refresh of the jobs' owners: in a large mesh gossip always has an update for some job.
REFRESH_S = 0.05
#: The timeout for notifying a job's owner that a client has gone. Without that, the request waits for it in vain.
ABANDON_S = 2.0

T = TypeVar("T")

#: How long after a site's start a job may take to notice it and to get a plan.
RETURN_S = 20.0


class AnyJob:
    """Routes authenticated users' requests to any job of the mesh, here or at its owner, and follows a change
    of owner.
    """

    def __init__(
        self,
        registry: Registry,
        view: MeshView,
        elsewhere: Elsewhere,
        forwarding_credentials: Callable[[str, Caller, str], Credentials],
        *,
        has_identity: bool = True,
        cache_salt: Callable[[str], bytes] = lambda user: b"",
        direct: DirectRings | None = None,
        restart_wait_s: float = 0.0,
    ) -> None:
        """`forwarding_credentials(site, caller, credential)` returns the credentials for forwarding a caller's call to
        `site`. Unless the site `has_identity`, its account is an administrator at every peer. For `cache_salt` see
        `SitePrefixes.salt`. `direct` answers requests from rings at this site. For `restart_wait_s` see `PeerConfig`.
        """
        #: Called with the user, the prompt's tokens and the answer's when a request that entered the mesh here ends.
        self.on_usage: Callable[[str, int, int], None] = lambda user, prompt_tokens, tokens: None
        #: How many requests that entered here are being answered.
        self.requests = 0
        self._has_identity, self._cache_salt = has_identity, cache_salt
        self._direct = direct
        self._restart_wait_s = restart_wait_s
        #: When a site last started or came back, this one included.
        self._arrived_at = trio.current_time()
        self._registry = registry
        self._view = view
        self._elsewhere = elsewhere
        self._forwarding_credentials = forwarding_credentials
        self._owners_changed = trio.Event()
        self._verifying: set[str] = set()
        #: The reply streams from other peers, each with its job and site.
        self._forwarded: dict[ReplyStream[Any], tuple[str, str]] = {}

    async def run(self, changes: Callable[[], AbstractContextManager[AsyncIterator[Any]]]) -> None:
        """Refresh the jobs' owners whenever gossip changes, until cancelled. `changes()` subscribes to gossip's
        events.
        """
        gossiped = trio.Event()

        async def listen() -> None:
            with changes() as events:
                async for event in events:
                    if event.kind in ("joined", "restarted"):
                        self._arrived_at = trio.current_time()
                    if event.key in ("", "jobs"):  # a member joins or leaves, or publishes its jobs
                        gossiped.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(listen)
            while True:
                await gossiped.wait()
                gossiped = trio.Event()
                self.refresh_owners()
                await trio.sleep(REFRESH_S)

    def refresh_owners(self) -> None:
        """Wake calls that wait for a job's owner, and close forwarded streams whose job has moved, even if still
        connected.
        """
        self._owners_changed.set()
        self._owners_changed = trio.Event()
        known = self._elsewhere() if self._forwarded else {}
        for replies, (job, site) in list(self._forwarded.items()):
            if job in self._registry or known.get(job, (site,))[0] != site:
                del self._forwarded[replies]
                replies.close()

    def known(self, caller: Caller) -> Iterator[JobLocation]:
        """All known jobs that serve a model. Those of this peer come first and include ended ones."""
        user = user_of(caller, self._view.site)
        for job in (coordinator.job for coordinator in self._registry if not coordinator.job.workload):
            context = 0 if job.plan is None else job.plan.context
            rights, names = job.rights, (*job.names, job.model_name)
            mine = rights.submitter == user.name
            yield JobLocation(
                job.id,
                names,
                job.model,
                job.state,
                own=True,
                mine=mine,
                usable=rights.may_use(user, is_open=self._registry.is_open()),
                context=context,
                error=job.error,
                lacking="" if job.loads_on_request else job.lacking,  # it has only lost a race for memory
                gives_way=not job.held,
                adapters=job.adapter_names,
                expected_by=self._expected_by(is_dormant=job.ownership.dormant),
                fingerprint=job.fingerprint,
                is_outdated=job.is_outdated,
                is_tentative=job.loads_on_request and job.state == JobState.PLANNING and not job.waiting,
            )
        for job_id, (_, entry) in self._elsewhere().items():
            if entry.workload:
                continue
            mine = entry.user == user.name
            is_account = caller.kind == "local" and self._has_identity
            usable = self._account_may_use(user.name, entry) if is_account else user.acts_for(entry.user)
            yield JobLocation(
                job_id,
                (*entry.names[:MAX_NAMES], entry.model),
                "",
                entry.state,
                False,
                mine,
                usable,
                lacking=entry.waiting if entry.state == JobState.RECOVERING and not entry.requested else "",
                gives_way=entry.priority == LOWEST,
                adapters=entry.adapters[:MAX_ADAPTERS],
                expected_by=self._expected_by(is_dormant=entry.dormant is not None),
                fingerprint=Fingerprint(sampled=entry.fingerprint),
                is_outdated=entry.outdated,
                is_tentative=entry.requested and entry.state == JobState.PLANNING and not entry.waking,
            )

    def _expected_by(self, *, is_dormant: bool) -> float:
        """See `JobLocation.expected_by`. A dormant job first waits for all its former sites."""
        return self._arrived_at + RETURN_S + (self._restart_wait_s if is_dormant else 0.0)

    def _account_may_use(self, account: str, entry: PublishedJob) -> bool:
        """Whether an account may use another peer's job, going by its gossip entry. The owner decides."""
        return Rights.from_published(entry.user, entry.granted).may_use(User(account), is_open=self._registry.is_open())

    async def submitted(self, request: str) -> mesh_pb2.JobStatus | None:
        """The status of the job that was submitted earlier with the idempotency key `request`; None if there is none.

        The job may be here, or at a peer that the client has lost. Waits until the job has a plan.
        """
        while request:
            changed, status = self._owners_changed, self._answer_to(request)
            if status is None or status.state != JobState.PLANNING:
                return status
            await changed.wait()
        return None

    def _answer_to(self, request: str) -> mesh_pb2.JobStatus | None:
        for coordinator in self._registry:
            if request in coordinator.job.idempotency_keys:
                return self.for_client(coordinator.job.status())
        for job, (owner, entry) in self._elsewhere().items():
            if mark(owner, request) in entry.asked:
                return self.for_client(status_from_gossip(job, owner, entry), entry)
        return None

    def for_client(self, status: mesh_pb2.JobStatus, entry: PublishedJob | None = None) -> mesh_pb2.JobStatus:
        """A job's status with its `prompt_peers`. Another peer's job needs its gossip `entry`."""
        if entry is not None and entry.confined:
            sites = frozenset(entry.successors)
        elif status.job in self._registry and (job := self._registry.get(status.job).job).confines_prompts:
            sites = placement(self._view.recent(), job.wanted).text
        else:
            return status
        addresses = self._view.addresses_of(lambda site: site == status.owner or site in sites)
        complete = mesh_pb2.JobStatus(prompt_peers=mesh_pb2.PromptPeers(addresses=addresses))
        complete.MergeFrom(status)
        return complete

    def site_of(self, job: str) -> str | None:
        """Return the name of the job's owner if that is another site and is known."""
        known = None if job in self._registry else self._elsewhere().get(job)
        return None if known is None or known[0] == self._view.site else known[0]

    async def _owner(self, job: str, caller: Caller, credential: str) -> Connection | None:
        """A connection to the other peer that owns the job; None if this one does, or the owner is unknown.

        Raises ConnectionLost where the owner is lost, and no successor has taken its place yet.
        """
        if (site := self.site_of(job)) is None:
            return None
        if not self._view.alive(site):
            raise ConnectionLost(f"{site}, which owned job {job}, is lost, and no other site goes on with it yet")
        if self._has_identity and caller.through:  # the credential counts only from the site that the user called
            raise NotForwarded(f"job {job} is at {site} now")
        await self._view.remote(site).check_place()
        return Connection(self._view.address(site), self._forwarding_credentials(site, caller, credential))

    async def ask(
        self, job: str, caller: Caller, credential: str, call: Callable[[Connection | None], Awaitable[T]]
    ) -> T:
        """Run `call` with a connection to the job's owner, or with None if this peer owns the job. Returns its result.

        If the owner is lost, the call is retried at its successor.
        """
        search = self._search(job)
        while True:
            owner = None
            try:
                owner = await self._owner(job, caller, credential)
                return await call(owner)
            except LOST as error:
                await search.go_on(error)
            finally:
                if owner is not None:
                    owner.close()

    async def watch(
        self, request: mesh_pb2.JobRef, caller: Caller, credential: str
    ) -> AsyncGenerator[mesh_pb2.JobStatus, None]:
        """Yield a job's status after every change, also across a change of owner."""
        search = self._search(request.job)
        while True:
            try:
                async with aclosing(self._watch(request, caller, credential)) as statuses:
                    async for status in statuses:
                        search.over()
                        yield status
                return
            except LOST as error:
                await search.go_on(error)

    async def _watch(
        self, request: mesh_pb2.JobRef, caller: Caller, credential: str
    ) -> AsyncGenerator[mesh_pb2.JobStatus, None]:
        owner = await self._owner(request.job, caller, credential)
        own = self._registry.get(request.job).job.watch() if owner is None else self._forward(owner, "Watch", request)
        async with aclosing(own) as statuses:
            async for status in statuses:
                if owner is None and request.job not in self._registry:
                    raise JobMoved(f"job {request.job} has another owner now")
                yield self.for_client(status) if owner is None else status

    async def describe(self, request: mesh_pb2.JobRef, caller: Caller, credential: str) -> mesh_pb2.Document:
        """Fetch a job's plan and serving statistics from its owner. See `mesh.daemon.owner.figures`."""

        async def call(owner: Connection | None) -> mesh_pb2.Document:
            if owner is None:
                return mesh_pb2.Document(json=described(self._registry.get(request.job), self._view.recent()))
            found: mesh_pb2.Document = await unary(owner, owner.stub.Describe, request, "describe a job", PLAN_S)
            return found

        return await self.ask(request.job, caller, credential, call)

    async def verify(self, request: mesh_pb2.JobRef, caller: Caller, credential: str) -> mesh_pb2.Document:
        """Verify all rings of a job that the caller may use. See `mesh.daemon.owner.verification`."""

        async def call(owner: Connection | None) -> mesh_pb2.Document:
            if owner is not None:
                found: mesh_pb2.Document = await unary(owner, owner.stub.Verify, request, "verify", VERIFY_S)
                return found
            user = user_of(caller, self._view.site)
            main = self._registry.usable(user, request.job)
            if request.job in self._verifying:
                raise PeerBusy(f"job {request.job} is being verified already")
            self._verifying.add(request.job)
            try:
                constraints = main.job.wanted
                stages = await verify(main.job, main.serving, self._view, user.name, constraints)
                for replica in [each for each in main.replicas if each.serving.ready]:
                    stages += await verify(replica.ring, replica.serving, self._view, user.name, constraints)
            finally:
                self._verifying.discard(request.job)
            return mesh_pb2.Document(json=json.dumps({"stages": stages}))

        return await self.ask(request.job, caller, credential, call)

    async def publish(self, request: mesh_pb2.PublishSpec, caller: Caller, credential: str) -> mesh_pb2.Document:
        """Publish a training's checkpoint as a model. See `Workload.publish`."""
        if (owner := await self._owner(request.job, caller, credential)) is not None:
            try:
                found: mesh_pb2.Document = await unary(owner, owner.stub.Publish, request, "publish", PUBLISH_S)
                return found
            finally:
                owner.close()
        user, run = user_of(caller, self._view.site), self._registry.get(request.job)
        run.job.rights.check_own(request.job, user, "publish")
        return mesh_pb2.Document(json=json.dumps(await run.publish(request.name, user.name)))

    async def generate(
        self, request: mesh_pb2.GenerateRequest, caller: Caller, credential: str, *, may_switch: bool = False
    ) -> AsyncGenerator[mesh_pb2.GenerateEvent, None]:
        """Yield the events of one request. A request with an id resumes at the successor if the job's owner is lost.

        Closing the iterator means that the client has gone, and ends the request everywhere. It does not while this
        peer is leaving, or if another peer forwarded the request: see `mesh.daemon.owner.requests.streams`. If the
        client `may_switch` to another peer, the request waits a moment for that.
        """
        received, search = [*request.received], self._search(request.job)
        forwarded, request.forwarded = request.forwarded, True
        request.cache_salt = request.cache_salt or self._cache_salt(user_of(caller, self._view.site).name)
        resumed_at = len(received)
        prompts: dict[int, int] = {}  # tokens by input, because events are repeated after a failover
        direct = None if forwarded else self._from_own_ring(request, caller)
        self.requests += 1
        try:
            while True:
                try:
                    if direct is not None:
                        events = direct
                    elif (owner := await self._owner(request.job, caller, credential)) is not None:
                        events = self._forward(owner, "Generate", request)
                    else:
                        events = self._registry.requests.generate(user_of(caller, self._view.site), request)
                    is_complete = direct is None
                    async with aclosing(events):
                        async for event in events:
                            received += event.token_ids
                            if event.HasField("output"):
                                prompts[event.output.index] = event.output.prompt_tokens
                            elif event.prompt_tokens and not resumed_at:
                                prompts.setdefault(0, event.prompt_tokens)
                            is_complete |= bool(event.finish_reason)
                            search.over()
                            yield event
                    if is_complete:
                        return
                except LOST as error:
                    if not request.request:
                        raise
                    await search.go_on(error)
                request.received[:], direct = received, None
        except (GeneratorExit, trio.Cancelled):
            if request.request and not forwarded and direct is None and not self._registry.closing:
                gone = mesh_pb2.RequestRef(job=request.job, request=request.request, at_once=not may_switch)
                with trio.move_on_after(ABANDON_S, shield=True), suppress(MeshError):
                    await self.abandon(gone, caller, credential)
            raise
        finally:
            self.requests -= 1
            tokens = len(received) - resumed_at
            if (prompts or tokens) and not (caller.through if self._has_identity else forwarded):
                self.on_usage(user_of(caller, self._view.site).name, sum(prompts.values()), tokens)

    def _from_own_ring(self, request: mesh_pb2.GenerateRequest, caller: Caller) -> Events | None:
        """A request's events from this site's ring of another site's job, if it has one: see `DirectRings.generate`."""
        if self._direct is None or (owner := self.site_of(request.job)) is None:
            return None
        user = user_of(caller, self._view.site)
        user = replace(user, administrator=user.administrator and not self._has_identity)  # as its owner would see it
        return self._direct.generate(user, request, owner)

    async def abandon(self, request: mesh_pb2.RequestRef, caller: Caller, credential: str) -> None:
        """End a request whose client has gone for good, whichever peer serves it."""

        async def call(owner: Connection | None) -> None:
            if owner is None:
                user = user_of(caller, self._view.site)
                self._registry.requests.abandon(user, request.request, at_once=request.at_once)
            else:
                await unary(owner, owner.stub.Abandon, request, "abandon", ABANDON_S)

        await self.ask(request.job, caller, credential, call)

    def _search(self, job: str) -> OwnerSearch:
        site, first = self._elsewhere().get(job, ("", PublishedJob()))

        def appointed() -> bool:
            if job in self._registry:
                return True
            owner, entry = self._elsewhere().get(job, (site, PublishedJob()))
            return owner != site or bool(entry.successors)

        return OwnerSearch(
            job in self._registry or bool(first.successors),
            is_there=lambda: self._view.alive(site),
            changed=lambda: self._owners_changed,
            appointed=appointed,
        )

    async def tokenize(self, request: mesh_pb2.GenerateRequest, caller: Caller, credential: str) -> mesh_pb2.Tokenized:
        """Tokenise the request's prompt with the job's tokenizer."""

        async def call(owner: Connection | None) -> mesh_pb2.Tokenized:
            if owner is None:
                user = user_of(caller, self._view.site)
                return await self._registry.usable(user, request.job).requests.tokenize(request, user)
            found: mesh_pb2.Tokenized = await unary(owner, owner.stub.Tokenize, request, "tokenize", PLAN_S)
            return found

        return await self.ask(request.job, caller, credential, call)

    async def _forward(self, owner: Connection, method: str, request: Any) -> AsyncGenerator[Any, None]:
        """Forward a call to the job's owner and yield its answers. The end of either call ends the other.

        Raises JobMoved once the job has another owner.
        """
        site, replies = self.site_of(request.job), None
        try:
            replies = ReplyStream[Any](owner.begin(getattr(owner.stub, method), request))
            self._forwarded[replies] = request.job, site or ""
            while (reply := await replies.receive()) is not None:
                yield reply
            if replies not in self._forwarded:
                raise JobMoved(f"job {request.job} is not at {site} any more")
        except grpc.RpcError as error:
            raise owner.error(error, "a job of another peer", CANCEL_S) from None
        finally:
            if replies is not None:
                self._forwarded.pop(replies, None)
            owner.close()


def status_from_gossip(job: str, owner: str, entry: PublishedJob) -> mesh_pb2.JobStatus:
    """Build the `JobStatus` of another peer's job from its gossip entry."""
    _, (counter, _) = claim_of(owner, entry)
    return mesh_pb2.JobStatus(
        job=job,
        owner=owner,
        model=entry.model,
        state=entry.state,
        condition=entry.condition,
        epoch=counter,
        submitter=entry.user,
        names=entry.names[:MAX_NAMES],
        successors=entry.successors,
        waiting_for=entry.waiting or entry.waking,
        survival_json=json.dumps({"line": entry.survival}) if entry.survival else "",
        workload=entry.workload,
        sites=sorted({device.partition("/")[0] for held in (entry.held, *entry.scaled.values()) for device in held}),
        adapters=entry.adapters[:MAX_ADAPTERS],
    )
