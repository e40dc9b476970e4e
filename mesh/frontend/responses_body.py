"""Translates the body of OpenAI's `/v1/responses` into a chat completion request."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from functools import cached_property
from itertools import chain
from typing import Any

from mesh.errors import RequestError
from mesh.frontend.forms import Document, Form, TranslatedBody, joined, overlaid, unsupported

#: The type of the tool by which a client finds further tools, and the name of the function that the model sees.
_SEARCH = "tool_search"
#: The types of the input items that bring further tools.
_WITH_TOOLS = ("additional_tools", "tool_search_output")


class _FlatTool(Form):
    type: str
    name: str | None = None
    strict: bool | None = None
    #: Who runs a search for tools: "client" or "server".
    execution: str | None = None
    #: The members of a namespace.
    tools: list[_FlatTool] | None = None

    @property
    def is_clients_search(self) -> bool:
        """Whether this tool is a search for further tools that the client runs."""
        return (self.type, self.execution) == (_SEARCH, "client")

    def members(self) -> list[_FlatTool]:
        """The tool itself, or the tools of a namespace under the names that the model sees."""
        if self.is_clients_search:
            return [self.model_copy(update={"type": "function", "name": _SEARCH, "execution": None})]
        if self.type != "namespace":
            return [self]
        return [each.model_copy(update={"name": _qualified(self.name, each.name)}) for each in self.tools or ()]

    def nested(self) -> dict[str, Any]:
        """The tool in the nested format of chat completions."""
        function = self.model_dump(exclude_none=True, exclude={"type"} if self.strict else {"type", "strict"})
        return {"type": self.type, self.type: function}


class _ItemWithTools(Form):
    tools: list[_FlatTool]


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

    @cached_property
    def offered(self) -> list[_FlatTool]:
        """The body's tools, and those that its input items bring. Raises ValidationError."""
        items = [] if isinstance(self.input, str) else self.input
        brought = (_ItemWithTools.model_validate(item).tools for item in items if item.get("type") in _WITH_TOOLS)
        return list(chain(self.tools or (), *brought))

    def namespaced(self) -> dict[str, list[str]]:
        """The namespace and the own name of each function in a namespace, by the name that the model sees."""
        return {
            _qualified(tool.name, each.name): [tool.name, each.name]
            for tool in self.offered
            for each in tool.tools or ()
            if tool.type == "namespace" and tool.name and each.name
        }

    def search_types(self) -> dict[str, str]:
        """The client's search for tools, if it has one, in the form of `ParsedBody.tool_types`."""
        return {_SEARCH: _SEARCH} if any(tool.is_clients_search for tool in self.offered) else {}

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
        # Two searches may find the same tool.
        tools = {each.name or each.type: each.nested() for tool in self.offered for each in tool.members()}
        own = {
            "model": self.model,
            "stream": self.stream,
            "messages": [*messages, *_messages(items)],
            "tools": list(tools.values()),
            "tool_choice": choice,
            "logprobs": "message.output_text.logprobs" in (self.include or ()),
            "max_completion_tokens": self.max_output_tokens,
            "response_format": (self.text or {}).get("format"),
            "verbosity": (self.text or {}).get("verbosity"),
        }
        return overlaid(extra, own)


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
        case "function_call" | "custom_tool_call" | "tool_search_call":
            name = _SEARCH if item["type"] == "tool_search_call" else item.get("name")
            arguments = item.get("arguments", json.dumps({"input": item.get("input")}))
            function = {"name": _qualified(item.get("namespace"), name), "arguments": arguments}
            call = {"id": item.get("call_id"), "type": "function", "function": function}
            yield {"role": "assistant", "content": None, "tool_calls": [call]}
        case "function_call_output" | "custom_tool_call_output":
            yield {"role": "tool", "tool_call_id": item.get("call_id"), "content": item.get("output")}
        case "tool_search_output":
            found = [each.name for tool in _ItemWithTools.model_validate(item).tools for each in tool.members()]
            yield {"role": "tool", "tool_call_id": item.get("call_id"), "content": json.dumps({"tools": found})}
        case "reasoning" | "web_search_call" | "additional_tools":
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
