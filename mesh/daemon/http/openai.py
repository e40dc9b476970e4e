"""OpenAI's API, with some of vLLM's additions, for the jobs of the mesh."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from functools import partial
from typing import Any

from starlette.responses import JSONResponse, Response
from starlette.routing import BaseRoute, Route

from mesh.daemon.http import models
from mesh.daemon.http.answers import OpenAIResponse
from mesh.daemon.http.choice import ChoiceState
from mesh.daemon.http.endpoints import ApiHandlers, keep_alive_as
from mesh.daemon.http.middleware import AuthenticatedRequest, AuthMiddleware
from mesh.daemon.http.responses import ItemResponse
from mesh.errors import JobNotFound


class OpenAI(ApiHandlers):
    """The handlers of OpenAI's API."""

    def routes(self, auth: AuthMiddleware) -> list[BaseRoute]:
        """The Starlette routes of this API, each behind `auth`."""
        return [
            Route("/v1/models", auth.guard(self.models, "Jobs"), methods=["GET"]),
            Route("/v1/models/{model:path}", auth.guard(self.model, "Jobs"), methods=["GET"]),
            Route("/v1/chat/completions", auth.guard(partial(self.complete, "chat"), "Generate"), methods=["POST"]),
            Route("/v1/completions", auth.guard(partial(self.complete, "completion"), "Generate"), methods=["POST"]),
            Route("/v1/responses", auth.guard(self.respond, "Generate"), methods=["POST"]),
            Route("/lora-adapters", auth.guard(self.adapters, "Jobs"), methods=["GET"]),
            Route("/tokenize", auth.guard(self.tokenize, "Tokenize"), methods=["POST"]),
            Route("/detokenize", auth.guard(self.detokenize, "Tokenize"), methods=["POST"]),
        ]

    async def models(self, call: AuthenticatedRequest) -> Response:
        """List the models."""
        data = [
            models.startable(name, self._since_s) if job is None else models.described(name, job, self._since_s)
            for name, job in (await self._models(call.caller)).items()
        ]
        return JSONResponse({"object": "list", "data": [_for_client(each, call) for each in data], "has_more": False})

    async def model(self, call: AuthenticatedRequest) -> Response:
        """Describe one model."""
        name = call.request.path_params["model"]
        job, since_s = await self._look_up(name, call.caller), self._since_s
        entry = models.startable(name, since_s) if isinstance(job, str) else models.described(name, job, since_s)
        return JSONResponse(_for_client(entry, call))

    async def adapters(self, call: AuthenticatedRequest) -> Response:
        """List the LoRA adapters of a served model in llama-server's format, with the scales that apply by default."""
        job = await self._look_up(call.request.query_params.get("model", ""), call.caller)
        if isinstance(job, str):
            raise JobNotFound(f"{job} is not loaded: its first request loads it")
        return JSONResponse(
            [{"id": id, "path": name, "scale": float(name == job.names[-1])} for id, name in enumerate(job.adapters)]
        )

    async def complete(self, kind: str, call: AuthenticatedRequest) -> Response | None:
        """Generate: `kind` is "chat" or "completion"."""
        response = OpenAIResponse("", kind == "chat", int(time.time()), [ChoiceState()], id=call.response_id)
        keep_alive_as(response, call)
        routed = await self._route(kind, call)
        response.answers, response.tool_types = routed.body["choices_per_prompt"], routed.body["tool_types"]
        return await self._answer(routed, call, response)

    async def respond(self, call: AuthenticatedRequest) -> Response | None:
        """Generate in the format of `/v1/responses`."""
        response = ItemResponse("", int(time.time()), [ChoiceState()], f"resp_{call.response_id}")
        keep_alive_as(response, call)
        routed = await self._route("response", call)
        response.namespaced, response.tool_types = routed.body.get("namespaced", {}), routed.body["tool_types"]
        return await self._answer(routed, call, response)

    async def tokenize(self, call: AuthenticatedRequest) -> Response:
        """The tokens of a prompt, in vLLM's format."""
        found = await self._tokenized(await self._route("tokenize", call, computes=False), call)
        tokens = list(found.token_ids)
        return JSONResponse({"count": len(tokens), "max_model_len": found.context, "tokens": tokens})

    async def detokenize(self, call: AuthenticatedRequest) -> Response:
        """The text of tokens, in vLLM's format."""
        found = await self._tokenized(await self._route("tokens", call, computes=False), call)
        return JSONResponse({"prompt": found.text})


def _for_client(entry: dict[str, Any], call: AuthenticatedRequest) -> dict[str, Any]:
    """Add Anthropic's keys to a model's entry if the caller is an Anthropic client, which lists models at the same
    path.
    """
    if "anthropic-version" not in call.request.headers:
        return entry
    created = datetime.fromtimestamp(entry["created"], UTC).isoformat()
    return {**entry, "type": "model", "display_name": entry["id"], "created_at": created}
