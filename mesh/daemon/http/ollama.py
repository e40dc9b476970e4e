"""Ollama's API, for the jobs of the mesh."""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from hashlib import sha256
from typing import Any

import trio
from pydantic_core import to_json
from starlette.responses import JSONResponse, Response
from starlette.routing import BaseRoute, Route

from mesh.daemon.http.answers import answered_by, chat_logprobs
from mesh.daemon.http.choice import ChoiceState, Piece
from mesh.daemon.http.endpoints import (
    ApiHandlers,
    Jobs,
    ModelfileOf,
    Read,
    RoutedRequest,
    RouteOf,
    Startable,
    keep_alive_as,
)
from mesh.daemon.http.errors import message_of
from mesh.daemon.http.events import Event, Framing
from mesh.daemon.http.middleware import AuthenticatedRequest, AuthMiddleware, Handler
from mesh.daemon.http.pooling import with_list
from mesh.daemon.http.tool_calls import ToolCall
from mesh.daemon.services.library import Library, StoredModel
from mesh.errors import MeshError, NotAllowed, RequestError
from mesh.models.details import ModelDetails
from mesh.models.gguf_names import quantisation_of
from mesh.models.text.reasoning import ReasoningText
from mesh.names.entries import JobLocation
from mesh.names.forms import listed_name
from mesh.names.rules import job_of_same_weights
from mesh.protocol.modelfile import Modelfile, context_of
from mesh.protocol.options import generate_request
from mesh.protocol.pooling import vector_of
from mesh.version import VERSION
from mesh.wire.v1 import mesh_pb2

#: The Ollama release whose API is implemented. Clients compare it with their minimum version.
_API_VERSION = "0.12.11"
_NDJSON = "application/x-ndjson"
_FAMILY = "isthmus"
_NO_FILES = "models are not made or uploaded here: put a GGUF file into a site's `models`, or name one in `aliases`"
#: Ollama's client shows a time this far away as "Forever".
_FOREVER_S = 100 * 365 * 86400.0


def _error(error: Exception) -> Event:
    return {"error": message_of(error)}


