"""Gives a Modelfile's TEMPLATE the values that ollama gives it. Pure.

Their names and shapes are those of ollama 0.24 (`template/template.go`, `api/types.go`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from typing import Any, Final

from mesh.errors import RequestError
from mesh.models.text.chat_template import ChatTemplate
from mesh.models.text.content_parts import IMAGE_MARK
from mesh.models.text.go_template import FAULTS, Block, Item, Node, Rendering, items_of, tree_of
from mesh.models.text.go_values import JsonList, JsonMap, OneOrMany, Struct, to_json
from mesh.models.text.markup import ReasoningMarks

_TYPESCRIPT: Final = {
    **{name: name for name in ("string", "number", "boolean", "null")},
    **{"integer": "number", "array": "any[]", "object": "Record<string, any>"},
}
#: ollama's levels of reasoning for the efforts that it does not know.
_LEVELS: Final = {"minimal": "low", "xhigh": "high"}
#: How the names of the values for tools, reasoning and images begin.
_BEYOND_TEXT: Final = ("Tool", "Think", "IsThinkSet", "Images")


class ModelfileTemplate(ChatTemplate):
    """A `ChatTemplate` for a TEMPLATE. `image` is the model's text for an image. Raises RequestError."""

    def __init__(self, source: str, *, image: str = "", now: Callable[[], datetime] = datetime.now) -> None:
        super().__init__(source, {}, name="the Modelfile", now=now)
        self._image = image
        with _refusing():
            items = list(items_of(source))
            paths = (token for item in items if isinstance(item, list) for token in item if token[0] in "$.")
            names = {name for path in paths for name in path.split(".")}
            if names.isdisjoint(("Messages", "Response")):
                items.append([".Response"])
            self._whole = tree_of(items)
            answers = (place for place, item in enumerate(items) if _writes_response(item))
            self._up_to_answer = tree_of(items[: next(answers, len(items)) + 1], is_whole=False)
            begin = end = ""
            for first, last in _around_thinking(self._whole):
                begin = first.strip() if isinstance(first, str) else begin
                end = last.strip() if isinstance(last, str) else end
        self._takes_messages = "Messages" in names
        #: It may read a system message without writing it, as a guard model's does to choose a risk.
        self.reads_system = "System" in names or '"system"' in source
        self.takes_tools = "Tools" in names
        self.takes_suffix = "Suffix" in names
        #: The texts around a message's `.Thinking`. For ollama, a model can reason if its TEMPLATE has them.
        self.reasoning = ReasoningMarks(begin, end) if begin and end else None
        #: Whether it adds text of its own, which ollama's default does not, and knows only chats of text.
        self.is_plain = not any(name.startswith(_BEYOND_TEXT) for name in names) and not self._is_bare()

    def render(
        self,
        messages: Sequence[Mapping[str, Any]],
        tools: Sequence[Mapping[str, Any]] = (),
        variables: Mapping[str, Any] | None = None,
    ) -> str:
        """The prompt for a chat. `variables` may have `enable_thinking` and `reasoning_effort`. Raises RequestError."""
        settings = self._settings(variables or {})
        with _refusing():
            rendering = self._rendering()
            merged = _merged(messages)
            if self._takes_messages:
                values = {
                    "System": "\n\n".join(message["content"] for message in merged if message["role"] == "system"),
                    "Messages": list(map(_message, merged)),
                    "Tools": JsonList(map(_tool, tools)),
                }
                rendering.write(self._whole, settings | values)
            else:
                *earlier, last = _turns(merged)
                for turn in earlier:
                    rendering.write(self._whole, settings | turn)
                rendering.write(self._up_to_answer, settings | last)
            return rendering.text.replace(IMAGE_MARK, self._image)

    def infill(self, prompt: str, suffix: str) -> str:
        """The prompt that asks for the text between `prompt` and `suffix`. Raises RequestError."""
        with _refusing():
            rendering = self._rendering()
            rendering.write(self._whole, self._settings({}) | {"Prompt": prompt, "Suffix": suffix})
            return rendering.text

    def _is_bare(self) -> bool:
        with suppress(RequestError):
            return self.render([{"role": "user", "content": "text"}]).strip() == "text"
        return False

    def _settings(self, variables: Mapping[str, Any]) -> dict[str, Any]:
        """The values that every rendering gets. A model that can reason does so by default."""
        think = variables.get("enable_thinking", True if self.reasoning else None)
        effort = str(variables.get("reasoning_effort", "medium")) if think else ""
        level = _LEVELS.get(effort, effort)
        return {"Response": "", "Think": bool(think), "ThinkLevel": level, "IsThinkSet": think is not None}

    def _rendering(self) -> Rendering:
        today = self._now().date()
        functions: dict[str, Callable[..., str]] = {
            "json": to_json,
            "currentDate": lambda *form: today.isoformat(),
            "yesterdayDate": lambda *form: (today - timedelta(days=1)).isoformat(),
            "toTypeScriptType": _typescript_type,
        }
        return Rendering(self._whole, functions)


@contextmanager
def _refusing() -> Iterator[None]:
    try:
        yield
    except FAULTS as error:
        reason = f"{error} is undefined" if isinstance(error, KeyError) else str(error)
        raise RequestError(
            f"the TEMPLATE of this model's Modelfile is not supported: {reason:.200}", field="model"
        ) from None


