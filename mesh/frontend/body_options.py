"""The options in a body of OpenAI's API, with the additions of vLLM and llama.cpp.

A known option that changes the answer is honoured or refused. Each function takes what it knows out of `extra`, so what
is left there is unknown.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from hashlib import sha256
from typing import Annotated, Any, Literal

from pydantic import BaseModel, Field, StrictBool, StrictInt

from mesh.errors import RequestError
from mesh.frontend.forms import unsupported
from mesh.models.text.chat_prompt import EFFORTS, SWITCHES
from mesh.protocol.options import KEYS, NO_MAX_TOKENS
from mesh.wire.v1 import mesh_pb2

#: Options that are not supported, with the values that change nothing (besides null, zero and empty ones).
_UNSUPPORTED: Mapping[str, tuple[object, ...]] = {
    # OpenAI, Anthropic and Mistral
    **dict.fromkeys(("functions", "previous_response_id", "conversation", "background", "suffix", "audio"), ()),
    **dict.fromkeys(("echo", "moderation", "prefill", "compaction", "thread"), ()),
    "safe_prompt": (),
    "function_call": ("none", "auto"),
    "modalities": (["text"],),
    # vLLM and SGLang
    **dict.fromkeys(("prompt_logprobs", "min_tokens", "use_beam_search", "bad_words", "allowed_token_ids"), ()),
    **dict.fromkeys(("chat_template", "truncate_prompt_tokens", "prompt_embeds", "logits_processors"), ()),
    **dict.fromkeys(("structural_tag", "guided_whitespace_pattern", "mm_processor_kwargs", "repetition_detection"), ()),
    **dict.fromkeys(("min_new_tokens", "stop_regex", "custom_logit_processor", "lora_path"), ()),
    **dict.fromkeys(("length_penalty", "num_beams"), (1,)),
    "thinking_token_budget": (-1,),
    # llama-server, Ollama and their relatives
    **dict.fromkeys(("mirostat", "mirostat_mode", "dry_multiplier", "xtc_probability", "dynatemp_range", "top_a"), ()),
    **dict.fromkeys(("no_repeat_ngram_size", "samplers", "n_probs", "post_sampling_probs", "n_indent"), ()),
    **dict.fromkeys(("grammar_lazy", "grammar_triggers", "smoothing_factor", "banned_strings"), ()),
    **dict.fromkeys(("typical_p", "typ_p", "tfs_z", "tfs", "min_keep"), (1,)),
    **dict.fromkeys(("top_n_sigma", "reasoning_budget", "thinking_budget_tokens", "thinking_budget"), (-1,)),
    **dict.fromkeys(("t_max_predict_ms", "adaptive_target"), (-1,)),
    "reasoning_format": ("auto", "deepseek", "parsed"),
    # The fields of one API in the body of another
    **dict.fromkeys(("tools", "instructions", "format", "images"), ()),
}
#: Other servers' names of options.
_ALIASES = {
    "timings_per_token": "timings",
    "repeat_penalty": "repetition_penalty",
    **dict.fromkeys(("n_predict", "num_predict", "max_new_tokens", "max_output_tokens"), "max_tokens"),
    **dict.fromkeys(("random_seed", "sampling_seed"), "seed"),
    "stop_sequences": "stop",
    "no_stop_trim": "include_stop_str_in_output",
    "guided_json": "json_schema",
    "guided_regex": "regex",
    **dict.fromkeys(("guided_grammar", "ebnf"), "grammar"),
}
#: The minimum `top_p`, which keeps only the most probable token.
_MIN_TOP_P = 1e-9


class _Reasoning(BaseModel):
    effort: str | None = None
    enabled: bool | None = None
    max_tokens: int | None = None


class _ThinkingSwitch(BaseModel):
    type: Literal["enabled", "adaptive", "disabled"]


class TextFields(BaseModel):
    """The fields that say how a prompt is rendered and an answer is written."""

    chat_template_kwargs: dict[str, Any] | None = Field(None, description="variables for the chat template")
    documents: list[dict[str, Any]] | None = Field(None, description="for a chat template that shows documents")
    reasoning_effort: str | None = Field(None, description=", ".join(EFFORTS))
    reasoning: _Reasoning | None = None
    thinking: _ThinkingSwitch | StrictBool | None = None
    enable_thinking: bool | None = None
    continue_final_message: bool | None = Field(None, description="go on with the last message, the assistant's")
    add_generation_prompt: bool | None = None
    parallel_tool_calls: bool | None = None
    add_special_tokens: bool | None = Field(None, description="by default for a text, and not for a chat")
    skip_special_tokens: bool | None = None
    include_stop_str_in_output: bool | None = None
    stop_token_ids: list[Annotated[StrictInt, Field(ge=0, le=NO_MAX_TOKENS)]] | None = None

    @classmethod
    def take(cls, extra: dict[str, Any]) -> TextFields:
        """Remove this model's fields from `extra`, a request body's unknown fields, and parse them. Raises
        ValidationError.
        """
        return cls.model_validate({name: extra.pop(name) for name in cls.model_fields if name in extra})

    def options(self, *, chat: bool) -> mesh_pb2.TextOptions:
        """Return the `TextOptions` for a ring's server. Raises RequestError."""
        variables, effort = (self._variables(), self._effort()) if chat else ({}, "")
        return mesh_pb2.TextOptions(
            template_json=json.dumps(variables) if variables else "",
            reasoning_effort=effort,
            continue_final_message=chat and bool(self.continue_final_message),
            no_generation_prompt=chat and self.add_generation_prompt is False,
            add_special_tokens=chat if self.add_special_tokens is chat else None,
            keep_special_tokens=self.skip_special_tokens is False,
            stop_token_ids=self.stop_token_ids or (),
            single_call=self.parallel_tool_calls is False,
        )

    def _variables(self) -> dict[str, Any]:
        given = self.chat_template_kwargs or {}
        if own := given.keys() & {"messages", "tools", "add_generation_prompt", "continue_final_message"}:
            raise RequestError(
                f"chat_template_kwargs: give {min(own)} in the body itself", field="chat_template_kwargs"
            )
        thinking = self.thinking.type != "disabled" if isinstance(self.thinking, _ThinkingSwitch) else self.thinking
        switches = (self.enable_thinking, thinking, self.reasoning and self.reasoning.enabled)
        switch = next((each for each in switches if isinstance(each, bool)), None)
        own_fields = {SWITCHES[0]: switch, "documents": self.documents or None}
        return {**{name: value for name, value in own_fields.items() if value is not None}, **given}

    def _effort(self) -> str:
        if self.reasoning and self.reasoning.max_tokens:
            raise unsupported("reasoning.max_tokens", "give an `effort`")
        effort = self.reasoning_effort or (self.reasoning and self.reasoning.effort) or ""
        if effort and effort not in EFFORTS:
            raise RequestError(f"reasoning_effort must be one of {', '.join(EFFORTS)}", field="reasoning_effort")
        return effort