class Ollama(ApiHandlers):
    """The handlers of Ollama's API."""

    def __init__(
        self,
        jobs: Jobs,
        read: Read,
        startable: Startable | None = None,
        *,
        route_of: RouteOf | None = None,
        modelfile_of: ModelfileOf | None = None,
        library: Library,
    ) -> None:
        super().__init__(jobs, read, startable, route_of=route_of, modelfile_of=modelfile_of)
        self._library = library

    def routes(self, auth: AuthMiddleware) -> list[BaseRoute]:
        """The Starlette routes of this API, each behind `auth`."""

        def route(verb: str, path: str, handler: Handler, method: str) -> Route:
            return Route(f"/api/{path}", auth.guard(handler, method, _error), methods=[verb])

        return [
            route("POST", "chat", partial(self.generate, "chat"), "Generate"),
            route("POST", "generate", partial(self.generate, "generate"), "Generate"),
            route("POST", "show", self.show, "Tokenize"),
            route("GET", "tags", self.tags, "Jobs"),
            route("GET", "ps", self.running, "Jobs"),
            route("GET", "version", _version, "Jobs"),
            route("POST", "embed", self.embed, "Generate"),
            route("POST", "embeddings", self.embedding, "Generate"),
            *(route("POST", path, partial(_refuse, _NO_FILES), "Jobs") for path in ("push", "create", "copy")),
            route("POST", "pull", self.pull, "Submit"),
            route("DELETE", "delete", self.delete, "Remove"),
        ]

    async def generate(self, kind: str, call: AuthenticatedRequest) -> Response | None:
        """Answer a "chat", or "generate" after a prompt. A body without either starts the model, unless it unloads."""

        def done(model: str, reason: str) -> Response:
            return JSONResponse({**OllamaReply(model, kind == "chat", [ChoiceState()]).whole(), "done_reason": reason})

        reply = OllamaReply("", kind == "chat", [ChoiceState()])
        keep_alive_as(reply, call, streams=True)
        body = await self._parse(f"ollama-{kind}", call)
        if call.writer.is_stream and not body["requests"]:  # scripts read this answer as one document
            call.writer.stream(reply.framing._replace(idle=lambda _: " "))
        if body.get("unloads"):
            if not isinstance(job := await self._look_up(_named(body["model"]), call.caller), str):
                await self._library.unload(job.job, call.caller, call.credential)
            return done(body["model"], "unload")
        routed = await self._with_job(f"ollama-{kind}", call, body)
        if not routed.requests:
            await self._load_context(routed, call)
            return done(routed.model, "load")
        return await self._answer(routed, call, reply)

    async def embed(self, call: AuthenticatedRequest) -> Response:
        """An embedding of length 1 for each input. A body without any only starts the model."""
        began_s, routed = trio.current_time(), await self._route("ollama-embed", call)
        if not routed.requests:
            await self._load_context(routed, call)
        vectors, tokens = await self._pool(routed, call, lambda output: to_json(vector_of(output)))
        counts = {"total_duration": int((trio.current_time() - began_s) * 1e9), "load_duration": 0}
        return with_list({**answered_by(routed), **counts, "prompt_eval_count": tokens}, "embeddings", vectors)

    async def embedding(self, call: AuthenticatedRequest) -> Response:
        """The older route: one embedding, as the model gives it."""
        routed = await self._route("ollama-embeddings", call)
        if not routed.requests:
            await self._load_context(routed, call)
        vectors, _ = await self._pool(routed, call, vector_of)
        return JSONResponse({"embedding": vectors[0] if vectors else []})

    async def _load_context(self, routed: RoutedRequest, call: AuthenticatedRequest) -> None:
        """Grow a job to the `num_ctx` of a body that only loads its model, or else to that of the Modelfile.

        A request for one token does that, and loads an unloaded job again. So rights and quotas count as for any other.
        """
        with suppress(MeshError):  # `num_ctx` is only a wish, and the model is loaded without it
            modelfile = await self._modelfile(routed.model, call.caller, routed.job.job) or Modelfile()
            context = routed.body.get("context") or context_of(modelfile.parameters.get("num_ctx"))
            if routed.job.is_unloaded or (context > routed.job.context and not routed.job.lacking):
                request = generate_request(routed.job.job, [0], {"max_tokens": 1, "num_ctx": context})
                await self._generate(routed._replace(requests=[request]), call, _ignore)

    async def show(self, call: AuthenticatedRequest) -> Response:
        """What a model is and can do, and its job's context. Starts no model."""
        model = (await self._read("ollama-show", call.body, ""))["model"]
        job = await self._look_up(model, call.caller)
        name = job if isinstance(job, str) else job.names[-1]
        details = await self._library.details(name, call.caller)
        modelfile = await self._modelfile(model or name, call.caller) or Modelfile()
        found = mesh_pb2.Tokenized(is_encoder=details.is_encoder, embeds=details.is_encoder)
        library = await self._library.stored()
        if isinstance(job, str):
            roots = {listed: stored.root for listed, stored in library.items() if stored.root}
            job = job_of_same_weights(name, roots, self._jobs.known(call.caller)) or job
        if not isinstance(job, str):
            try:
                found = await self._probe(job, call, modelfile.template)
            except NotAllowed:
                if self._startable is None or name not in await self._startable.names(call.caller):
                    raise
        family = details.architecture or _FAMILY
        info = {
            "general.architecture": family,
            "general.basename": model or name,
            "general.parameter_count": details.parameters,
            f"{_FAMILY}.context_length": found.context,
            f"{family}.context_length": found.context or details.context,
            f"{family}.embedding_length": details.hidden,
        }
        stored = library.get(listed_name(name), StoredModel())
        return JSONResponse(
            {
                **_instructions(modelfile, found.context),
                "modified_at": _time(stored.modified_s or self._since_s),
                "details": _details(name, details),
                "model_info": {key: value for key, value in info.items() if value},
                "capabilities": [
                    *["completion", "tools"] * (not found.is_encoder),
                    *["embedding"] * found.embeds,
                    *["insert"] * found.can_insert,
                    *["thinking"] * found.can_reason,
                    *["vision"] * found.reads_images,
                ],
            }
        )

    async def tags(self, call: AuthenticatedRequest) -> Response:
        """The models that are served, or that a request may start."""
        jobs, stored = await self._models(call.caller), await self._library.stored()
        return JSONResponse({"models": [self._entry(name, job, stored) for name, job in jobs.items()]})

    async def running(self, call: AuthenticatedRequest) -> Response:
        """The jobs that serve models, each once and by its model's name if it can, with their memory at all sites."""
        jobs, stored = await self._models(call.caller), await self._library.stored()
        found: dict[str, dict[str, Any]] = {}
        for name, job in sorted(jobs.items(), key=lambda each: each[1] is None or each[0] != each[1].names[-1]):
            if job is not None and not job.is_unloaded and job.job not in found:
                loaded = await self._library.loaded(job, call.caller, call.credential)
                figures = {
                    "size": loaded.memory_bytes,
                    "size_vram": loaded.accelerator_bytes,
                    "expires_at": _time(time.time() + min(loaded.ends_in_s, _FOREVER_S)),
                    **({"context_length": loaded.context} if loaded.context else {}),
                }
                found[job.job] = self._entry(name, job, stored) | figures
        return JSONResponse({"models": list(found.values())})

    async def delete(self, call: AuthenticatedRequest) -> Response:
        """Delete this site's copy of a model."""
        await self._library.remove(_named((await self._read("ollama-show", call.body, ""))["model"]), call.caller)
        return Response()

    async def pull(self, call: AuthenticatedRequest) -> Response | None:
        """Download a model to this site, and stream the progress. The download ends with the request."""
        body = await self._read("ollama-pull", call.body, "")
        model = _named(body["model"])
        progress: Event = {"status": "pulling manifest"}

        def on_progress(done: int, total: int, waiting: str = "") -> None:
            if total:
                progress.update(status="pulling", digest=f"sha256:{_digest(model)}", total=total, completed=done)

        if body["stream"]:
            call.writer.stream(_framing(lambda: progress))
        await self._library.pull(model, call.caller, on_progress)
        if not body["stream"]:
            return JSONResponse({"status": "success"})
        on_progress(progress.get("total", 0), progress.get("total", 0))
        await call.writer.write(_line(progress) + _line({"status": "success"}))
        return None

    def _entry(self, name: str, job: JobLocation | None, stored: Mapping[str, StoredModel]) -> dict[str, Any]:
        """A model's entry in Ollama's lists."""
        model = name if job is None else job.names[-1]
        size_bytes, modified_s, root = stored.get(listed_name(model), StoredModel())
        digest = root or _digest(name)
        described = {"modified_at": _time(modified_s or self._since_s), "size": size_bytes, "digest": digest}
        return {"name": name, "model": name, **described, "details": _details(model, ModelDetails())}


