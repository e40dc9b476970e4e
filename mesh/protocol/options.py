"""The options of a request, checked before anything is sent. Every mistake raises RequestError with the
option's name.
"""

from __future__ import annotations

import difflib
import json
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

from mesh.errors import RequestError
from mesh.protocol.content import image_files, read_parts
from mesh.protocol.modelfile import Modelfile, context_of, penalty_window
from mesh.sampling import SamplingOptions, SamplingParams
from mesh.wire.limits import check_size
from mesh.wire.v1 import mesh_pb2 as pb

#: What a prompt may be: a text, a list of chat messages (`{"role": ..., "content": ...}`), or a list of token ids.
#: A message's content is a text, or a list of text and image parts (`mesh.protocol.content.read_parts`).
Prompt = str | Sequence[Mapping[str, Any]] | Sequence[int]
#: Optional keys of a chat message, used if the chat template supports them. With `tool_calls`, `content` may be None.
MESSAGE_KEYS = ("name", "tool_calls", "tool_call_id", "reasoning_content")

#: The longest name of a user, and the highest priority (as of jobs).
MAX_USER_CHARACTERS, MAX_PRIORITY = 512, 100
#: The `max_tokens` that sets no limit: the model or the job's context ends the answer.
NO_MAX_TOKENS = 2**32 - 1
#: How far a text is continued by default. Unlike a chat's answer, a continuation seldom ends by itself.
TEXT_TOKENS = 128
#: Values of `draft`.
DRAFTS = ("auto", "off")
#: Values of `think` beside True and False.
THINK_LEVELS = ("low", "medium", "high")
#: Bits of a random seed: enough that none repeats, and short enough to type.
SEED_BITS = 32


class Options(SamplingOptions, total=False):
    """The options of `Job.generate` and `Job.stream`, including those of sampling. Absent keys take the default.

    Attributes:
        max_tokens: How many tokens at most (default None: no limit for a chat, and 128 for a text or token ids).
        stop: A text or several; generation ends before the first that appears (default none).
        ignore_eos: Go on after the model's end-of-text token (default False).
        user: Which of your own users it is for. Each gets a fair share and a prefix cache of its own (default you).
        priority: Where requests wait, the highest goes first; above 0 only for your own jobs (default 0).
        draft: "off" turns speculative decoding off. That costs speed, and changes only rounding (default "auto").
        timings: Report with every token what its pass through the ring took, see `Chunk.timings` (default False).
        modelfile: Applies to what the request leaves open (default: that of the submitted name, if ollama's store has
            one).
        think: Whether a chat's model reasons first, or how much: "low", "medium", "high" (default: as its template
            likes).
        num_ctx: Grow a job that was given no context to so many tokens, if there is room (default: as the prompt
            needs).
    """

    max_tokens: int | None
    stop: str | Sequence[str]
    ignore_eos: bool
    user: str
    priority: int
    draft: str
    timings: bool
    modelfile: Modelfile | None
    think: bool | str | None
    num_ctx: int


#: The keys of `Options` that HTTP bodies have too. Each API has its own words for `think`.
KEYS = ("max_tokens", *SamplingOptions.__annotations__, "stop", "ignore_eos", "user", "priority", "draft", "timings")