def normalise(extra: dict[str, Any], answers: int) -> None:
    """Rename other servers' options in `extra` to this project's names, and refuse unsupported ones. Raises
    RequestError.
    """
    if isinstance(extra.get("options"), dict):  # Ollama's, which its clients also send to OpenAI's routes
        extra |= extra.pop("options") | extra
    for name, neutral in _UNSUPPORTED.items():
        if (value := extra.pop(name, None)) and value not in neutral:
            raise unsupported(name)
    if extra.pop("web_search_options", None) is not None:  # even an empty object demands a search
        raise unsupported("web_search_options")
    if extra.get("best_of") not in (None, 1, answers):
        raise unsupported("best_of", "ask for `n` answers with `logprobs`")
    for alias, name in _ALIASES.items():
        if (value := extra.pop(alias, None)) is not None and extra.get(name) is None:
            extra[name] = value
    if (think := extra.pop("think", None)) is not None:
        extra.setdefault("reasoning_effort" if isinstance(think, str) else "enable_thinking", think)
    if (choice := extra.pop("guided_choice", None)) is not None:
        extra.setdefault("structured_outputs", {"choice": choice})


def sampling(extra: dict[str, Any], response_id: str) -> dict[str, Any]:
    """Pop the options of `mesh.protocol.options` from `extra`, and translate other servers' values for "off", such as
    -1.
    """
    given = {name: value for name in KEYS if (value := extra.pop(name, None)) is not None}
    if (longest := extra.pop("max_completion_tokens", None)) is not None:
        given["max_tokens"] = longest
    for name, theirs, ours in (("max_tokens", -1, NO_MAX_TOKENS), ("top_k", -1, 0), ("top_p", 0, _MIN_TOP_P)):
        if given.get(name) == theirs and not isinstance(given[name], bool):
            given[name] = ours
    if type(seed := given.get("seed")) is int and -(2**63) <= seed < 0:
        given["seed"] = seed % 2**64
        if seed == -1:  # a random one, in vLLM, llama.cpp and Ollama
            del given["seed"]
    if isinstance(stop := given.get("stop"), str | list):
        given["stop"] = [each for each in ([stop] if isinstance(stop, str) else stop) if each != ""]
    if type(given.get("priority")) is int:  # in vLLM the lowest goes first
        given["priority"] = -given["priority"]
    salt = extra.pop("cache_salt", None)  # vLLM's and SGLang's way to keep a gateway's users apart
    if extra.pop("cache_prompt", None) is False:  # llama-server's: no other response has this salt
        salt, given["uncached"] = ("uncached", response_id), True
    if salt:
        given["user"] = sha256(ascii((given.get("user"), salt)).encode()).hexdigest()
    return given
