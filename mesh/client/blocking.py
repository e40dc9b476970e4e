"""The client for scripts and notebooks: every call waits for its answer, with a deadline."""

from __future__ import annotations

import time
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, Unpack

import grpc

from mesh.client import marks
from mesh.client.base import ClientBase, StreamBase
from mesh.client.failover import PeerCandidates
from mesh.client.handle import AGAIN_S, Handle, checked_end, found, warn_of, watch_ended
from mesh.client.spec import job_spec
from mesh.client.watchdog import Watchdog
from mesh.errors import (
    DeadlineExceeded,
    IdentityError,
    JobNotFound,
    MeshError,
    NotAllowed,
    PeerBusy,
    PeerUnreachable,
    RequestError,
)
from mesh.protocol.modelfile import Modelfile
from mesh.protocol.options import Options, Prompt, generate_request
from mesh.protocol.pooling import EmbedOptions, Inputs, in_order, pooling_request, vector_of
from mesh.protocol.values import Chunk, Generation, JobStatus, document_from, plan_from, snapshot_from
from mesh.rpc.channel import ASK_S, CANCEL_S, IDLE_S, PLAN_S, VERIFY_S, WAIT_S
from mesh.rpc.credentials import has_token
from mesh.rpc.errors import silent
from mesh.wire.v1 import mesh_pb2 as pb

if TYPE_CHECKING:
    from mesh.client.job_names import Lookup
    from mesh.rpc.channel import Connection
    from topology.constraints import Constraints
    from topology.plan import Plan
    from topology.snapshot import Snapshot


def connect(address: str | None = None, *, token: str | None = None) -> Mesh:
    """Connect to the peer at `address` (`HOST:PORT`; None: `$MESH_PEER`, else 127.0.0.1:7700) and check that it
    answers.

    `token` is an access token or a file with one (None: `$MESH_TOKEN`, else the token that a peer of this OS account
    stored on this machine). Raises PeerUnreachable if nobody answers, ConfigError for a malformed address, and
    IdentityError for a malformed or rejected token.
    """
    mesh = Mesh(address, token=token)
    try:
        mesh.status()
    except BaseException:
        mesh.close()
        raise
    return mesh


