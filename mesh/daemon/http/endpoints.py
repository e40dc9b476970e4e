"""What the handlers of all APIs share: reading a body, finding its job, and generating its choices."""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, contextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Protocol

import msgspec
import trio
from starlette.responses import JSONResponse, Response
from starlette.routing import BaseRoute

from mesh.common.concurrency import run_all
from mesh.daemon.http.choice import ChoiceState, Piece
from mesh.daemon.http.events import LAST_EVENT_ID, Event, EventIds, Framing
from mesh.daemon.http.middleware import AuthenticatedRequest, AuthMiddleware
from mesh.daemon.http.tool_calls import ToolCalls
from mesh.daemon.trust.guard import Caller
from mesh.errors import UNLOADED, JobCancelled, MeshError, NotAllowed, PlanError, RequestError
from mesh.models.text.reasoning import ReasoningParser
from mesh.names.entries import JobLocation
from mesh.names.reference import parse
from mesh.names.rules import (
    ModelIndex,
    Route,
    adapter_called,
    choose,
    is_called,
    live,
    preferred,
    served_names,
    service_called,
)
from mesh.protocol.modelfile import Modelfile
from mesh.protocol.pooling import in_order
from mesh.sampling import SamplingParams
from mesh.wire.v1 import mesh_pb2

if TYPE_CHECKING:
    from mesh.frontend.calls import ParsedBody

_log = logging.getLogger(__name__)
#: How many ignored fields are logged, and how many characters of each.
_MAX_LOGGED, _SHOWN = 256, 40
#: How many characters of a model's name keep-alives repeat before the name has been checked.
_MAX_ECHOED = 1024
#: Within this time gossip stops listing a job that has ended.
UNLISTED_S = 5.0
#: How long a job's owner gets to refuse a caller. To any other it may answer only once the model is back.
_RIGHTS_S = 2.0
#: After this long a request joins a job that has no plan yet.
_TENTATIVE_S = 60.0
#: How often a request looks at a job that it waits for.
POLL_S = 0.1
#: The name of the prompt field for each kind of body in which it is not "prompt".
_PROMPTS = {
    **dict.fromkeys(("response", "embeddings", "ollama-embed"), "input"),
    **{"chat": "messages", "tokens": "tokens", "rerank": "documents"},
}

#: See `mesh.daemon.services.model_directory.ModelDirectory.route`.
RouteOf = Callable[[str, Caller], Awaitable[Route]]
#: Finds the Modelfile of a name: see `mesh.daemon.services.modelfiles.Modelfiles.of`.
ModelfileOf = Callable[[str, Caller, str], Awaitable[Modelfile | None]]
Events = AsyncGenerator[mesh_pb2.GenerateEvent]


class Read(Protocol):
    """Parses a body. Implemented by `mesh.daemon.jobs.helpers.Helpers.read`."""

    async def __call__(
        self, kind: str, body: bytes, response_id: str, modelfile: Modelfile | None = None
    ) -> ParsedBody: ...


class Startable(Protocol):
    """Starts models on demand. Implemented by `mesh.daemon.services.on_demand.OnDemand`."""

    keep_alive_s: float

    async def names(self, caller: Caller) -> list[str]: ...
    async def listed(self, caller: Caller) -> list[str]: ...
    def keep(self, job_id: str, caller: Caller, seconds: float) -> None: ...
    def share(self, name: str, caller: Caller) -> str: ...
    async def start(self, name: str, caller: Caller, requests: Sequence[mesh_pb2.GenerateRequest] = ...) -> str: ...


class Jobs(Protocol):
    """Routes requests to any job of the mesh. Implemented by `mesh.daemon.services.any_job.AnyJob`."""

    def known(self, caller: Caller) -> Iterable[JobLocation]: ...
    def generate(self, request: mesh_pb2.GenerateRequest, caller: Caller, credential: str) -> Events: ...
    async def tokenize(
        self, request: mesh_pb2.GenerateRequest, caller: Caller, credential: str
    ) -> mesh_pb2.Tokenized: ...


class ApiResponse(Protocol):
    """The response to one request in the format of one API, whole or as events. `index` is the index of a choice."""

    model: str
    #: The revision that answers, if a service does.
    revision: str
    choices: list[ChoiceState]

    @property
    def completion_id(self) -> str: ...
    @property
    def framing(self) -> Framing: ...
    def whole(self) -> Event: ...
    def first(self, index: int) -> list[Event]: ...
    def part(self, index: int, new: Piece, finish_reason: str | None = None) -> list[Event]: ...
    def last(self, *, usage: bool) -> list[Event]: ...