async def _ignore(index: int, event: mesh_pb2.GenerateEvent) -> None:
    """Drop an event that no client reads."""


def _named(model: str) -> str:
    if not model:
        raise RequestError("model: name one", field="model")
    return model


def _instructions(modelfile: Modelfile, context: int) -> dict[str, Any]:
    """The fields of `/api/show` for a Modelfile, and for the `context` of the model's job, or 0."""
    parameters = modelfile.parameters | ({"num_ctx": context} if context else {})
    lines = (
        f"{name} {json.dumps(each, ensure_ascii=False)}"
        for name, value in parameters.items()
        for each in (value if isinstance(value, list) else [value])
    )
    said = {"system": modelfile.system, "messages": [{"role": it, "content": text} for it, text in modelfile.messages]}
    shown = {"modelfile": "", "template": modelfile.template, "parameters": "\n".join(lines)}
    return shown | {key: value for key, value in said.items() if value}


def _digest(name: str) -> str:
    """An id made of a model's name, for files that are not hashed yet. Ollama's client needs one."""
    return sha256(name.encode()).hexdigest()


def _details(name: str, details: ModelDetails) -> dict[str, Any]:
    count, family = details.parameters, details.architecture or _FAMILY
    return {
        "parent_model": "",
        "format": details.format,
        "family": family,
        "families": [family],
        "parameter_size": f"{count / 1e9:.1f}B" if count >= 1e9 else f"{count / 1e6:.2f}M" if count else "",
        "quantization_level": details.quantisation or quantisation_of(name).upper(),
    }


