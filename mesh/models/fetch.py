"""`python -m mesh.models.fetch` fetches a model's outline (all but its weights) from the Hugging Face hub."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, NamedTuple

from mesh.common.codec import Natural, convert
from mesh.errors import MeshError
from mesh.models.remote.client import HubUnavailable
from mesh.models.resolve import pull_model, resolve_outline
from mesh.processes.limits import limit_memory
from mesh.processes.requests import ChildRequest, Emit, serve

#: The memory limit of this process, which parses an index and headers that may be hostile.
MEMORY_BYTES = 3 << 30


class FetchOutline(ChildRequest[None]):
    """Fetch an outline into the folder `outlines`, or with None the whole model into the Hugging Face cache.

    If that cache has the weights, only missing small files are fetched. An error says if the hub is "unavailable".
    """

    model: str
    #: Bytes, because a path need not be UTF-8.
    outlines: bytes | None


class FetchProgress(NamedTuple):
    """An event of `FetchOutline`, in bytes. A total of 0 is unknown."""

    done: Natural
    total: Natural
    #: The rate limit that the download waits for; empty when the wait is over.
    waiting: str | None = None


def _answer(message: dict[str, Any], emit: Emit) -> dict[str, Any]:
    request = convert(message["body"], FetchOutline)
    listeners = (lambda done, total: emit(FetchProgress(done, total)), lambda what: emit(FetchProgress(0, 0, what)))
    try:
        if request.outlines is None:
            pull_model(request.model, *listeners)
        else:
            resolve_outline(request.model, Path(os.fsdecode(request.outlines)), *listeners)
    except MeshError as error:
        return {"error": str(error), "unavailable": isinstance(error, HubUnavailable)}
    except Exception as error:  # nobody would see a traceback from this process
        return {"error": " ".join(f"{request.model} could not be fetched: {type(error).__name__}: {error}".split())}
    return {"ok": None}


if __name__ == "__main__":
    limit_memory(MEMORY_BYTES)
    serve(_answer)