class RoutedRequest(NamedTuple):
    """An HTTP request after routing: its parsed body, the job that serves its model, and the requests for that job."""

    kind: str
    body: ParsedBody
    job: JobLocation
    requests: list[mesh_pb2.GenerateRequest]
    #: The revisions that its requests have reached, which an update may have made others than that of `job`.
    reached: list[str]

    @property
    def model(self) -> str:
        """The model's name for the response."""
        return self.body["model"] or self.job.names[-1]

    @property
    def revision(self) -> str:
        """How the response names the revision of its job; empty if the job serves no service."""
        service = service_called(self.job, self.model) or next(iter(self.job.services), None)
        return self.reached[-1] if self.reached else "" if service is None else service.system_fingerprint


class _Envelope(msgspec.Struct):
    """The fields of a body that its keep-alives depend on."""

    model: str | None = None
    stream: bool | None = None


def keep_alive_as(response: ApiResponse, call: AuthenticatedRequest, *, streams: bool = False) -> None:
    """Give a request that asks for a stream the keep-alives of `response`. `streams` is its API's default.

    This does not wait for the helper that parses the body, which may be busy. The other fields are skipped without
    being built, which takes milliseconds for the largest body.
    """
    try:
        envelope = msgspec.json.decode(call.body, type=_Envelope, strict=False)
    except ValueError, RecursionError, msgspec.DecodeError:
        return  # the helper says what is wrong
    response.model = (envelope.model or "")[:_MAX_ECHOED]
    if streams if envelope.stream is None else envelope.stream:
        call.writer.stream(_framing_for(response, call))


def _framing_for(response: ApiResponse, call: AuthenticatedRequest) -> Framing:
    """A resumed stream gets no empty events, since they would describe a state that its client has passed."""
    is_resumed = bool(call.request.headers.get(LAST_EVENT_ID))
    return response.framing._replace(empty_event=None) if is_resumed else response.framing


