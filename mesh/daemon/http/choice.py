"""One choice of a response while it is generated: its text, reasoning, tool calls and counts, for every API."""

from __future__ import annotations

import codecs
import json
from dataclasses import dataclass, field
from typing import Any

from mesh.daemon.http.tool_calls import ToolCall, ToolCalls
from mesh.models.text.markup import OwnMarks
from mesh.models.text.reasoning import Markup, ReasoningParser, ReasoningText, ToolMessage
from mesh.wire.v1 import mesh_pb2

#: A piece of output: text, which may be `ReasoningText`, or a tool call.
Piece = str | ToolCall


@dataclass
class ChoiceState:
    """The state of one choice of a response, accumulated from its generation events."""

    #: If set, parses tool calls out of the text.
    tools: ToolCalls | None = None
    #: If set, parses reasoning out of the text.
    reasoning: ReasoningParser | None = None
    #: The text so far. It starts with the echoed prompt, if there is one.
    text: str = ""
    #: Whether tool calls after the first are dropped.
    single_call: bool = False
    reasoned: str = ""
    #: For each token that has not been sent yet: its log probability, then those of the top tokens.
    logprobs: list[list[mesh_pb2.Logprob]] = field(default_factory=list)
    calls: list[ToolCall] = field(default_factory=list)
    tokens: int = 0
    #: The number of tokens up to the end of the reasoning, including its tags.
    reasoning_tokens: int = 0
    finish_reason: str | None = None
    #: The stop string that ended the choice, if one did.
    stop_string: str = ""
    #: Whether the choice reached the job's context length before `max_tokens`.
    context_full: bool = False
    #: 0 until the request has started.
    prompt_tokens: int = 0
    #: The timings of the last token, or of the whole choice once it is finished (`mesh.protocol.values.Generation`).
    timings: dict[str, Any] = field(default_factory=dict)
    _offset: int = 0
    _characters: codecs.IncrementalDecoder = field(
        default_factory=lambda: codecs.getincrementaldecoder("utf-8")("replace")
    )

    def add(self, event: mesh_pb2.GenerateEvent) -> list[Piece]:
        """Apply a generation event, and return the new pieces of text, reasoning and tool calls."""
        self.prompt_tokens = event.prompt_tokens or self.prompt_tokens
        self.tokens += len(event.token_ids)
        timings = event.timings_json or event.turn_json
        self.timings = json.loads(timings) if timings else {}
        if event.prompt_logprobs:
            self.logprobs += [list(each.tokens) for each in event.prompt_logprobs]
        if event.logprobs:
            self.logprobs.append(list(event.logprobs))
        new: list[Piece] = []
        for each in self._pieces(event):
            if isinstance(each, ToolCall):
                if self.single_call and self.calls:
                    continue
                self.calls.append(each)
            elif isinstance(each, ReasoningText):
                self.reasoned += each
            else:
                self.text += each
            new.append(each)
        if event.finish_reason:
            self.finish_reason = "tool_calls" if self.calls and event.finish_reason == "stop" else event.finish_reason
            self.stop_string, self.context_full = event.stop_string, bool(event.full_context)
        return new

    def counted(self, what: str) -> int:
        """Read a counter from `timings`, such as "drafted"; 0 if it is absent."""
        count: int = self.timings.get(what, 0)
        return count

    def offset(self, token: mesh_pb2.Logprob) -> int:
        """The character offset of `token` in `text`. Call it once for each token, in order.

        A token may be part of a character, or absent from the text, like a special token that the tokenizer prepended.
        """
        begins, spelled = self._offset, self._characters.decode(token.raw) if token.raw else token.text
        text = self.text[begins : begins + len(spelled)]  # shorter where its end is held back
        if not spelled.startswith(text):
            # Special tokens are in brackets, and SentencePiece puts a space before the first word.
            spelled = "" if spelled.startswith(("<", "[")) else spelled.removeprefix(" ")
        self._offset += len(spelled)
        return begins

    def _pieces(self, event: mesh_pb2.GenerateEvent) -> list[Piece]:
        if self.reasoning is None:
            return [event.text] if event.text else []
        if event.own_marks_json:
            self.reasoning.own = own = OwnMarks.read(event.own_marks_json)
            if self.tools is not None and own.calls is not None:
                self.tools.learn(own.calls)
        if event.reasoning:
            self.reasoning.begin(event.reasoning_end)
        reasoned, texts = self.reasoning.active, self.reasoning.push(event.text)
        if reasoned or self.reasoning.active or any(isinstance(text, ReasoningText) for text in texts):
            self.reasoning_tokens = self.tokens
        found: list[Piece] = []
        for text in texts + (self.reasoning.finish() if event.finish_reason else []):
            if isinstance(text, Markup):
                continue
            if self.tools is None or isinstance(text, ReasoningText):
                found.append(text)
            elif isinstance(text, ToolMessage):
                found += self.tools.addressed(text.recipient, text)
            else:
                found += self.tools.push(text)
        if self.tools is not None and event.finish_reason:
            found += self.tools.finish(cut=event.finish_reason != "stop")
            if self.reasoning.active and event.finish_reason == "stop":
                # Some models go from reasoning to their calls without closing it.
                found += self.tools.final_calls(self.reasoned + "".join(texts))
        return found
