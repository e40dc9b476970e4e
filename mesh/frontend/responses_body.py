"""Translates the body of OpenAI's `/v1/responses` into a chat completion request."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from mesh.errors import RequestError
from mesh.frontend.forms import Document, Form, TranslatedBody, joined, unsupported


class _FlatTool(Form):
    type: str
    name: str | None = None
    strict: bool | None = None
    #: The members of a namespace.
    tools: list[_FlatTool] | None = None

    def members(self) -> list[_FlatTool]:
        """The tool itself, or the tools of a namespace under the names that the model sees."""
        if self.type != "namespace":
            return [self]
        return [each.model_copy(update={"name": _qualified(self.name, each.name)}) for each in self.tools or ()]

    def nested(self) -> dict[str, Any]:
        """The tool in the nested format of chat completions."""
        function = self.model_dump(exclude_none=True, exclude={"type"} if self.strict else {"type", "strict"})
        return {"type": self.type, self.type: function}


class ResponsesBody(TranslatedBody):
    """The body of `/v1/responses`."""

    model: str | None = None
    stream: bool | None = None
    input: str | list[dict[str, Any]]
    instructions: str | None = None
    tools: list[_FlatTool] | None = None
    tool_choice: Any = None
    max_output_tokens: int | None = None
    text: dict[str, Any] | None = None
    include: list[str] | None = None

    def namespaced(self) -> dict[str, list[str]]:
        """The namespace and the own name of each function in a namespace, by the name that the model sees."""
        return {
            _qualified(tool.name, each.name): [tool.name, each.name]
            for tool in self.tools or ()
            for each in tool.tools or ()
            if tool.type == "namespace" and tool.name and each.name
        }

    def translated(self) -> Document:
        """The equivalent chat completion body. Raises RequestError."""
        extra = dict(self.model_extra or {})
        if extra.pop("prompt", None):
            raise unsupported("prompt", "no prompts are stored here")
        if not self.input:
            raise RequestError("input is empty", field="input")
        messages = [{"role": "system", "content": self.instructions}] if self.instructions else []
        items = [{"role": "user", "content": self.input}] if isinstance(self.input, str) else self.input
        if isinstance(choice := self.tool_choice, dict) and "name" in choice:
            choice = choice | {"name": _qualified(choice.get("namespace"), choice["name"])}
        return {
            **extra,
            "n": 1,
            "model": self.model,
            "stream": self.stream,
            "messages": [*messages, *_messages(items)],
            "tools": [each.nested() for tool in self.tools or () for each in tool.members()],
            "tool_choice": choice,
            "logprobs": "message.output_text.logprobs" in (self.include or ()),
            "max_completion_tokens": self.max_output_tokens,
            "response_format": (self.text or {}).get("format"),
        }


def _qualified(namespace: object, name: Any) -> Any:
    """A function's name for the model, whose chat template knows no namespaces."""
    return f"{str(namespace).removesuffix('__')}__{name}" if namespace and name else name


def _messages(items: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Convert input items to chat messages. An assistant's reasoning, text and tool calls merge into one message."""
    found: list[dict[str, Any]] = []
    reasoning = ""
    for index, item in enumerate(items):
        if item.get("type") == "reasoning":
            parts = item.get("content") or item.get("summary") or ()
            reasoning = joined(str(part.get("text", "")) for part in parts if isinstance(part, dict))
        for message in _of_item(f"input.{index}", item):
            if "tool_calls" in message and found and found[-1]["role"] == "assistant":
                found[-1].setdefault("tool_calls", []).extend(message["tool_calls"])
            else:
                found.append(message)
            if reasoning and message["role"] == "assistant":
                found[-1]["reasoning_content"] = reasoning
            reasoning = ""
    return found


def _of_item(where: str, item: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Convert an input item of `/v1/responses` to its chat message, if it has one. Raises RequestError for unsupported
    types.
    """
    match item.get("type") or ("message" if "role" in item or "id" not in item else "item_reference"):
        case "message":
            yield {"role": item.get("role"), "content": item.get("content")}
        case "function_call" | "custom_tool_call":
            arguments = item.get("arguments", json.dumps({"input": item.get("input")}))
            function = {"name": _qualified(item.get("namespace"), item.get("name")), "arguments": arguments}
            call = {"id": item.get("call_id"), "type": "function", "function": function}
            yield {"role": "assistant", "content": None, "tool_calls": [call]}
        case "function_call_output" | "custom_tool_call_output":
            yield {"role": "tool", "tool_call_id": item.get("call_id"), "content": item.get("output")}
        case "reasoning" | "web_search_call":
            pass
        case "item_reference":
            if not str(item.get("id")).startswith("rs_"):  # a chat is whole without its earlier reasoning
                raise RequestError(
                    f"input: {where} refers to a stored item, and none is stored here: send the item itself, as "
                    "clients do with `store: false`",
                    field="input",
                )
        case other:
            raise RequestError(f"input: {where} is of type {other!r:.40}, which is not supported", field="input")