class ApiHandlers:
    """The base class of each API's handlers.

    `read` parses bodies in a helper process, because the client chooses their size. `startable` starts models on
    demand. Without `route_of`, only listed names are known.
    """

    def __init__(
        self,
        jobs: Jobs,
        read: Read,
        startable: Startable | None = None,
        *,
        route_of: RouteOf | None = None,
        modelfile_of: ModelfileOf | None = None,
    ) -> None:
        self._modelfile_of = modelfile_of
        self._route_of = route_of
        self._jobs = jobs
        self._startable = startable
        self._read = read
        self._since_s = int(time.time())
        self._logged: set[str] = set()

    def routes(self, auth: AuthMiddleware) -> list[BaseRoute]:
        """The Starlette routes of this API, each behind `auth`."""
        raise NotImplementedError

    async def _models(self, caller: Caller) -> dict[str, JobLocation | None]:
        """Map each model name to the job that serves it, or to None if the model would be started on demand."""
        startable = [] if self._startable is None else await self._startable.listed(caller)
        jobs = [job for job in live(self._jobs.known(caller)) if not job.is_hidden]
        routes = (Route(name, [job for job in jobs if is_called(job, name)]) for name in served_names(jobs))
        found = {route.name: preferred(route)[0] for route in routes if route.jobs}
        idle = [name for name in startable if not any(is_called(job, name) for job in found.values())]
        return {**found, **dict.fromkeys(idle)}

    async def _route(self, kind: str, call: AuthenticatedRequest, *, computes: bool = True) -> RoutedRequest:
        """Parse an HTTP request's body, and find or start the job that serves the model it names.

        Unless the request `computes`, it needs only the tokenizer, and no quota or context limits it.
        """
        return await self._with_job(kind, call, await self._parse(kind, call), computes=computes)

    async def _parse(self, kind: str, call: AuthenticatedRequest, modelfile: Modelfile | None = None) -> ParsedBody:
        """Parse an HTTP request's body. Raises RequestError."""
        with _naming_prompt(kind):
            if modelfile is None:
                return await self._read(kind, call.body, call.response_id)
            return await self._read(kind, call.body, call.response_id, modelfile)

    async def _with_job(
        self, kind: str, call: AuthenticatedRequest, body: ParsedBody, *, computes: bool = True
    ) -> RoutedRequest:
        call.record.model = body["model"]
        if body["stream"] and body["requests"]:
            _event_ids(call, body)  # a wrong id is refused before a model is loaded for it
        route = await self._settled(body["model"], call.caller)
        expected = await self._expected(kind, call, body) if computes and not route.jobs else []
        with _naming_prompt(kind):
            job, adapter = await self._find(body["model"], route, call, expected)
        call.record.set_job(job.job)
        if self._startable is not None and (keep_alive_s := body.get("keep_alive_s")) is not None:
            self._startable.keep(job.job, call.caller, keep_alive_s)
        model = job.job if adapter or not body["model"] else body["model"]
        if _takes_modelfile(kind, body) and (modelfile := await self._modelfile(model, call.caller, job.job)):
            body = await self._parse(kind, call, modelfile)  # only the parsed body has told which model it names
        requests = [mesh_pb2.GenerateRequest.FromString(request) for request in body["requests"]]
        for request in requests:
            request.job = job.job
            if service := service_called(job, body["model"]):
                request.service, request.is_routed = service.service, True
            if adapter and not (params := SamplingParams.unpack(request.sampling)).lora:
                request.sampling = replace(params, lora={adapter: 1.0}).pack()
        for name in body["ignored"]:
            if name not in self._logged and len(self._logged) < _MAX_LOGGED:
                self._logged.add(name)
                _log.info("HTTP requests have an unknown field %r, which is ignored", name[:_SHOWN])
        return RoutedRequest(kind, body, job, requests, [])

    async def _expected(
        self, kind: str, call: AuthenticatedRequest, body: ParsedBody
    ) -> list[mesh_pb2.GenerateRequest]:
        """The requests that a body will make of a model that has no job yet."""
        if _takes_modelfile(kind, body) and (modelfile := await self._modelfile(body["model"], call.caller)):
            body = await self._parse(kind, call, modelfile)
        return [mesh_pb2.GenerateRequest.FromString(request) for request in body["requests"]]

    async def _modelfile(self, model: str, caller: Caller, job: str = "") -> Modelfile | None:
        return None if self._modelfile_of is None else await self._modelfile_of(model, caller, job)

    async def _lead(self, model: str, caller: Caller) -> Route:
        """Where a request for `model` goes. Raises as `ModelIndex.route`."""
        if self._route_of is not None:
            return await self._route_of(model, caller)
        startable = () if self._startable is None else await self._startable.names(caller)
        return ModelIndex(jobs=list(self._jobs.known(caller)), startable=startable).route(parse(model))

    async def _settled(self, model: str, caller: Caller) -> Route:
        """`_lead`, once another request's job has a plan or is gone, so that this request does not share its fate."""
        deadline = trio.current_time() + _TENTATIVE_S
        while True:
            route = await self._lead(model, caller)
            if not route.jobs or not (chosen := choose(route)).is_tentative or trio.current_time() >= deadline:
                return route
            with trio.move_on_at(deadline):
                while any(job.job == chosen.job and job.is_tentative for job in self._jobs.known(caller)):  # noqa: ASYNC110
                    await trio.sleep(POLL_S)

    async def _look_up(self, model: str, caller: Caller) -> JobLocation | str:
        """The job that serves `model`, or else the name under which a request may start it."""
        route = await self._lead(model, caller)
        return choose(route) if route.jobs else route.name

    def _job(self, job_id: str, caller: Caller) -> JobLocation:
        """The live job with this id. Raises JobNotFound, or the job's error."""
        return choose(ModelIndex(jobs=list(self._jobs.known(caller))).route(parse(job_id)))

    async def _find(
        self, model: str, route: Route, call: AuthenticatedRequest, requests: Sequence[mesh_pb2.GenerateRequest]
    ) -> tuple[JobLocation, str]:
        """Return the job that serves `model`, and the adapter that the name chooses.

        If the name's `route` has no job, this starts one for `requests`.
        """
        if not route.jobs:
            assert self._startable is not None
            call.writer.waiting_for = "the model's turn"
            job = self._job(await self._startable.start(route.name, call.caller, requests), call.caller)
        elif not (job := choose(route)).usable and model != job.job:
            job = await self._usable(job, adapter_called(job, route.name) or job.names[-1], call)
        return job, adapter_called(job, route.name)

    async def _usable(self, job: JobLocation, name: str, call: AuthenticatedRequest) -> JobLocation:
        """Somebody else's request must not lock the caller out of a model that the caller could have started."""
        startable, caller = self._startable, call.caller
        if startable is None or not (job.own or job.gives_way) or name not in await startable.names(caller):
            return job
        job_id = startable.share(name, caller)
        if not job_id and job.gives_way:
            try:
                await self._probe(job, call)  # only its owner knows all grants
            except NotAllowed:
                job_id = await startable.start(name, caller)
        return self._job(job_id, caller) if job_id else job

    async def _probe(self, job: JobLocation, call: AuthenticatedRequest, go_template: str = "") -> mesh_pb2.Tokenized:
        """Ask a job what it can do with this TEMPLATE. Raises NotAllowed if the caller may not use it."""
        request = mesh_pb2.GenerateRequest(job=job.job, tokens=mesh_pb2.GenerateRequest.Tokens(ids=[0]))
        request.text_options.go_template = go_template
        return await self._jobs.tokenize(request, call.caller, call.credential)

    async def _tokenized(self, routed: RoutedRequest, call: AuthenticatedRequest) -> mesh_pb2.Tokenized:
        """Tokenise the body's first prompt with the job's tokenizer."""
        with _naming_prompt(routed.kind):
            return await self._jobs.tokenize(routed.requests[0], call.caller, call.credential)

    async def _answer(
        self, routed: RoutedRequest, call: AuthenticatedRequest, response: ApiResponse
    ) -> Response | None:
        """Generate the choices of `response`. Returns it whole, or None after streaming it. Raises MeshError."""
        body, requests = routed.body, routed.requests
        chat, tools = requests[0].HasField("chat"), body["tools"]
        echoes = await self._echoes(call, requests) if body["echo"] else [""] * len(requests)
        single = requests[0].text_options.single_call
        response.model, response.revision = routed.model, routed.revision
        call.record.completion = response.completion_id
        response.choices = [
            ChoiceState(
                ToolCalls(tools) if tools else None, ReasoningParser() if chat else None, text=echo, single_call=single
            )
            for echo in echoes
        ]
        ids = _event_ids(call, body)
        if body["stream"]:
            await self._stream(routed, call, response, ids)
            return None

        async def collect(index: int, event: mesh_pb2.GenerateEvent) -> None:
            response.choices[index].add(event)

        await self._generate(routed, call, collect)
        response.revision = routed.revision
        return JSONResponse(response.whole())

    async def _stream(
        self, routed: RoutedRequest, call: AuthenticatedRequest, response: ApiResponse, ids: EventIds
    ) -> None:
        """Run the generation, and write its events. Raises MeshError."""
        writer = call.writer
        framing = _framing_for(response, call)
        writer.stream(framing)
        unadmitted = set(range(len(response.choices)))

        for index, choice in enumerate(response.choices):
            ids.note(index, choice.text)  # the echoed prompt

        def framed(index: int, documents: list[Event]) -> str:
            return "".join(framing.event(document, event_id) for document in documents if (event_id := ids.next(index)))

        async def on_event(index: int, event: mesh_pb2.GenerateEvent) -> None:
            choice = response.choices[index]
            if event.revision:
                response.revision = event.revision
            new = choice.add(event)
            # In one piece, because a keep-alive in between would be ahead of the remaining events.
            text = ""
            if index in unadmitted and event.prompt_tokens:
                unadmitted.remove(index)
                text += framed(index, response.first(index))
            if event.finish_reason and not new:
                new = [""]
            for count, piece in enumerate(new, start=1):
                finish_reason = choice.finish_reason if count == len(new) else None
                ids.note(index, f"{type(piece).__name__} {piece!r} {finish_reason}")
                text += framed(index, response.part(index, piece, finish_reason))
            if event.finish_reason:
                ids.end(index)
            writer.waiting_for = event.waiting_for
            await writer.write(text, is_provisional=bool(unadmitted))

        await self._generate(routed, call, on_event)
        last = response.last(usage=routed.body["usage"])
        await writer.write("".join(framing.event(document, "") for document in last))

    async def _pool[T](
        self, routed: RoutedRequest, call: AuthenticatedRequest, convert: Callable[[mesh_pb2.PooledOutput], T]
    ) -> tuple[list[T], int]:
        """Run a pooling request. Returns the results in input order, and the total number of input tokens.

        Each result is passed through `convert` as it arrives.
        """
        results: dict[int, tuple[T, int]] = {}

        async def on_event(_: int, event: mesh_pb2.GenerateEvent) -> None:
            if event.HasField("output"):
                results[event.output.index] = convert(event.output), event.output.prompt_tokens
                await trio.lowlevel.checkpoint()  # many results may be ready at once

        await self._generate(routed, call, on_event)
        found = in_order(results, routed.requests[0]) if routed.requests else []
        return [result for result, _ in found], sum(tokens for _, tokens in found)

    async def _generate(
        self,
        routed: RoutedRequest,
        call: AuthenticatedRequest,
        on_event: Callable[[int, mesh_pb2.GenerateEvent], Awaitable[None]],
    ) -> None:
        """Run all generation requests of one HTTP body concurrently.

        `on_event` gets each event with the index of its request. The first error cancels the other requests, and is
        raised.
        """
        records = call.record.begin(routed.requests, routed.body["choices_per_prompt"])
        if routed.job.lacking and LAST_EVENT_ID not in call.request.headers:
            await self._wait_for_return(routed, call)

        async def serve(index: int, request: mesh_pb2.GenerateRequest) -> None:
            async with aclosing(self._loading_again(routed, request, call)) as events:
                async for event in events:
                    records[index].add(event, trio.current_time())
                    routed.reached.extend(filter(None, [event.revision]))
                    await on_event(index, _adjusted(event, routed))

        with _naming_prompt(routed.kind):
            await run_all((partial(serve, *each) for each in enumerate(routed.requests)), len(routed.requests))

    async def _wait_for_return(self, routed: RoutedRequest, call: AuthenticatedRequest) -> None:
        """Wait for a model that is coming back after a restart.

        Raises PlanError if it lacks capacity for longer than that explains, because such a wait may take all night.
        Raises NotAllowed first, if the caller may not use it.
        """
        if not routed.job.usable:
            try:
                with trio.move_on_after(_RIGHTS_S):
                    await self._probe(routed.job, call)
            except NotAllowed:
                raise
            except MeshError as error:
                _log.debug("the owner of job %s does not say who may use it: %s", routed.job.job, error)
        lacking = routed.job.lacking
        while lacking:
            call.writer.waiting_for = lacking
            if trio.current_time() >= routed.job.expected_by:
                raise PlanError(f"{routed.model} waits for {lacking}")
            await trio.sleep(POLL_S)
            lacking = next((job.lacking for job in self._jobs.known(call.caller) if job.job == routed.job.job), "")

    async def _loading_again(
        self, routed: RoutedRequest, request: mesh_pb2.GenerateRequest, call: AuthenticatedRequest
    ) -> Events:
        """Yield a request's events. Whenever its model is unloaded before the answer begins, load the model again."""
        has_begun = False
        while True:
            try:
                async with aclosing(self._jobs.generate(request, call.caller, call.credential)) as events:
                    async for event in events:
                        has_begun |= bool(event.token_ids) or event.HasField("output")
                        yield event
                return
            except JobCancelled as error:
                if has_begun or error.reason != UNLOADED or self._startable is None or routed.model == request.job:
                    raise
            with trio.move_on_after(UNLISTED_S):
                while request.job in (job.job for job in live(self._jobs.known(call.caller))):  # noqa: ASYNC110
                    await trio.sleep(POLL_S)
            route = await self._settled(routed.model, call.caller)
            request.job = (await self._find(routed.model, route, call, [request]))[0].job
            call.record.set_job(request.job)
            if (keep_alive_s := routed.body.get("keep_alive_s")) is not None:
                self._startable.keep(request.job, call.caller, keep_alive_s)

    async def _echoes(self, call: AuthenticatedRequest, requests: Sequence[mesh_pb2.GenerateRequest]) -> list[str]:
        """The text of each request's prompt, for `echo`. Prompts of token ids are detokenised."""

        async def echo(request: mesh_pb2.GenerateRequest) -> str:
            if request.WhichOneof("prompt") == "text":
                return request.text
            return (await self._jobs.tokenize(request, call.caller, call.credential)).text

        return [await echo(request) for request in requests]


