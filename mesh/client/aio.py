"""The client for services under trio: the same names as the blocking client, awaited.

    async with await aio.connect() as mesh:
        job = await mesh.submit("smollm2:135m")
        await job.wait()
        async with job.stream("The sea is") as stream:
            async for chunk in stream:
                print(chunk.text, end="")

gRPC's asyncio version does not run under trio, so this uses the threaded one: futures that call back into trio for
unary calls, and one thread per open stream (`mesh.rpc.client_bridge`). Cancelling the awaiting task cancels the RPC.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import aclosing, closing, suppress
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, Unpack

import grpc
import trio

from mesh.client import marks
from mesh.client.base import ClientBase, StreamBase
from mesh.client.failover import PeerCandidates
from mesh.client.handle import AGAIN_S, Handle, checked_end, found, warn_of, watch_ended
from mesh.client.spec import job_spec
from mesh.errors import DeadlineExceeded, IdentityError, JobNotFound, MeshError, NotAllowed, PeerBusy, PeerUnreachable
from mesh.protocol.options import Options, Prompt, generate_request
from mesh.protocol.pooling import EmbedOptions, Inputs, in_order, pooling_request, vector_of
from mesh.protocol.values import Chunk, Generation, JobStatus, document_from, plan_from, snapshot_from
from mesh.rpc.channel import ASK_S, CANCEL_S, IDLE_S, PLAN_S, VERIFY_S, WAIT_S
from mesh.rpc.client_bridge import ReplyStream, explained, meet, unary
from mesh.rpc.credentials import has_token
from mesh.rpc.errors import silent
from mesh.wire.v1 import mesh_pb2 as pb

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from mesh.rpc.channel import Connection
    from topology.constraints import Constraints
    from topology.plan import Plan
    from topology.snapshot import Snapshot


async def connect(address: str | None = None, *, token: str | None = None) -> Mesh:
    """Connect to the peer at `address` (`HOST:PORT`; None: `$MESH_PEER`, else 127.0.0.1:7700) and check that it
    answers.

    `token` is an access token or a file with one (None: `$MESH_TOKEN`, else the token that a peer of this OS account
    stored on this machine). Raises PeerUnreachable if nobody answers, ConfigError for a malformed address, and
    IdentityError for a malformed or rejected token.
    """
    mesh = Mesh(address, token=token)
    try:
        await mesh.status()
    except BaseException:
        mesh.close()
        raise
    return mesh


async def submit(
    model: str | Path,
    strategy: str = "auto",
    constraints: Mapping[str, Any] | Constraints | None = None,
    *,
    share: bool = True,
    users: Iterable[str] = (),
    name: str = "",
    peer: str | None = None,
    token: str | None = None,
) -> Job:
    """Submit `model` to the peer at `peer`: `(await connect(peer)).submit(...)`."""
    return await Mesh(peer, token=token).submit(model, strategy, constraints, share=share, users=users, name=name)


class Mesh(ClientBase):
    """The async client of a mesh, through one of its peers. Connects at the first call; an async context manager."""

    async def status(self) -> dict[str, Any]:
        """Return the mesh as the connected peer sees it: `{"site", "members", "devices", "jobs"}`."""
        return document_from((await self._ask("Status", pb.StatusRequest(), "status")).json)

    async def topology(self) -> Snapshot:
        """Return the sites, devices and measured links that the planner would use now."""
        return snapshot_from(document_from((await self._ask("Topology", pb.TopologyRequest(), "topology")).json))

    async def plan(
        self,
        model: str | Path,
        strategy: str = "auto",
        constraints: Mapping[str, Any] | Constraints | None = None,
    ) -> Plan:
        """Return the placement plan that `submit` would get, without running it. Raises PlanError if none fits."""
        spec = job_spec(model, strategy, constraints)
        return plan_from(document_from((await self._ask("Plan", spec, "plan", PLAN_S)).json))

    async def submit(
        self,
        model: str | Path,
        strategy: str = "auto",
        constraints: Mapping[str, Any] | Constraints | None = None,
        *,
        share: bool = True,
        users: Iterable[str] = (),
        name: str = "",
        index: str = "",
        foreground: bool = False,
    ) -> Job:
        """Start a job that serves `model`, and return its handle as soon as it has a placement plan.

        The arguments are described at `mesh.client.blocking.Mesh.submit`.
        """
        spec = job_spec(
            model, strategy, constraints, share=share, users=users, name=name, index=index, foreground=foreground
        )
        reply = await self._ask("Submit", self._identified(spec), "submit", PLAN_S)
        return Job(self, warn_of(JobStatus.from_wire(reply)), submitted=True, modelfile_json=reply.modelfile_json)

    async def jobs(self) -> list[JobStatus]:
        """List all jobs that the connected peer knows of, with their current status."""
        return [JobStatus.from_wire(job) for job in (await self._ask("Jobs", pb.JobsRequest(), "jobs")).jobs]

    async def job(self, job: str) -> Job:
        """Return a handle to the job with this id, name or model. Raises JobNotFound, or RequestError for several."""
        from mesh.client.job_names import is_name, needs_models, one_of, read_lookup, request_for

        if is_name(job):
            reply = await self._ask("Jobs", request := request_for(job), "jobs", PLAN_S)
            models = await self._models() if needs_models(request.name, reply) else {}
            if called := read_lookup(request.name, reply, models).called:
                job = one_of(job, called).id
        return Job(self, await self._look(job))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    async def _ask(
        self, method: str, request: Any, what: str, deadline_s: float = ASK_S, *, anywhere: bool = True
    ) -> Any:
        """Make a unary gRPC call and return the reply. With `anywhere`, fail over if the peer is lost."""
        first, places = self._connection_for(request), self._candidates(request, anywhere=anywhere, follows=False)
        while True:
            try:
                connection = self._connection_for(request)
                await meet(connection)
                if marks.relies_on_marks(request):
                    await self._check_marks(connection)
                reply = await unary(connection, getattr(connection.stub, method), request, what, deadline_s)
            except MeshError as error:
                await self._turn(places, error, first)
            else:
                self._learn(reply, request)
                return reply

    async def _check_marks(self, connection: Connection) -> None:
        """Raise the `marks.refusal` of a peer, if a member that answers shows one."""

        async def status(at: Connection, deadline_s: float) -> dict[str, Any]:
            return document_from((await unary(at, at.stub.Status, pb.StatusRequest(), "status", deadline_s)).json)

        own, witness = await status(connection, ASK_S), dict[str, Any]()
        for address in marks.witnesses(own):
            with suppress(MeshError), closing(self._dial(address)) as other:
                await meet(other)
                witness = await status(other, marks.WITNESS_S)
                break
        if (refused := marks.refusal(own, witness, is_home=connection.address == self._home)) is not None:
            raise refused

    async def _ask_owner(
        self, method: str, request: Any, what: str, deadline_s: float = ASK_S, *, anywhere: bool = True
    ) -> Any:
        """`_ask` about a job. If the call is refused through this peer, repeat it at the job's owner."""
        try:
            return await self._ask(method, request, what, deadline_s, anywhere=anywhere)
        except NotAllowed:
            if not has_token(self._token):
                raise
            owner = self._dial_owner((await self._look(request.job)).owner, await self.status())
            if owner is not None:
                with closing(owner), suppress(IdentityError, PeerUnreachable):  # then the first refusal says more
                    await meet(owner)
                    return await unary(owner, getattr(owner.stub, method), request, what, deadline_s)
            raise

    async def _turn(self, places: PeerCandidates, error: MeshError, first: Connection) -> None:
        """Fail over to the next candidate peer after `error`, or raise if none is left.

        `first` is the connection on which the call began.
        """
        if not places.may_go_on(error, trio.current_time()):
            if isinstance(places.why(error), JobNotFound):
                self._turn_back(first)
            raise await explained(first, places.why(error)) from None
        address, pause_s = places.following()
        await trio.sleep(pause_s)
        self._turn_to(address)

    async def _models(self) -> dict[str, Any]:
        return document_from((await self._ask("Models", pb.ModelsRequest(), "models", PLAN_S)).json)

    async def _look(self, job: str) -> JobStatus:
        async with aclosing(self._watch(job, ASK_S)) as states:
            async for status in states:
                return status
        raise watch_ended(job, self.address)

    async def _watch(self, job: str, deadline_s: float) -> AsyncGenerator[JobStatus, None]:
        """Yield a job's status updates, failing over to other peers as needed."""
        first, places, until = (
            self._connection,
            PeerCandidates(self.address, self._peers),
            trio.current_time() + deadline_s,
        )
        while True:
            try:
                async with aclosing(self._watch_here(job, until - trio.current_time(), deadline_s)) as states:
                    async for status in states:
                        places.arrived()
                        yield status
                return
            except PeerBusy:
                break
            except MeshError as error:
                await self._turn(places, error, first)
        async with aclosing(self._ask_again(job, deadline_s)) as states:
            async for status in states:
                yield status

    async def _watch_here(self, job: str, left_s: float, deadline_s: float) -> AsyncGenerator[JobStatus, None]:
        connection, messages, begun = self._connection, None, False
        await meet(connection)
        try:
            call = connection.begin(connection.stub.Watch, pb.JobRef(job=job), timeout=left_s)
            messages = ReplyStream[pb.JobStatus](call)
            while (message := await messages.receive()) is not None:
                begun = True
                self._learn(message)
                yield JobStatus.from_wire(message)
        except grpc.RpcError as error:
            raise connection.error(error, f"the state of job {job}", deadline_s, begun=begun) from None
        finally:
            if messages is not None:
                messages.close()

    async def _ask_again(self, job: str, deadline_s: float) -> AsyncGenerator[JobStatus, None]:
        """Poll a job's status, as a fallback for a peer that has no slot for another watcher."""
        until, last = trio.current_time() + deadline_s, None
        while last is None or last.failure is None:
            status = found(job, await self.jobs())
            if status != last:
                yield status
            last = status
            if trio.current_time() > until:
                raise silent(self.address, f"the state of job {job}", deadline_s)
            await trio.sleep(AGAIN_S)


