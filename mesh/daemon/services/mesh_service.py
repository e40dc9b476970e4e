"""The gRPC service `Mesh`, where every call of a client enters the daemon.

A client may call any peer. The peer that takes a submission becomes the job's *owner*, and `any_job` forwards later
calls about the job to it, but `entry` takes requests straight to a ring. Methods with a capital letter are the RPCs.
Where one has a twin in lower case, the HTTP port calls that twin. In both cases the caller has already been
authenticated, and admitted to the method (`mesh.daemon.trust.guard`).

A submission takes this path to a ring that serves. The modules from step 2 on are in `mesh.daemon.owner`.

1. `MeshServicer.submit` resolves the model's name, and checks that the user may load it. A submission under the name
   of a service goes to `updates` first.
2. `registry` adds the user to an equal job that is running, or creates a job.
3. `coordinator` runs that job until it ends.
4. `rings.runner` opens the model, and gets a plan for it. The client now has its reply.
5. `deployment.deploy` has the plan's sites load their shards and connect them. The job is now ready.
6. `deployment.live_epoch` watches the ring. After a failure, `rings.runner` plans again.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import aclosing, contextmanager, suppress
from functools import partial
from typing import Any, Protocol, cast

import trio

from mesh.common.logs import set_level
from mesh.config.served_model import ServedModel
from mesh.daemon.accounting.accountant import Accountant
from mesh.daemon.host.weights.published import PublishedModels
from mesh.daemon.jobs.published import PublishedJob
from mesh.daemon.jobs.rights import User
from mesh.daemon.jobs.sleepers import asleep_bytes
from mesh.daemon.network.view import MeshView
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.workload import ReadWork
from mesh.daemon.services.any_job import AnyJob, status_from_gossip
from mesh.daemon.services.bodies import parse_object
from mesh.daemon.services.model_directory import ModelDirectory
from mesh.daemon.services.server import CallContext
from mesh.daemon.services.updates import Outcome, ServiceUpdates, repeated
from mesh.daemon.trust.guard import Caller, user_of
from mesh.errors import MeshError, ModelError, NotAllowed, PeerUnreachable, PlanError, RequestError
from mesh.identity.users.tokens import LOCAL
from mesh.models.adapters import PUBLISHED_SUFFIX
from mesh.names.forms import repository_of
from mesh.names.listing import idle_bytes, usable_bytes
from mesh.names.quantised import refused_repository, with_site, with_suggestion
from mesh.names.reference import parse
from mesh.names.refusals import ProtectedJobFailed, protected
from mesh.names.rules import ModelIndex, Route, preferred, tie
from mesh.protocol.job_states import TRAINING
from mesh.rpc.channel import CANCEL_S, Connection
from mesh.rpc.client_bridge import unary
from mesh.rpc.credentials import AUTHORIZATION
from mesh.wire.v1 import mesh_pb2
from topology.constraints import Constraints
from topology.errors import ConstraintError
from topology.model import MAX_ADAPTERS
from topology.placement import is_confined, placement

#: How long the reply to `Cancel` waits for the change to reach the disk.
STORED_S = 2.0


class Read(Protocol):
    """Reads buffered log messages or events. See `mesh.app.messages.MessageLog.read`."""

    def __call__(self, last: int, *, follow: bool) -> AsyncGenerator[dict[str, Any]]: ...


class LocalPeer(Protocol):
    """What clients may ask of this peer itself. `mesh.app.peer.Peer` implements it."""

    def status(self, administrator: bool) -> dict[str, Any]:
        """Return the peer's status. Only an `administrator` sees the paths of models."""

    def elsewhere(self) -> Mapping[str, tuple[str, PublishedJob]]:
        """Return the owner and the gossip entry of each job of another peer, by the job's id."""

    def lost_at(self) -> Mapping[str, float]:
        """Return when each site that is offline was lost, in Unix time."""

    def forget(self, site: str) -> bool:
        """Drop a lost site, and return whether there was one."""

    def drop_prefixes(self) -> None:
        """Have the rings with a stage or a mirror at this site drop the prefixes that they keep in memory."""

    def drain(self, drained: bool) -> None:
        """Stop accepting new shards at this site, or with False accept them again."""

    async def pause(self, paused: bool) -> None:
        """Do the same as `drain`, and also free the site's devices. A pause outlasts a restart."""


