"""The format of OpenAI's `/v1/responses`: a list of items, which are messages and tool calls."""

from __future__ import annotations

import json
import secrets
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any

from mesh.daemon.http.answers import OPENAI_STREAM, answered_by, chat_logprobs
from mesh.daemon.http.choice import ChoiceState, Piece
from mesh.daemon.http.errors import described
from mesh.daemon.http.events import Event, Framing
from mesh.daemon.http.tool_calls import ToolCall
from mesh.models.text.reasoning import ReasoningText

#: The kinds of text items, the type of their content, and the prefix of their ids.
_MESSAGE, _REASONING = "message", "reasoning"
_TEXTS = {_MESSAGE: "output_text", _REASONING: "reasoning_text"}
_IDS = {_MESSAGE: "msg", _REASONING: "rs"}
#: For the types of calls whose text is streamed: the key of that text, and the name of its events.
_CALL_TEXTS = {
    "function_call": ("arguments", "function_call_arguments"),
    "custom_tool_call": ("input", "custom_tool_call_input"),
}
#: Codex drops a stream after 300 s without an event, and comments do not count. The event repeats all output so far,
#: because openai's JavaScript client replaces its own copy with it, so it is not sent every second.
_EMPTY_EVENT_S = 5.0


@dataclass
class ItemResponse:
    """A response in the format of `/v1/responses`, with one choice. Implements `endpoints.ApiResponse`."""

    model: str
    revision: str = field(default="", kw_only=True)
    created_s: int
    choices: list[ChoiceState]
    id: str = field(default_factory=lambda: f"resp_{secrets.token_hex(12)}")
    #: See `ParsedBody`.
    namespaced: dict[str, list[str]] = field(default_factory=dict)
    tool_types: dict[str, str] = field(default_factory=dict)
    _output: list[dict[str, Any]] = field(default_factory=list)
    _events: int = 0

    @property
    def completion_id(self) -> str:
        """The id that the client sees."""
        return self.id

    @property
    def framing(self) -> Framing:
        """Server-sent events, with keep-alives and errors that are states of this response."""
        return OPENAI_STREAM._replace(error=self._failed, empty_event=self._progress, empty_event_s=_EMPTY_EVENT_S)

    def whole(self) -> dict[str, Any]:
        """Build the JSON body of a non-streaming response."""
        choice = self.choices[0]
        if not self._output:
            self._output = [self._message(choice.reasoned, _REASONING)] if choice.reasoned else []
            if choice.text or not choice.calls:
                self._output.append(self._message(choice.text))
                self._add_logprobs()
            self._output += map(self._call_item, choice.calls)
        cut = choice.finish_reason == "length"
        usage = {
            "input_tokens": choice.prompt_tokens,
            "input_tokens_details": {"cached_tokens": choice.counted("cached"), "cache_write_tokens": 0},
            "output_tokens": choice.tokens,
            "output_tokens_details": {"reasoning_tokens": choice.reasoning_tokens},
            "total_tokens": choice.prompt_tokens + choice.tokens,
        }
        details = {"reason": "max_output_tokens"} if cut else None
        document = self._document("incomplete" if cut else "completed")
        timings = {"timings": choice.timings} if choice.timings else {}
        return {**document, "incomplete_details": details, "usage": usage, **timings}

    def first(self, index: int) -> list[Event]:
        """Return the server-sent events that start a streamed response."""
        return [self._progress(), self._progress()]  # two also after keep-alives, because event ids count them

    def _progress(self) -> Event:
        """The response so far. Clients demand `response.created` as the first event."""
        return self._event("in_progress" if self._events else "created", response=self._document("in_progress"))

    def _failed(self, error: Exception) -> Event:
        """Codex reads the error of the response, and openai's clients raise only one at the top of an event."""
        details = described(error)["error"]
        response = self._document("failed") | {"error": {"code": details["code"], "message": details["message"]}}
        return self._event("failed", response=response, error=details)

    def part(self, index: int, new: Piece, finish_reason: str | None = None) -> list[Event]:
        """Return the server-sent events for new text or a function call."""
        events = []
        if isinstance(new, ToolCall):
            events += self._text_ends()
            events += self._call(self._call_item(new))
        elif new:
            kind = _REASONING if isinstance(new, ReasoningText) else _MESSAGE
            if self._writing and self._output[-1]["type"] != kind:
                events += self._text_ends()
            if not self._writing:
                events += self._text_begins(kind)
            self._output[-1]["content"][0]["text"] += new
            logprobs = self._add_logprobs() if kind == _MESSAGE else []
            events.append(self._event(f"{_TEXTS[kind]}.delta", **self._at_text(), delta=new, logprobs=logprobs))
        return events + (self._text_ends() if finish_reason else [])

    def last(self, *, usage: bool) -> list[Event]:
        """Return the server-sent event that ends a streamed response."""
        whole = self.whole()
        return [self._event(whole["status"], response=whole)]

    @property
    def _writing(self) -> bool:
        """Whether the response's last output item is a message that is still being generated."""
        return bool(self._output) and self._output[-1]["status"] == "in_progress"

    def _message(self, text: str, kind: str = _MESSAGE, status: str = "completed") -> dict[str, Any]:
        """Build a text item: a message, or reasoning. Its id is deterministic, so it survives a resumed stream."""
        more: dict[str, Any] = {"role": "assistant"} if kind == _MESSAGE else {"summary": []}
        name = f"{_IDS[kind]}_{self.id.removeprefix('resp_')}{len(self._output):02x}"
        return {"type": kind, "id": name, **more, "status": status, "content": [_text(text, kind)]}

    def _add_logprobs(self) -> list[dict[str, Any]]:
        """Move the log probabilities of the newest tokens to the current message, and return them."""
        new = chat_logprobs(self.choices[0])
        self._output[-1]["content"][0]["logprobs"] += new
        return new

    def _call_item(self, call: ToolCall) -> dict[str, Any]:
        """Build the item of a tool call. Its ids are deterministic, so they survive a resumed stream."""
        number = next(number for number, each in enumerate(self.choices[0].calls) if each is call)
        serial = blake2b(f"{self.id} {number}".encode(), digest_size=12).hexdigest()
        item, names = {"call_id": f"call_{serial}", "status": "completed"}, {"name": call.name}
        if call.name in self.namespaced:
            names["namespace"], names["name"] = self.namespaced[call.name]
        match self.tool_types.get(call.name):
            case "custom":
                return {"type": "custom_tool_call", "id": f"ctc_{serial}", **item, **names, "input": call.input}
            case "tool_search":
                search = {"execution": "client", "arguments": json.loads(call.arguments)}
                return {"type": "tool_search_call", "id": f"tsc_{serial}", **item, **search}
        return {"type": "function_call", "id": f"fc_{serial}", **item, **names, "arguments": call.arguments}

    def _text_begins(self, kind: str) -> list[Event]:
        item = self._message("", kind, "in_progress")
        added = self._event("output_item.added", output_index=len(self._output), item={**item, "content": []})
        self._output.append(item)
        return [added, self._event("content_part.added", **self._at_text(), part=_text("", kind))]

    def _text_ends(self) -> list[Event]:
        if not self._writing:
            return []
        item = self._output[-1]
        item["status"] = "completed"
        (part,) = item["content"]
        if item["type"] == _MESSAGE:
            self._add_logprobs()
        done = {"text": part["text"], "logprobs": part.get("logprobs", [])}
        return [
            self._event(f"{_TEXTS[item['type']]}.done", **self._at_text(), **done),
            self._event("content_part.done", **self._at_text(), part=part),
            self._event("output_item.done", output_index=len(self._output) - 1, item=item),
        ]

    def _call(self, item: dict[str, Any]) -> list[Event]:
        at = {"item_id": item["id"], "output_index": len(self._output)}
        self._output.append(item)
        key, stream = _CALL_TEXTS.get(item["type"], ("", ""))
        begun = {**item, **({key: ""} if key else {}), "status": "in_progress"}
        events = [self._event("output_item.added", output_index=at["output_index"], item=begun)]
        if key:
            events.append(self._event(f"{stream}.delta", **at, delta=item[key]))
            events.append(self._event(f"{stream}.done", **at, name=item["name"], **{key: item[key]}))
        return [*events, self._event("output_item.done", output_index=at["output_index"], item=item)]

    def _at_text(self) -> dict[str, Any]:
        """The fields that locate the current text item in an event."""
        return {"item_id": self._output[-1]["id"], "output_index": len(self._output) - 1, "content_index": 0}

    def _event(self, name: str, /, **fields: Any) -> Event:
        self._events += 1
        return {"type": f"response.{name}", "sequence_number": self._events - 1, **fields}

    def _document(self, status: str) -> dict[str, Any]:
        return {
            "id": self.id,
            "object": "response",
            "created_at": self.created_s,
            "status": status,
            "error": None,
            "incomplete_details": None,
            **answered_by(self),
            "output": list(self._output),
            "parallel_tool_calls": not self.choices[0].single_call,
            "tool_choice": "auto",
            "tools": [],
        }


def _text(text: str, kind: str) -> dict[str, Any]:
    return {"type": _TEXTS[kind], "text": text, **({"annotations": [], "logprobs": []} if kind == _MESSAGE else {})}