def generate_request(job: str, prompt: Prompt, options: Mapping[str, Any]) -> pb.GenerateRequest:
    """Build the protobuf `GenerateRequest` from a prompt and options.

    Raises RequestError for an empty or malformed prompt, or an unknown or bad option.
    """
    for key in options:
        if key not in (*KEYS, "think", "modelfile", "num_ctx"):
            raise RequestError(f"unknown option {key!r}{nearest(key, (*KEYS, 'think'))}")
    if (modelfile := options.get("modelfile")) is not None:
        if not isinstance(modelfile, Modelfile):
            raise RequestError(f"modelfile must be None or a job's `modelfile`, not {modelfile!r:.80}")
        given = {key: value for key, value in options.items() if key != "max_tokens" or value is not None}
        options = {**modelfile.options(), **given}
    ignore_eos, timings = _flag(options, "ignore_eos"), _flag(options, "timings")
    user = options.get("user", "")
    if not isinstance(user, str) or len(user) > MAX_USER_CHARACTERS:
        raise RequestError(f"user must be a text of at most {MAX_USER_CHARACTERS} characters", field="user")
    _encodable(user, "user")
    priority = options.get("priority", 0)
    if isinstance(priority, bool) or not isinstance(priority, int) or abs(priority) > MAX_PRIORITY:
        raise RequestError(f"priority must be a whole number from {-MAX_PRIORITY} to {MAX_PRIORITY}", field="priority")
    draft = options.get("draft", "auto")
    if draft not in DRAFTS:
        raise RequestError(
            f"draft must be 'auto' or 'off', not {draft!r:.80}: the model that drafts is the job's", field="draft"
        )
    num_ctx = options.get("num_ctx", 0)
    if isinstance(num_ctx, bool) or not isinstance(num_ctx, int) or num_ctx < 0:
        raise RequestError(f"num_ctx must be a whole number of tokens, not {num_ctx!r:.80}", field="num_ctx")
    max_tokens, sampling = _max_tokens(options.get("max_tokens")), _sampling(options)
    if modelfile and any(name == "repeat_last_n" or name.endswith("_penalty") for name in modelfile.parameters):
        sampling = replace(sampling, penalty_window=penalty_window(modelfile.parameters.get("repeat_last_n")))
    request = pb.GenerateRequest(
        job=job,
        sampling=sampling.pack(),
        stop=_stops(options.get("stop", ())),
        ignore_eos=ignore_eos,
        user=user,
        priority=priority,
        timings=timings,
        context=context_of(num_ctx),
        undrafted=draft == "off",
        text_options=_thinking(options.get("think")),
    )
    try:
        _set_prompt(request, prompt, modelfile)
        request.max_tokens = max_tokens or (NO_MAX_TOKENS if request.HasField("chat") else TEXT_TOKENS)
        image_files(request)  # checks their number and size
        check_size(request, "the prompt")
    except RequestError as error:
        error.field = "prompt"
        raise
    if modelfile is not None:
        request.context = request.context or context_of(modelfile.parameters.get("num_ctx"))
    return request


