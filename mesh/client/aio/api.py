"""The public methods of a client and of a job's handle. `calls` sends their requests."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, Unpack, cast

from mesh.client.aio.calls import FailoverClient, read_messages
from mesh.client.aio.many import outcomes
from mesh.client.aio.stream import Stream
from mesh.client.handle import Handle, warn_of, watch_ended
from mesh.client.progress_bar import ProgressBar
from mesh.client.prompts import PARTS_AT_ONCE, count_of, pooling_parts, prompt_request
from mesh.client.spec import job_spec
from mesh.errors import DeadlineExceeded, JobNotFound, MeshError, PeerBusy, RequestError
from mesh.protocol.documents import (
    Event,
    FreedSpace,
    JobDescription,
    LogMessage,
    MeshStatus,
    ModelListing,
    RemovedModel,
    StageVerdict,
    UpdatePreview,
)
from mesh.protocol.modelfile import Modelfile
from mesh.protocol.options import Options, Prompt, generate_request
from mesh.protocol.pooling import EmbedOptions, Inputs, in_order, renumbered, vector_of
from mesh.protocol.values import Generation, JobStatus, document_from, plan_from, snapshot_from
from mesh.rpc.channel import CANCEL_S, IDLE_S, JOB_S, PLAN_S, VERIFY_S, WAIT_S
from mesh.wire.v1 import mesh_pb2 as pb

if TYPE_CHECKING:
    from mesh.client.aio.runtime import Many
    from mesh.client.job_names import Lookup
    from topology.constraints import Constraints
    from topology.plan import Plan
    from topology.snapshot import Snapshot


async def connect(address: str | None = None, *, token: str | None = None) -> Mesh:
    """Connect to a peer, and check that it answers.

    Args:
        address: The peer's `HOST:PORT`. The default is `$MESH_PEER`, or else the peer on this machine.
        token: An access token, or the path of a file with one. The default is `$MESH_TOKEN`, or else the token that a
            peer of your account has stored on this machine.

    Returns:
        A client of the peer's mesh.

    Raises:
        PeerUnreachable: Nobody answers at the address.
        ConfigError: The address is malformed, or the token's file cannot be read.
        IdentityError: The token is malformed, or the peer rejects it.

    Example:
        async with await aio.connect() as client:
            for status in await client.jobs():
                print(status.id, status.model, status.state)
    """
    client = Mesh(address, token=token)
    try:
        await client.status()
    except BaseException:
        client.close()
        raise
    return client


async def submit(
    model: str | Path,
    strategy: str = "auto",
    constraints: Mapping[str, Any] | Constraints | None = None,
    *,
    share: bool = True,
    users: Iterable[str] = (),
    name: str = "",
    accept_pause: bool = False,
    widen: bool = False,
    peer: str | None = None,
    token: str | None = None,
) -> Job:
    """Start a job that serves a model on the devices of the mesh.

    The call returns once the job has a plan, or begins to download its model. The job then loads its weights, and
    runs until you cancel it, also after your program has ended. A refused submission leaves nothing behind.

    Args:
        model: A short name such as "llama-3-70b", a Hugging Face id or URL, a folder, a `.gguf` file, or the name of a
            model that a site serves or holds.
        strategy: How to split the model. "pipeline" gives each device a range of layers. "tensor_parallelism" splits
            each layer among devices that are near each other. "auto" lets the planner choose.
        constraints: What the plan must meet, with the keys of `Constraints`, such as `{"max_sites": 2}`.
        share: Whether an existing job may serve you. It must be at the same peer, open to you, and have the same
            model content, strategy and constraints. False starts a new job, which later submissions do not share.
        users: Other users who may send requests to the job, as for `Job.grant`.
        name: The name of a service, by which commands and HTTP clients can ask for it. If a service has the name, the
            submission updates it. The handle then follows the name, and `Job.wait` waits for the update.
        accept_pause: Whether to update a service even if only one of its revisions fits, so that requests wait.
        widen: Whether an update may give more sites or users access than the service has now.
        peer: The `HOST:PORT` of the peer to submit to, as for `connect`.
        token: Your access token, as for `connect`.

    Returns:
        The job's handle. Call `Job.wait` to wait until the model is loaded.

    Raises:
        RequestError: An argument is malformed, such as an unknown strategy or constraint.
        ModelError: The model does not exist, or cannot be served.
        PlanError: No plan meets the constraints. The message says what is missing.
        NotAllowed: You may not load this model, or the name is that of another user's service.
        PeerUnreachable: No peer answers.

    Example:
        job = await aio.submit("smollm2:135m")
        await job.wait()
        generation = await job.generate("The sea is", max_tokens=8)
        print(generation.text)
        await job.cancel()
    """
    client = Mesh(peer, token=token)
    return await client.submit(
        model, strategy, constraints, share=share, users=users, name=name, accept_pause=accept_pause, widen=widen
    )


class Mesh(FailoverClient):
    """A client of a mesh. It calls one peer, and switches to another if that one is lost.

    Unlike `connect`, the constructor calls nobody. Leaving the client's `async with` block closes it.

    Besides the errors that it lists, each call may raise `PeerUnreachable` if no peer answers, `DeadlineExceeded` if
    the peer is overloaded, and `IdentityError` or `NotAllowed` if your token does not permit the call. A call waits for
    room at a busy peer, and raises `PeerBusy` only if there is none within its deadline.

    Args:
        address: The peer's `HOST:PORT`, as for `connect`.
        token: Your access token, as for `connect`.

    Raises:
        ConfigError: The address is malformed, or the token's file cannot be read.
        IdentityError: The token is malformed.
    """

    async def status(self) -> MeshStatus:
        """Ask how the peer sees the mesh.

        Returns:
            The members, and the peer's own devices and jobs, as in `mesh status --json`.
        """
        return cast(MeshStatus, await self._ask_document("Status", pb.StatusRequest(), "status"))

    async def topology(self) -> Snapshot:
        """Ask for the planner's input.

        Returns:
            The sites, devices and measured links with which the peer would plan now.
        """
        return snapshot_from(await self._ask_document("Topology", pb.TopologyRequest(), "topology"))

    async def plan(
        self,
        model: str | Path,
        strategy: str = "auto",
        constraints: Mapping[str, Any] | Constraints | None = None,
    ) -> Plan:
        """Ask where a model would run, without starting it.

        Args:
            model: The model's name or path, as for `mesh.submit`.
            strategy: "auto", "pipeline" or "tensor_parallelism".
            constraints: What the plan must meet, with the keys of `Constraints`.

        Returns:
            The plan that `submit` would get now.

        Raises:
            RequestError: An argument is malformed.
            ModelError: The model does not exist, or cannot be served.
            PlanError: No plan meets the constraints. The message says what is missing.

        Example:
            plan = await client.plan("smollm2:135m")
            print(plan.predicted.tokens_per_s, plan.why)
        """
        spec = job_spec(model, strategy, constraints)
        return plan_from(await self._ask_document("Plan", spec, "plan", PLAN_S))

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
        accept_pause: bool = False,
        widen: bool = False,
    ) -> Job:
        """Start a job that serves a model, as `mesh.submit` does.

        Args:
            model: The model's name or path, as for `mesh.submit`.
            strategy: "auto", "pipeline" or "tensor_parallelism".
            constraints: What the plan must meet, with the keys of `Constraints`.
            share: Whether an equal job that exists already may serve you. `Job.shared` tells whether one does.
            users: Other users who may send requests to the job, as for `Job.grant`.
            name: The name of a service to begin or to update, as for `mesh.submit`.
            index: The `Plan.index` of a plan that you have seen. The job is refused if it would get another plan.
            foreground: True promises that you call `Job.cancel` before your program exits: nothing does that for you.
                A job that has only such submissions is not restored when the mesh restarts. The handle stays
                with its job.
            accept_pause: Whether to update a service even if only one of its revisions fits, so that requests wait.
            widen: Whether an update may give more sites or users access than the service has now.

        Returns:
            The job's handle. Call `Job.wait` to wait until the model is loaded.

        Raises:
            RequestError: An argument is malformed.
            ModelError: The model does not exist, or cannot be served.
            PlanError: No plan meets the constraints. The message says what is missing.
        """
        spec = job_spec(
            model,
            strategy,
            constraints,
            share=share,
            users=users,
            name=name,
            index=index,
            foreground=foreground,
            accept_pause=accept_pause,
            widen=widen,
        )
        return await self._submit(spec)

    async def _submit(self, spec: pb.JobSpec) -> Job:
        reply = await self._ask("Submit", self._identified(spec), "submit", PLAN_S)
        status = JobStatus.from_wire(reply)
        warn_of(status)
        job = Job(
            self,
            status,
            submitted=True,
            modelfile_json=reply.modelfile_json,
            name=spec.name,
            follows=not spec.foreground,
        )
        job.update = cast(UpdatePreview, document_from(reply.update_json)) if reply.update_json else None
        return job

    async def preview(
        self,
        model: str | Path,
        strategy: str = "auto",
        constraints: Mapping[str, Any] | Constraints | None = None,
        *,
        name: str,
        users: Iterable[str] = (),
    ) -> UpdatePreview:
        """Ask what a submission under a name would change, load, cost and pause. This changes nothing.

        Args:
            model: The model's name or path, as for `mesh.submit`.
            strategy: "auto", "pipeline" or "tensor_parallelism".
            constraints: What the plan must meet, with the keys of `Constraints`.
            name: The name of the service.
            users: Other users who may send requests to it.

        Returns:
            What `submit` would do now, if it accepted a pause and allowed the update to widen.

        Raises:
            MeshError: The submission would be refused, as for `mesh.submit`.
        """
        spec = job_spec(model, strategy, constraints, users=users, name=name)
        return cast(UpdatePreview, await self._ask_document("Preview", spec, "preview", PLAN_S))

    async def rollback(self, name: str, *, accept_pause: bool = False, widen: bool = False) -> Job:
        """Update a service to the revision that it had before. The result gets a new number.

        Args:
            name: The name of the service.
            accept_pause: As for `submit`.
            widen: As for `submit`.

        Returns:
            A handle that follows the name. Call `Job.wait` to wait for the update.

        Raises:
            JobNotFound: No service has the name.
            ModelError: The weights of that revision are gone.
            MeshError: The update is refused, as for `mesh.submit`.
        """
        if not name:
            raise RequestError("a rollback needs the name of a service")
        return await self._submit(pb.JobSpec(name=name, rollback=True, accept_pause=accept_pause, widen=widen))

    async def jobs(self) -> list[JobStatus]:
        """List the jobs of the mesh.

        Returns:
            The status of each job that the peer knows, its own first. The jobs of other peers come without plans.
        """
        return await self._fetch_jobs()

    async def job(self, job: str) -> Job:
        """Find a job that exists already.

        Args:
            job: The job's id, the name of its model, or that of its service, which the handle then follows.

        Returns:
            The job's handle.

        Raises:
            JobNotFound: The mesh has no such job.
            RequestError: Several jobs have this name.
        """
        from mesh.client.job_names import is_name, one_of

        name = job if is_name(job) else ""
        if name:
            lookup = await self.lookup(job)
            if lookup.called:
                job = one_of(job, lookup.called).id
        return Job(self, await self._fetch_status(pb.JobRef(job=job)), name=name)

    async def lookup(self, name: str) -> Lookup:
        """Ask where an HTTP request for a name would go. This loads nothing.

        Args:
            name: The name of a job, a model or an adapter.

        Returns:
            The jobs that the name leads to. There may be none.
        """
        from mesh.client.job_names import needs_models, read_lookup, request_for

        request = request_for(name)
        reply = await self._ask("Jobs", request, "jobs", PLAN_S)
        if needs_models(request.name, reply):
            return read_lookup(request.name, reply, await self.models())
        return read_lookup(request.name, reply, {})

    async def describe(self, job: str) -> JobDescription:
        """Ask a job's owner for its details.

        Args:
            job: The job's id.

        Returns:
            The job's plan, the settings with which it was submitted, and the figures of its last requests.

        Raises:
            JobNotFound: The mesh has no such job.
        """
        return cast(JobDescription, await self._ask_document("Describe", pb.JobRef(job=job), "describe a job", JOB_S))

    async def models(self) -> ModelListing:
        """List the models that the mesh has on its disks.

        Returns:
            The models of each site, and the names that the peer accepts.
        """
        return cast(ModelListing, await self._ask_document("Models", pb.ModelsRequest(), "models", PLAN_S))

    async def modelfile(self, model: str) -> Modelfile | None:
        """Read the Modelfile of a model in ollama's store.

        Args:
            model: The model's name.

        Returns:
            A value for the option `modelfile` of `Job.generate`, or None if the model has no Modelfile.

        Raises:
            ModelError: The Modelfile cannot be read.
        """
        reply = await self._ask("Modelfile", pb.ModelRef(model=model), "a Modelfile", PLAN_S)
        return Modelfile.read(reply.json)

    async def remove(self, model: str) -> RemovedModel:
        """Delete what the peer's site has downloaded or received of a model. Only administrators may.

        Args:
            model: The model's name.

        Returns:
            The model's full name, and the space that it took.

        Raises:
            RequestError: A job uses the model.
            ModelError: The site has no such copy.
        """
        request = pb.ModelRef(model=model)
        return cast(RemovedModel, await self._ask_document("Remove", request, "rm", PLAN_S, anywhere=False))

    async def clear_prefix_cache(self) -> FreedSpace:
        """Delete the prefix cache of the peer's site, on its disk and in its rings. Only administrators may.

        Returns:
            The space that the cache took.
        """
        request = pb.ModelRef(prefix_cache=True)
        return cast(FreedSpace, await self._ask_document("Remove", request, "rm", PLAN_S, anywhere=False))

    async def forget(self, site: str) -> bool:
        """Remove a site that is lost or has left from the peer's members.

        Args:
            site: The site's name.

        Returns:
            Whether there was such a site.
        """
        document = await self._ask_document("Forget", pb.SiteRef(site=site), "forget", anywhere=False)
        return bool(document["forgotten"])

    async def pause(self, paused: bool = True) -> None:
        """Free the devices of the peer's site within seconds, and keep them free through restarts.

        Args:
            paused: False ends the pause.

        Raises:
            RequestError: The peer's release is too old to pause.
        """
        if "paused" not in await self.status():
            raise RequestError(f"the peer at {self.address} is too old to pause: restart it, or use `mesh drain`")
        await self._ask("Drain", pb.DrainRequest(drained=paused, pause=True), "pause", anywhere=False)

    async def drain(self, drained: bool = True) -> None:
        """Have jobs move off the peer's site, and place no new ones there.

        Args:
            drained: False lets jobs use the site again.
        """
        await self._ask("Drain", pb.DrainRequest(drained=drained), "drain", anywhere=False)

    def logs(self, last: int = 100, *, follow: bool = False, level: str = "") -> AsyncGenerator[LogMessage]:
        """Read the peer's log.

        Args:
            last: How many of the latest messages to begin with.
            follow: Whether to go on with each new message, until you stop iterating.
            level: A new log level for the peer: "debug", "info", "warning" or "error".

        Yields:
            The messages, the oldest first.
        """
        return read_messages(self._connection, "Logs", pb.LogsRequest(last=last, follow=follow, level=level))

    def events(self, last: int = 100, *, follow: bool = False) -> AsyncGenerator[Event]:
        """Read what has happened in the mesh, as the peer saw it: sites that joined, jobs that recovered, and so on.

        Args:
            last: How many of the latest events to begin with.
            follow: Whether to go on with each new event, until you stop iterating.

        Yields:
            The events, the oldest first.

        Example:
            async for event in client.events(last=10):
                print(event["who"], event["text"])
        """
        return read_messages(self._connection, "Events", pb.LogsRequest(last=last, follow=follow))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()  # blocking: self._close_unless_interrupted(kind)


class Job(Handle):
    """The handle of a job that serves a model, as `submit` and `Mesh.job` return it.

    Dropping the handle does not end the job: `cancel` does. Each call may raise `JobNotFound` if the mesh no longer
    knows the job, and the errors that all calls of `Mesh` have.

    Args:
        mesh: The client that makes the handle's calls.
        status: A status of the job, such as one from `Mesh.jobs`.
        submitted: Whether the handle stands for one submission, which `cancel` withdraws.
        modelfile_json: The Modelfile of the submitted name, as the peer sent it.
        name: The name of the job's service that the handle stands for.
        follows: Whether the handle goes on to the later jobs of that service.
    """

    def __init__(
        self,
        mesh: Mesh,
        status: JobStatus,
        *,
        submitted: bool = False,
        modelfile_json: str = "",
        name: str = "",
        follows: bool = True,
    ) -> None:
        super().__init__(status, submitted=submitted, modelfile_json=modelfile_json, name=name, follows=follows)
        #: The client that makes the handle's calls.
        self.mesh = mesh

    @property
    def status(self) -> str:
        """The job's state: planning, fetching, loading, ready, recovering, finished, failed or cancelled.

        The blocking client asks the peer. The async client gives what it last received: call `refresh` first.
        """
        return self._last.state  # blocking: return self.refresh().state

    @property
    def plan(self) -> Plan | None:
        """The job's plan, or None until it has one. A recovery changes it. It is as recent as `status`."""
        return self._last.plan  # blocking: return self.refresh().plan

    async def refresh(self) -> JobStatus:
        """Ask for the job's status.

        Returns:
            The current status, which the handle also keeps as `last`.
        """
        self._note_status(await self.mesh._fetch_status(self._reference))
        return self._last

    async def _present_id(self) -> str:
        """The id of the job that the handle stands for now."""
        return (await self.refresh()).id if self._service else self.id

    async def _other_jobs(self) -> list[str]:
        """The ids of the jobs that may come to serve the handle's service in place of its present one."""
        jobs = await self.mesh.jobs() if self._service else []
        live = (job for job in jobs if job.id != self.id and job.failure is None)
        revisions = ((job.id, each) for job in live for each in job.revisions)
        return [job for job, each in revisions if each["service"] == self._service and each["standing"] != "replaced"]

    async def watch(self, timeout_s: float = WAIT_S) -> AsyncGenerator[JobStatus]:
        """Follow the job until it ends.

        Args:
            timeout_s: How long to follow it, in seconds.

        Yields:
            The current status, and then one for every change.

        Raises:
            DeadlineExceeded: The job has not ended after `timeout_s`.
        """
        async with aclosing(self.mesh._watch(self._reference, timeout_s)) as statuses:
            async for status in statuses:
                self._note_status(status)
                yield status

    async def wait(self, timeout_s: float | None = None) -> Self:
        """Wait until the job is ready, and until the update that its submission has begun is complete.

        Args:
            timeout_s: The longest wait, in seconds. None waits until ten minutes have brought no progress.

        Returns:
            This handle.

        Raises:
            DeadlineExceeded: The time is over. The job goes on loading.
            JobCancelled: The job was cancelled.
            MeshError: The job or the update has failed. You get its own error, such as a `ModelError`.
        """
        async for _ in self.until_ready(timeout_s):
            pass
        return self

    async def until_ready(self, timeout_s: float | None = None) -> AsyncGenerator[JobStatus]:
        """Follow the job until it is ready, for example to draw a progress bar.

        Args:
            timeout_s: The longest wait, as for `wait`.

        Yields:
            Each status of the job. The last one is ready.

        Raises:
            MeshError: The time is over or the job has ended, as for `wait`.

        Example:
            async for status in job.until_ready():
                print(status.state, status.loaded_bytes, "of", status.total_bytes)
        """
        watch_s = WAIT_S if timeout_s is None else timeout_s
        while True:
            status_before = self._last
            try:
                async with aclosing(self.watch(watch_s)) as statuses:
                    async for status in statuses:
                        is_ready = self._is_ready()
                        yield status
                        if is_ready:
                            return
            except DeadlineExceeded as error:
                if timeout_s is None and self._has_progressed_since(status_before):
                    continue
                raise self._last.failure or self._timeout_error(watch_s) from error
            raise watch_ended(self.id, self.mesh.address)

    async def generate(
        self, prompt: Prompt, *, idle_timeout_s: float = IDLE_S, **options: Unpack[Options]
    ) -> Generation:
        """Continue a text or answer a chat, and wait for the whole answer.

        Args:
            prompt: A text, a list of token ids, or a list of chat messages with a "role" and a "content". A content
                is a text, or a list of parts such as `{"type": "image", "image": Path("cat.png")}` and
                `{"type": "text", "text": "What is it?"}`.
            idle_timeout_s: The longest wait for a token, in seconds. The whole answer may take longer.
            **options: `max_tokens`, `temperature`, `stop` and the other keys of `mesh.client.options.Options`.

        Returns:
            The answer, with its tokens and timings.

        Raises:
            RequestError: The prompt or an option is malformed, or the prompt does not fit the context.
            NotAllowed: You may not use the job.
            QuotaExceeded: The quota of your token is used up.
            DeadlineExceeded: No token came for `idle_timeout_s`.
            JobCancelled: The job was cancelled.
            JobFailed: The job cannot continue.

        Example:
            chat = [{"role": "user", "content": "Why is the sky blue?"}]
            generation = await job.generate(chat, max_tokens=16, temperature=0.7)
            print(generation.text)
        """
        async with self.stream(prompt, idle_timeout_s=idle_timeout_s, **options) as stream:
            return await stream.result()

    def generate_many(
        self, prompts: Many[Prompt], *, idle_timeout_s: float = IDLE_S, **options: Unpack[Options]
    ) -> AsyncGenerator[Generation | MeshError]:
        """Answer many prompts, with enough of them under way to keep the whole job busy.

        Nothing is sent before you iterate, and closing the iterator cancels the requests. A prompt waits while the peer
        is busy or your quota is used up, and goes on after the loss of a site. If stderr is a terminal, it shows a
        progress bar.

        Args:
            prompts: Any iterable of prompts as for `generate`. It may be lazy or endless, and with the async client
                async. It is read up to 4,096 prompts ahead, so a prompt cannot wait for an earlier result.
            idle_timeout_s: The longest time, in seconds, in which none of the prompts gets a token or is admitted.
            **options: The keys of `mesh.client.options.Options`, for all prompts.

        Yields:
            For each prompt, in their order, its answer or the `MeshError` that `generate` would have raised.

        Raises:
            RequestError: An option is malformed, or `prompts` is one text.
            MeshError: The job has ended or no peer answers, so that all further prompts would fail too.

        Example:
            async for result in job.generate_many(["The sea is", "The road is"], max_tokens=8):
                print(result if isinstance(result, Exception) else result.text)
        """
        all_options = {"modelfile": self.modelfile, **options}
        generate_request(self.id, [0], all_options)  # a bad option is not the error of each prompt
        return self._generate_many(prompts, ProgressBar("prompts", count_of(prompts)), all_options, idle_timeout_s)

    async def _generate_many(
        self, prompts: Many[Prompt], bar: ProgressBar, options: Mapping[str, Any], idle_timeout_s: float
    ) -> AsyncGenerator[Generation | MeshError]:
        from mesh.client.aio.batch import Batch  # late, because the blocking client starts without trio

        def request_for(prompt: Prompt) -> pb.GenerateRequest:
            return self._for_service(prompt_request(self.id, prompt, options, "give `generate_many` one flat list"))

        async with aclosing(outcomes(Batch(self.mesh, idle_timeout_s), prompts, request_for, bar)) as results:
            async for result in results:
                if isinstance(result, MeshError) and not isinstance(result, RequestError):
                    await self._check_serving()
                yield result if isinstance(result, MeshError) else result.generation()

    async def _check_serving(self) -> None:
        """Raise if the job has ended or is out of reach. A peer that is only slow to tell proves neither."""
        failure = None
        with suppress(DeadlineExceeded, PeerBusy):
            failure = (await self.refresh()).failure
        if failure is not None:
            raise failure

    def stream(self, prompt: Prompt, *, idle_timeout_s: float = IDLE_S, **options: Unpack[Options]) -> Stream:
        """Generate an answer, and read it while it is being written.

        The blocking client sends the request at once, and the async client at the first read.

        Args:
            prompt: A text, a list of token ids, or a list of chat messages, as for `generate`.
            idle_timeout_s: The longest wait for a token, in seconds.
            **options: The keys of `mesh.client.options.Options`.

        Returns:
            An iterator over the answer's chunks. Leaving its `async with` block cancels the request.

        Raises:
            RequestError: The prompt or an option is malformed. The other errors of `generate` come as you read.

        Example:
            async with job.stream("The sea is", max_tokens=16) as stream:
                async for chunk in stream:
                    print(chunk.text, end="", flush=True)
        """
        request = prompt_request(self.id, prompt, {"modelfile": self.modelfile, **options}, "use `job.generate_many`")
        return Stream(self.mesh, self._for_service(request), idle_timeout_s)

    async def tokenize(self, prompt: Prompt) -> list[int]:
        """Tokenise a prompt as `generate` would.

        Args:
            prompt: A text, or a list of chat messages, to which the model's chat template is applied.

        Returns:
            The token ids.

        Raises:
            RequestError: The prompt is malformed.
            NotAllowed: You may not use the job.
        """
        request = prompt_request(self.id, prompt, {"modelfile": self.modelfile}, "call `job.tokenize` for each")
        reply = await self.mesh._ask("Tokenize", self._for_service(request), "tokenize", PLAN_S)
        return list(reply.token_ids)

    async def embed(
        self, inputs: Inputs, *, idle_timeout_s: float = IDLE_S, **options: Unpack[EmbedOptions]
    ) -> list[list[float]]:
        """Compute embeddings.

        A list may have any length. One of more than 128 inputs is sent in parts, as `generate_many` sends prompts.

        Args:
            inputs: One text, several texts, or several lists of token ids.
            idle_timeout_s: The longest wait without progress, in seconds.
            **options: The keys of `mesh.protocol.pooling.EmbedOptions`.

        Returns:
            A vector for each input, in their order. One text gives a list of one vector.

        Raises:
            MeshError: The request was refused or the job has ended, as for `generate`.

        Example:
            sea, road = await job.embed(["The sea is calm.", "The road is long."])
        """
        return await self._pool(pooling_parts(self.id, inputs, options), idle_timeout_s)

    async def rerank(
        self, query: str, documents: Sequence[str], *, truncate: bool | None = None, idle_timeout_s: float = IDLE_S
    ) -> list[float]:
        """Score how relevant documents are to a query. The job's model must be a cross-encoder.

        Args:
            query: The text to search for.
            documents: The texts to score, in any number.
            truncate: Whether a text that is too long is cut or refused. None cuts it only at the model's own limit.
            idle_timeout_s: The longest wait without progress, in seconds.

        Returns:
            A score for each document, in their order. A higher score means more relevant.

        Raises:
            MeshError: The request was refused or the job has ended, as for `generate`.
        """
        parts = pooling_parts(self.id, documents, {"truncate": truncate}, query)
        return [vector[0] for vector in await self._pool(parts, idle_timeout_s)]

    async def _pool(self, parts: Mapping[int, pb.GenerateRequest], idle_timeout_s: float) -> list[list[float]]:
        """Send the requests of `pooling_parts`, and return their vectors in the order of the inputs."""
        if len(parts) == 1:
            async with Stream(self.mesh, self._for_service(parts[0]), idle_timeout_s) as stream:
                await stream.result()
                return [vector_of(output) for output in in_order(stream._collected.outputs, parts[0])]
        from mesh.client.aio.batch import Batch  # late, because the blocking client starts without trio

        job = await self._present_id()  # the vectors of two revisions cannot be compared
        for part in parts.values():
            part.job = job
        total = sum(len(part.inputs.items) for part in parts.values())
        batch, bar = Batch(self.mesh, idle_timeout_s, PARTS_AT_ONCE), ProgressBar("inputs", total, total / len(parts))
        vectors: list[list[float]] = []
        async with aclosing(outcomes(batch, parts.values(), lambda part: part, bar)) as results:
            async for result in results:
                if isinstance(result, MeshError):
                    raise renumbered(result, len(vectors))
                vectors += map(vector_of, in_order(result.outputs, parts[len(vectors)]))
        return vectors

    async def verify(self) -> list[StageVerdict]:
        """Have other sites recompute a sample of each stage. The sample holds no user's text, and the job serves on.

        Returns:
            A verdict for each stage.

        Raises:
            NotAllowed: You may not use the job.
            RequestError: The job is not ready.
        """
        reply = await self.mesh._ask_owner("Verify", pb.JobRef(job=await self._present_id()), "verify", VERIFY_S)
        return list(document_from(reply.json)["stages"])

    async def grant(self, *users: str) -> None:
        """Let other users send requests to the job. They may not end it.

        Args:
            *users: The names in their tokens.

        Raises:
            NotAllowed: The job is another user's.
        """
        request = pb.GrantRequest(job=await self._present_id(), users=users)
        self._last = JobStatus.from_wire(await self.mesh._ask_owner("Grant", request, "grant"))
        for job in await self._other_jobs():
            with suppress(JobNotFound):
                await self.mesh._ask_owner("Grant", pb.GrantRequest(job=job, users=users), "grant")

    async def cancel(self, *, unless_shared: bool | None = None, keep_alive_s: float = 0.0) -> None:
        """End the job and free its devices, or withdraw your submission of a job that others share.

        Args:
            unless_shared: True withdraws one submission, and the job runs until its last one is withdrawn. False ends
                the job for everybody. By default a handle from `submit` withdraws its own submission, once, and a
                handle from `Mesh.job` ends the job for everybody. An update takes the place of a submission, which
                then has nothing to withdraw. With the handle of a service from `Mesh.job`, True ends the service, and
                leaves its job to other submissions.
            keep_alive_s: With `unless_shared=True`, how many seconds without a request the job stays after its last
                submission is withdrawn.

        Raises:
            NotAllowed: The job is another user's.
        """
        if not (self._withdrawn or self._unanswered_cancel):
            await self._present_id()
        request = self._cancel_request(unless_shared, keep_alive_s)
        if request is None:
            return
        if request.unless_shared:
            self.mesh._identified(request)
        for job in await self._other_jobs() if not (request.unless_shared and request.revision) else ():
            with suppress(JobNotFound):
                await self.mesh._ask_owner("Cancel", pb.JobRef(job=job), "cancel", CANCEL_S)
        reply = await self.mesh._ask_owner("Cancel", request, "cancel", CANCEL_S, anywhere=not unless_shared)
        self._note_cancelled(JobStatus.from_wire(reply), unless_shared)
