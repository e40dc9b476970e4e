"""Which of its job's LoRA adapters a request chooses. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from mesh.errors import RequestError
from mesh.names.forms import name_key
from mesh.sampling import AdapterScales, SamplingParams
from topology.model import AdapterSpec


def chosen(sampling: bytes, adapters: Sequence[AdapterSpec]) -> AdapterScales:
    """Resolve the option `lora` of packed sampling options against a job's adapters. Raises RequestError."""
    given = SamplingParams.unpack(sampling).lora
    if not given:
        return tuple((index, 1.0) for index, each in enumerate(adapters) if each.is_default)
    known: dict[int | str, int] = {name_key(each.name): index for index, each in enumerate(adapters)}
    known |= {index: index for index in range(len(adapters))}
    scales = {}
    for which, scale in given.items():
        if (index := known.get(name_key(which) if isinstance(which, str) else which)) is None:
            there = ", ".join(f"{index} is {each.name}" for index, each in enumerate(adapters))
            advice = there or "serve the model with `-c adapters=NAME`"
            raise RequestError(f"lora: the job has no adapter {which!r:.80}: {advice}", field="lora")
        scales[index] = scale
    return tuple(sorted(each for each in scales.items() if each[1]))


def with_scales(sampling: bytes, scales: AdapterScales) -> bytes:
    """Return packed sampling options as workers get them, with the adapters by their numbers."""
    return replace(SamplingParams.unpack(sampling), lora=dict(scales)).pack()
