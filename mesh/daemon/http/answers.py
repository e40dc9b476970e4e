"""Chat completions and text completions in OpenAI's format, complete or as stream events."""

from __future__ import annotations

import math
import secrets
from dataclasses import dataclass, field
from itertools import batched
from typing import Any, Protocol

from mesh.daemon.http.choice import ChoiceState, Piece
from mesh.daemon.http.errors import described
from mesh.daemon.http.events import Event, Framing, comment, server_sent
from mesh.daemon.http.tool_calls import ToolCall
from mesh.models.text.reasoning import ReasoningText
from mesh.wire.v1 import mesh_pb2

OPENAI_STREAM = Framing(server_sent, described, idle=comment, end="data: [DONE]\n\n")
#: Client libraries hide comments, so a program's timeout between chunks needs chunks, also within a long tool call.
_EMPTY_CHUNK_S = 20.0


@dataclass
class OpenAIResponse:
    """The response to one HTTP request, for a chat or for text prompts.

    Each prompt has `answers` consecutive choices, and its tokens are counted once.
    """

    model: str
    chat: bool
    created_s: int
    choices: list[ChoiceState]
    answers: int = 1
    revision: str = field(default="", kw_only=True)
    id: str = field(default_factory=lambda: secrets.token_hex(12))
    #: See `ParsedBody`.
    tool_types: dict[str, str] = field(default_factory=dict)
    #: The choices whose role was sent. openai's client would join a second one to it.
    _introduced: set[int] = field(default_factory=set)

    @property
    def completion_id(self) -> str:
        """The id that the client sees."""
        return f"{'chatcmpl' if self.chat else 'cmpl'}-{self.id}"

    @property
    def framing(self) -> Framing:
        """Server-sent events, with comments and now and then a chunk without text as keep-alives."""
        return OPENAI_STREAM._replace(empty_event=self._empty_chunk, empty_event_s=_EMPTY_CHUNK_S)

    def whole(self) -> dict[str, Any]:
        """Build the JSON body of a non-streaming response, once all choices are finished."""
        return {**self._head("chat.completion"), "choices": list(map(self._whole, self.choices)), "usage": self.usage()}

    def _whole(self, choice: ChoiceState) -> dict[str, Any]:
        index = next(index for index, each in enumerate(self.choices) if each is choice)
        fields: dict[str, Any] = {"text": choice.text}
        if self.chat:
            message: dict[str, Any] = {
                "role": "assistant",
                "content": choice.text if choice.text or not choice.calls else None,
            }
            if choice.reasoned:
                message["reasoning_content"] = choice.reasoned
            if choice.calls:
                message["tool_calls"] = [self._called(call) for call in choice.calls]
            fields = {"message": message}
        return {"index": index, **fields, **self._about(choice, choice.finish_reason)}

    def first(self, index: int) -> list[Event]:
        """Return the stream events that start a choice: its role, or the echoed prompt."""
        fields = self._empty_delta(index) if self.chat else {"text": self.choices[index].text}
        return [self._part(index, fields, None)]

    def _empty_delta(self, index: int) -> dict[str, Any]:
        role = {} if index in self._introduced else {"role": "assistant"}
        self._introduced.add(index)
        return {"delta": {**role, "content": ""}}

    def _empty_chunk(self) -> Event:
        unfinished = [index for index, choice in enumerate(self.choices) if not choice.finish_reason]
        choices = []
        for index in unfinished[:1]:
            fields = self._empty_delta(index) if self.chat else {"text": ""}
            choices.append({"index": index, **fields, "logprobs": None, "finish_reason": None})
        return {**self._head("chat.completion.chunk"), "choices": choices}

    def part(self, index: int, new: Piece, finish_reason: str | None = None) -> list[Event]:
        """Return the stream events for new text or a tool call of one choice."""
        if isinstance(new, ToolCall):
            number = next(number for number, call in enumerate(self.choices[index].calls) if call is new)
            fields: dict[str, Any] = {"delta": {"tool_calls": [{"index": number, **self._called(new)}]}}
        elif self.chat:
            name = "reasoning_content" if isinstance(new, ReasoningText) else "content"
            fields = {"delta": {name: new} if new else {}}
        else:
            fields = {"text": new}
        return [self._part(index, fields, finish_reason)]

    def last(self, *, usage: bool) -> list[Event]:
        """The events that end the stream, with token counts if `usage`."""
        return [{**self._head("chat.completion.chunk"), "choices": [], "usage": self.usage()}] if usage else []

    def _called(self, call: ToolCall) -> dict[str, Any]:
        """Format a tool call as OpenAI does, with a new id."""
        kind = self.tool_types.get(call.name, "function")
        given = {"input": call.input} if kind == "custom" else {"arguments": call.arguments}
        return {"id": f"call_{secrets.token_hex(12)}", "type": kind, kind: {"name": call.name, **given}}

    def _part(self, index: int, fields: dict[str, Any], finish_reason: str | None) -> Event:
        choice = {"index": index, **fields, **self._about(self.choices[index], finish_reason)}
        return {**self._head("chat.completion.chunk"), "choices": [choice]}

    def _about(self, choice: ChoiceState, finish_reason: str | None) -> dict[str, Any]:
        """The fields of a choice besides its text. `timings` is an extension, which OpenAI's clients ignore."""
        about = {"logprobs": self._logprobs(choice), "finish_reason": finish_reason}
        return {**about, "timings": choice.timings} if choice.timings else about

    def _logprobs(self, choice: ChoiceState) -> dict[str, Any] | None:
        """Remove and return a choice's log probabilities that the client has not received yet; None if there
        are none.
        """
        if not choice.logprobs:
            return None
        if self.chat:
            return {"content": chat_logprobs(choice)}
        new, choice.logprobs = choice.logprobs, []
        return {
            "tokens": [own.text for own, *_ in new],
            "token_logprobs": [_or_none(own, own.logprob) for own, *_ in new],
            "top_logprobs": [_or_none(own, {each.text: each.logprob for each in top}) for own, *top in new],
            "text_offset": [choice.offset(own) for own, *_ in new],
        }

    def usage(self) -> dict[str, Any]:
        """Token counts over all prompts and choices. Draft tokens are reported as OpenAI's prediction tokens.

        A prompt is counted once for all of its choices, with the fewest cached tokens among them: whichever choice
        comes first computes the prompt, and the others find it in the cache.
        """
        first = self.choices[:: self.answers]
        prompts, tokens = sum(each.prompt_tokens for each in first), sum(each.tokens for each in self.choices)
        cached = (
            min(each.counted("cached") for each in same) for same in batched(self.choices, self.answers, strict=False)
        )
        drafted, accepted = (sum(each.counted(name) for each in self.choices) for name in ("drafted", "accepted"))
        details = {"accepted_prediction_tokens": accepted, "rejected_prediction_tokens": drafted - accepted}
        details = details if drafted else {}
        if reasoning := sum(each.reasoning_tokens for each in self.choices):
            details["reasoning_tokens"] = reasoning
        return {
            "prompt_tokens": prompts,
            "completion_tokens": tokens,
            "total_tokens": prompts + tokens,
            "prompt_tokens_details": {"cached_tokens": sum(cached)},
            **({"completion_tokens_details": details} if details else {}),
        }

    def _head(self, kind: str) -> dict[str, Any]:
        kind = kind if self.chat else "text_completion"
        return {"id": self.completion_id, "object": kind, "created": self.created_s, **answered_by(self)}


class _Answer(Protocol):
    @property
    def model(self) -> str: ...
    @property
    def revision(self) -> str: ...


def answered_by(answer: _Answer) -> dict[str, str]:
    """The fields that say what has answered. Only OpenAI's chats define one for a revision, so all APIs get that."""
    return {"model": answer.model, **({"system_fingerprint": answer.revision} if answer.revision else {})}


def chat_logprobs(choice: ChoiceState) -> list[dict[str, Any]]:
    """Remove and return a choice's log probabilities that the client has not received yet, in the chat completion
    format.
    """
    new, choice.logprobs = choice.logprobs, []
    return [{**_logprob(own), "top_logprobs": list(map(_logprob, top))} for own, *top in new]


def _or_none[T](own: mesh_pb2.Logprob, value: T) -> T | None:
    """`value`, or None for a prompt's first token, which has no log probability."""
    return None if math.isnan(own.logprob) else value


def _logprob(each: mesh_pb2.Logprob) -> dict[str, Any]:
    return {"token": each.text, "logprob": each.logprob, "bytes": list(each.raw)}