class MeshServicer:
    """Implements the gRPC service `Mesh`, which clients call."""

    def __init__(
        self,
        registry: Registry,
        view: MeshView,
        peer: LocalPeer,
        jobs: AnyJob,
        *,
        caller: Callable[[Any], Caller],
        check_name: Callable[[str, bool, bool], None] = lambda model, administrator, fetches: None,
        published: PublishedModels | None = None,
        directory: ModelDirectory | None = None,
        updates: ServiceUpdates | None = None,
        read_training: ReadWork | None = None,
        stored: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
        accountant: Accountant | None = None,
        has_identity: bool = False,
        logs: Read,
        events: Read,
    ) -> None:
        """Connect the service to the parts of its peer.

        Args:
            registry: The jobs that this peer owns.
            view: The sites, devices and links of the mesh, as gossip reports them.
            peer: Reports this peer's status, and takes its operator's commands.
            jobs: Routes calls about a job to its owner.
            caller: Identifies a caller from the metadata of the call.
            check_name: Takes `(model, administrator, fetches)`. It raises if such a user may not name that model, or if
                the model needs a download and `fetches` is false.
            published: The models that users have published here.
            directory: Resolves the names of models. Without it, names are used as given.
            updates: Takes the submissions under a name. Without it, this peer takes none.
            read_training: Checks the submission of a training. Without it, this peer takes none.
            stored: Returns once the current state of this peer's jobs is on disk.
            accountant: Books the requests that enter the mesh here.
            has_identity: Whether the site has an identity, so that a forwarded call proves that it is one.
            logs: Reads the peer's recent log messages.
            events: Reads the mesh's recent events.
        """
        self._registry = registry
        self._view = view
        self._peer = peer
        self._jobs = jobs
        self._caller = caller
        self._check_name = check_name
        self._published = published
        self._directory = directory
        self._updates = updates
        self._read_training = read_training
        self._stored = stored
        self._accountant = accountant or Accountant()
        self._has_identity = has_identity
        self._logs = logs
        self._events = events
        #: The catalog's repositories that the hub has refused, so that two errors do not recommend each other.
        self._refused_repositories: set[str] = set()

    async def Status(self, request: mesh_pb2.StatusRequest, context: CallContext) -> mesh_pb2.Document:
        """Return the status of this peer, with its members, devices and jobs."""
        document = await _encode_document(self._peer.status(self._user(context).administrator))
        document.peers[:] = self._view.others()
        return document

    async def Topology(self, request: mesh_pb2.TopologyRequest, context: CallContext) -> mesh_pb2.Document:
        """Return the current snapshot of sites, devices and links, which is the planner's input."""
        shown = self._view.annotated(self._view.snapshot())
        if not self._user(context).administrator:
            shown = self._view.without_private_models(shown)
        return await _encode_document(shown, lambda snapshot: dict(snapshot.to_dict()))

    async def Plan(self, request: mesh_pb2.JobSpec, context: CallContext) -> mesh_pb2.Document:
        """Compute a plan without deploying it."""
        return await self.plan(request, self._caller(context.invocation_metadata()))

    async def plan(self, request: mesh_pb2.JobSpec, caller: Caller) -> mesh_pb2.Document:
        """Return the plan that a submission would get, as JSON. Raises PlanError if the model does not fit."""
        user = user_of(caller, self._view.site)
        await self._resolve_names(request, user)
        await self._check_names(_models(request), user, fetches=caller.role != "observe")
        with self.suggesting(request.model):
            plan = await self._registry.plan(request.model, request.strategy, _constraints(request), user)
        return await _encode_document(plan.to_dict())

    async def Models(self, request: mesh_pb2.ModelsRequest, context: CallContext) -> mesh_pb2.Document:
        """List the models that the sites hold, and the aliases that this site's operator defined."""
        if self._directory is None:
            return await _encode_document({})
        on_request = await self._directory.on_request(user := self._user(context))
        return await _encode_document(await self._directory.describe(user) | {"on_request": on_request})

    async def Modelfile(self, request: mesh_pb2.ModelRef, context: CallContext) -> mesh_pb2.Document:
        """Return the Modelfile of a model's name, or an empty text."""
        if self._directory is not None:
            await self._directory.scan()  # `ollama create` may just have made the model
        return mesh_pb2.Document(json=await self._modelfile(request.model, self._user(context)))

    async def _modelfile(self, model: str, user: User) -> str:
        """Return the Modelfile of a model's name or of a job's id, as JSON; an empty string if there is none."""
        modelfile = None if self._directory is None else await self._directory.modelfiles.of(model, user)
        return "" if modelfile is None else modelfile.written()

    async def Remove(self, request: mesh_pb2.ModelRef, context: CallContext) -> mesh_pb2.Document:
        """Delete this site's copy of a model, or its prefix cache."""
        if self._directory is None:
            raise RequestError("this peer keeps no models")
        if request.prefix_cache:
            self._peer.drop_prefixes()
            return await _encode_document(await self._directory.clear_prefix_cache())
        return await _encode_document(await self._directory.remove(request.model, self._user(context)))

    async def Submit(self, request: mesh_pb2.JobSpec, context: CallContext) -> mesh_pb2.JobStatus:
        """Submit a job, which this peer owns, and return when it has a plan; or share a running one."""
        return await self.submit(request, *self._authenticated(context))

    async def submit(
        self, request: mesh_pb2.JobSpec, caller: Caller, credential: str = "", *, is_requested: bool = False
    ) -> mesh_pb2.JobStatus:
        """Start a job for a submission, or add it to an equal job, and return the job's status.

        It returns once the job has a plan, or has begun a long wait for a download or for sleeping sites. A retry with
        the same idempotency key (`request.request`) gets the same job, through whichever peer it comes.

        Args:
            request: The submission. The names in it are resolved in place.
            caller: Who submits it.
            credential: What the caller has presented, which an update carries on to the owner of its service.
            is_requested: Whether an HTTP request for the model has caused it. Such a job fails rather than cut off the
                answers of another model.

        Raises:
            ModelError: The model cannot be found or read.
            PlanError: The model does not fit the mesh.
            MeshError: The registry refuses the job. `Registry.submit` and `ServiceUpdates.submit` list the reasons.
        """
        if (earlier := await self._jobs.submitted(request.request)) is not None:
            earlier.update_json = json.dumps(repeated(request.name, earlier)) if request.name else ""
            return earlier
        if request.failed_over:
            self._check_may_own(request)
        user = user_of(caller, self._view.site)
        if request.name:
            preview, job, status, is_shared = await self._update(request, caller, credential)
        else:
            await self.resolve(request, user)
            preview, status, (job, is_shared) = None, None, await self.start(request, user)
        if job is not None:
            if is_requested and not is_shared:
                self._registry.set_requested(job)
            if request.foreground:
                job.rights.foreground[user.name] += 1
            self._registry.remember_call(request.request, job)
            with self.suggesting(request.model):
                await self._registry.wait_planned(user, job)
            status = job.status()
        assert status is not None, "a submission leads to a job here, or to the status of one"
        status = self._jobs.for_client(status)
        status.shared = is_shared
        status.modelfile_json = await self._modelfile(request.model, user)
        status.update_json = json.dumps(preview) if preview else ""
        status.peers[:] = self._view.others()
        return status

    async def resolve(self, request: mesh_pb2.JobSpec, user: User) -> dict[str, Any]:
        """Resolve and check the names of a submission in place, and return its constraints. Raises MeshError."""
        await self._resolve_names(request, user)
        await self._check_names(_models(request), user)
        return _constraints(request)

    async def start(self, request: mesh_pb2.JobSpec, user: User) -> tuple[OwnedJob, bool]:
        """Start a job for a resolved submission, or join an equal one. Returns it, and whether it existed."""
        await self._modelfile(request.model, user)  # a damaged one must refuse the submission before it has a job
        asked = user, request.model, request.strategy, _constraints(request)
        named: dict[str, Any] = {"others": request.users, "name": request.name, "index": request.index}
        if request.alone:
            return self._registry.submit(*asked, **named, alone=True), False
        return await self._registry.share(*asked, **named, takes_name=partial(self.has_modelfile, request, user))

    async def has_modelfile(self, request: mesh_pb2.JobSpec, user: User, job: str) -> bool:
        """Whether a job has the Modelfile of a resolved submission. All names of a job have that of its model."""
        return await self._modelfile(job, user) == await self._modelfile(request.model, user)

    @property
    def _service_updates(self) -> ServiceUpdates:
        if self._updates is None:
            raise RequestError("this peer keeps no services")
        return self._updates

    async def _update(self, request: mesh_pb2.JobSpec, caller: Caller, credential: str, **how: bool) -> Outcome:
        with self.suggesting(request.model):
            return await self._service_updates.submit(request, caller, credential, self, **how)

    async def Preview(self, request: mesh_pb2.JobSpec, context: CallContext) -> mesh_pb2.Document:
        """Say what a submission under a name would do, and change nothing."""
        outcome = await self._update(request, *self._authenticated(context), is_dry_run=True)
        return mesh_pb2.Document(json=json.dumps(outcome.preview))

    async def apply_entry(self, model: ServedModel) -> None:
        """Update a service by an entry of this site's configuration, unless that is no news. Raises MeshError.

        The entry accepts a pause, since its operator has restarted a peer for it.
        """
        request = mesh_pb2.JobSpec(
            model=model.model,
            name=model.name,
            strategy=model.strategy,
            constraints_json=json.dumps(model.constraints),
            users=model.users,
            accept_pause=True,
        )
        await self._update(request, LOCAL, "", is_listed=True)

    async def Revision(self, request: mesh_pb2.RevisionRequest, context: CallContext) -> mesh_pb2.Document:
        """Describe a service's job at this peer, for an update."""
        return await self._service_updates.describe(request, self._user(context))

    async def Revise(self, request: mesh_pb2.RevisionRequest, context: CallContext) -> mesh_pb2.JobStatus:
        """Do this peer's part of an update of one of its jobs."""
        return await self._service_updates.revise(request, self._user(context))

    def _check_may_own(self, request: mesh_pb2.JobSpec) -> None:
        """Refuse a submission that came here after its own peer was lost, if this site must not see its prompts.

        An owner sees all prompts. The error is PeerUnreachable, so that the client tries the next peer.
        """
        with suppress(ConstraintError):  # the registry reports malformed constraints
            constraints = Constraints.parse(_constraints(request))
            site = self._view.site
            if is_confined(constraints) and site not in placement(self._view.recent(), constraints).text:
                raise PeerUnreachable(
                    f"your peer was lost, and the constraints keep prompts from {site}: connect again"
                )

    async def Train(self, request: mesh_pb2.TrainSpec, context: CallContext) -> mesh_pb2.JobStatus:
        """Submit a training job, of which this peer becomes the owner."""
        if (earlier := await self._jobs.submitted(request.request)) is not None:
            return earlier
        user = self._user(context)
        if self._read_training is None:
            raise RequestError("this peer runs no training")

        resolve = partial(self.located, user=user)
        asked = parse_object(request.asked_json, "what is asked")
        title, work = await self._read_training(request.program, asked, user, list(self._view.labels()), resolve)
        constraints = parse_object(request.constraints_json, "constraints")
        job = self._registry.begin(user, TRAINING, model=title, constraints=constraints, work=work, name=request.name)
        self._registry.remember_call(request.request, job)
        status = job.status()
        status.peers[:] = self._view.others()
        return status

    async def Publish(self, request: mesh_pb2.PublishSpec, context: CallContext) -> mesh_pb2.Document:
        """Publish a training's checkpoint as a model. Its name resolves here from then on, whichever site stores it."""
        user = self._user(context)
        if self._published is None:
            raise RequestError("this peer keeps no models")
        self._published.check(request.name, user.name, administrator=user.administrator)
        reply = await self._jobs.publish(request, *self._authenticated(context))
        model = json.loads(reply.json)
        if model["site"] != self._view.site:
            root = bytes.fromhex(model["root"])
            await trio.to_thread.run_sync(self._published.note, request.name, user.name, root)
            with suppress(KeyError, MeshError):  # there is no adapter, or its name is not free here
                name = request.name + PUBLISHED_SUFFIX
                root = bytes.fromhex(model["adapter_root"])
                self._published.check(name, user.name, administrator=user.administrator)
                await trio.to_thread.run_sync(self._published.note, name, user.name, root)
        return reply

    async def Watch(self, request: mesh_pb2.JobRef, context: CallContext) -> None:
        """Stream a job's status after every change."""
        await _send_all(self._jobs.watch(request, *self._authenticated(context)), context)

    async def Describe(self, request: mesh_pb2.JobRef, context: CallContext) -> mesh_pb2.Document:
        """Return a job's plan and its serving statistics."""
        return await self._jobs.describe(request, *self._authenticated(context))

    async def Verify(self, request: mesh_pb2.JobRef, context: CallContext) -> mesh_pb2.Document:
        """Have other sites recompute a sample of each stage of a job."""
        return await self._jobs.verify(request, *self._authenticated(context))

    async def Jobs(self, request: mesh_pb2.JobsRequest, context: CallContext) -> mesh_pb2.JobsReply:
        """List the jobs: this peer's own in full detail, and those of other peers as gossip describes them."""
        name_route, caller = None, self._caller(context.invocation_metadata())
        if request.name:
            name_route = mesh_pb2.NameRoute()
            with suppress(MeshError):  # the client may still mean a training, or a job that has ended
                name_route = await self._name_route(request.name, caller)
        jobs = [self._jobs.shown_to(caller, status) for status in self.statuses()]
        jobs += self._jobs.absent_statuses(user_of(caller, self._view.site))
        return mesh_pb2.JobsReply(jobs=jobs, peers=self._view.others(), route=name_route)

    async def _name_route(self, name: str, caller: Caller) -> mesh_pb2.NameRoute:
        try:
            route = await self.route(name, caller)
        except ProtectedJobFailed as error:
            return mesh_pb2.NameRoute(protection=str(error))
        jobs = preferred(route)
        found = mesh_pb2.NameRoute(name=route.name, jobs=[job.job for job in jobs], tie=tie(route))
        if jobs and jobs[0].is_protected:
            found.protected_job = jobs[0].job
            found.protection = protected(name, jobs[0].job) if jobs[0].mine else ""
        return found

    async def route(self, name: str, caller: Caller) -> Route:
        """Decide where the caller's requests for a model's name go. Raises the errors of `ModelIndex.route`."""
        if self._directory is None:
            return ModelIndex(jobs=list(self._jobs.known(caller))).route(parse(name))
        return await self._directory.route(name, user_of(caller, self._view.site), lambda: self._jobs.known(caller))

    def statuses(self) -> list[mesh_pb2.JobStatus]:
        """Return the status of every known job, beginning with those that this peer owns."""
        for_client = self._jobs.for_client
        own = [for_client(coordinator.job.status()) for coordinator in self._registry]
        others, lost_at = self._peer.elsewhere().items(), self._peer.lost_at()
        known = own + [for_client(status_from_gossip(job, at, entry, lost_at), entry) for job, (at, entry) in others]
        services = self._jobs.services()
        for status in known:
            status.names[:] = status.names[:] if status.workload else services.names_of(status.job, status.names)
        return known

    async def Cancel(self, request: mesh_pb2.JobRef, context: CallContext) -> mesh_pb2.JobStatus:
        """End a job; returns when it has ended."""
        return await self.cancel(request, *self._authenticated(context))

    async def cancel(self, request: mesh_pb2.JobRef, caller: Caller, credential: str) -> mesh_pb2.JobStatus:
        """End a job at its owner, wait for that, and return the job's status.

        With `request.unless_shared`, only the caller's own submission is withdrawn: see `Registry.take_back`. For
        `request.unload` see `Registry.unload`. For a protected job whose owner is down see `AnyJob.give_up_if_absent`.
        """
        user = user_of(caller, self._view.site)
        if not (request.unless_shared or request.unload):
            self._jobs.give_up_if_absent(request.job, user)

        async def call(owner: Connection | None) -> mesh_pb2.JobStatus:
            if owner is not None:
                ended: mesh_pb2.JobStatus = await unary(owner, owner.stub.Cancel, request, "cancel", CANCEL_S)
                return ended
            if request.unless_shared:
                coordinator = self._registry.take_back(
                    user,
                    request.job,
                    keep_alive_s=request.keep_alive_s,
                    request=request.request,
                    name=request.name,
                    revision=request.revision,
                )
            elif request.unload:
                coordinator = await self._registry.unload(user, request.job)
            else:
                coordinator = self._registry.cancel(user, request.job)
            with trio.move_on_after(CANCEL_S):
                while coordinator.cancelled and not coordinator.job.ended:
                    await coordinator.job.changed()
            with trio.move_on_after(STORED_S):  # or a power cut right after the answer would bring the job back
                await self._stored()
            return coordinator.job.status()

        return await self._jobs.ask(request.job, caller, credential, call)

    async def Grant(self, request: mesh_pb2.GrantRequest, context: CallContext) -> mesh_pb2.JobStatus:
        """Let other users send requests to a job.

        A token's holder has to call the owner, because the grant would outlive the forwarded credential.
        """
        caller, credential = self._authenticated(context)
        if caller.kind != "local" and (site := self._jobs.site_of(request.job)) is not None:
            raise NotAllowed(
                f"job {request.job} is at {site}: grant it there, with --peer {self._view.client_address(site)}"
            )

        async def call(owner: Connection | None) -> mesh_pb2.JobStatus:
            if owner is None:
                return self._registry.grant(user_of(caller, self._view.site), request.job, request.users).status()
            granted: mesh_pb2.JobStatus = await unary(owner, owner.stub.Grant, request, "grant", CANCEL_S)
            return granted

        return await self._jobs.ask(request.job, caller, credential, call)

    async def Forget(self, request: mesh_pb2.SiteRef, context: CallContext) -> mesh_pb2.Document:
        """Drop a lost site from this peer's members, and stop looking for it."""
        return mesh_pb2.Document(json=json.dumps({"forgotten": self._peer.forget(request.site)}))

    async def Drain(self, request: mesh_pb2.DrainRequest, context: CallContext) -> mesh_pb2.Document:
        """Drain or pause this site, so that jobs move to other sites, or end that."""
        return mesh_pb2.Document(json=json.dumps(await self.drain(request)))

    async def drain(self, request: mesh_pb2.DrainRequest) -> dict[str, Any]:
        """Drain or pause this site, or end that, and return the site's name and its new setting."""
        if request.pause:
            await self._peer.pause(request.drained)
        else:
            self._peer.drain(request.drained)
        return {"site": self._view.site, "paused" if request.pause else "drained": request.drained}

    async def Logs(self, request: mesh_pb2.LogsRequest, context: CallContext) -> None:
        """Stream this peer's recent log messages, and with `follow` every new one. A `level` sets the log level."""
        if request.level:
            set_level(request.level)
        await _send_all(_as_documents(self._logs(request.last, follow=request.follow)), context)

    async def Events(self, request: mesh_pb2.LogsRequest, context: CallContext) -> None:
        """Stream the mesh's recent events as this peer saw them, and with `follow` every new one."""
        await _send_all(_as_documents(self._events(request.last, follow=request.follow)), context)

    async def Generate(self, request: mesh_pb2.GenerateRequest, context: CallContext) -> None:
        """Serve one request. It ends when the call ends; `mesh.daemon.serving.streams` has the exceptions."""
        caller, credential = self._authenticated(context)
        if caller.through if self._has_identity else request.forwarded:  # the peer that was asked accounts for it
            await self._generate(request, caller, credential, context, lambda event, now: None)
            return
        with self._accountant.request(request.request) as record:
            record.user = self._accountant.name_of(caller)
            record.set_job(request.job)
            await self._generate(request, caller, credential, context, record.begin([request])[0].add)

    async def _generate(
        self,
        request: mesh_pb2.GenerateRequest,
        caller: Caller,
        credential: str,
        context: CallContext,
        note: Callable[[mesh_pb2.GenerateEvent, float], None],
    ) -> None:
        # Only if there are other peers: an empty event would signal that the job is being served.
        if request.request and not request.forwarded and (others := self._view.others()):
            await context.send(mesh_pb2.GenerateEvent(peers=others))
        async with aclosing(self._jobs.generate(request, caller, credential, may_switch=True)) as events:
            async for event in events:
                note(event, trio.current_time())
                await context.send(event)

    async def Abandon(self, request: mesh_pb2.RequestRef, context: CallContext) -> mesh_pb2.Document:
        """End a request at this site's server, because its client has gone for good."""
        await self._jobs.entry.abandon(request, self._caller(context.invocation_metadata()))
        return mesh_pb2.Document(json="{}")

    async def Tokenize(self, request: mesh_pb2.GenerateRequest, context: CallContext) -> mesh_pb2.Tokenized:
        """Tokenise a prompt with a job's tokenizer."""
        return await self._jobs.tokenize(request, *self._authenticated(context))

    @contextmanager
    def suggesting(self, model: str) -> Iterator[None]:
        """Add advice to a ModelError or PlanError that the block raises, such as a smaller file of `model`."""
        try:
            yield
        except (ModelError, PlanError) as error:
            if repository := refused_repository(error, model):
                self._refused_repositories.add(repository)
            snapshot = self._view.snapshot()
            room_bytes = usable_bytes(snapshot) + idle_bytes(self._view.running())
            room_bytes += asleep_bytes(self._view.sleepers.known())
            raise with_suggestion(with_site(error, snapshot), model, room_bytes, self._refused_repositories) from None
        self._refused_repositories.discard(repository_of(model))

    async def _resolve_names(self, request: mesh_pb2.JobSpec, user: User) -> None:
        """Resolve the names of a submission's model, draft model and adapters, in place. Raises ModelError."""
        request.model = await self._resolve(request.model, user)
        resolved: dict[str, Any] = {}
        for draft in _drafts(request):
            resolved["draft"] = await self._resolve(draft, user)
        if adapters := _adapters(request):
            resolved["adapters"] = [await self._resolve(adapter, user) for adapter in adapters]
        if resolved:
            request.constraints_json = json.dumps({**_constraints(request), **resolved})

    async def located(self, model: str, user: User) -> str:
        """Resolve a name, and make sure that the user may load the model. Raises ModelError and NotAllowed."""
        resolved = await self._resolve(model, user)
        await self._check_names([resolved], user)
        return resolved

    async def _resolve(self, model: str, user: User) -> str:
        return model if self._directory is None else await self._directory.resolve(model, user)

    async def _check_names(self, models: Iterable[str], user: User, *, fetches: bool = True) -> None:
        """Raise NotAllowed for a model name that the user may not use. Reads the disk, which may be slow or gone.

        If `fetches`, another site that alone holds the model is asked to hash it.
        """
        for model in models:
            await trio.to_thread.run_sync(self._check_name, model, user.may_name_paths, fetches, abandon_on_cancel=True)
            if fetches and self._directory is not None:
                await self._directory.find_root(model)

    def _authenticated(self, context: CallContext) -> tuple[Caller, str]:
        """Return the caller and its credential, which a forwarded call has to carry on to the job's owner."""
        metadata = context.invocation_metadata()
        credential = next((value for key, value in metadata or () if key == AUTHORIZATION), "")
        return self._caller(metadata), credential

    def _user(self, context: CallContext) -> User:
        return user_of(self._caller(context.invocation_metadata()), self._view.site)