def _takes_modelfile(kind: str, body: ParsedBody) -> bool:
    return bool(body["requests"]) and "embed" not in kind and kind != "rerank"


def _event_ids(call: AuthenticatedRequest, body: ParsedBody) -> EventIds:
    """The ids for a generation's events. Raises RequestError if the request resumes the response to another body."""
    return EventIds(call.response_id, call.request.headers.get(LAST_EVENT_ID, ""), len(body["requests"]))


def _adjusted(event: mesh_pb2.GenerateEvent, routed: RoutedRequest) -> mesh_pb2.GenerateEvent:
    """Apply the body's `prompt_only` and `with_stop` to an event."""
    if routed.body["prompt_only"] and event.finish_reason:
        return mesh_pb2.GenerateEvent(
            finish_reason="length", prompt_logprobs=event.prompt_logprobs, timings_json=event.timings_json
        )
    if routed.body["with_stop"] and event.stop_string:
        whole = mesh_pb2.GenerateEvent()  # the owner keeps the event, for a client that reads it again
        whole.CopyFrom(event)
        whole.text += event.stop_string
        return whole
    return event


@contextmanager
def _naming_prompt(kind: str) -> Iterator[None]:
    """Rename the field "prompt" in a RequestError to this kind of body's own name for it, such as "messages"."""
    try:
        yield
    except RequestError as error:
        if error.field == "prompt":
            error.field = _PROMPTS.get(kind, "prompt")
        raise
