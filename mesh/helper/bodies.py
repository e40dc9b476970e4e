"""Parsing the bodies of OpenAI's API into `GenerateRequest`s.

Options of `mesh.sampling` have the same names here, so a new option there is also known here. Unknown
fields are ignored, as by OpenAI. Known fields that are not supported yet are refused, because they change the answer.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Literal, TypedDict

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from mesh.client.options import KEYS, generate_request
from mesh.errors import RequestError
from mesh.helper import grammars
from mesh.sampling import GRAMMARS
from mesh.wire.limits import MAX_REQUEST_BYTES, check_fields
from mesh.wire.v1 import mesh_pb2

#: Most choices of one request, over all its prompts.
MAX_CHOICES = 128
#: No limit: the job's context ends the answer.
_UNBOUNDED = 2**32 - 1
#: OpenAI's default of `max_tokens` for text prompts.
_COMPLETION_TOKENS = 16
#: Fields that are not supported yet, with a neutral value that is accepted (besides null, zero and empty values).
_ABSENT: Mapping[str, object] = {
    "functions": None,
    "previous_response_id": None,
    "conversation": None,
    "prompt_logprobs": None,
    "suffix": None,
}


class Asked(TypedDict):
    """A parsed body.

    `requests` are serialised `GenerateRequest`s without a job: one for each choice, `answers` consecutive ones for each
    prompt. `tools` are the names of callable functions, and `must_call` the one to call, empty for any of them. `model`
    may be empty. `usage`: report token counts at the end of a stream. `echo`: each choice starts with its prompt.
    `seeded`: the body has a seed. `ignored` are the unknown fields.
    """

    model: str
    requests: list[bytes]
    answers: int
    tools: list[str]
    must_call: str | None
    stream: bool
    usage: bool
    echo: bool
    seeded: bool
    ignored: list[str]


class Refused(TypedDict):
    """Why a body is refused, and the invalid field if known."""

    message: str
    field: str


class _Open(BaseModel):
    model_config = ConfigDict(extra="allow", protected_namespaces=())


class _StreamOptions(_Open):
    include_usage: bool | None = None


class _Body(_Open):
    model: str | None = None
    stream: bool | None = None
    stream_options: _StreamOptions | None = None
    n: int | None = Field(None, ge=1, le=MAX_CHOICES)


class _Part(_Open):
    type: str
    text: str = ""


class _Function(_Open):
    name: str = Field(min_length=1)


class _Called(_Function):
    arguments: str = "{}"


class _Call(_Open):
    function: _Called


class _Message(_Open):
    role: str
    content: str | list[_Part] | None = None
    name: str | None = None
    tool_calls: list[_Call] | None = None
    tool_call_id: str | None = None
    reasoning_content: str | None = None


class _Tool(_Open):
    type: Literal["function"]
    function: _Function


class _Chat(_Body):
    messages: list[_Message] = Field(min_length=1)
    tools: list[_Tool] | None = None
    tool_choice: Any = None

    def prompts(self) -> Sequence[Any]:
        """The one prompt: all messages."""
        return [[_said(f"messages.{place}", message) for place, message in enumerate(self.messages)]]


class _FlatTool(_Function):
    type: Literal["function"]
    strict: bool | None = None


class _Response(_Body):
    """The body of `/v1/responses`."""

    input: str | list[dict[str, Any]]
    instructions: str | None = None
    tools: list[_FlatTool] | None = None
    tool_choice: Any = None
    max_output_tokens: int | None = None
    text: dict[str, Any] | None = None

    def chat(self) -> _Chat:
        """The same request as a chat."""
        messages: list[dict[str, Any]] = []
        if self.instructions:
            messages.append({"role": "system", "content": self.instructions})
        if not self.input:
            raise RequestError("input is empty")
        items = [{"role": "user", "content": self.input}] if isinstance(self.input, str) else self.input
        for place, item in enumerate(items):
            for message in _of_item(f"input.{place}", item):
                if "tool_calls" in message and messages and messages[-1]["role"] == "assistant":
                    # Words and calls are items of their own, but one turn to a template.
                    messages[-1].setdefault("tool_calls", []).extend(message["tool_calls"])
                else:
                    messages.append(message)
        functions = [tool.model_dump(exclude_unset=True, exclude={"type", "strict"}) for tool in self.tools or ()]
        return _Chat.model_validate(
            {
                **(self.model_extra or {}),
                "model": self.model,
                "stream": self.stream,
                "messages": messages,
                "tools": [{"type": "function", "function": function} for function in functions],
                "tool_choice": self.tool_choice,
                "max_completion_tokens": self.max_output_tokens,
                "response_format": (self.text or {}).get("format"),
            }
        )


class _Completion(_Body):
    prompt: str | list[int] | list[str] | list[list[int]]
    echo: bool | None = None

    def prompts(self) -> Sequence[Any]:
        """Each prompt, a text or token ids."""
        whole = isinstance(self.prompt, str) or not self.prompt or isinstance(self.prompt[0], int)
        return [self.prompt] if whole else self.prompt


class _Tokens(_Body):
    tokens: list[int]

    def prompts(self) -> Sequence[Any]:
        """The one prompt."""
        return [self.tokens]


#: The forms that a body may have, by path, for the API's description.
BODIES: Mapping[str, tuple[type[BaseModel], ...]] = {
    "/v1/chat/completions": (_Chat,),
    "/v1/completions": (_Completion,),
    "/v1/responses": (_Response,),
    "/tokenize": (_Completion, _Chat),
    "/detokenize": (_Tokens,),
}


def read(kind: str, body: bytes) -> Asked | Refused:
    """Parse a body.

    `kind` is "chat", "response", "completion", "tokenize" (a prompt of either form) or "tokens".
    """
    try:
        return _read(kind, body)
    except ValidationError as error:
        first = error.errors(include_url=False, include_context=False, include_input=False)[0]
        place = [str(each) for each in first["loc"] if not str(each).startswith(("list[", "str", "int"))]
        field = ".".join(place)
        return {"message": f"{field or 'the body'}: {first['msg']}", "field": field}
    except RequestError as error:
        field = str(error).partition(" ")[0].rstrip(":")
        return {"message": str(error), "field": error.field or (field if _is_field(field) else "")}


def _read(kind: str, body: bytes) -> Asked:
    if kind == "tokenize":
        kind = "chat" if "messages" in (_Open.model_validate_json(body).model_extra or {}) else "completion"
    kinds: dict[str, type[_Chat | _Completion | _Tokens]] = {"chat": _Chat, "completion": _Completion}
    asked: _Chat | _Completion | _Tokens
    if kind == "response":
        asked = _Response.model_validate_json(body).chat()
    else:
        asked = kinds.get(kind, _Tokens).model_validate_json(body)
    extra = dict(asked.model_extra or {})
    for name, nothing in _ABSENT.items():
        if (value := extra.pop(name, None)) and value != nothing:
            raise RequestError(f"{name} is not supported yet: leave it out")
    if isinstance(asked, _Chat):  # whether, and how many; for a text prompt one number says both
        most = extra.pop("top_logprobs", None) or 0
        extra["logprobs"] = most if extra.get("logprobs") else None
    elif isinstance(asked, _Completion) and asked.echo:
        extra["prompt_logprobs"] = extra.get("logprobs")
    constraint = grammars.constraint(extra)
    options = _options(extra, _COMPLETION_TOKENS if kind == "completion" else _UNBOUNDED) | constraint
    answers, prompts = asked.n or 1, asked.prompts()
    if len(prompts) * answers > MAX_CHOICES or len(body) * answers > MAX_REQUEST_BYTES:
        raise RequestError(f"n is {answers}: too many answers to these prompts for one request")
    tools = _tools(asked)
    must_call = _must_call(asked.tool_choice, tools) if isinstance(asked, _Chat) else None
    call = None
    if must_call is not None:
        call = grammars.call(tools, must_call)
    elif tools and isinstance(schema := constraint.get("json_schema"), dict):
        call = grammars.answer_or_call(tools, schema)
    if call is not None:
        options = {name: value for name, value in options.items() if name not in GRAMMARS} | call
    requests = [
        _request(prompt, options, len(prompts) * answers, place * answers + number, tools)
        for place, prompt in enumerate(prompts)
        for number in range(answers)
    ]
    stream_options = asked.stream_options or _StreamOptions()
    return {
        "model": asked.model or "",
        "requests": requests,
        "answers": answers,
        "tools": [tool["function"]["name"] for tool in tools],
        "must_call": must_call,
        "stream": bool(asked.stream),
        "usage": bool(stream_options.include_usage),
        "echo": isinstance(asked, _Completion) and bool(asked.echo),
        "seeded": "seed" in options,
        "ignored": sorted(extra),
    }


def _options(extra: dict[str, Any], max_tokens: int) -> dict[str, Any]:
    """Take the sampling options out of `extra`, with OpenAI's defaults."""
    given = {name: extra.pop(name, None) for name in KEYS}
    if given["timings"] is None:
        given["timings"] = extra.pop("timings_per_token", None)  # as llama.cpp's server calls it
    longest = extra.pop("max_completion_tokens", None)
    if longest is not None:
        given["max_tokens"] = longest
    if given["top_k"] == -1:  # off, in vLLM
        given["top_k"] = None
    if isinstance(given["priority"], int):  # in vLLM the lowest goes first
        given["priority"] = -given["priority"]
    defaults = {"temperature": 1.0, "max_tokens": max_tokens}
    return {**defaults, **{name: value for name, value in given.items() if value is not None}}


