"""A request's sampling parameters, passed as one value from the client to the stage that samples.

They travel as opaque bytes, so a new option needs only a field here, a key in `SamplingOptions`, and an implementation
in `mesh.worker.ring.sampling`.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, dataclass, field, fields
from functools import partial
from typing import Any, NamedTuple, Self, TypedDict

import msgpack

from mesh.errors import RequestError

#: The maximum number of tokens in `logit_bias`.
MAX_BIASES = 1024
#: The longest schema, expression or grammar, in bytes. OpenAI takes schemas with 120,000 characters of names.
MAX_GRAMMAR_BYTES = 128 << 10
#: The maximum size of all packed options. The grammar and the logit biases take most of it.
MAX_SAMPLING_BYTES = MAX_GRAMMAR_BYTES + (16 << 10)
#: The most adapters of one request, and the longest name of one.
_MAX_ADAPTERS, _MAX_NAME_CHARACTERS = 32, 256
#: The LoRA adapters of a sequence, ascending: each one's place among those of the job, and its scale, which is not 0.
AdapterScales = tuple[tuple[int, float], ...]
_UINT32, _UINT64 = 2**32 - 1, 2**64 - 1


#: The options that constrain the text. A request has one of them at most.
GRAMMARS = ("json_schema", "regex", "grammar")
#: The options whose default over HTTP is the model's own, where its generation_config.json has one.
MODEL_DEFAULTS = ("temperature", "top_p", "top_k", "min_p", "repetition_penalty")
#: How hidden states become one vector. A job's owner replaces "auto"; "score" is the output of a reranker.
POOLINGS = ("auto", "last", "mean", "cls", "score")


class SamplingOptions(TypedDict, total=False):
    """The options as keyword arguments. Absent ones have their default.

    Attributes:
        temperature: 0 is greedy (default 0.0).
        top_p: Keep the most probable tokens that together reach this probability; 1 is off (default 1.0).
        top_k: Keep this many of the most probable tokens; 0 is off (default 0).
        min_p: Keep tokens with at least this share of the highest probability; 0 is off (default 0.0).
        presence_penalty: Subtracted from the logits of tokens that were generated before (default 0.0).
        frequency_penalty: The same, times how often each was generated (default 0.0).
        repetition_penalty: Divides the positive logits of tokens in the prompt or the answer, and multiplies the
            negative ones; 1 is off (default 1.0).
        logit_bias: Numbers to add to logits, by token id (default none).
        logprobs: Report the log probability of each token, and of this many most probable ones; -1 is off (default -1).
        prompt_logprobs: The same for the tokens of the prompt (default -1).
        json_schema: The answer is JSON that this schema allows: a mapping, or its text (default none).
        regex: The whole answer matches this regular expression (default none).
        grammar: The answer is a text of this grammar, in the Lark syntax of llguidance (default none).
        lora: The job's LoRA adapters to apply: the name of one, or as in llama-server a list of `{"id": 0, "scale":
            1.0}`, where an id may be a name too (default none, or the adapter that is the job's model).
        seed: Fixes the random numbers of sampling. Rounding depends on the plan, the batch and the prefix cache, and
            can still change a token (default: random, reported in `Generation.seed`; 0 for greedy decoding).
    """

    temperature: float
    top_p: float
    top_k: int
    min_p: float
    presence_penalty: float
    frequency_penalty: float
    repetition_penalty: float
    logit_bias: Mapping[int, float]
    logprobs: int
    prompt_logprobs: int
    json_schema: Mapping[str, Any] | str
    regex: str
    grammar: str
    seed: int | None
    lora: str | Sequence[Mapping[str, Any]]


class _Bounds(NamedTuple):
    least: float
    most: float


def _number(name: str, value: object, bounds: _Bounds) -> float:
    whole = isinstance(_DEFAULTS[name], int)
    kind = "a whole number" if whole else "a number"
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not math.isfinite(value):
        raise RequestError(f"{name} must be {kind}, not {value!r:.80}")
    if whole and value != int(value):
        raise RequestError(f"{name} must be {kind}, not {value!r:.80}")
    if not bounds.least <= value <= bounds.most:
        raise RequestError(f"{name} must lie between {bounds.least:g} and {bounds.most:g}, not {value!r:.80}")
    return int(value) if whole else float(value)


def _text(name: str, value: object) -> str:
    """Check the type and size of a schema, regex or grammar. `mesh.models.text.grammar` checks its syntax."""
    try:
        is_schema = isinstance(value, Mapping) and name == "json_schema"
        text = json.dumps(value, default=lambda mapping: {**mapping}) if is_schema else value
        if not isinstance(text, str):
            raise RequestError(f"{name} must be a text, not {value!r:.80}")
        size_bytes = len(text.encode())
    except (TypeError, ValueError, RecursionError) as error:
        raise RequestError(f"{name} cannot be sent: {error}") from None
    if size_bytes > MAX_GRAMMAR_BYTES:
        raise RequestError(f"{name} has {size_bytes} bytes: the most is {MAX_GRAMMAR_BYTES}")
    return text


def _biases(name: str, value: object) -> dict[int, float]:
    """Validate `logit_bias` and return the biases by token id. Ids may be strings, as in JSON."""
    if not isinstance(value, Mapping) or len(value) > MAX_BIASES:
        raise RequestError(f"logit_bias must be a mapping of at most {MAX_BIASES} token ids to numbers")
    biases = {}
    for token, bias in value.items():
        if isinstance(token, bool) or not str(token).isdecimal() or int(token) > _UINT32:
            raise RequestError(f"logit_bias has {token!r:.80} in place of a token id")
        biases[int(token)] = _number("logit_bias", bias, _Bounds(-100.0, 100.0))
    return biases


def _adapters(name: str, value: Any) -> dict[int | str, float]:
    """Validate `lora` and return the scales by the adapters' ids or names."""
    scales = {value: 1.0} if isinstance(value, str) else value
    with suppress(LookupError, TypeError, AttributeError):
        if isinstance(scales, list | tuple):
            scales = {each["id"]: each.get("scale", 1.0) for each in scales}
        if len(scales) <= _MAX_ADAPTERS and all(map(_is_adapter, scales)):
            return {which: _number(name, scale, _Bounds(-100.0, 100.0)) for which, scale in scales.items()}
    raise RequestError('lora must be the name of an adapter, or a list such as [{"id": 0, "scale": 1.0}]')


def _is_adapter(which: object) -> bool:
    if isinstance(which, str):
        return len(which) <= _MAX_NAME_CHARACTERS and which.isprintable()
    return type(which) is int and 0 <= which <= _UINT32


def _pooling(name: str, value: object) -> str:
    if value not in POOLINGS:
        raise RequestError(f"pooling must be one of {', '.join(POOLINGS)}, not {value!r:.80}")
    return str(value)


def _option(default: float, minimum: float, maximum: float) -> Any:
    return field(default=default, metadata={"check": partial(_number, bounds=_Bounds(minimum, maximum))})


def _grammar() -> Any:
    return field(default="", metadata={"check": _text})


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplingParams:
    """Validated sampling options; see `SamplingOptions`. The defaults give greedy decoding."""

    temperature: float = _option(0.0, 0.0, 100.0)
    top_p: float = _option(1.0, 1e-9, 1.0)
    top_k: int = _option(0, 0, _UINT32)
    min_p: float = _option(0.0, 0.0, 1.0)
    presence_penalty: float = _option(0.0, -2.0, 2.0)
    frequency_penalty: float = _option(0.0, -2.0, 2.0)
    repetition_penalty: float = _option(1.0, 0.01, 100.0)
    logit_bias: Mapping[int, float] = field(default_factory=dict, metadata={"check": _biases})
    logprobs: int = _option(-1, -1, 20)
    prompt_logprobs: int = _option(-1, -1, 20)
    json_schema: str = _grammar()
    regex: str = _grammar()
    grammar: str = _grammar()
    seed: int = _option(0, 0, _UINT64)
    #: One of `POOLINGS`: nothing is sampled, and the result is a vector (`mesh.protocol.pooling`). Else empty.
    pooling: str = field(default="", metadata={"check": _pooling})
    #: 1: an embedding is scaled to length 1, and a score goes through a sigmoid.
    normalize: int = _option(0, 0, 1)
    #: Truncate an embedding to this many elements; 0 keeps all.
    dimensions: int = _option(0, 0, _UINT32)
    #: 1: no later request can use this one's keys and values, so the prefix cache does not keep them.
    uncached: int = _option(0, 0, 1)
    #: As in llama.cpp, penalties count only so many last tokens, also those of the prompt. -1: see `SamplingOptions`.
    penalty_window: int = _option(-1, -1, _UINT32)
    #: The scales of LoRA adapters. A job's owner replaces names by ids.
    lora: Mapping[int | str, float] = field(default_factory=dict, metadata={"check": _adapters})

    @classmethod
    def parse(cls, options: Mapping[str, Any]) -> Self:
        """Validate a mapping of options. Raises RequestError, whose `field` names the invalid option."""
        known = {each.name: each for each in fields(cls)}
        for name in options:
            if name not in known:
                raise RequestError(f"{name} is not a sampling option of this version")
        checked = {}
        for name, value in options.items():
            try:
                checked[name] = known[name].metadata["check"](name, value)
            except RequestError as error:
                error.field = name
                raise
        params = cls(**checked)
        if len(found := [name for name in GRAMMARS if getattr(params, name)]) > 1:
            raise RequestError(f"{found[0]} cannot be combined with {found[1]}: give one of them", field=found[0])
        return params

    def pack(self) -> bytes:
        """The options that differ from their defaults, as msgpack."""
        given = {each.name: getattr(self, each.name) for each in fields(self)}
        packed: bytes = msgpack.packb({name: value for name, value in given.items() if value != _DEFAULTS[name]})
        return packed

    @classmethod
    def unpack(cls, data: bytes) -> Self:
        """Decode the output of `pack`. Safe for untrusted bytes; raises RequestError."""
        try:
            if len(data) > MAX_SAMPLING_BYTES:
                raise ValueError(f"{len(data)} bytes")
            options = msgpack.unpackb(data, strict_map_key=False, max_map_len=MAX_BIASES) if data else {}
            if not isinstance(options, dict) or not all(isinstance(name, str) for name in options):
                raise ValueError("no options")
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            raise RequestError(f"the sampling options cannot be read: {error}") from None
        return cls.parse(options)

    @property
    def adapters(self) -> AdapterScales:
        """The adapters that `lora` gives by their ids."""
        return tuple(sorted((which, scale) for which, scale in self.lora.items() if isinstance(which, int) and scale))

    @property
    def penalises(self) -> bool:
        """Whether a presence, frequency or repetition penalty is set, and counts any token."""
        is_set = bool(self.presence_penalty or self.frequency_penalty) or self.repetition_penalty != 1.0
        return is_set and self.penalty_window != 0

    @property
    def constrained(self) -> bool:
        """Whether decoding is constrained by a JSON schema, a regex or a grammar."""
        return any(getattr(self, name) for name in GRAMMARS)

    @property
    def looks_back(self) -> bool:
        """Whether the last stage needs the request's token history in order to sample."""
        return self.penalises or self.constrained or self.prompt_logprobs >= 0


_DEFAULTS = {
    each.name: each.default_factory() if each.default_factory is not MISSING else each.default
    for each in fields(SamplingParams)
}
