"""`python -m mesh.models.fetch --outlines DIR OWNER/NAME` fetches a model's outline from the Hugging Face hub.

If the local Hugging Face cache already has the weights, only missing small files are fetched. Without `--outlines` the
whole model goes into that cache. The process prints JSON lines; an error, if any, is the last:

    {"done": BYTES, "total": BYTES}         progress; a total of 0 means unknown
    {"waiting": TEXT}                       waiting for a rate limit; empty when the wait is over
    {"error": CODE, "message": LINE}        with "unavailable": true if the hub cannot be reached
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from pathlib import Path

from mesh.errors import MeshError, ModelError
from mesh.models.remote.client import HubUnavailable
from mesh.models.resolve import pull_model, resolve_outline
from mesh.processes.limits import limit_memory

#: The memory limit of this process, which parses an index and headers that may be hostile.
MEMORY_BYTES = 3 << 30


def main() -> int:
    """Fetch the outline (metadata without weights) of the hub model named on the command line.

    Prints progress and errors as JSON lines.
    """
    parser = argparse.ArgumentParser(prog="python -m mesh.models.fetch")
    parser.add_argument("model")
    parser.add_argument("--outlines", type=Path)
    options = parser.parse_args()
    out, sys.stdout = sys.stdout, sys.stderr  # libraries may print

    def say(**document: int | str) -> None:
        try:
            out.write(json.dumps(document) + "\n")
            out.flush()
        except BrokenPipeError:
            os._exit(1)  # the peer was killed

    def on_progress(done: int, total: int) -> None:
        say(done=done, total=total)

    try:
        if options.outlines is None:
            pull_model(options.model, on_progress, lambda what: say(waiting=what))
        else:
            resolve_outline(options.model, options.outlines, on_progress, lambda what: say(waiting=what))
    except MeshError as error:
        say(error=error.code, message=str(error), unavailable=isinstance(error, HubUnavailable))
    except Exception as error:  # nobody would see a traceback from this process
        reason = " ".join(f"{type(error).__name__}: {error}".split())
        say(error=ModelError.code, message=f"{options.model} could not be fetched: {reason}")
    return 0


if __name__ == "__main__":
    limit_memory(MEMORY_BYTES)
    sys.exit(main())
