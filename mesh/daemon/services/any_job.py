"""Lets a user reach any job of the mesh through this peer, whichever peer owns the job.

`mesh_service` and the HTTP port pass their calls about an existing job to this module. There are three cases:

- This peer owns the job. The call goes to `mesh.daemon.owner.registry`.
- Gossip names another owner. The call is forwarded there with the caller's credential, so that the owner checks the
  user's rights itself.
- The owner is lost. The call waits until a successor has taken the job over (`search`), and is repeated there.

Requests for a model do not go to the owner, but to the sites that serve them: see `entry`.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, aclosing, closing
from typing import Any

import grpc
import trio

from mesh.daemon.jobs.ids import id_is_of, mark
from mesh.daemon.jobs.memory import LOWEST
from mesh.daemon.jobs.protected import ProtectedJob, ProtectedJobs
from mesh.daemon.jobs.published import Elsewhere, PublishedJob
from mesh.daemon.jobs.revisions import MAX_NAMES, PublishedRevision, Services
from mesh.daemon.jobs.rights import MAX_PUBLISHED, Rights, User
from mesh.daemon.network.view import MeshView
from mesh.daemon.owner.figures import described
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.succession.claims import claim_of
from mesh.daemon.owner.updates.carriers import services_of
from mesh.daemon.owner.verification import verify
from mesh.daemon.services.addresses import JobAddresses
from mesh.daemon.services.entry import RequestEntry
from mesh.daemon.services.following import ServiceRequests
from mesh.daemon.services.search import LOST, JobMoved, KnownOwner, NotForwarded, OwnerSearch
from mesh.daemon.serving.servers import JobServers
from mesh.daemon.trust.guard import Caller, user_of
from mesh.errors import JobFailed, JobNotFound, NotAllowed, PeerBusy, PeerUnreachable
from mesh.models.gguf_names import without_gguf
from mesh.names.entries import JobLocation, ServiceName
from mesh.names.fingerprint import Fingerprint
from mesh.names.refusals import owner_down
from mesh.names.rules import is_among, is_in_catalog
from mesh.protocol.job_states import RELOAD, JobState
from mesh.rpc.channel import CANCEL_S, PLAN_S, PUBLISH_S, VERIFY_S, Connection
from mesh.rpc.client_bridge import ReplyStream, unary
from mesh.rpc.credentials import Credentials
from mesh.rpc.errors import ConnectionLost
from mesh.rpc.patience import STEADY, Pings
from mesh.rpc.pool import ConnectionPool
from mesh.wire.v1 import mesh_pb2, peer_pb2
from topology.model import MAX_ADAPTERS
from topology.placement import placement

#: The pause after a refresh of the jobs' owners: in a large mesh gossip always has an update for some job.
REFRESH_S = 0.05
#: How long after a site's start a job may take to notice it and to get a plan.
RETURN_S = 20.0


class AnyJob:
    """Routes users' calls to the owner of a job, and follows the job when its owner changes.

    Most methods take the authenticated `caller`, and the `credential` that it has presented.
    """

    def __init__(
        self,
        registry: Registry,
        view: MeshView,
        elsewhere: Elsewhere,
        forwarding_credentials: Callable[[str, Caller, str], Credentials],
        *,
        servers: JobServers,
        has_identity: bool = True,
        cache_salt: Callable[[str], bytes] = lambda user: b"",
        token_hex: Callable[[int], str] = secrets.token_hex,
        restart_wait_s: float = 0.0,
        failed: Elsewhere = dict,
        protected: ProtectedJobs | None = None,
    ) -> None:
        """Set up the routing. Start `run` in a nursery next.

        Args:
            registry: The jobs that this peer owns.
            view: Tells which sites are alive, and their addresses.
            elsewhere: Returns the owner and the gossip entry of each job of another peer, by the job's id.
            forwarding_credentials: Takes `(site, caller, credential)`, and returns the credentials with which to
                forward that caller's call to that site.
            servers: Serve the requests of the rings that begin at this site.
            has_identity: Whether the site has an identity. If not, its local account is an administrator at every peer.
            cache_salt: Returns a user's salt for the prefix cache. See `SitePrefixes.salt`.
            token_hex: Draws the ids of requests.
            restart_wait_s: How long a job that was restored from disk waits for its former sites.
            failed: As `elsewhere`, for the jobs that have failed last.
            protected: Knows the protected jobs whose owners are down.
        """
        #: Called with the user, the prompt's tokens and the answer's when a request that entered the mesh here ends.
        self.on_usage: Callable[[str, int, int], None] = lambda user, prompt_tokens, tokens: None
        self._addresses = JobAddresses(view.site, registry, elsewhere)
        #: Takes users' requests to their rings.
        self.entry = RequestEntry(
            registry,
            servers,
            self._addresses,
            view,
            self,
            has_identity=has_identity,
            cache_salt=cache_salt,
            token_hex=token_hex,
        )
        requests = ServiceRequests(self.entry, self.services)
        self.generate, self.tokenize = requests.generate, requests.tokenize
        #: See `ModelNames.is_shared_model`.
        self.is_shared_model: Callable[[str, str], bool] = lambda model, fingerprint: False
        self._has_identity = has_identity
        self._restart_wait_s = restart_wait_s
        #: When a site last started or came back, this one included.
        self._last_arrival_at = trio.current_time()
        self._registry = registry
        self._view = view
        self._elsewhere = elsewhere
        self._failed = failed
        self._protected = protected
        self._forwarding_credentials = forwarding_credentials
        #: This event is set, and replaced, whenever any job's owner may have changed.
        self._owners_changed = trio.Event()
        #: The ids of the jobs for which `verify` is running.
        self._verifying: set[str] = set()
        self._pool = ConnectionPool(trio.current_time)
        #: The reply streams from other peers, each with its job and site.
        self._forwarded: dict[ReplyStream[Any], tuple[str, str]] = {}

    async def run(self, changes: Callable[[], AbstractContextManager[AsyncIterator[Any]]]) -> None:
        """Call `refresh_owners` whenever gossip has news of members or jobs, until cancelled.

        `changes()` subscribes to gossip's events.
        """
        has_news = trio.Event()

        async def listen() -> None:
            with changes() as events:
                async for event in events:
                    if event.kind in ("joined", "restarted"):
                        self._last_arrival_at = trio.current_time()
                    if event.key in ("", "jobs"):  # a member joins or leaves, or publishes its jobs
                        has_news.set()

        with closing(self._pool):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(listen)
                nursery.start_soon(self._addresses.run)
                while True:
                    await has_news.wait()
                    has_news = trio.Event()
                    self.refresh_owners()
                    await trio.sleep(REFRESH_S)

    def refresh_owners(self) -> None:
        """Wake the calls that wait for a job's owner, and close the forwarded streams of jobs that have moved.

        Such a stream may never end by itself, because its connection to the former owner can stay open.
        """
        self._owners_changed.set()
        self._owners_changed = trio.Event()
        if self._protected is not None:
            self._protected.refresh()
        self._addresses.refresh()
        published = self._elsewhere() if self._forwarded else {}
        for replies, (job, site) in list(self._forwarded.items()):
            has_moved = job in self._registry or (job in published and published[job][0] != site)
            if has_moved:
                del self._forwarded[replies]
                replies.close()

    def reroute(self, request: peer_pb2.RerouteRequest) -> None:
        """Take a job's addresses from its owner, and move the requests that have lost their server."""
        self._addresses.take(request)
        self.refresh_owners()

    def services(self) -> Services:
        """The services of the mesh, as this peer knows them now."""
        return services_of(self._registry, self._elsewhere())

    def held_bytes(self, job: str) -> Mapping[str, int]:
        """The memory of any job's listed rings, by `site/device`."""
        if job in self._registry:
            return self._registry.get(job).job.held_bytes
        _, entry = self._elsewhere().get(job, ("", PublishedJob()))
        return {device: int(size) for device, size in entry.held.items()}

    def known(self, caller: Caller) -> Iterator[JobLocation]:
        """Yield every known job that serves a model. This peer's own jobs come first, and include ended ones.

        Of other peers' jobs that have failed, only the protected ones are among them. The caller's protected jobs whose
        owners are down count as failed. Only the job that holds a service's name has that name.
        """
        others = self._elsewhere()
        services = services_of(self._registry, others)
        for job in self._located(caller, others):
            if given := job.names[:-1]:
                names = services.names_of(job.job, given)
                held = (holder.revision for name in names if (holder := services.holder(name)))
                job = job._replace(names=(*names, job.names[-1]), services=tuple(map(_service_of, held)))  # noqa: PLW2901
            yield job

    def _located(self, caller: Caller, others: Mapping[str, tuple[str, PublishedJob]]) -> Iterator[JobLocation]:
        user = user_of(caller, self._view.site)
        for coordinator in self._registry:
            if not coordinator.job.workload:
                yield self._with_origin(self._own_location(coordinator.job, user))
        is_account = caller.kind == "local" and self._has_identity
        for job_id, (_, entry) in others.items():
            if not entry.workload:
                yield self._with_origin(self._published_location(job_id, entry, user, is_account=is_account))
        for job_id, (site, entry) in self._failed().items():
            if entry.protected and site != self._view.site:
                location = self._with_origin(self._published_location(job_id, entry, user, is_account=is_account))
                yield location._replace(state=JobState.FAILED, error=JobFailed(f"at {site}, {entry.error}"))
        for job_id, job in self._absent(user).items():
            entry = PublishedJob(job.model, job.fingerprint, names=job.names, user=user.name, protected=True)
            location = self._with_origin(self._published_location(job_id, entry, user, is_account=is_account))
            yield location._replace(state=JobState.FAILED, error=owner_down(job_id, job.owner))

    def _absent(self, user: User) -> dict[str, ProtectedJob]:
        return {} if self._protected is None else self._protected.absent(user.name)

    def check_name_is_free(self, name: str, user: User) -> None:
        """Raise NotAllowed if a name is that of another user's protected job whose owner is down."""
        for job_id, job in ({} if self._protected is None else self._protected.all_absent()).items():
            if is_among(name, job.names) and not Rights(job.submitter, is_inherited=self._has_identity).owned_by(user):
                raise NotAllowed(
                    f"the name {name} is taken: job {job_id} is {job.submitter}'s, and {job.owner} is down"
                )

    def absent_statuses(self, user: User) -> Iterator[mesh_pb2.JobStatus]:
        """Yield the status of each protected job of the user whose owner is down. Such a job counts as failed."""
        for job_id, job in self._absent(user).items():
            error = owner_down(job_id, job.owner)
            yield mesh_pb2.JobStatus(
                job=job_id,
                owner=job.owner,
                model=job.model,
                names=job.names[:MAX_NAMES],
                submitter=job.submitter,
                state=JobState.FAILED,
                error=str(error),
                error_code=error.code,
            )

    def give_up_if_absent(self, job: str, user: User) -> None:
        """For a job of `absent_statuses`, end its protection of the user here, and raise JobNotFound: it lives on."""
        if self._protected is not None and (absent := self._absent(user).get(job)):
            self._protected.give_up(job, user.name)
            raise JobNotFound(
                f"job {job} cannot be stopped while its owner {absent.owner} is down, and comes back with that site; "
                "until then, your requests may load its model without its protection"
            )

    def _with_origin(self, job: JobLocation) -> JobLocation:
        """Add what decides which names a job may take at this site."""
        if id_is_of(job.job, self._view.site):
            return job
        model = job.names[-1]
        is_shared = is_in_catalog(without_gguf(model)) and self.is_shared_model(model, job.fingerprint.sampled)
        return job._replace(is_foreign=True, is_shared=is_shared)

    def _own_location(self, job: OwnedJob, user: User) -> JobLocation:
        """Describe a job of this peer, for routing the requests of `user`."""
        is_usable = job.rights.may_use(user, is_open=self._registry.is_open())
        return JobLocation(
            job=job.id,
            names=(*job.names, job.model_name),
            path=job.model,
            state=job.state,
            own=True,
            mine=job.rights.submitter == user.name,
            usable=is_usable,
            context=0 if job.plan is None else job.plan.context,
            error=job.error,
            lacking="" if job.loads_on_request else job.lacking,  # it has only lost a race for memory
            gives_way=not (job.held or (job.is_protected and is_usable)),
            adapters=job.adapter_names,
            expected_by=self._expected_by(is_dormant=job.ownership.dormant),
            fingerprint=job.fingerprint,
            billions=job.billions,
            is_outdated=job.is_outdated,
            is_tentative=job.loads_on_request and job.state == JobState.PLANNING and not job.waiting,
            is_protected=job.is_protected,
            is_unloaded=job.is_unloaded,
            is_hidden=job.is_protected and not is_usable,
        )

    def _published_location(self, job_id: str, entry: PublishedJob, user: User, *, is_account: bool) -> JobLocation:
        """Describe another peer's job from its gossip entry. `is_account` means that `user` is this site's account."""
        is_usable = self._account_may_use(user.name, entry) if is_account else user.acts_for(entry.user)
        return JobLocation(
            job=job_id,
            names=(*entry.names[:MAX_NAMES], entry.model),
            path="",
            state=entry.state,
            own=False,
            mine=entry.user == user.name,
            usable=is_usable,
            lacking=entry.waiting if entry.state == JobState.RECOVERING and not entry.requested else "",
            gives_way=entry.priority == LOWEST and not (entry.protected and is_usable),
            adapters=entry.adapters[:MAX_ADAPTERS],
            expected_by=self._expected_by(is_dormant=entry.dormant is not None),
            fingerprint=Fingerprint(sampled=entry.fingerprint),
            billions=entry.billions,
            is_outdated=entry.outdated,
            is_tentative=entry.requested and entry.state == JobState.PLANNING and not entry.waking,
            is_protected=entry.protected,
            is_unloaded=entry.waking == RELOAD,
            # Gossip has only the first grants, and none to the holder of a token.
            is_hidden=entry.protected and is_account and not is_usable and len(entry.granted or ()) < MAX_PUBLISHED,
        )

    def _expected_by(self, *, is_dormant: bool) -> float:
        """Return the time by which a waiting job should have a plan, if the last site to arrive gives it one.

        A dormant job, which was restored from disk, first waits for all its former sites.
        """
        return self._last_arrival_at + RETURN_S + (self._restart_wait_s if is_dormant else 0.0)

    def _account_may_use(self, account: str, entry: PublishedJob) -> bool:
        """Whether an account may use another peer's job, going by its gossip entry. The owner decides."""
        return Rights.from_published(entry.user, entry.granted).may_use(User(account), is_open=self._registry.is_open())

    async def submitted(self, request: str) -> mesh_pb2.JobStatus | None:
        """Return the status of the job that was submitted with the idempotency key `request`, or None.

        The job may be here, or at a peer that the client has lost. If it is being planned, this waits for the plan.
        """
        while request:
            changed = self._owners_changed
            status = self._status_by_key(request)
            if status is None or status.state != JobState.PLANNING:
                return status
            await changed.wait()
        return None

    def _status_by_key(self, key: str) -> mesh_pb2.JobStatus | None:
        """Look an idempotency key up in this peer's jobs, and then in those that others have published."""
        for coordinator in self._registry:
            if key in coordinator.job.idempotency_keys:
                return coordinator.job.status()
        for job, (owner, entry) in self._elsewhere().items():
            if mark(owner, key) in entry.asked:
                return status_from_gossip(job, owner, entry, {})
        return None

    def shown_to(self, caller: Caller, status: mesh_pb2.JobStatus) -> mesh_pb2.JobStatus:
        """Return a job's status as the caller may see it."""
        if self._is_discreet(status.job, caller):
            status.report_json = status.recoveries_json = status.recovering_from = status.waiting_for = ""
            status.error = status.error and f"only {status.submitter} and administrators may see why"
        return status

    def _is_discreet(self, job: str, caller: Caller) -> bool:
        """Whether a job of this peer is another user's training, whose report and errors may quote its data."""
        if job not in self._registry or not (found := self._registry.get(job).job).workload:
            return False
        return not found.rights.may_use(user_of(caller, self._view.site), is_open=False)

    def for_client(self, status: mesh_pb2.JobStatus, entry: PublishedJob | None = None) -> mesh_pb2.JobStatus:
        """Add `prompt_peers` to the status of a job whose constraints keep its prompts from every site but its owner.

        For another peer's job, pass its gossip `entry`.
        """
        if entry is not None:
            is_final = entry.confined and entry.state == JobState.READY and not entry.successors
        elif status.job in self._registry and (job := self._registry.get(status.job).job).confines_prompts:
            is_final = placement(self._view.recent(), job.wanted).text <= {job.owner}
        else:
            is_final = False
        if not is_final:
            return status
        peers = mesh_pb2.PromptPeers(addresses=self._view.addresses_of(status.owner.__eq__), is_final=True)
        complete = mesh_pb2.JobStatus(prompt_peers=peers)
        complete.MergeFrom(status)
        return complete

    def _with_prompt_peers(self, status: mesh_pb2.JobStatus) -> mesh_pb2.JobStatus:
        """Add to the status of this peer's job the peers to which a client may take its prompts in a failover.

        They are this peer, and then those that compute for the job and may see its text.
        """
        if (final := self.for_client(status)).HasField("prompt_peers"):
            return final
        job = self._registry.get(status.job).job
        sites = job.serving_sites - {job.owner}
        if sites and job.confines_prompts:
            sites &= placement(self._view.recent(), job.wanted).text
        addresses = self._view.addresses_of(job.owner.__eq__) + self._view.addresses_of(sites.__contains__)
        complete = mesh_pb2.JobStatus(prompt_peers=mesh_pb2.PromptPeers(addresses=addresses))
        complete.MergeFrom(status)
        return complete

    def site_of(self, job: str) -> str | None:
        """Return the name of the job's owner if that is another site and is known."""
        published = None if job in self._registry else self._elsewhere().get(job)
        if published is None:
            return None
        owner, _ = published
        return None if owner == self._view.site else owner

    async def _connect_to_owner(self, job: str, caller: Caller, credential: str, pings: Pings) -> Connection | None:
        """Return a connection to the job's owner, which the caller closes; None if that is this peer or is unknown.

        Raises:
            ConnectionLost: The owner is lost, and no successor has taken its place yet.
            NotForwarded: Another peer has forwarded the call, and has to take it to the new owner itself.
        """
        if (site := self.site_of(job)) is None:
            return None
        if not self._view.alive(site):
            raise ConnectionLost(f"{site}, which owned job {job}, is lost, and no other site goes on with it yet")
        if self._has_identity and caller.through:  # the credential counts only from the site that the user called
            raise NotForwarded(f"job {job} is at {site} now")
        return await self.connect(site, caller, credential, pings)

    async def connect(
        self, site: str, caller: Caller, credential: str, pings: Pings, request_bytes: int = 0
    ) -> Connection:
        """Return a connection on which another site takes a call as the caller's. Raises ConnectionLost."""
        try:
            await self._view.remote(site).check_place()
        except PeerUnreachable as error:  # this may be the first call to a site that gossip has not given up yet
            raise ConnectionLost(str(error)) from error
        credentials = self._forwarding_credentials(site, caller, credential)
        address, rtt_s = self._view.address(site), self._view.round_trip_s(site)
        return self._pool.connect(address, credentials, pings, rtt_s=rtt_s, request_bytes=request_bytes)

    async def ask[T](
        self, job: str, caller: Caller, credential: str, call: Callable[[Connection | None], Awaitable[T]]
    ) -> T:
        """Run `call` with a connection to the job's owner, or with None if this peer owns the job. Returns its result.

        If the owner is lost, the call is retried at its successor.
        """
        search = OwnerSearch(job, owners=self)
        while True:
            owner = None
            try:
                owner = await self._connect_to_owner(job, caller, credential, search.pings)
                return await call(owner)
            except LOST as error:
                await search.wait_to_retry(error)
            finally:
                if owner is not None:
                    owner.close()

    async def watch(
        self, request: mesh_pb2.JobRef, caller: Caller, credential: str
    ) -> AsyncGenerator[mesh_pb2.JobStatus]:
        """Yield a job's status after every change, also across a change of owner."""
        if request.service:
            holder = self.services().by_id(request.service)
            is_meant = holder is not None and request.revision in ("", holder.revision.id, *holder.revision.after)
            request = mesh_pb2.JobRef(job=holder.job if holder and is_meant else request.job)
        search = OwnerSearch(request.job, owners=self)
        while True:
            try:
                async with aclosing(self._watch_present_owner(request, caller, credential, search.pings)) as statuses:
                    async for status in statuses:
                        search.note_answer()
                        yield status
                return
            except LOST as error:
                await search.wait_to_retry(error)

    async def _watch_present_owner(
        self, request: mesh_pb2.JobRef, caller: Caller, credential: str, pings: Pings
    ) -> AsyncGenerator[mesh_pb2.JobStatus]:
        """Yield a job's statuses from its present owner. Raises an error in `LOST` when that owner is gone."""
        owner = await self._connect_to_owner(request.job, caller, credential, pings)
        if owner is None:
            statuses = self._registry.get(request.job).job.watch()
        else:
            statuses = self._forward(owner, "Watch", request)
        async with aclosing(statuses):
            async for status in statuses:
                if owner is None and request.job not in self._registry:
                    raise JobMoved(f"job {request.job} has another owner now")
                yield self.shown_to(caller, self._with_prompt_peers(status)) if owner is None else status

    async def describe(self, request: mesh_pb2.JobRef, caller: Caller, credential: str) -> mesh_pb2.Document:
        """Fetch a job's plan and serving statistics from its owner. See `mesh.daemon.owner.figures`."""

        async def call(owner: Connection | None) -> mesh_pb2.Document:
            if owner is None:
                found, advises = self._registry.get(request.job), not self._is_discreet(request.job, caller)
                return mesh_pb2.Document(json=described(found, self._view.recent(), advises=advises))
            reply: mesh_pb2.Document = await unary(owner, owner.stub.Describe, request, "describe a job", PLAN_S)
            return reply

        return await self.ask(request.job, caller, credential, call)

    async def verify(self, request: mesh_pb2.JobRef, caller: Caller, credential: str) -> mesh_pb2.Document:
        """Verify all rings of a job that the caller may use. See `mesh.daemon.owner.verification`."""

        async def call(owner: Connection | None) -> mesh_pb2.Document:
            if owner is not None:
                reply: mesh_pb2.Document = await unary(owner, owner.stub.Verify, request, "verify", VERIFY_S)
                return reply
            user = user_of(caller, self._view.site)
            coordinator = self._registry.usable(user, request.job)
            if request.job in self._verifying:
                raise PeerBusy(f"job {request.job} is being verified already")
            self._verifying.add(request.job)
            try:
                constraints = coordinator.job.wanted
                stages = []
                for runner in [each for each in coordinator.rings if each.ring.is_ready] or [coordinator.rings.lead]:
                    stages += await verify(runner.ring, runner.serving, self._view, user.name, constraints)
            finally:
                self._verifying.discard(request.job)
            return mesh_pb2.Document(json=json.dumps({"stages": stages}))

        return await self.ask(request.job, caller, credential, call)

    async def publish(self, request: mesh_pb2.PublishSpec, caller: Caller, credential: str) -> mesh_pb2.Document:
        """Publish a training's checkpoint as a model. See `Workload.publish`."""
        if (owner := await self._connect_to_owner(request.job, caller, credential, STEADY)) is not None:
            try:
                reply: mesh_pb2.Document = await unary(owner, owner.stub.Publish, request, "publish", PUBLISH_S)
                return reply
            finally:
                owner.close()
        user = user_of(caller, self._view.site)
        training = self._registry.get(request.job)
        training.job.rights.check_own(request.job, user, "publish")
        return mesh_pb2.Document(json=json.dumps(await training.publish(request.name, user)))

    def known_owner(self, job: str) -> KnownOwner:
        """Return what gossip and the registry say about a job's owner now."""
        site, entry = self._elsewhere().get(job, ("", PublishedJob()))
        return KnownOwner(site, has_successors=job in self._registry or bool(entry.successors))

    def is_alive(self, site: str) -> bool:
        """Whether gossip still counts the site as alive."""
        return self._view.alive(site)

    def next_change(self) -> trio.Event:
        """Return the event that the next `refresh_owners` sets."""
        return self._owners_changed

    async def _forward(self, owner: Connection, method: str, request: Any) -> AsyncGenerator[Any]:
        """Forward a call to the job's owner and yield its answers. The end of either call ends the other.

        Raises JobMoved once the job has another owner.
        """
        site = self.site_of(request.job)
        replies = None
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


def _service_of(revision: PublishedRevision) -> ServiceName:
    return ServiceName(revision.name, revision.service, revision.system_fingerprint)


def status_from_gossip(job: str, owner: str, entry: PublishedJob, lost_at: Mapping[str, float]) -> mesh_pb2.JobStatus:
    """Build the `JobStatus` of another peer's job from its gossip entry. For `lost_at` see `PublishedJob.seen`."""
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
        revisions_json=json.dumps([each.report() for each in entry.revisions]) if entry.revisions else "",
        successors=entry.successors,
        waiting_for=entry.waiting or entry.waking,
        survival_json=json.dumps({"line": entry.survival}) if entry.survival else "",
        observed_json=entry.seen(owner, lost_at).to_json(),
        workload=entry.workload,
        sites=sorted({device.partition("/")[0] for held in (entry.held, *entry.scaled.values()) for device in held}),
        adapters=entry.adapters[:MAX_ADAPTERS],
    )
