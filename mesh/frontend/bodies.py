"""Parses the bodies of HTTP requests into `GenerateRequest`s.

The bodies of other APIs are first translated into OpenAI's chat. Options of `mesh.sampling` have the same names here,
so a new option there is also known here. Unknown fields are ignored, as by OpenAI.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from hashlib import blake2b
from typing import Any, Literal, TypedDict

from pydantic import BaseModel, Field, ValidationError

from mesh.errors import RequestError
from mesh.frontend import body_options, grammars
from mesh.frontend.anthropic_body import MessagesBody
from mesh.frontend.body_options import TextFields
from mesh.frontend.body_tools import Tool, callable_tools, custom_types
from mesh.frontend.calls import ParsedBody
from mesh.frontend.forms import Form, TranslatedBody, content_of, joined, unknown_content, unsupported
from mesh.frontend.ollama_body import (
    OLLAMA_SAMPLING,
    OllamaChatBody,
    OllamaGenerateBody,
    OllamaPullBody,
    OllamaShowBody,
    duration_s,
)
from mesh.frontend.pooling_bodies import EmbeddingsBody, OllamaEmbedBody, OllamaEmbeddingsBody, PoolingBody, RerankBody
from mesh.frontend.responses_body import ResponsesBody
from mesh.models.text.schemas import argument_types
from mesh.protocol.content import from_url
from mesh.protocol.modelfile import Modelfile, context_of, penalty_window
from mesh.protocol.options import NO_MAX_TOKENS, SEED_BITS, generate_request
from mesh.sampling import GRAMMARS, MODEL_DEFAULTS, SamplingParams
from mesh.wire.limits import MAX_REQUEST_BYTES, check_fields
from mesh.wire.v1 import mesh_pb2

#: Most choices of one request, over all its prompts.
MAX_CHOICES = 128
#: OpenAI's default of `max_tokens` for text prompts.
_COMPLETION_TOKENS = 16
#: No chat template knows `verbosity`, so the model is told in words. Codex sends it for some models' names.
_VERBOSITY = {"low": "Keep your answers brief.", "high": "Give thorough and detailed answers."}
#: Other servers' keys of a message that would change the answer, and what to do instead.
_UNSUPPORTED_IN_MESSAGE = {
    "function_call": "use `tool_calls`",
    "audio": "leave it out",
    "images": "give each image as a part of `content`",
    **dict.fromkeys(("prefix", "partial"), "use `continue_final_message`"),
}


class BodyRefusal(TypedDict):
    """Why a body is refused, and the invalid field if known."""

    message: str
    field: str


class _StreamOptions(Form):
    include_usage: bool | None = None


class _Body(Form):
    model: str | None = None
    stream: bool | None = None
    stream_options: _StreamOptions | None = None
    n: int | None = Field(None, ge=1, le=MAX_CHOICES)

    def prompts(self) -> Sequence[Any]:
        """Return the request body's prompts, each in a form of `mesh.protocol.options.Prompt`. Raises RequestError."""
        return []


class _Part(Form):
    type: str
    text: str = ""
    refusal: str = ""
    image_url: str | dict[str, Any] | None = None

    def piece(self, where: str) -> str | dict[str, Any]:
        """The part's text, or an image part with the file's bytes. Raises RequestError."""
        if self.type in ("text", "input_text", "output_text", "refusal"):
            return self.text or self.refusal
        if self.type not in ("image_url", "input_image"):
            raise unknown_content(where, self.type)
        url = self.image_url.get("url") if isinstance(self.image_url, dict) else self.image_url
        return {"type": "image", "image": from_url(where, url if isinstance(url, str) else "")}


class _Called(Form):
    name: str = Field(min_length=1)
    arguments: str | dict[str, Any] | None = None


class _Call(Form):
    id: str | None = None
    function: _Called | None = None
    custom: _Called | None = None


class _Message(Form):
    role: str
    content: str | list[_Part] | None = None
    refusal: str | None = None
    name: str | None = None
    tool_calls: list[_Call] | None = None
    tool_call_id: str | None = None
    reasoning_content: str | None = None
    reasoning: str | None = None


class _Chat(_Body):
    messages: list[_Message] = Field(min_length=1)
    tools: list[Tool] | None = None
    tool_choice: Any = None
    system: str | None = None
    verbosity: Literal["low", "medium", "high"] | None = None

    def prompts(self) -> Sequence[Any]:
        """Return a list with the chat's single prompt, which consists of all its messages."""
        return [[_for_template(f"messages.{index}", message) for index, message in enumerate(self.messages)]]


