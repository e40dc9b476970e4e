"""Decides which tools of a chat's body reach the model, and in which form. Chat templates know only functions.

| type of tool | the model sees |
|---|---|
| `function` | the function |
| `custom`, which takes free text | a function with the one argument `input` |
| one that a provider would run, such as `web_search` | nothing; a `tool_choice` that demands it is refused |
| any other | the request is refused, because only the provider's models know that tool's arguments |
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

from pydantic import Field

from mesh.errors import RequestError
from mesh.frontend.forms import Document, Form

#: How the types of the tools begin that OpenAI's and Anthropic's servers run. A date often follows.
_HOSTED = (
    *("web_search", "web_fetch", "file_search", "tool_search", "mcp", "advisor", "image_generation"),
    *("code_interpreter", "code_execution", "programmatic_tool_calling"),
)


class _Function(Form):
    name: str = Field(min_length=1)


class _Grammar(Form):
    syntax: Literal["lark", "regex"] | None = None
    definition: str = ""


class _Format(_Grammar):
    """Chats have the grammar one level below the type, and `/v1/responses` has it beside the type."""

    grammar: _Grammar | None = None


class _Custom(_Function):
    description: str | None = None
    format: _Format | None = None

    def as_function(self) -> Document:
        """The function that takes this tool's text. The model is shown a grammar, and held to a regular expression."""
        grammar = (self.format and self.format.grammar) or self.format or _Grammar()
        text = {"type": "string", "description": "The tool's input, as plain text."}
        function: Document = {"name": self.name, **({"description": self.description} if self.description else {})}
        if grammar.definition:
            text["description"] += f" It must match this {grammar.syntax or 'lark'} grammar:\n{grammar.definition}"
        if grammar.definition and grammar.syntax == "regex":
            text["pattern"], function["strict"] = f"^(?:{grammar.definition})$", True
        return function | {"parameters": {"type": "object", "properties": {"input": text}, "required": ["input"]}}


class Tool(Form):
    """A tool of `/v1/chat/completions`."""

    type: str
    function: _Function | None = None
    custom: _Custom | None = None

    def as_function(self, where: str) -> Document | None:
        """The function that the model sees, or None for a tool that a provider would run. Raises RequestError."""
        if self.type.startswith(_HOSTED):
            return None
        if self.type == "custom":  # some clients send the flat form of `/v1/responses` here too
            return (self.custom or _Custom.model_validate(self.model_extra)).as_function()
        if self.type != "function":
            raise RequestError(
                f"{where}: a tool of type {self.type!r:.60} is not supported: describe it as a function, with the "
                "schema of its arguments",
                field=f"{where}.type",
            )
        if self.function is None:
            raise RequestError(f"{where}.function: Field required", field=f"{where}.function")
        function = {key: value for key, value in self.function.model_dump().items() if value is not None}
        if not isinstance(function.get("parameters", {}), dict):
            raise RequestError(f"tools: the parameters of {self.function.name} are no JSON schema", field="tools")
        return function


def custom_types(given: Sequence[Tool]) -> dict[str, str]:
    """The custom tools, in the form of `ParsedBody.tool_types`."""
    return {_named(tool.model_dump()): tool.type for tool in given if tool.type == "custom"}


def callable_tools(given: Sequence[Tool], choice: Any) -> tuple[list[Document], str | None]:
    """Return the functions that `tool_choice` allows, as chat templates expect them, and the name of the required one.

    That name is "" if any function must be called, and None if no call is required. Raises RequestError.
    """
    functions = (tool.as_function(f"tools.{index}") for index, tool in enumerate(given))
    tools = [{"type": "function", "function": function} for function in functions if function]
    if isinstance(choice, dict) and choice.get("type") == "allowed_tools":
        allowed = choice.get("allowed_tools", choice)
        if isinstance(allowed, dict) and isinstance(allowed.get("tools"), list):
            wanted = list(map(_named, allowed["tools"]))
            tools, choice = [tool for tool in tools if _named(tool) in wanted], allowed.get("mode")
    if choice in (None, "auto", "none"):
        return [] if choice == "none" else tools, None
    if choice in ("required", "any") and tools:  # "any" is Mistral's word, which some clients send to every server
        return tools, ""
    if (name := _named(choice)) and name in map(_named, tools):
        return tools, name
    hosted = ", ".join(sorted({tool.type[:40] for tool in given if tool.type.startswith(_HOSTED)})[:4])
    raise RequestError(
        'tool_choice must be "none", "auto", "required" or one of the tools'
        + (f" that your client runs: nothing here runs {hosted}" if hosted else ""),
        field="tool_choice",
    )


def _named(tool: object) -> str:
    """The name in a tool or a `tool_choice`, nested or flat; empty if it has none, or if a provider would run it."""
    if not isinstance(tool, dict) or str(tool.get("type")).startswith(_HOSTED):
        return ""
    inner = tool.get("function") or tool.get("custom") or tool
    name = inner.get("name") if isinstance(inner, dict) else None
    return name if isinstance(name, str) else ""