class Job(Handle):
    """A handle to a job in the mesh. `status` and `plan` are as last received; `refresh` updates them."""

    def __init__(self, mesh: Mesh, status: JobStatus, *, submitted: bool = False, modelfile_json: str = "") -> None:
        super().__init__(status, submitted=submitted, modelfile_json=modelfile_json)
        self.mesh = mesh

    @property
    def status(self) -> str:
        """The job's last received state: planning, loading, ready, recovering, failed or cancelled."""
        return self._last.state

    @property
    def plan(self) -> Plan | None:
        """The job's placement plan as last received; None until it is planned. Recovery from a failure changes it."""
        return self._last.plan

    async def refresh(self) -> JobStatus:
        """Fetch the job's current status: state, epoch, bytes loaded, error."""
        self._last = await self.mesh._look(self.id)
        return self._last

    async def watch(self, timeout_s: float = WAIT_S) -> AsyncGenerator[JobStatus, None]:
        """Yield the job's current status, then every change. Raises DeadlineExceeded after `timeout_s`."""
        async with aclosing(self.mesh._watch(self.id, timeout_s)) as states:
            async for status in states:
                self._last = status
                yield status

    async def wait(self, timeout_s: float | None = None) -> Self:
        """Wait until the job is ready. Raises the job's own error if it failed.

        Raises DeadlineExceeded after `timeout_s` or, without one, after ten minutes with no progress.
        """
        watch_s = WAIT_S if timeout_s is None else timeout_s
        while True:
            before = self._last
            try:
                async with aclosing(self.mesh._watch(self.id, watch_s)) as states:
                    async for status in states:
                        if self._settled(status):
                            return self
            except DeadlineExceeded as error:
                if self._waits_on(timeout_s, before):
                    continue
                raise self._last.failure or self._unsettled(watch_s) from error
            raise watch_ended(self.id, self.mesh.address)

    async def generate(
        self, prompt: Prompt, *, idle_timeout_s: float = IDLE_S, **options: Unpack[Options]
    ) -> Generation:
        """Continue `prompt` and return the whole text. Options as in `mesh.protocol.options.Options`."""
        async with self.stream(prompt, idle_timeout_s=idle_timeout_s, **options) as stream:
            return await stream.result()

    def stream(self, prompt: Prompt, *, idle_timeout_s: float = IDLE_S, **options: Unpack[Options]) -> Stream:
        """Stream the completion of `prompt`. The request starts at the first read. Use it in an `async with` block."""
        request = generate_request(self.id, prompt, {"modelfile": self.modelfile, **options})
        return Stream(self.mesh, request, idle_timeout_s)

    async def embed(
        self, inputs: Inputs, *, idle_timeout_s: float = IDLE_S, **options: Unpack[EmbedOptions]
    ) -> list[list[float]]:
        """Return an embedding vector for each input (a text or a list of token ids). See `EmbedOptions` for options."""
        return await self._pool(pooling_request(self.id, inputs, options), idle_timeout_s)

    async def rerank(
        self, query: str, documents: Sequence[str], *, truncate: bool | None = None, idle_timeout_s: float = IDLE_S
    ) -> list[float]:
        """Return each document's relevance score for `query`, in input order. The job's model is a cross-encoder."""
        request = pooling_request(self.id, documents, {"truncate": truncate}, query=query)
        return [score for score, *_ in await self._pool(request, idle_timeout_s)]

    async def _pool(self, request: pb.GenerateRequest, idle_timeout_s: float) -> list[list[float]]:
        async with Stream(self.mesh, request, idle_timeout_s) as stream:
            await stream.result()
            return list(map(vector_of, in_order(stream._collected.outputs, request)))

    async def verify(self) -> list[dict[str, Any]]:
        """Have other sites recompute a sample of each stage. See `mesh.client.blocking.Job.verify`."""
        reply = await self.mesh._ask_owner("Verify", pb.JobRef(job=self.id), "verify", VERIFY_S)
        return list(document_from(reply.json)["stages"])

    async def grant(self, *users: str) -> None:
        """Let other users, named as in their tokens, send requests to this job. They may not cancel it."""
        request = pb.GrantRequest(job=self.id, users=users)
        self._last = JobStatus.from_wire(await self.mesh._ask_owner("Grant", request, "grant"))

    async def cancel(self, *, unless_shared: bool | None = None, keep_alive_s: float = 0.0) -> None:
        """End the job and free its devices. A shared job runs until its last submission is withdrawn.

        The arguments are described at `mesh.client.blocking.Job.cancel`.
        """
        if (reference := self._cancellation(unless_shared, keep_alive_s)) is not None:
            if reference.unless_shared:
                self.mesh._identified(reference)
            reply = await self.mesh._ask_owner("Cancel", reference, "cancel", CANCEL_S, anywhere=not unless_shared)
            self._cancelled(JobStatus.from_wire(reply), unless_shared)