class _Completion(_Body):
    prompt: str | list[int] | list[str] | list[list[int]]
    echo: bool | None = None
    suffix: str | None = Field(None, description="the text after the answer, if the model's TEMPLATE takes one")

    def prompts(self) -> Sequence[Any]:
        """Return the completion request's prompts, each a text or a list of token ids."""
        whole = isinstance(self.prompt, str) or not self.prompt or isinstance(self.prompt[0], int)
        return [self.prompt] if whole else self.prompt


class _Tokens(_Body):
    tokens: list[int]

    def prompts(self) -> Sequence[Any]:
        """Return a list with a single prompt: the body's token ids."""
        return [self.tokens]


#: The pydantic models that a body may match, by path.
BODIES: Mapping[str, tuple[type[BaseModel], ...]] = {
    "/v1/chat/completions": (_Chat,),
    "/v1/completions": (_Completion,),
    "/v1/responses": (ResponsesBody,),
    "/tokenize": (_Completion, _Chat),
    "/detokenize": (_Tokens,),
    "/v1/messages": (MessagesBody,),
    "/v1/messages/count_tokens": (MessagesBody,),
    "/api/chat": (OllamaChatBody,),
    "/api/generate": (OllamaGenerateBody,),
    "/api/show": (OllamaShowBody,),
    "/api/pull": (OllamaPullBody,),
    "/api/delete": (OllamaShowBody,),
    "/v1/embeddings": (EmbeddingsBody,),
    "/v1/rerank": (RerankBody,),
    "/api/embed": (OllamaEmbedBody,),
    "/api/embeddings": (OllamaEmbeddingsBody,),
}
_KINDS: Mapping[str, type[_Body | TranslatedBody]] = {
    "chat": _Chat,
    "completion": _Completion,
    "tokens": _Tokens,
    "response": ResponsesBody,
    "messages": MessagesBody,
    "ollama-chat": OllamaChatBody,
    "ollama-generate": OllamaGenerateBody,
    "ollama-show": OllamaShowBody,
    "ollama-pull": OllamaPullBody,
}
_POOLING_KINDS: Mapping[str, type[PoolingBody]] = {
    "embeddings": EmbeddingsBody,
    "rerank": RerankBody,
    "ollama-embed": OllamaEmbedBody,
    "ollama-embeddings": OllamaEmbeddingsBody,
}


def read(kind: str, body: bytes, response_id: str = "", modelfile: Modelfile | None = None) -> ParsedBody | BodyRefusal:
    """Parse a body. `kind` is a key of `_KINDS` or `_POOLING_KINDS`, or "tokenize" for a chat or a completion.

    The ids of the requests follow from `response_id`, and so do their seeds unless the body has one. So the same body
    with the same id continues the same response, at any peer. `modelfile` is that of the model that the body names.
    """
    try:
        if kind in _POOLING_KINDS:
            return _pooling(_POOLING_KINDS[kind].model_validate_json(body), response_id)
        given = _validated(kind, body)
        if modelfile is not None and isinstance(given, OllamaGenerateBody) and given.system:
            # On this route ollama puts the request's system message before the MESSAGEs.
            modelfile, given.system = replace(modelfile, system=given.system), None
        translated = given if isinstance(given, _Body) else _translated(given)
        ollama = given if isinstance(given, OllamaChatBody | OllamaGenerateBody) else None
        parsed = _generation(translated, len(body), response_id, modelfile, ollama)
        if isinstance(given, ResponsesBody):
            parsed["namespaced"] = given.namespaced()
            parsed["tool_types"] |= given.search_types()
        elif isinstance(given, OllamaChatBody | OllamaGenerateBody):
            parsed["keep_alive_s"] = duration_s(given.keep_alive)
            parsed["context"] = context_of((given.options or {}).get("num_ctx"))
            parsed["unloads"] = parsed["keep_alive_s"] == 0 and not parsed["requests"]
        elif isinstance(given, OllamaPullBody):
            parsed["stream"] = given.stream is not False
        return parsed
    except ValidationError as error:
        # Among the errors of a union's members, the deepest comes from the member that the client meant.
        errors = error.errors(include_url=False, include_context=False, include_input=False)
        worst = max((each for each in errors if each["loc"][:1] == errors[0]["loc"][:1]), key=lambda it: len(it["loc"]))
        field = ".".join(str(each) for each in worst["loc"] if "[" not in str(each) and each not in ("str", "int"))
        return {"message": f"{field or 'the body'}: {worst['msg']}", "field": field}
    except RequestError as error:
        return {"message": str(error), "field": error.field}


def _validated(kind: str, body: bytes) -> _Body | TranslatedBody:
    if kind == "tokenize":
        chat = "messages" in (Form.model_validate_json(body).model_extra or {})
        return (_Chat if chat else _Completion).model_validate_json(body)
    return _KINDS[kind].model_validate_json(body)


def _translated(body: TranslatedBody) -> _Body:
    document = body.translated()
    return (_Chat if "messages" in document else _Completion if "prompt" in document else _Body).model_validate(
        document
    )