def _tools(asked: _Body) -> list[dict[str, Any]]:
    """The callable functions, in the form that chat templates expect."""
    if not isinstance(asked, _Chat) or not asked.tools or asked.tool_choice == "none":
        return []
    return [tool.model_dump(exclude_unset=True) for tool in asked.tools]


def _must_call(choice: Any, tools: Sequence[Mapping[str, Any]]) -> str | None:
    """The function that `tool_choice` names, "" for any, None if a call is not required. Raises RequestError."""
    if choice in (None, "auto", "none"):
        return None
    names = {tool["function"]["name"] for tool in tools}
    if choice in ("required", "any") and names:  # Mistral's word, which some clients send to everybody
        return ""
    named = choice.get("function", choice) if isinstance(choice, dict) else {}
    name = named.get("name") if isinstance(named, dict) else None
    if not isinstance(name, str) or name not in names:
        raise RequestError('tool_choice must be "none", "auto", "required" or one of the tools')
    return name


def _request(
    prompt: Any, options: Mapping[str, Any], answers: int, place: int, tools: Sequence[Mapping[str, Any]]
) -> bytes:
    """One serialised request. Several choices get consecutive seeds."""
    seed = options.get("seed")
    if answers > 1 and isinstance(seed, int) and not isinstance(seed, bool):
        options = {**options, "seed": (seed + place) % 2**64 if 0 <= seed < 2**64 else seed}
    request = generate_request("", prompt, options)
    if tools:
        request.chat.tools_json = json.dumps(tools)
    message = request.SerializeToString()
    check_fields(message, mesh_pb2.GenerateRequest.DESCRIPTOR)
    return message