class Stream(StreamBase, AsyncIterator[Chunk]):
    """An async iterator over the chunks of one generation. If its peer is lost, it resumes at another peer.

    Leaving its `async with` block cancels the request.
    """

    def __init__(self, mesh: Mesh, request: pb.GenerateRequest, idle_timeout_s: float) -> None:
        super().__init__(mesh, request, idle_timeout_s)
        self._messages: ReplyStream[pb.GenerateEvent] | None = None

    async def result(self) -> Generation:
        """Read to the end and return the whole text."""
        async for _ in self:
            pass
        return self.generation

    def close(self) -> None:
        """Cancel the request if it still runs. May be called twice."""
        self._open = False
        if self._messages is not None:
            self._messages.close()

    async def aclose(self) -> None:
        """Cancel the request if it still runs. The async form of `close`, for `contextlib.aclosing`."""
        self.close()

    async def __anext__(self) -> Chunk:
        # One deadline for each chunk. Empty events in between only show that the peer is alive. An event that reports
        # progress of the workers restarts the deadline.
        until = trio.current_time() + self._idle_s
        while self._open:
            event = await self._event(until - trio.current_time())
            if event is None:
                if self._open:
                    self.close()
                    checked_end(self._collected, self._request.job)
                break
            chunk = self._collected.add(event)
            if chunk is not None:
                return chunk
            if event.waiting_for:
                self.on_waiting(event.waiting_for)
            if event.working or event.waiting_for:
                until = trio.current_time() + self._idle_s
        raise StopAsyncIteration

    async def _event(self, left_s: float) -> pb.GenerateEvent | None:
        until = trio.current_time() + left_s
        while True:
            try:
                if self._messages is None:
                    await meet(self._connection)
                    self._messages = ReplyStream(self._connection.begin(self._connection.stub.Generate, self._request))
                event = await self._messages.receive(max(until - trio.current_time(), 0.0))
            except TimeoutError:
                self.close()
                raise silent(self._connection.address, "the next token", self._idle_s) from None
            except grpc.RpcError as error:
                begun = bool(self._collected.token_ids)
                await self._go_on(self._connection.error(error, "the generation", self._idle_s, begun=begun))
            except MeshError as error:
                await self._go_on(error)
            else:
                if event is not None:
                    self._mesh._arrived(event, self._places, self._connection)
                return event

    async def _go_on(self, error: MeshError) -> None:
        """Switch to the next peer, which resumes after the tokens received so far. Raises if no peer is left."""
        if not self._open or not self._places.may_go_on(error, trio.current_time()):
            self.close()
            raise await explained(self._connection, self._places.why(error)) from None
        address, pause_s = self._places.following()
        await trio.sleep(pause_s)
        self._request.received[:] = self._collected.token_ids
        self._connection, self._messages = self._mesh._dial(address), None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