async def _encode_document[T](
    value: T, to_dict: Callable[[T], dict[str, Any]] = lambda value: cast("dict[str, Any]", value)
) -> mesh_pb2.Document:
    """Encode a document as JSON in a thread, because a large mesh's documents are long."""
    return await trio.to_thread.run_sync(lambda: mesh_pb2.Document(json=json.dumps(to_dict(value))))


async def _as_documents(messages: AsyncGenerator[dict[str, Any]]) -> AsyncGenerator[mesh_pb2.Document]:
    async with aclosing(messages):
        async for message in messages:
            yield mesh_pb2.Document(json=json.dumps(message))


async def _send_all(replies: AsyncGenerator[Any], context: CallContext) -> None:
    """Stream the replies to the client, and close their generator however the call ends."""
    async with aclosing(replies):
        async for reply in replies:
            await context.send(reply)


def _models(request: mesh_pb2.JobSpec) -> list[str]:
    """Return all models that a submission names: the main model, its draft model and its adapters."""
    return [request.model, *_drafts(request), *_adapters(request)]


def _drafts(request: mesh_pb2.JobSpec) -> list[str]:
    """Return a list with the draft model that a submission names, or an empty list."""
    draft = _constraints(request).get("draft")
    return [draft] if isinstance(draft, str) and draft not in ("auto", "off") else []


def _adapters(request: mesh_pb2.JobSpec) -> tuple[str, ...]:
    """Return the names of a submission's adapters. Raises RequestError if they are malformed or too many."""
    try:
        names = Constraints.parse({"adapters": _constraints(request).get("adapters")}).adapters
    except ConstraintError as error:
        raise RequestError(str(error)) from None
    if len(names) > MAX_ADAPTERS:
        raise RequestError(f"adapters: a job has at most {MAX_ADAPTERS}")
    return names


def _constraints(request: mesh_pb2.JobSpec) -> dict[str, Any]:
    """Parse the constraints of a submission. Raises RequestError if they are too long or not a JSON object."""
    return parse_object(request.constraints_json, "constraints")
