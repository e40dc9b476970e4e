"""The main function of a child process that answers with llama.cpp. `mesh.models.library_process` is the other end."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache
from typing import Any, Final

from mesh.errors import MeshError
from mesh.processes.limits import limit_memory
from mesh.processes.requests import Emit, serve
from mesh.worker.backends.ggml.library import library

MEMORY_BYTES: Final = 2 << 30


def answer_with(load: Callable[[str], object]) -> int:
    """Load the path that the command line names, and call the result's methods. Returns the exit code."""

    @cache
    def loaded() -> object:
        library()
        limit_memory(MEMORY_BYTES)
        return load(sys.argv[1])

    def answer(message: dict[str, Any], emit: Emit) -> dict[str, Any]:
        try:
            return {"ok": getattr(loaded(), message["op"])(*message["body"])}
        except MeshError as error:
            return {"error": str(error)}

    serve(answer, MEMORY_BYTES)
    return 0