def _writes_response(item: Item) -> bool:
    return isinstance(item, list) and ".Response" in item and item[0] not in ("if", "else", "with", "range")


def _around_thinking(nodes: Sequence[Node], *, in_messages: bool = False) -> Iterator[tuple[Node, Node]]:
    """For each use of `.Thinking` in a loop over the messages, yield the first and the last node beside it."""
    for node in nodes:
        tokens = node.pipeline if isinstance(node, Block) else [] if isinstance(node, str) else node
        if in_messages and ".Thinking" in tokens:
            yield nodes[0], nodes[-1]
        if isinstance(node, Block):
            is_inside = ".Messages" in tokens if node.kind == "range" else in_messages
            yield from _around_thinking(node.body, in_messages=is_inside)
            yield from _around_thinking(node.otherwise, in_messages=is_inside)


def _merged(messages: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Join the texts of consecutive messages of one role. Tool calls and their results stay messages of their own."""
    merged: list[dict[str, Any]] = []
    for message in messages:
        content = message.get("content") or ""
        repeats = merged and merged[-1]["role"] == message["role"] != "tool"
        if repeats and not message.get("tool_calls") and not merged[-1].get("tool_calls"):
            merged[-1]["content"] += f"\n\n{content}"
        else:
            merged.append({**message, "content": content})
    return merged


def _turns(messages: Sequence[Mapping[str, str]]) -> list[dict[str, str]]:
    """Group messages for a template that renders one system message, one prompt and one response at a time."""
    turns: list[dict[str, str]] = [{}]
    for message in messages:
        name = {"system": "System", "user": "Prompt", "assistant": "Response"}.get(message["role"], "")
        is_answered = turns[-1].get("Response")
        is_asked = turns[-1].get("Prompt")
        if name in ("System", "Prompt") and (is_asked or is_answered):
            turns.append({})
        turns[-1][name] = message["content"]
    return [{"System": "", "Prompt": ""} | turn for turn in turns]


def _untagged(**fields: Any) -> Struct:
    """A struct whose JSON has the names of its fields. An empty slice is nil."""
    return Struct(fields, {name: None if value == [] else value for name, value in fields.items()})


def _tagged(members: Mapping[str, Any], always: Sequence[str] = (), **methods: Any) -> Struct:
    """A struct with these members of JSON. Empty ones are left out of its JSON, except those named in `always`."""
    fields = {key.lstrip("$")[0].upper() + key.lstrip("$")[1:]: value for key, value in members.items()}
    written = {key: value for key, value in members.items() if key in always or value not in (None, "", [])}
    return Struct(fields | methods, written)


def _message(message: Mapping[str, Any]) -> Struct:
    calls = []
    for index, call in enumerate(message.get("tool_calls") or ()):
        arguments = JsonMap(call["function"].get("arguments") or {})
        function = _untagged(Index=index, Name=call["function"]["name"], Arguments=arguments)
        calls.append(_untagged(ID=call.get("id") or "", Function=function))
    return _untagged(
        Role=message["role"],
        Content=message["content"],
        Thinking=message.get("reasoning_content") or "",
        Images=[""] * message["content"].count(IMAGE_MARK),
        ToolCalls=calls,
        ToolName=message.get("name") or "",
        ToolCallID=message.get("tool_call_id") or "",
    )


def _tool(tool: Mapping[str, Any]) -> Struct:
    schema = tool["function"].get("parameters") or {}
    parameters = {
        "type": schema.get("type", ""),
        "$defs": schema.get("$defs"),
        "items": schema.get("items"),
        "required": schema.get("required") or [],
        "properties": _properties(schema),
    }
    function = {
        "name": tool["function"]["name"],
        "description": tool["function"].get("description", ""),
        "parameters": _tagged(parameters, always=("type", "properties")),
    }
    return _tagged({"type": "function", "items": None, "function": _tagged(function, always=("description",))})


def _properties(schema: Mapping[str, Any]) -> JsonMap | None:
    given = schema.get("properties")
    return JsonMap({name: _property(value) for name, value in given.items()}) if isinstance(given, dict) else None


def _property(given: object) -> Struct:
    """The keys of an argument's schema that ollama keeps, and `$ref`, without which the argument would have no type."""
    schema = given if isinstance(given, dict) else {}
    kind = schema.get("type") or []
    types = OneOrMany(kind if isinstance(kind, list) else [kind])
    variants = list(map(_property, schema.get("anyOf") or ()))
    nested = _properties(schema)
    members = {
        "$ref": schema.get("$ref"),
        "anyOf": variants,
        "type": types,
        "items": schema.get("items"),
        "description": schema.get("description") or "",
        "enum": schema.get("enum") or [],
        "properties": None if nested is None else Struct({"ToMap": nested}, nested),  # these keep their order
        "required": schema.get("required") or [],
    }
    names = [variant.fields["ToTypeScriptType"] for variant in variants]
    names = names or [_TYPESCRIPT.get(str(name), "any") for name in types]
    return _tagged(members, ToTypeScriptType=" | ".join(names) or "any")


def _typescript_type(value: object) -> str:
    fields: dict[str, str] = getattr(value, "fields", {})
    return fields.get("ToTypeScriptType", "any")
