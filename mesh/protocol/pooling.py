"""Requests whose results are vectors and not tokens: embeddings, and a reranker's scores. Pure.

One `GenerateRequest` carries all inputs. A server runs each as a prompt, the last stage pools the final hidden states,
and one event for each input brings the vector back, in any order.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Mapping, Sequence
from typing import Final, TypedDict

from mesh.errors import MeshError, RequestError
from mesh.protocol.options import generate_request, nearest
from mesh.sampling import SamplingParams
from mesh.wire.limits import check_size
from mesh.wire.v1 import mesh_pb2 as pb

#: The maximum number of inputs in one request, as in OpenAI's API.
MAX_INPUTS: Final = 2048

#: One text, several texts, or several lists of token ids.
Inputs = str | Sequence[str] | Sequence[Sequence[int]]


class EmbedOptions(TypedDict, total=False):
    """How inputs become embeddings. Absent keys take the default.

    Attributes:
        pooling: "last", "mean" or "cls"; "auto" is the model's own, else "last" for a decoder and "mean" for an encoder
            (default "auto").
        dimensions: Truncate each vector to this length; 0 is the model's own (default 0).
        normalize: Scale each vector to length 1 (default True).
        truncate: Cut an input that is too long, or refuse it. None cuts it only at the model's own limit, as
            sentence-transformers does (default None).
        user: As for a generation (default you).
        priority: As for a generation (default 0).
    """

    pooling: str
    dimensions: int
    normalize: bool
    truncate: bool | None
    user: str
    priority: int


def pooling_request(
    job: str, inputs: Inputs, options: Mapping[str, object], *, query: str | None = None, empty: bool = False
) -> pb.GenerateRequest:
    """Build the request for the embeddings of `inputs`, or for their relevance to a `query`.

    Raises RequestError, also for an empty text unless it is a document or `empty` allows it.
    """
    for key in options:
        if key not in EmbedOptions.__annotations__:
            raise RequestError(f"unknown option {key!r}{nearest(key, EmbedOptions.__annotations__)}")
    normalize, truncate = options.get("normalize", True), options.get("truncate")
    for name, value in (("normalize", normalize), ("truncate", truncate is not None and truncate)):
        if not isinstance(value, bool):
            raise RequestError(f"{name} must be True or False, not {value!r:.80}", field=name)
    items: Sequence[str | Sequence[int]] = [inputs] if isinstance(inputs, str) else inputs
    if not isinstance(items, Sequence) or not 1 <= len(items) <= MAX_INPUTS:
        raise RequestError(f"give a text, or a list of 1 to {MAX_INPUTS} inputs", field="prompt")
    common = {key: options[key] for key in ("user", "priority") if key in options}
    request = generate_request(job, [0], {**common, "max_tokens": 1})
    pooling = {"pooling": options.get("pooling", "auto"), "dimensions": options.get("dimensions", 0)}
    request.sampling = SamplingParams.parse({**pooling, "normalize": int(bool(normalize))}).pack()
    empty = empty or query is not None
    request.inputs.items.extend(_input(f"input {index}", item, empty=empty) for index, item in enumerate(items))
    if query is not None:
        request.inputs.query = _input("the query", query).text
    if truncate is not None:
        request.inputs.truncate = bool(truncate)
    check_size(request, "the input")
    return request


def _input(where: str, item: str | Sequence[int], *, empty: bool = False) -> pb.PoolingInput:
    try:
        found = pb.PoolingInput(text=item) if isinstance(item, str) else pb.PoolingInput(token_ids=list(item))
    except TypeError, ValueError:  # with half a surrogate pair too
        raise RequestError(f"{where} is neither valid Unicode text nor a list of token ids", field="prompt") from None
    if not found.text and not found.token_ids and not (empty and isinstance(item, str)):
        raise RequestError(f"{where} is empty", field="prompt")
    return found


def vector_of(output: pb.PooledOutput) -> list[float]:
    """Decode an embedding or a reranker's score from little-endian float32 bytes into a list of floats."""
    return list(struct.unpack_from(f"<{len(output.values) // 4}f", output.values))


def in_order[T](results: Mapping[int, T], request: pb.GenerateRequest) -> list[T]:
    """List the `results`, keyed by index, in the order of the request's inputs. Raises MeshError if one is missing."""
    try:
        return [results[index] for index in range(len(request.inputs.items))]
    except KeyError as missing:
        raise MeshError(f"job {request.job} gave no result for input {missing}") from None


def renumbered(error: MeshError, first: int) -> MeshError:
    """Return the error of a part that begins at the index `first`, naming an input by its place in the whole list."""
    return error.reworded(re.sub(r"^input (\d+)", lambda found: f"input {first + int(found[1])}", str(error)))
