"""Anthropic's Messages API, for the jobs of the mesh."""

from __future__ import annotations

import json
import secrets
from dataclasses import dataclass, field
from typing import Any

from starlette.responses import JSONResponse, Response
from starlette.routing import BaseRoute, Route

from mesh.daemon.http.answers import answered_by
from mesh.daemon.http.choice import ChoiceState, Piece
from mesh.daemon.http.endpoints import ApiHandlers, keep_alive_as
from mesh.daemon.http.errors import message_of, overflows, status_of
from mesh.daemon.http.events import Event, Framing, server_sent
from mesh.daemon.http.middleware import AuthenticatedRequest, AuthMiddleware
from mesh.daemon.http.tool_calls import ToolCall
from mesh.models.text.reasoning import ReasoningText

_ERRORS = {
    400: "invalid_request_error",
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    408: "invalid_request_error",
    413: "request_too_large",
    429: "rate_limit_error",
    503: "overloaded_error",
    504: "timeout_error",
}
#: Clients drop thinking without a signature. Nothing here checks one.
_SIGNATURE = "unsigned"
#: Anthropic's libraries hide pings, and Claude Code gives up on a stream that has nothing else: 2.1.358 does so after
#: 600 s, and one that does not count pings after 300 s.
_EMPTY_EVENT_S = 240.0


def _error(error: Exception) -> Event:
    # Claude Code shortens its history when it reads these words.
    message = ("prompt is too long: " if overflows(error) else "") + message_of(error)
    return {"type": "error", "error": {"type": _ERRORS.get(status_of(error), "api_error"), "message": message}}


class Anthropic(ApiHandlers):
    """The handlers of Anthropic's API."""

    def routes(self, auth: AuthMiddleware) -> list[BaseRoute]:
        """The Starlette routes of this API, each behind `auth`."""
        return [
            Route("/v1/messages", auth.guard(self.messages, "Generate", _error), methods=["POST"]),
            Route("/v1/messages/count_tokens", auth.guard(self.count_tokens, "Tokenize", _error), methods=["POST"]),
        ]

    async def messages(self, call: AuthenticatedRequest) -> Response | None:
        """Answer a chat."""
        message = AnthropicMessage("", [ChoiceState()], f"msg_{call.response_id}")
        keep_alive_as(message, call)
        return await self._answer(await self._route("messages", call), call, message)

    async def count_tokens(self, call: AuthenticatedRequest) -> Response:
        """Count the tokens of a chat's prompt."""
        found = await self._tokenized(await self._route("messages", call, computes=False), call)
        return JSONResponse({"input_tokens": len(found.token_ids)})


@dataclass
class AnthropicMessage:
    """A response in Anthropic's format: one message of content blocks. Implements `endpoints.ApiResponse`."""

    model: str
    revision: str = field(default="", kw_only=True)
    choices: list[ChoiceState]
    id: str
    #: The types of the blocks streamed so far. `_open` says whether the last one is unfinished.
    _blocks: list[str] = field(default_factory=list)
    _open: bool = False
    _has_started: bool = False

    @property
    def completion_id(self) -> str:
        """The id that the client sees."""
        return self.id

    @property
    def framing(self) -> Framing:
        """Server-sent events, with pings and after a long silence a delta that changes nothing as keep-alives."""
        ping = server_sent({"type": "ping"}, "")
        return Framing(server_sent, _error, lambda _: ping, empty_event=self._empty, empty_event_s=_EMPTY_EVENT_S)

    def whole(self) -> Event:
        """Build the JSON body of a non-streaming response: the complete message."""
        choice = self.choices[0]
        content: list[dict[str, Any]] = []
        if choice.reasoned:
            content.append({"type": "thinking", "thinking": choice.reasoned, "signature": _SIGNATURE})
        if choice.text:
            content.append({"type": "text", "text": choice.text})
        content += [_tool_use(call, json.loads(call.arguments)) for call in choice.calls]
        return {**self._message(), "content": content, **self._ending()}

    def first(self, index: int) -> list[Event]:
        """Return the server-sent event that starts a streamed message."""
        self._has_started = True
        return [{"type": "message_start", "message": self._message()}]

    def part(self, index: int, new: Piece, finish_reason: str | None = None) -> list[Event]:
        """The stream events for new text or a tool call."""
        events: list[Event] = []
        if isinstance(new, ToolCall):
            events += [*self._start(_tool_use(new, {})), self._delta("input_json", partial_json=new.arguments)]
            events += self._stop()
        elif new:
            kind = "thinking" if isinstance(new, ReasoningText) else "text"
            if not self._open or self._blocks[-1] != kind:
                events += self._start({"type": kind, kind: "", **({"signature": ""} if kind == "thinking" else {})})
            events.append(self._delta(kind, **{kind: new}))
        return events + (self._stop() if finish_reason else [])

    def last(self, *, usage: bool) -> list[Event]:
        """Return the server-sent events that end a streamed message."""
        return [{"type": "message_delta", "delta": self._ending(), "usage": self._usage()}, {"type": "message_stop"}]

    def _empty(self) -> Event:
        """An event that adds nothing. It opens no block, because that would change the message and its indices."""
        if self._open:
            kind = self._blocks[-1]
            return self._delta(kind, **{kind: ""})
        if not self._has_started:
            return {"type": "ping"}  # clients refuse any other event before `message_start`
        return {"type": "message_delta", "delta": {"stop_reason": None, "stop_sequence": None}, "usage": self._usage()}

    def _start(self, block: dict[str, Any]) -> list[Event]:
        events = self._stop()
        self._blocks.append(block["type"])
        self._open = True
        return [*events, self._event("start", content_block=block)]

    def _stop(self) -> list[Event]:
        if not self._open:
            return []
        self._open = False
        signed = [self._delta("signature", signature=_SIGNATURE)] if self._blocks[-1] == "thinking" else []
        return [*signed, self._event("stop")]

    def _delta(self, kind: str, **content: str) -> Event:
        return self._event("delta", delta={"type": f"{kind}_delta", **content})

    def _event(self, name: str, **content: Any) -> Event:
        return {"type": f"content_block_{name}", "index": len(self._blocks) - 1, **content}

    def _message(self) -> Event:
        head = {"id": self.id, "type": "message", "role": "assistant", **answered_by(self)}
        return {**head, "content": [], "stop_reason": None, "stop_sequence": None, "usage": self._usage()}

    def _ending(self) -> dict[str, str | None]:
        choice = self.choices[0]
        if choice.finish_reason == "length":
            reason = "model_context_window_exceeded" if choice.context_full else "max_tokens"
        else:
            reason = "tool_use" if choice.calls else "stop_sequence" if choice.stop_string else "end_turn"
        return {"stop_reason": reason, "stop_sequence": choice.stop_string if reason == "stop_sequence" else None}

    def _usage(self) -> dict[str, int]:
        """Token counts in Anthropic's format, in which the three kinds of input tokens add up to the prompt's
        length.
        """
        choice = self.choices[0]
        return {
            "input_tokens": choice.prompt_tokens - choice.counted("cached"),
            "cache_creation_input_tokens": 0,
            "cache_read_input_tokens": choice.counted("cached"),
            "output_tokens": choice.tokens,
        }


def _tool_use(call: ToolCall, arguments: object) -> dict[str, Any]:
    return {"type": "tool_use", "id": f"toolu_{secrets.token_hex(12)}", "name": call.name, "input": arguments}