def _pooling(body: PoolingBody, response_id: str) -> ParsedBody:
    requests = body.requests()
    parsed = _generation(_Body(model=body.model, n=1), 0, response_id)
    if isinstance(body, OllamaEmbedBody | OllamaEmbeddingsBody):
        parsed["keep_alive_s"] = duration_s(body.keep_alive)
        parsed["context"] = context_of((body.options or {}).get("num_ctx"))
    for request in requests:
        request.request = response_id
        request.context = parsed.get("context", 0)
    parsed["requests"], parsed["ignored"] = list(map(_serialised, requests)), sorted(body.model_extra or ())
    if isinstance(body, EmbeddingsBody):
        parsed["base64"] = body.encoding_format == "base64"
    elif isinstance(body, RerankBody):
        parsed["top_n"] = min(body.top_n or 0, len(body.documents))  # msgpack has no room for every number of JSON
        parsed["echo"] = body.return_documents is not False
    return parsed


def _generation(
    body: _Body,
    size_bytes: int,
    response_id: str,
    modelfile: Modelfile | None = None,
    ollama: OllamaChatBody | OllamaGenerateBody | None = None,
) -> ParsedBody:
    """Parse a body of OpenAI's API. `ollama` is the body that it was translated from, on Ollama's routes."""
    extra, answers, prompts = dict(body.model_extra or {}), body.n or 1, body.prompts()
    if len(prompts) * answers > MAX_CHOICES or size_bytes * answers > MAX_REQUEST_BYTES:
        raise RequestError(f"n is {answers}: too many answers to these prompts for one request", field="n")
    echo = isinstance(body, _Completion) and bool(body.echo)
    body_options.normalise(extra, answers)
    if isinstance(body, _Chat):  # a chat has a flag and a count; a text prompt has one number for both
        top = extra.pop("top_logprobs", None) or 0
        extra["logprobs"] = top if extra.get("logprobs") else None
    elif echo:
        extra["prompt_logprobs"] = extra.get("logprobs")
    fields = TextFields.take(extra)
    text = fields.options(chat=isinstance(body, _Chat))
    text.as_ollama = ollama is not None
    if isinstance(body, _Completion) and body.suffix:
        if not all(isinstance(prompt, str) for prompt in prompts):
            raise unsupported("suffix", "give the prompt as text")
        text.suffix = body.suffix
        text.go_template = "" if modelfile is None else modelfile.template
    constraint = grammars.constraint(extra)
    given = ({} if modelfile is None else modelfile.options()) | body_options.sampling(extra, response_id)
    text.model_defaults.extend(name for name in MODEL_DEFAULTS if name not in given)
    longest = _COMPLETION_TOKENS if isinstance(body, _Completion) and not ollama else NO_MAX_TOKENS
    options = {**(OLLAMA_SAMPLING if ollama else {"temperature": 1.0}), "max_tokens": longest, **given, **constraint}
    if prompt_only := type(options["max_tokens"]) is int and options["max_tokens"] == 0:
        options["max_tokens"] = 1
    options["modelfile"] = modelfile
    common = mesh_pb2.GenerateRequest(context=context_of(extra.pop("num_ctx", 0)))
    if ollama or extra.get("repeat_last_n") is not None:
        last_n = extra.pop("repeat_last_n", None)
        last_n = modelfile.parameters.get("repeat_last_n") if modelfile and last_n is None else last_n
        options["penalty_window"] = penalty_window(last_n)
    ignored = set(extra)
    tools: list[dict[str, Any]] = []
    if isinstance(body, _Chat):
        if text.continue_final_message and (body.messages[-1].role != "assistant" or body.messages[-1].tool_calls):
            field = "continue_final_message"
            raise RequestError(f"{field}: the last message must be words of the assistant", field=field)
        tools, required = callable_tools(body.tools or (), body.tool_choice)
        ignored |= {f"tools.{tool.type}" for tool in body.tools or () if tool.type not in ("function", "custom")}
        prompts = [_instructed(prompts[0], body, modelfile)]
        options = _with_calls(options, tools, required, text)
        common.chat.tools_json = json.dumps(tools) if tools else ""
        common.chat.drops_turns = ollama is not None and ollama.truncate is not False
    common.text_options.CopyFrom(text)
    requests = [
        _request(prompts[index // answers], options, common, response_id, index)
        for index in range(len(prompts) * answers)
    ]
    return {
        "model": body.model or "",
        "requests": requests,
        "choices_per_prompt": answers,
        "tools": {tool["function"]["name"]: argument_types(tool["function"].get("parameters") or {}) for tool in tools},
        "tool_types": custom_types(body.tools or ()) if isinstance(body, _Chat) else {},
        "stream": bool(body.stream),
        "usage": bool(body.stream_options and body.stream_options.include_usage),
        "echo": echo,
        "prompt_only": prompt_only,
        "with_stop": bool(fields.include_stop_str_in_output),
        "ignored": sorted(ignored),
    }


def _with_calls(
    options: dict[str, Any], tools: Sequence[Mapping[str, Any]], required: str | None, text: mesh_pb2.TextOptions
) -> dict[str, Any]:
    """Add a grammar for the required or allowed tool calls to the options, and record the requirement in `text`.

    The job's owner replaces the grammar by one in the model's own syntax.
    """
    schema = options.get("json_schema")
    if required is not None:
        text.required_tool = required
        schema = None
    elif tools and schema:
        text.answer_schema = schema if isinstance(schema, str) else json.dumps(schema)
    else:
        return options
    functions = [tool["function"] for tool in tools if required in (None, "", tool["function"]["name"])]
    grammar = grammars.calls(functions, text.answer_schema, parallel=not text.single_call and not required)
    return {name: value for name, value in options.items() if name not in GRAMMARS} | grammar


def _request(
    prompt: Any, options: Mapping[str, Any], common: mesh_pb2.GenerateRequest, response_id: str, index: int
) -> bytes:
    """The serialised request for choice `index`, merged with the shared fields in `common`. Choices get consecutive
    seeds.
    """
    request_id, seed = f"{response_id}-{index}" if response_id else "", options.get("seed")
    if seed is None and request_id:
        seed = int.from_bytes(blake2b(request_id.encode(), digest_size=SEED_BITS // 8).digest())
    elif type(seed) is int and 0 <= seed < 2**64:
        seed = (seed + index) % 2**64
    given = {**options, "seed": seed}
    internal: dict[str, Any] = {name: int(given.pop(name)) for name in ("uncached", "penalty_window") if name in given}
    request = generate_request("", prompt, given)
    if internal:
        request.sampling = replace(SamplingParams.unpack(request.sampling), **internal).pack()
    request.MergeFrom(common)
    request.request = request_id
    return _serialised(request)


def _serialised(request: mesh_pb2.GenerateRequest) -> bytes:
    message = request.SerializeToString()
    check_fields(message, mesh_pb2.GenerateRequest.DESCRIPTOR)
    return message


def _for_template(where: str, message: _Message) -> dict[str, Any]:
    """A message in the form that chat templates expect. Raises RequestError for unsupported content."""
    for name, instead in _UNSUPPORTED_IN_MESSAGE.items():
        if (message.model_extra or {}).get(name):
            raise unsupported(f"{where}.{name}", instead)
    content: str | Sequence[Any] | None = message.content
    calls = [_called(f"{where}.tool_calls.{index}", call) for index, call in enumerate(message.tool_calls or ())]
    if isinstance(content, list):
        content = content_of(part.piece(f"{where}.content") for part in content)
    elif content is None and not calls:
        if message.role not in ("assistant", "tool"):
            raise RequestError(f"{where}.content: a message needs text", field=f"{where}.content")
        content = message.refusal or ""
    # OpenAI's newer name for the system role, which templates do not know.
    role = "system" if message.role == "developer" else message.role
    more = {"name": message.name, "tool_call_id": message.tool_call_id, "tool_calls": calls or None}
    more["reasoning_content"] = message.reasoning_content or message.reasoning
    return {"role": role, "content": content, **{key: value for key, value in more.items() if value is not None}}


def _instructed(messages: list[dict[str, Any]], body: _Chat, modelfile: Modelfile | None) -> list[dict[str, Any]]:
    """Add what the fields `system` and `verbosity` say to the system message of the chat, or else of its Modelfile."""
    own = messages[:1] if messages[0]["role"] == "system" else []
    # Some clients repeat their system message in the field.
    system = "" if own and own[0]["content"] == body.system else body.system or ""
    if not (added := joined([system, _VERBOSITY.get(body.verbosity or "", "")])):
        return messages
    if modelfile and not own and not system:
        added = joined([modelfile.system, added])
    return [*own, {"role": "system", "content": added}, *messages[len(own) :]]


def _called(where: str, call: _Call) -> dict[str, Any]:
    """Convert a tool call in the chat history for the template. Truncated or empty arguments become an empty object."""
    called = call.function or call.custom
    if called is None:
        raise RequestError(f"{where}.function: Field required", field=f"{where}.function")
    arguments = called.arguments if call.function else {"input": (called.model_extra or {}).get("input")}
    if isinstance(arguments, str):
        try:
            arguments = json.loads(arguments, strict=False)
        except ValueError, RecursionError:
            arguments = None
    function = {"name": called.name, "arguments": arguments if isinstance(arguments, dict) else {}}
    return {**({"id": call.id} if call.id else {}), "type": "function", "function": function}
