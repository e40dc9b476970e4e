"""Ollama's API, for the jobs of the mesh."""

from __future__ import annotations

import json
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from hashlib import sha256
from typing import Any

import trio
from pydantic_core import to_json
from starlette.responses import JSONResponse
from starlette.routing import BaseRoute, Route
from starlette.types import ASGIApp

from mesh.daemon.http import models
from mesh.daemon.http.answers import chat_logprobs
from mesh.daemon.http.choice import ChoiceState, Piece
from mesh.daemon.http.endpoints import ApiHandlers
from mesh.daemon.http.errors import message_of
from mesh.daemon.http.events import Event, Framing
from mesh.daemon.http.middleware import AuthenticatedRequest, AuthMiddleware, Handler
from mesh.daemon.http.pooling import with_list
from mesh.daemon.http.slow_answers import kept_alive
from mesh.daemon.http.tool_calls import ToolCall
from mesh.daemon.services.any_job import JobLocation
from mesh.daemon.trust.guard import Caller
from mesh.errors import JobNotFound, RequestError
from mesh.models.text.reasoning import ReasoningText
from mesh.names.forms import may_mean
from mesh.protocol.pooling import vector_of
from mesh.version import VERSION
from mesh.wire.v1 import mesh_pb2

#: The Ollama release whose API is implemented. Clients compare it with their minimum version.
_API_VERSION = "0.12.11"
#: Ollama's own clients add this tag to a name that has none.
_LATEST = ":latest"
_NDJSON = "application/x-ndjson"
_FAMILY = "isthmus"
_DETAILS = {
    **dict.fromkeys(("parent_model", "format", "parameter_size", "quantization_level"), ""),
    "family": _FAMILY,
    "families": [_FAMILY],
}
_NO_FILES = "models are not managed over HTTP: use `mesh serve MODEL` and `mesh list`"


def _error(error: Exception) -> Event:
    return {"error": message_of(error)}


