"""Turns a handle's arguments into requests: one prompt into one, and a long list of inputs into several. Pure."""

from __future__ import annotations

from collections.abc import AsyncIterable, Iterable, Iterator, Mapping, Sequence, Set, Sized
from typing import Any, Final

from mesh.errors import RequestError
from mesh.protocol.options import generate_request
from mesh.protocol.pooling import pooling_request, renumbered
from mesh.wire.v1 import mesh_pb2 as pb

#: The most inputs in one part of a list, and the characters or tokens after which a part ends.
PART_INPUTS: Final = 128
PART_LENGTH: Final = 1 << 18
#: How many parts are sent at once. Each input takes a place in a ring's queue.
PARTS_AT_ONCE: Final = 4


def prompt_request(job: str, prompt: Any, options: Mapping[str, Any], if_several: str) -> pb.GenerateRequest:
    """Build the request for one prompt. Raises RequestError, with the advice `if_several` for a list of prompts."""
    if isinstance(prompt, Iterable) and not isinstance(prompt, str | bytes | Mapping):
        prompt = list(prompt)
        if prompt and isinstance(prompt[0], str | list | tuple):
            raise RequestError(f"this is a list of prompts, and not one prompt: {if_several}", field="prompt")
    return generate_request(job, prompt, options)


def count_of(prompts: object) -> int | None:
    """Return the number of prompts, or None if the iterable does not tell. Raises RequestError for anything else."""
    if isinstance(prompts, str | bytes | Mapping) or not isinstance(prompts, Iterable | AsyncIterable):
        kind = type(prompts).__name__
        raise RequestError(f"give a list or another iterable of prompts, not a {kind}: `generate` takes one prompt")
    return len(prompts) if isinstance(prompts, Sized) else None


def pooling_parts(
    job: str, inputs: Any, options: Mapping[str, object], query: str | None = None
) -> dict[int, pb.GenerateRequest]:
    """Build the requests for any number of inputs, by the index of their first. Raises RequestError."""
    is_list = isinstance(inputs, Iterable) and not isinstance(inputs, str | bytes | Mapping | Set)
    items = list(inputs) if is_list else [inputs] if isinstance(inputs, str) else []
    if not items:
        raise RequestError("give a text, or a list of at least one input", field="prompt")
    parts = {}
    for first, end in _bounds(items):
        try:
            parts[first] = pooling_request(job, items[first:end], options, query=query)
        except RequestError as error:
            raise renumbered(error, first) from None
    return parts


def _bounds(items: Sequence[object]) -> Iterator[tuple[int, int]]:
    first = length = 0
    for index, item in enumerate(items):
        own_length = len(item) if isinstance(item, str | list | tuple) else 0
        if index - first == PART_INPUTS or (index > first and length + own_length > PART_LENGTH):
            yield first, index
            first, length = index, 0
        length += own_length
    yield first, len(items)