def _said(where: str, message: _Message) -> dict[str, Any]:
    """A message in the form that chat templates expect. Raises RequestError for content that is not text."""
    content, calls = message.content, [_called(call) for call in message.tool_calls or ()]
    if content is None and not calls:
        raise RequestError(f"{where}.content: a message needs text")
    if isinstance(content, list):
        for part in content:
            if part.type not in ("text", "input_text", "output_text"):
                raise RequestError(f"{where}.content: this model reads only text, not {part.type:.40}")
        content = "".join(part.text for part in content)
    # OpenAI's newer name for the system role, which templates do not know.
    role = "system" if message.role == "developer" else message.role
    more = {"name": message.name, "tool_call_id": message.tool_call_id, "tool_calls": calls or None}
    more["reasoning_content"] = message.reasoning_content
    return {"role": role, "content": content, **{key: value for key, value in more.items() if value is not None}}


def _of_item(where: str, item: Mapping[str, Any]) -> list[dict[str, Any]]:
    """An item of `/v1/responses` as chat messages. Raises RequestError for unsupported types."""
    match item.get("type", "message"):
        case "message":
            return [{"role": item.get("role"), "content": item.get("content")}]
        case "function_call":
            function = {"name": item.get("name"), "arguments": item.get("arguments")}
            call = {"id": item.get("call_id"), "type": "function", "function": function}
            return [{"role": "assistant", "content": None, "tool_calls": [call]}]
        case "function_call_output":
            return [{"role": "tool", "tool_call_id": item.get("call_id"), "content": item.get("output")}]
        case "reasoning":
            return []  # earlier reasoning is not part of a prompt
        case other:
            raise RequestError(f"input: {where} is of type {other!r:.40}, which is not supported")


def _called(call: _Call) -> dict[str, Any]:
    """An earlier tool call. Templates expect the arguments as an object instead of JSON."""
    function = call.function.model_dump(exclude_unset=True)
    try:
        function["arguments"] = json.loads(call.function.arguments)
    except (ValueError, RecursionError):
        pass  # the model's own mistake stays as it is
    return {**call.model_dump(exclude_unset=True), "function": function}


def _is_field(name: str) -> bool:
    fields = {*_ABSENT, *KEYS, "n", "messages", "prompt", "tools", "tool_choice", "input"}
    return name.partition(".")[0] in fields
