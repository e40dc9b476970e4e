"""Translates the body of Anthropic's `/v1/messages` into a chat completion request."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any, Literal

from pydantic import Field

from mesh.errors import RequestError
from mesh.frontend.forms import (
    Document,
    Form,
    TranslatedBody,
    content_of,
    image_part,
    joined,
    overlaid,
    unknown_content,
    unsupported,
)

#: Claude Code begins its system prompt with a block that differs in each request, so no prefix of it would be cached.
_BILLING = "x-anthropic-billing-header:"
#: Claude Code's `user_id` also names the conversation: in these keys of a JSON text, or in older releases at its end.
_CONVERSATION_KEYS = ("session_id", "parent_session_id")
_OLDER_USER_ID = re.compile(r"(user_[0-9a-f]+_account_[0-9a-f-]*)_session_[0-9a-f-]+")
#: A thinking budget below each token count maps to that reasoning effort, and any larger one to "high".
_BUDGETS = ((4096, "low"), (16384, "medium"))
_CHOICES = {"auto": "auto", "any": "required", "none": "none"}


class _Block(Form):
    type: str
    text: str = ""
    thinking: str = ""
    id: str | None = None
    name: str | None = None
    input: dict[str, Any] = Field(default_factory=dict)
    tool_use_id: str | None = None
    #: A lone block is the result or the error of a server tool.
    content: str | list[_Block] | _Block | None = None
    title: str | None = None
    context: str | None = None
    is_error: bool | None = None
    source: dict[str, Any] | str | None = None


class _Turn(Form):
    role: Literal["user", "assistant", "system"]
    content: str | list[_Block]


class _ToolSchema(Form):
    name: str = ""
    type: str | None = None
    description: str | None = None
    input_schema: dict[str, Any] | None = None
    input_examples: list[dict[str, Any]] | None = None
    strict: bool | None = None

    def as_function(self) -> dict[str, Any]:
        """The tool in OpenAI's chat format. Anthropic's built-in tools have a type and no schema."""
        if self.type not in (None, "custom"):
            return {"type": self.type}
        examples = (f"Example: {json.dumps(each, ensure_ascii=False)}" for each in self.input_examples or ())
        description = joined([self.description or "", *examples]) or self.description
        given = {"description": description, "parameters": self.input_schema, "strict": self.strict or None}
        function = {"name": self.name, **{key: value for key, value in given.items() if value is not None}}
        return {"type": "function", "function": function}


class _ToolChoice(Form):
    type: Literal["auto", "any", "tool", "none"] = "auto"
    name: str | None = None
    disable_parallel_tool_use: bool | None = None


class _Thinking(Form):
    type: Literal["enabled", "adaptive", "disabled"]
    budget_tokens: int | None = None


class _OutputConfig(Form):
    effort: str | None = None
    format: dict[str, Any] | None = None


class MessagesBody(TranslatedBody):
    """The body of `/v1/messages` and of `/v1/messages/count_tokens`."""

    model: str | None = None
    stream: bool | None = None
    max_tokens: int | None = None
    messages: list[_Turn] = Field(min_length=1)
    system: str | list[_Block] | None = None
    stop_sequences: list[str] | None = None
    tools: list[_ToolSchema] | None = None
    tool_choice: _ToolChoice | None = None
    thinking: _Thinking | None = None
    output_config: _OutputConfig | None = None
    output_format: dict[str, Any] | None = None
    metadata: dict[str, Any] | None = None

    def translated(self) -> Document:
        """The equivalent chat completion body. Raises RequestError."""
        extra = dict(self.model_extra or {})
        if extra.pop("mcp_servers", None):
            raise unsupported("mcp_servers", "let the client call its servers")
        blocks = [block for block in _blocks(self.system) if not block.text.startswith(_BILLING)]
        messages = [{"role": "system", "content": system}] if (system := content_of(_pieces("system", blocks))) else []
        for index, turn in enumerate(self.messages):
            messages += _messages(f"messages.{index}.content", turn)
        choice, config = self.tool_choice or _ToolChoice(), self.output_config or _OutputConfig()
        own = {
            "model": self.model,
            "stream": self.stream,
            "max_tokens": self.max_tokens,
            "messages": messages,
            "stop": self.stop_sequences,
            "tools": [tool.as_function() for tool in self.tools or ()],
            "tool_choice": _CHOICES.get(choice.type, {"name": choice.name}),
            "parallel_tool_calls": not choice.disable_parallel_tool_use,
            "continue_final_message": messages[-1]["role"] == "assistant" and "tool_calls" not in messages[-1],
            "response_format": config.format or self.output_format,
            "thinking": None if self.thinking is None else {"type": self.thinking.type},
            "reasoning_effort": config.effort or self._effort(),
            "user": _without_conversation((self.metadata or {}).get("user_id")),
        }
        return overlaid(extra, own)

    def _effort(self) -> str | None:
        if self.thinking is None or self.thinking.budget_tokens is None:
            return None
        return next((effort for limit, effort in _BUDGETS if self.thinking.budget_tokens < limit), "high")


def _without_conversation(user_id: object) -> object:
    """Remove the conversation from a `user_id` of Claude Code, so that one user's conversations share their prefixes.

    Any other id stays as it is, since all of it may be needed to keep users apart.
    """
    if not isinstance(user_id, str):
        return user_id
    if older := _OLDER_USER_ID.fullmatch(user_id):
        return older[1]
    try:
        fields = json.loads(user_id)
    except ValueError, RecursionError:
        return user_id
    if not (isinstance(fields, dict) and fields.get("device_id") and "session_id" in fields):
        return user_id
    kept = {key: value for key, value in fields.items() if key not in _CONVERSATION_KEYS}
    return json.dumps(kept, separators=(",", ":"), ensure_ascii=False)


def _blocks(content: str | list[_Block] | _Block | None) -> list[_Block]:
    if isinstance(content, _Block):
        return [content]
    return [_Block(type="text", text=content)] if isinstance(content, str) else content or []


def _messages(where: str, turn: _Turn) -> Iterator[dict[str, Any]]:
    """Convert an Anthropic turn to chat messages: one for each tool result, then one for the rest."""
    calls, thoughts, words = [], [], []
    blocks = _blocks(turn.content)
    for block in blocks:
        match block.type:
            case "tool_result":
                result = content_of(["Error: " if block.is_error else "", *_pieces(where, _blocks(block.content))])
                yield {"role": "tool", "tool_call_id": block.tool_use_id, "content": result}
            case "tool_use":
                function = {"name": block.name, "arguments": block.input}
                calls.append({"id": block.id, "type": "function", "function": function})
            case "thinking" | "redacted_thinking":
                thoughts.append(block.thinking)
            case kind if kind.endswith(("_tool_use", "_tool_result")):
                pass  # the traces of tools that Anthropic's servers ran
            case _:
                words.append(block)
    if not blocks or any(block.type != "tool_result" for block in blocks):
        more = {"tool_calls": calls, "reasoning_content": joined(thoughts)}
        content = content_of(_pieces(where, words))
        yield {"role": turn.role, "content": content, **{key: each for key, each in more.items() if each}}


def _pieces(where: str, blocks: Iterable[_Block]) -> Iterator[str | Document]:
    """The text or the image part of each content block. Raises RequestError for any other block."""
    for block in blocks:
        source = block.source if isinstance(block.source, dict) else {}
        if block.type == "text":
            yield block.text
        elif block.type == "image" and source.get("type") == "base64":
            yield image_part(f"data:;base64,{source.get('data', '')}")
        elif block.type == "image":
            raise RequestError(f"{where}: the peer fetches no URL or file: give an image a base64 source", field=where)
        elif block.type == "document" and source.get("type") in ("text", "content"):
            inner = _Block(type="document", content=source.get("content") or str(source.get("data", "")))
            yield from (block.title or "", block.context or "", *_pieces(where, _blocks(inner.content)))
        elif block.type == "search_result":
            yield from (block.title or "", str(block.source or ""), *_pieces(where, _blocks(block.content)))
        elif block.type == "tool_reference":
            yield str((block.model_extra or {}).get("tool_name", ""))
        else:
            raise unknown_content(where, block.type)