class Ollama(ApiHandlers):
    """The handlers of Ollama's API."""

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
            route("POST", "embed", kept_alive(self.embed, _error), "Generate"),
            route("POST", "embeddings", kept_alive(self.embedding, _error), "Generate"),
            *(route("POST", path, partial(_refuse, _NO_FILES), "Jobs") for path in ("pull", "push", "create", "copy")),
            route("DELETE", "delete", partial(_refuse, _NO_FILES), "Jobs"),
        ]

    async def generate(self, kind: str, call: AuthenticatedRequest) -> ASGIApp:
        """Answer a "chat", or "generate" after a prompt. A body without either starts the model, unless it unloads."""

        def done(model: str, reason: str) -> ASGIApp:
            return JSONResponse({**OllamaReply(model, kind == "chat", [ChoiceState()]).whole(), "done_reason": reason})

        body, response_id = await self._parse(f"ollama-{kind}", call)
        if body.get("unloads"):
            await self._running_job(body["model"], call.caller)
            return done(body["model"], "unload")
        routed = await self._with_job(f"ollama-{kind}", call, body, response_id)
        if not routed.requests:
            return done(routed.model, "load")
        return await self._answer(routed, call, lambda choices, _: OllamaReply(routed.model, kind == "chat", choices))

    async def embed(self, call: AuthenticatedRequest) -> ASGIApp:
        """An embedding of length 1 for each input. A body without any only starts the model."""
        began_s, routed = trio.current_time(), await self._route("ollama-embed", call)
        vectors, tokens = await self._pool(routed, call, lambda output: to_json(vector_of(output)))
        counts = {"total_duration": int((trio.current_time() - began_s) * 1e9), "load_duration": 0}
        return with_list({"model": routed.model, **counts, "prompt_eval_count": tokens}, "embeddings", vectors)

    async def embedding(self, call: AuthenticatedRequest) -> ASGIApp:
        """The older route: one embedding, as the model gives it."""
        vectors, _ = await self._pool(await self._route("ollama-embeddings", call), call, vector_of)
        return JSONResponse({"embedding": vectors[0] if vectors else []})

    async def show(self, call: AuthenticatedRequest) -> ASGIApp:
        """What a model can do, and its job's context. Starts no model: one without a job has no context."""
        model = (await self._read("ollama-show", call.body, ""))["model"]
        found = mesh_pb2.Tokenized()
        if (job := await self._running_job(model, call.caller)) is not None:
            request = mesh_pb2.GenerateRequest(job=job.job, tokens=mesh_pb2.GenerateRequest.Tokens(ids=[0]))
            found = await self._jobs.tokenize(request, call.caller, call.credential)
            model = model or job.names[-1]
        info = {"general.architecture": _FAMILY, "general.basename": model}
        return JSONResponse(
            {
                **dict.fromkeys(("modelfile", "template"), ""),
                "parameters": f"num_ctx {found.context}" if job else "",
                "modified_at": _time(self._since_s),
                "details": _DETAILS,
                "model_info": {**info, f"{_FAMILY}.context_length": found.context} if job else info,
                "capabilities": [
                    *["completion", "tools"] * (not found.is_encoder),
                    *["embedding"] * found.embeds,
                    *["thinking"] * found.can_reason,
                    *["vision"] * found.reads_images,
                ],
            }
        )

    async def tags(self, call: AuthenticatedRequest) -> ASGIApp:
        """The models that are served, or that a request may start."""
        return JSONResponse({"models": [self._entry(name) for name in self._models(call.caller)]})

    async def running(self, call: AuthenticatedRequest) -> ASGIApp:
        """The models that are served."""
        found = [
            {**self._entry(name), **({"context_length": job.context} if job.context else {})}
            for name, job in self._models(call.caller).items()
            if job is not None
        ]
        return JSONResponse({"models": found})

    async def _running_job(self, model: str, caller: Caller) -> JobLocation | None:
        """The job for `model`; None if it has none and a request may start it. Raises as `models.find`."""
        with suppress(JobNotFound):
            return models.find(model, self._jobs.known(caller))
        name = await self._listed_name(model.removesuffix(_LATEST), caller)
        try:
            return models.find(name, self._jobs.known(caller))
        except JobNotFound:
            startable = [] if self._startable is None else self._startable.names()
            if not any(may_mean(name, each) for each in startable):
                raise
        return None

    async def _find(self, model: str, caller: Caller) -> JobLocation:
        with suppress(JobNotFound):
            return models.find(model, self._jobs.known(caller))
        return await super()._find(model.removesuffix(_LATEST), caller)

    def _entry(self, name: str) -> dict[str, Any]:
        """A model's entry in Ollama's lists. This peer may lack the files, so the size is 0 and the digest hashes the
        name.
        """
        described = {"modified_at": _time(self._since_s), "size": 0, "digest": sha256(name.encode()).hexdigest()}
        return {"name": name, "model": name, **described, "details": _DETAILS}


async def _version(call: AuthenticatedRequest) -> ASGIApp:
    return JSONResponse({"version": _API_VERSION, "isthmus": VERSION})


async def _refuse(why: str, call: AuthenticatedRequest) -> ASGIApp:
    raise RequestError(why)


@dataclass
class OllamaReply:
    """A response in Ollama's format to a chat or a prompt, with one choice. Implements `endpoints.ApiResponse`."""

    model: str
    chat: bool
    choices: list[ChoiceState]

    @property
    def framing(self) -> Framing:
        """Lines of JSON. Clients parse every line, so a keep-alive is a piece of the answer without text."""
        return Framing(lambda event, _: _line(event), _error, lambda _: _line(self._document()), content_type=_NDJSON)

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
        return {"model": self.model, "created_at": datetime.now(UTC).isoformat(), **fields, **logprobs, "done": False}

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


def _time(unix_s: int) -> str:
    return datetime.fromtimestamp(unix_s, UTC).isoformat()