def answer_room(max_tokens: int, context: int) -> int:
    """How many tokens of the context a chat that may lose turns leaves for its answer.

    That is `max_tokens`, up to half of the context, which is what ollama frees when it shifts a full one. A limit that
    the context could never hold says nothing about the answer, which then gets an eighth.
    """
    return max(1, min(max_tokens, context // 2) if max_tokens < context else context // 8)


def nearest(key: str, known: Iterable[str]) -> str:
    """A suffix for an error message: `"; did you mean 'x'?"` with the closest known key, else the list of all keys."""
    known = list(known)
    close = difflib.get_close_matches(key, known, n=1, cutoff=0.5)
    return f"; did you mean {close[0]!r}?" if close else f"; known are {', '.join(known)}"


def _sampling(options: Mapping[str, Any]) -> SamplingParams:
    """Validate the sampling options. Draws a random seed if none is given, unless decoding is greedy."""
    given = {key: options[key] for key in SamplingOptions.__annotations__ if key in options}
    if given.get("seed") is None:
        given["seed"] = 0
        if SamplingParams.parse(given).temperature:
            given["seed"] = secrets.randbits(SEED_BITS)
    return SamplingParams.parse(given)


def _thinking(think: object) -> pb.TextOptions | None:
    """The options for the chat template that switch reasoning; None leaves that to the template."""
    if think is None:
        return None
    if isinstance(think, bool):
        return pb.TextOptions(template_json=json.dumps({"enable_thinking": think}))
    if not isinstance(think, str) or think not in THINK_LEVELS:
        raise RequestError(f"think must be true, false, {', '.join(THINK_LEVELS)}, not {think!r:.80}", field="think")
    return pb.TextOptions(reasoning_effort=think)


def _flag(options: Mapping[str, Any], name: str) -> bool:
    value = options.get(name, False)
    if not isinstance(value, bool):
        raise RequestError(f"{name} must be True or False, not {value!r}", field=name)
    return value


def _max_tokens(value: object) -> int | None:
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, (int, float)) or value != value // 1:
        raise RequestError(f"max_tokens must be a whole number, not {value!r}", field="max_tokens")
    if not 1 <= value < 2**32:
        raise RequestError(f"max_tokens must lie between 1 and {2**32 - 1}, not {value!r}", field="max_tokens")
    return int(value)


def _stops(stop: object) -> list[str]:
    stops: list[object] = [stop] if isinstance(stop, str) else list(stop) if isinstance(stop, (list, tuple)) else [stop]
    for text in stops:
        if not isinstance(text, str) or not text:
            raise RequestError(f"stop must be a non-empty text or a list of them, not {text!r}", field="stop")
    return cast(list[str], stops)


def _set_prompt(request: pb.GenerateRequest, prompt: object, modelfile: Modelfile | None) -> None:
    if isinstance(prompt, str):
        if not prompt:
            raise RequestError("the prompt is empty")
        _encodable(prompt, "the prompt")
        request.text = prompt
        return
    if isinstance(prompt, (bytes, Mapping)) or not isinstance(prompt, Iterable):
        raise RequestError(
            f"a prompt is a text, a list of chat messages or a list of token ids, not a {type(prompt).__name__}"
        )
    items = list(prompt)
    if not items:
        raise RequestError("the prompt is empty")
    if isinstance(items[0], Mapping):
        if modelfile is not None:
            request.chat.messages.extend(_message("a MESSAGE of the Modelfile", it) for it in modelfile.before(items))
            request.chat.go_template = modelfile.template
        request.chat.messages.extend(_each(items, "message", _message))
    else:
        request.tokens.ids.extend(_each(items, "token", _token))


def _each(items: list[Any], what: str, convert: Callable[[str, Any], Any]) -> list[Any]:
    return [convert(f"{what} {index} of the prompt", item) for index, item in enumerate(items)]


def _message(where: str, item: object) -> pb.ChatMessage:
    if not isinstance(item, Mapping):
        raise RequestError(f"{where} must be a mapping with role and content, not {item!r}")
    known = ("role", "content", *MESSAGE_KEYS)
    for key in item:
        if key not in known:
            raise RequestError(f"{where} has the unknown key {key!r}{nearest(str(key), known)}")
    more = {key: item[key] for key in MESSAGE_KEYS if item.get(key) is not None}
    if item.get("tool_calls") and item.get("content") is None:
        item = {**item, "content": ""}
        more["content"] = None
    images: list[pb.ChatImage] = []
    if isinstance(item.get("content"), list | tuple):
        content, images = read_parts(where, item["content"])
        item = {**item, "content": content}
    for key in ("role", "content"):
        if not isinstance(item.get(key), str):
            raise RequestError(f"{where} needs a text as {key!r}")
        _encodable(item[key], where)
    if not item["role"]:
        raise RequestError(f"{where} has an empty role")
    try:
        more_json = json.dumps(more) if more else ""
    except (TypeError, ValueError, RecursionError) as error:
        raise RequestError(f"{where} is not JSON: {error}") from None
    return pb.ChatMessage(role=item["role"], content=item["content"], more_json=more_json, images=images)


def _token(where: str, item: object) -> int:
    try:
        value = item.__index__()  # type: ignore[attr-defined]  # numpy's and torch's integers count as well
    except AttributeError, TypeError:
        value = -1
    if isinstance(item, bool) or not 0 <= value < 2**32:
        raise RequestError(f"{where} must be a token id, a whole number from 0, not {item!r}")
    return int(value)


def _encodable(text: str, where: str) -> None:
    """Raise RequestError for half a surrogate pair (from a wrongly decoded file name or terminal), which UTF-8 cannot
    encode.
    """
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise RequestError(f"{where} is not valid Unicode at character {error.start}") from None