def submit(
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
    """Submit `model` to the peer at `peer`: `connect(peer).submit(...)`. Use `Job.wait` to wait until it is loaded."""
    return Mesh(peer, token=token).submit(model, strategy, constraints, share=share, users=users, name=name)


class Mesh(ClientBase):
    """The blocking client of a mesh, through one of its peers. Connects at the first call; a context manager."""

    def status(self) -> dict[str, Any]:
        """Return the mesh as the connected peer sees it: `{"site", "members", "devices", "jobs"}`."""
        return document_from(self._ask("Status", pb.StatusRequest(), "status").json)

    def topology(self) -> Snapshot:
        """Return the sites, devices and measured links that the planner would use now."""
        return snapshot_from(document_from(self._ask("Topology", pb.TopologyRequest(), "topology").json))

    def plan(
        self,
        model: str | Path,
        strategy: str = "auto",
        constraints: Mapping[str, Any] | Constraints | None = None,
    ) -> Plan:
        """Return the placement plan that `submit` would get, without running it. Raises PlanError if none fits."""
        spec = job_spec(model, strategy, constraints)
        return plan_from(document_from(self._ask("Plan", spec, "plan", PLAN_S).json))

    def submit(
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
        """Start a job, and return as soon as it has a plan. A refused submission leaves nothing behind.

        `model` is a short name such as "llama-3-70b", a Hugging Face id or URL, a folder, a `.gguf` file, or the name
        of a model that a site serves or holds. `strategy` is "auto", "tensor_parallelism" or "pipeline". `constraints`
        has the keys of `mesh.Constraints`. Raises RequestError for malformed arguments.

        If this peer already has a job that you may use, with the same model content, strategy and constraints, that job
        is returned (`Job.shared`). `share=False` starts a new job, which later submissions do not share either. `users`
        may use the job as well, see `Job.grant`. `name` is an alias for clients of the OpenAI API. With the `index` of
        a plan (`Plan.index`), the job is refused if it would get another plan. A job is restored when the mesh
        restarts, unless it has only `foreground` submissions, which are for programs that cancel the job when they
        exit.
        """
        spec = job_spec(
            model, strategy, constraints, share=share, users=users, name=name, index=index, foreground=foreground
        )
        reply = self._ask("Submit", self._identified(spec), "submit", PLAN_S)
        return Job(self, warn_of(JobStatus.from_wire(reply)), submitted=True, modelfile_json=reply.modelfile_json)

    def jobs(self) -> list[JobStatus]:
        """List all jobs that the connected peer knows of, with their current status."""
        return [JobStatus.from_wire(job) for job in self._ask("Jobs", pb.JobsRequest(), "jobs").jobs]

    def models(self) -> dict[str, Any]:
        """Return the models available in the mesh: `{"sites", "aliases", "hub"}`.

        `sites` lists each site's models, the connected peer's first. `aliases` are the model names that its operator
        has set. `hub` says whether it downloads models from the Hugging Face hub. `on_request` names the models that
        a request of yours loads there, until they have been idle for `keep_alive_s`.
        """
        return document_from(self._ask("Models", pb.ModelsRequest(), "models", PLAN_S).json)

    def modelfile(self, model: str) -> Modelfile | None:
        """Return the Modelfile of a model in ollama's store, for the option `modelfile`. Raises ModelError."""
        try:
            return Modelfile.read(self._ask("Modelfile", pb.ModelRef(model=model), "a Modelfile", PLAN_S).json)
        except MeshError as error:
            if type(error) is not MeshError:
                raise
            return None  # a peer before 0.4.0 does not know the call

    def remove(self, model: str) -> dict[str, Any]:
        """Delete what the peer's site has downloaded or received of a model: `{"model", "freed_bytes"}`.

        For administrators. Raises RequestError while a job uses the model, and ModelError if there is no such copy.
        """
        request = pb.ModelRef(model=model)
        return document_from(self._ask("Remove", request, "rm", PLAN_S, anywhere=False).json)

    def clear_prefix_cache(self) -> dict[str, Any]:
        """Delete the prefix cache on the disk of the peer's site: `{"freed_bytes"}`. For administrators."""
        return document_from(self._ask("Remove", pb.ModelRef(prefix_cache=True), "rm", PLAN_S, anywhere=False).json)

    def job(self, job: str) -> Job:
        """Return a handle to the job with this id, name or model. Raises JobNotFound, or RequestError for several."""
        from mesh.client.job_names import is_name, one_of

        if is_name(job) and (called := self.lookup(job).called):
            job = one_of(job, called).id
        return Job(self, self._look(job))

    def lookup(self, name: str) -> Lookup:
        """Return the jobs that a name leads to at the peer, as it does for an HTTP request. Loads nothing."""
        from mesh.client.job_names import needs_models, read_lookup, request_for

        reply = self._ask("Jobs", request := request_for(name), "jobs", PLAN_S)
        return read_lookup(request.name, reply, self.models() if needs_models(request.name, reply) else {})

    def describe(self, job: str) -> dict[str, Any]:
        """The job's plan, submitted settings and serving statistics: `{"plan", "strategy", "constraints", ...}`."""
        return document_from(self._ask("Describe", pb.JobRef(job=job), "describe a job").json)

    def forget(self, site: str) -> bool:
        """Remove a dead or departed site from the peer's member list. Returns False if there is no such site."""
        reply = self._ask("Forget", pb.SiteRef(site=site), "forget", anywhere=False)
        return bool(document_from(reply.json)["forgotten"])

    def pause(self, paused: bool = True) -> None:
        """Free the devices of this peer's site within seconds, and keep them free through restarts. False ends that."""
        if "paused" not in self.status():
            raise RequestError(f"the peer at {self.address} is too old to pause: restart it, or use `mesh drain`")
        self._ask("Drain", pb.DrainRequest(drained=paused, pause=True), "pause", anywhere=False)

    def drain(self, drained: bool = True) -> None:
        """Drain the peer's site: jobs migrate off it, and no new ones are placed there. `False` undoes that."""
        self._ask("Drain", pb.DrainRequest(drained=drained), "drain", anywhere=False)

    def logs(self, last: int = 100, *, follow: bool = False, level: str = "") -> Iterator[dict[str, Any]]:
        """Yield the `last` messages of the peer's log, and with `follow` every new one.

        `level` changes the peer's log level: "debug", "info", "warning" or "error".
        """
        return self._messages(self._connection.stub.Logs, last, follow=follow, level=level)

    def events(self, last: int = 100, *, follow: bool = False) -> Iterator[dict[str, Any]]:
        """Yield the `last` events of the mesh that the peer recorded, and with `follow` every new one."""
        return self._messages(self._connection.stub.Events, last, follow=follow)

    def _messages(self, method: Any, last: int, *, follow: bool, level: str = "") -> Iterator[dict[str, Any]]:
        call = self._connection.begin(method, pb.LogsRequest(last=last, follow=follow, level=level))
        try:
            for message in call:
                yield document_from(message.json)
        except grpc.RpcError as error:
            raise self._connection.explained(self._connection.error(error, "its messages", ASK_S)) from None
        finally:
            call.cancel()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        for connection in (*self._former, self._connection):
            connection.end(kind)

    def _ask(self, method: str, request: Any, what: str, deadline_s: float = ASK_S, *, anywhere: bool = True) -> Any:
        """Make one unary call, failing over to another peer if this one is lost.

        Pass `anywhere=False` for a call that must not run twice, or that concerns this particular peer.
        """
        first, places = self._connection_for(request), self._candidates(request, anywhere=anywhere, follows=False)
        while True:
            try:
                connection = self._connection_for(request)
                if marks.relies_on_marks(request):
                    self._check_marks(connection)
                reply = connection.ask(getattr(connection.stub, method), request, what, deadline_s)
            except MeshError as error:
                self._turn(places, error, first)
            else:
                self._learn(reply, request)
                return reply

    def _check_marks(self, connection: Connection) -> None:
        """Raise the `marks.refusal` of a peer, if a member that answers shows one."""

        def status(at: Connection, deadline_s: float) -> dict[str, Any]:
            return document_from(at.ask(at.stub.Status, pb.StatusRequest(), "status", deadline_s).json)

        own, witness = status(connection, ASK_S), dict[str, Any]()
        for address in marks.witnesses(own):
            with suppress(MeshError), closing(self._dial(address)) as other:
                witness = status(other, marks.WITNESS_S)
                break
        if (refused := marks.refusal(own, witness, is_home=connection.address == self._home)) is not None:
            raise refused

    def _ask_owner(
        self, method: str, request: Any, what: str, deadline_s: float = ASK_S, *, anywhere: bool = True
    ) -> Any:
        """`_ask` about a job. If the call is refused through this peer, repeat it at the job's owner."""
        try:
            return self._ask(method, request, what, deadline_s, anywhere=anywhere)
        except NotAllowed:
            if not has_token(self._token):
                raise
            owner = self._dial_owner((self._look(request.job)).owner, self.status())
            if owner is not None:
                with closing(owner), suppress(IdentityError, PeerUnreachable):  # then the first refusal says more
                    return owner.call(getattr(owner.stub, method), request, what, deadline_s)
            raise

    def _turn(self, places: PeerCandidates, error: MeshError, first: Connection) -> None:
        """Fail over to the next candidate peer after `error`, or raise if none is left.

        `first` is the connection on which the call began.
        """
        if not places.may_go_on(error, time.monotonic()):
            if isinstance(places.why(error), JobNotFound):
                self._turn_back(first)
            raise first.explained(places.why(error)) from None
        address, pause_s = places.following()
        time.sleep(pause_s)
        self._turn_to(address)

    def _look(self, job: str) -> JobStatus:
        """Fetch a job's current status, by opening a watch stream and reading its first message."""
        with closing(self._watch(job, ASK_S)) as states:
            for status in states:
                return status
        raise watch_ended(job, self.address)

    def _watch(self, job: str, deadline_s: float) -> Generator[JobStatus, None, None]:
        """Yield a job's status updates, failing over to other peers as needed."""
        first, places, until = (
            self._connection,
            PeerCandidates(self.address, self._peers),
            time.monotonic() + deadline_s,
        )
        while True:
            try:
                with closing(self._watch_here(job, until - time.monotonic(), deadline_s)) as states:
                    for status in states:
                        places.arrived()
                        yield status
                return
            except PeerBusy:
                yield from self._ask_again(job, deadline_s)
                return
            except MeshError as error:
                self._turn(places, error, first)

    def _watch_here(self, job: str, left_s: float, deadline_s: float) -> Generator[JobStatus, None, None]:
        connection, call, begun = self._connection, None, False
        try:
            call = connection.begin(connection.stub.Watch, pb.JobRef(job=job), timeout=left_s)
            for message in call:
                begun = True
                self._learn(message)
                yield JobStatus.from_wire(message)
        except grpc.RpcError as error:
            raise connection.error(error, f"the state of job {job}", deadline_s, begun=begun) from None
        finally:
            if call is not None:
                call.cancel()

    def _ask_again(self, job: str, deadline_s: float) -> Iterator[JobStatus]:
        """Poll a job's status, as a fallback for a peer that has no slot for another watcher."""
        until, last = time.monotonic() + deadline_s, None
        while last is None or last.failure is None:
            status = found(job, self.jobs())
            if status != last:
                yield status
            last = status
            if time.monotonic() > until:
                raise silent(self.address, f"the state of job {job}", deadline_s)
            time.sleep(AGAIN_S)


class Job(Handle):
    """A job in the mesh. Dropping this object does not end the job; `cancel` does."""

    def __init__(self, mesh: Mesh, status: JobStatus, *, submitted: bool = False, modelfile_json: str = "") -> None:
        super().__init__(status, submitted=submitted, modelfile_json=modelfile_json)
        self.mesh = mesh

    @property
    def status(self) -> str:
        """The job's state now (asks the peer): planning, loading, ready, recovering, failed or cancelled."""
        return self.refresh().state

    @property
    def plan(self) -> Plan | None:
        """Fetch the job's current placement plan; None until it is planned. Recovery from a failure changes it."""
        return self.refresh().plan

    def refresh(self) -> JobStatus:
        """Fetch the job's current status: state, epoch, bytes loaded, error."""
        self._last = self.mesh._look(self.id)
        return self._last

    def watch(self, timeout_s: float = WAIT_S) -> Iterator[JobStatus]:
        """Yield the job's current status, then every change. Raises DeadlineExceeded after `timeout_s`."""
        with closing(self.mesh._watch(self.id, timeout_s)) as states:
            for status in states:
                self._last = status
                yield status

    def wait(self, timeout_s: float | None = None) -> Self:
        """Wait until the job is ready. Raises the job's own error if it failed.

        Raises DeadlineExceeded after `timeout_s`; without one, once ten minutes have brought no progress.
        """
        for _ in self.until_ready(timeout_s):
            pass
        return self

    def until_ready(self, timeout_s: float | None = None) -> Iterator[JobStatus]:
        """Yield each status of the job until it is ready, for a progress bar. Raises the same errors as `wait`."""
        watch_s = WAIT_S if timeout_s is None else timeout_s
        while True:
            before = self._last
            try:
                with closing(self.mesh._watch(self.id, watch_s)) as states:
                    for status in states:
                        settled = self._settled(status)
                        yield status
                        if settled:
                            return
            except DeadlineExceeded as error:
                if self._waits_on(timeout_s, before):
                    continue
                raise self._last.failure or self._unsettled(watch_s) from error
            raise watch_ended(self.id, self.mesh.address)

    def generate(self, prompt: Prompt, *, idle_timeout_s: float = IDLE_S, **options: Unpack[Options]) -> Generation:
        """Continue `prompt` and return the whole text. Options as in `mesh.protocol.options.Options`.

        A chat message's content may be a list of parts, such as `{"type": "image", "image": Path("cat.png")}` and
        `{"type": "text", "text": "What is it?"}`.

        Raises RequestError for a bad prompt or option, JobFailed and its kin where the job ends, DeadlineExceeded
        after `idle_timeout_s` without a token.
        """
        with self.stream(prompt, idle_timeout_s=idle_timeout_s, **options) as stream:
            return stream.result()

    def stream(self, prompt: Prompt, *, idle_timeout_s: float = IDLE_S, **options: Unpack[Options]) -> Stream:
        """Stream the completion of `prompt`. Closing the stream (or leaving its `with` block) cancels the request."""
        request = generate_request(self.id, prompt, {"modelfile": self.modelfile, **options})
        return Stream(self.mesh, request, idle_timeout_s)

    def tokenize(self, prompt: Prompt) -> list[int]:
        """Tokenise a prompt with the job's tokenizer. Raises NotAllowed if the job is another user's."""
        request = generate_request(self.id, prompt, {"modelfile": self.modelfile})
        return list(self.mesh._ask("Tokenize", request, "tokenize", PLAN_S).token_ids)

    def embed(
        self, inputs: Inputs, *, idle_timeout_s: float = IDLE_S, **options: Unpack[EmbedOptions]
    ) -> list[list[float]]:
        """Return an embedding vector for each input, which is a text or a list of token ids.

        A single text gives a list of one vector. For the options see `mesh.protocol.pooling.EmbedOptions`. Raises the
        same errors as `generate`.
        """
        return self._pool(pooling_request(self.id, inputs, options), idle_timeout_s)

    def rerank(
        self, query: str, documents: Sequence[str], *, truncate: bool | None = None, idle_timeout_s: float = IDLE_S
    ) -> list[float]:
        """Return each document's relevance score for `query`, in input order. The job's model is a cross-encoder."""
        request = pooling_request(self.id, documents, {"truncate": truncate}, query=query)
        return [score for score, *_ in self._pool(request, idle_timeout_s)]

    def _pool(self, request: pb.GenerateRequest, idle_timeout_s: float) -> list[list[float]]:
        with Stream(self.mesh, request, idle_timeout_s) as stream:
            stream.result()
            return list(map(vector_of, in_order(stream._collected.outputs, request)))

    def verify(self) -> list[dict[str, Any]]:
        """Have other sites recompute a sample of each stage, on a text that is no user's. The job goes on serving.

        Returns `{"ring", "stage", "layers", "workers", "verdict", "why", "opinions"}` for each stage. The verdict is
        "agrees", "differs", or "unverified" with `why`. An opinion is `{"by", "differs", "distance", "tolerance"}`.
        Raises NotAllowed unless you may use the job, and RequestError unless it is ready and generates text.
        """
        reply = self.mesh._ask_owner("Verify", pb.JobRef(job=self.id), "verify", VERIFY_S)
        return list(document_from(reply.json)["stages"])

    def grant(self, *users: str) -> None:
        """Let other users send requests to this job, by the names in their tokens. They may not end it.

        Raises NotAllowed where the job is another user's.
        """
        request = pb.GrantRequest(job=self.id, users=users)
        self._last = JobStatus.from_wire(self.mesh._ask_owner("Grant", request, "grant"))

    def cancel(self, *, unless_shared: bool | None = None, keep_alive_s: float = 0.0) -> None:
        """End the job and free its devices. Raises JobNotFound if the mesh does not know it any more.

        On a handle from `submit`, this withdraws that one submission: a shared job runs until its last submission is
        withdrawn. On a handle from `Mesh.job`, or with `unless_shared=False`, it ends the job for everybody.
        `unless_shared=True` always withdraws one submission, and after the last one the job stays until it has had no
        requests for `keep_alive_s`.
        """
        if (reference := self._cancellation(unless_shared, keep_alive_s)) is not None:
            if reference.unless_shared:
                self.mesh._identified(reference)
            reply = self.mesh._ask_owner("Cancel", reference, "cancel", CANCEL_S, anywhere=not unless_shared)
            self._cancelled(JobStatus.from_wire(reply), unless_shared)


class Stream(StreamBase, Iterator[Chunk]):
    """An iterator over the chunks of one generation. If its peer is lost, it resumes at another peer."""

    def __init__(self, mesh: Mesh, request: pb.GenerateRequest, idle_timeout_s: float) -> None:
        super().__init__(mesh, request, idle_timeout_s)
        calls: list[Any] = []
        self._calls = calls

        def cancel() -> None:  # does not capture `self`, which the watchdog's thread must not keep alive
            calls[-1].cancel()

        self._watchdog = Watchdog(cancel, idle_timeout_s)
        try:
            calls.append(self._connection.begin(self._connection.stub.Generate, request))
        except MeshError as error:
            self._go_on(error)

    def result(self) -> Generation:
        """Read to the end and return the whole text."""
        for _ in self:
            pass
        return self.generation

    def close(self) -> None:
        """Cancel the request if it still runs. May be called twice, and from another thread."""
        self._open = False
        self._watchdog.stop()
        for call in self._calls[-1:]:
            call.cancel()

    def __next__(self) -> Chunk:
        # One timeout for each chunk. Empty events in between only show that the peer is alive. An event that reports
        # progress of the workers restarts the timeout.
        self._watchdog.wait_begins()
        try:
            while self._open:
                event = self._event()
                if event is None:
                    self.close()
                    checked_end(self._collected, self._request.job)
                    break
                chunk = self._collected.add(event)
                if chunk is not None:
                    return chunk
                if event.waiting_for:
                    self.on_waiting(event.waiting_for)
                if event.working or event.waiting_for:
                    self._watchdog.wait_begins()
        finally:
            self._watchdog.wait_ends()
        raise StopIteration

    def _event(self) -> pb.GenerateEvent | None:
        """Read the next event of the gRPC token stream. Returns None at the end of the stream."""
        while True:
            try:
                event: pb.GenerateEvent | None = next(self._calls[-1], None)
            except grpc.RpcError as error:
                if not self._open and error is self._calls[-1] and error.code() is grpc.StatusCode.CANCELLED:
                    self.close()
                    raise StopIteration from None  # closed from another thread: a regular end
                if self._watchdog.fired:
                    self.close()
                    raise silent(self._connection.address, "the next token", self._idle_s) from None
                begun = bool(self._collected.token_ids)
                self._go_on(self._connection.error(error, "the generation", self._idle_s, begun=begun))
                continue
            if event is not None:
                self._mesh._arrived(event, self._places, self._connection)
            return event

    def _go_on(self, error: MeshError) -> None:
        """Resume the request at the next peer, after the tokens received so far. Raises if no peer is left."""
        while self._open and self._places.may_go_on(error, time.monotonic()):
            address, pause_s = self._places.following()
            time.sleep(pause_s)
            self._request.received[:] = self._collected.token_ids
            connection = self._mesh._dial(address)
            try:
                self._calls[:] = [connection.begin(connection.stub.Generate, self._request)]
            except MeshError as refused:
                error = refused
            else:
                self._connection = connection
                return
        self.close()
        raise self._connection.explained(self._places.why(error)) from None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __del__(self) -> None:
        if hasattr(self, "_watchdog"):  # else the call was never started
            self.close()