def _framing(idle: Callable[[], Event]) -> Framing:
    return Framing(lambda event, _: _line(event), _error, lambda _: _line(idle()), content_type=_NDJSON)


async def _version(call: AuthenticatedRequest) -> Response:
    return JSONResponse({"version": _API_VERSION, "isthmus": VERSION})


async def _refuse(why: str, call: AuthenticatedRequest) -> Response:
    raise RequestError(why)


@dataclass
class OllamaReply:
    """A response in Ollama's format to a chat or a prompt, with one choice. Implements `endpoints.ApiResponse`."""

    model: str
    revision: str = field(default="", kw_only=True)
    chat: bool
    choices: list[ChoiceState]
    #: Ollama's responses have no id.
    completion_id: str = ""

    @property
    def framing(self) -> Framing:
        """Lines of JSON. Clients parse every line, so a keep-alive is a piece of the answer without text."""
        return _framing(self._document)

    def whole(self) -> Event:
        """Build the JSON body of a non-streaming response."""
        choice = self.choices[0]
        return {**self._document(choice.text, choice.reasoned, choice.calls), **self._ending()}

    def first(self, index: int) -> list[Event]:
        """Return no opening events, because Ollama's stream starts with the first text."""
        return []

    def part(self, index: int, new: Piece, finish_reason: str | None = None) -> list[Event]:
        """The JSON line for new text or a tool call."""
        if isinstance(new, ToolCall):
            return [self._document(calls=[new])]
        return [self._document(thinking=new) if isinstance(new, ReasoningText) else self._document(new)] if new else []

    def last(self, *, usage: bool) -> list[Event]:
        """Return the JSON line that ends a streamed response."""
        return [{**self._document(), **self._ending()}]

    def _document(self, text: str = "", thinking: str = "", calls: Sequence[ToolCall] = ()) -> Event:
        more: dict[str, Any] = {"thinking": thinking} if thinking else {}
        if calls:
            more["tool_calls"] = list(map(self._called, calls))
        fields = (
            {"message": {"role": "assistant", "content": text, **more}} if self.chat else {"response": text, **more}
        )
        logprobs = {"logprobs": chat_logprobs(self.choices[0])} if self.choices[0].logprobs else {}
        return {**answered_by(self), "created_at": datetime.now(UTC).isoformat(), **fields, **logprobs, "done": False}

    def _called(self, call: ToolCall) -> dict[str, Any]:
        index = next(index for index, each in enumerate(self.choices[0].calls) if each is call)
        function = {"index": index, "name": call.name, "arguments": json.loads(call.arguments)}
        return {"id": f"call_{secrets.token_hex(12)}", "function": function}

    def _ending(self) -> Event:
        choice = self.choices[0]
        total_ns, first_ns = (int((choice.timings.get(name) or 0) * 1e9) for name in ("total_s", "first_token_s"))
        return {
            "done": True,
            "done_reason": "length" if choice.finish_reason == "length" else "stop",
            "total_duration": total_ns,
            "load_duration": 0,
            "prompt_eval_count": choice.prompt_tokens,
            "prompt_eval_duration": first_ns,
            "eval_count": choice.tokens,
            "eval_duration": max(total_ns - first_ns, 1),  # clients divide by it
        }


def _line(event: Event) -> str:
    return f"{to_json(event).decode()}\n"


def _time(unix_s: float) -> str:
    return datetime.fromtimestamp(unix_s, UTC).isoformat()
