"""Translates the bodies of Ollama's `/api/chat`, `/api/generate` and `/api/show` into a chat or a text prompt."""

from __future__ import annotations

import math
import re
from typing import Annotated, Any, Literal

from pydantic import AfterValidator

from mesh.frontend.forms import Document, Form, TranslatedBody, content_of, image_part, overlaid, unsupported

#: Options about how Ollama loads a model. Here the job's plan decides that.
_LOADING = frozenset(
    "num_batch num_gpu num_thread num_keep main_gpu numa low_vram f16_kv use_mmap use_mlock".split()  # noqa: SIM905
)
#: Ollama's defaults (`DefaultOptions`). It has had no default `repeat_penalty` since ollama#17679.
OLLAMA_SAMPLING = {"temperature": 0.8, "top_k": 40, "top_p": 0.9}
_UNITS_S = {"ns": 1e-9, "us": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0, "": 1.0}
_TERM = rf"(\d++\.?+\d*+|\.\d++)({'|'.join(_UNITS_S)})"


def duration_s(keep_alive: float | str | None) -> float | None:
    """Read seconds or a duration such as "1h30m". A negative one is infinite, and anything else gives None."""
    if isinstance(keep_alive, str):
        if not re.fullmatch(f"[+-]?(?:{_TERM}){{1,8}}", keep_alive):
            return None
        sign = -1 if keep_alive.startswith("-") else 1
        keep_alive = sign * sum(float(count) * _UNITS_S[unit] for count, unit in re.findall(_TERM, keep_alive))
    if keep_alive is None or math.isnan(keep_alive):
        return None
    return math.inf if keep_alive < 0 else keep_alive


class _OllamaMessage(Form):
    role: Annotated[str, AfterValidator(str.lower)]
    content: str | None = None
    thinking: str | None = None
    images: list[str] | None = None
    tool_calls: list[dict[str, Any]] | None = None
    tool_name: str | None = None
    tool_call_id: str | None = None


class _Generation(TranslatedBody):
    model: str | None = None
    stream: bool | None = None
    options: dict[str, Any] | None = None
    format: Literal["", "json"] | dict[str, Any] | None = None
    think: bool | str | None = None
    keep_alive: float | str | None = None
    logprobs: bool | None = None
    top_logprobs: int | None = None
    truncate: bool | None = None

    def common(self) -> Document:
        """The translated fields that chats and text prompts share: all but the prompt. Raises RequestError."""
        options = {name: value for name, value in (self.options or {}).items() if name not in _LOADING}
        limit = options.pop("num_predict", None)
        own = {"model": self.model, "stream": self.stream is not False, "max_tokens": -1 if limit in (0, -2) else limit}
        found = overlaid({**(self.model_extra or {}), **options}, own)
        if isinstance(self.format, dict):
            found["response_format"] = {"type": "json_schema", "schema": self.format}
        elif self.format:
            found["response_format"] = {"type": "json_object"}
        return found

    def chat(self, messages: list[dict[str, Any]]) -> Document:
        """The chat completion body for these messages. Without messages it only names the model, which loads it."""
        if not messages:
            return {"model": self.model}
        last = messages[-1]
        own = {
            "messages": messages,
            "continue_final_message": last["role"] == "assistant" and not last.get("tool_calls"),
            "think": self.think,
            "logprobs": self.logprobs,
            "top_logprobs": self.top_logprobs,
        }
        return overlaid(self.common(), own)


class OllamaChatBody(_Generation):
    """The body of `/api/chat`."""

    messages: list[_OllamaMessage] | None = None
    tools: list[dict[str, Any]] | None = None

    def translated(self) -> Document:
        """The equivalent chat completion body. Raises RequestError."""
        messages: list[dict[str, Any]] = []
        # Calls and results have no ids here, and many templates need them: a result answers its tool's next call.
        unanswered: list[dict[str, Any]] = []
        for index, given in enumerate(self.messages or ()):
            message: dict[str, Any] = {"role": given.role, "content": _content(given.content, given.images)}
            if given.tool_calls:
                calls = [{"id": f"call_{index}_{number}", **call} for number, call in enumerate(given.tool_calls)]
                message["tool_calls"], unanswered = calls, list(calls)
            if given.role == "tool":
                named = (at for at, call in enumerate(unanswered) if _tool_of(call) == given.tool_name)
                following = unanswered.pop(next(named, 0))["id"] if unanswered else None
                message |= {"name": given.tool_name, "tool_call_id": given.tool_call_id or following}
            messages.append({**message, "reasoning_content": given.thinking})
        tools = [{"type": "function", **tool} for tool in self.tools or ()]
        return self.chat(messages) | ({"tools": tools} if messages else {})


class OllamaGenerateBody(_Generation):
    """The body of `/api/generate`."""

    prompt: str | None = None
    suffix: str | None = None
    system: str | None = None
    raw: bool | None = None
    images: list[str] | None = None
    template: str | None = None
    context: list[int] | None = None

    def translated(self) -> Document:
        """The equivalent chat completion body, or with `raw` or `suffix` that of a text. Raises RequestError."""
        if self.images and (self.raw or self.suffix):
            raise unsupported("raw" if self.raw else "suffix", "images need the model's chat template")
        if self.template:
            raise unsupported("template", "render the prompt yourself, and send it with `raw`")
        if self.context:
            raise unsupported("context", "send the conversation to /api/chat")
        if not self.prompt and not self.images:
            return self.chat([])
        if self.raw or self.suffix:
            return {
                **self.common(),
                "prompt": self.prompt,
                "suffix": None if self.raw else self.suffix,
                "logprobs": self.top_logprobs or 0 if self.logprobs else None,
            }
        system = [{"role": "system", "content": self.system}] if self.system else []
        return self.chat([*system, {"role": "user", "content": _content(self.prompt, self.images)}])


class OllamaShowBody(TranslatedBody):
    """The body of `/api/show` and `/api/delete`."""

    model: str | None = None
    name: str | None = None

    def translated(self) -> Document:
        """A body that only names the model."""
        return {"model": self.model or self.name}


class OllamaPullBody(OllamaShowBody):
    """The body of `/api/pull`."""

    stream: bool | None = None


def _tool_of(call: dict[str, Any]) -> object:
    function = call.get("function")
    return function.get("name") if isinstance(function, dict) else ""


def _content(text: str | None, images: list[str] | None) -> str | list[Document]:
    """A message's content. Its images, which are in base64, come before its text, as in Ollama."""
    urls = (each if each.startswith("data:") else f"data:;base64,{each}" for each in images or ())
    return content_of([*map(image_part, urls), text or ""])
