"""Times one stream of a user's model on one device: in a worker's ring, and in the bare library.

    python -m mesh.devices.model_probe REQUEST

takes a `ProbeRequest` as JSON, and prints one line of JSON: {"tokens_per_s": number, "bare_tokens_per_s": number}, or
{"error": text}. The two load in turn, since a device may hold the model only once.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Generator
from contextlib import closing
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Final

import numpy as np

from mesh.common.codec import decode_json
from mesh.devices.bare_library import BareModel
from mesh.devices.self_test import ProbeRequest
from mesh.errors import WorkerError
from mesh.models.gguf_parts import parts
from mesh.processes.orphans import end_with_parent
from mesh.processes.replies import answer
from mesh.protocol.worker import Event, FailureEvent, WorkerRequest
from mesh.sampling import SamplingParams
from mesh.worker.backends.ggml.sizes import layers_of
from mesh.worker.blame import describe
from mesh.worker.loading import load_unchecked
from mesh.worker.ring.cache.caches import SequenceTable
from mesh.worker.ring.cache.rewinding import with_rewinding
from mesh.worker.ring.links import RingChannels
from mesh.worker.ring.ring import Ring
from mesh.worker.ring.sampling import sample
from topology.model import GGML

_PROMPT: Final = tuple(range(3, 19))
_CONTEXT, _TOKENS = 256, 128
#: A slow device gives fewer tokens: as many as fit this time, and at least so many.
_BUDGET_S, _MIN_TOKENS = 5.0, 4
#: What a client gets over HTTP if neither it nor the model names an option.
_SAMPLING: Final = SamplingParams(temperature=1.0)


def rates(request: ProbeRequest, clock: Callable[[], float] = time.perf_counter) -> dict[str, float]:
    """Measure both rates. Raises ModelError, and WorkerError, also if the model does not fit the device."""
    return {
        "tokens_per_s": _rate(_ring_tokens(request), clock),
        "bare_tokens_per_s": _rate(_bare_tokens(request), clock),
    }


def _rate(tokens: Generator[object], clock: Callable[[], float]) -> float:
    """Return the tokens a second, from the median gap."""
    times: list[float] = []
    with closing(tokens):
        for _ in tokens:
            times.append(clock())
            if len(times) >= _MIN_TOKENS and times[-1] - times[0] > _BUDGET_S:
                break
    return 1 / median(after - before for before, after in pairwise(times))


def _ring_tokens(request: ProbeRequest) -> Generator[object]:
    """Yield the events of a ring of one stage, which schedules, computes and samples as a job's worker does."""
    fields = parts(Path(request.model))[0].fields
    layers = fields[f"{fields['general.architecture']}.block_count"]
    whole = replace(
        layers_of(request.model, 0, layers, stage=0, stages=1),
        backend=GGML,
        ggml_device=request.ggml_device,
        threads=request.threads,
        memory_bytes=request.free_bytes,
        context=_CONTEXT,
    )
    events: list[Event] = []
    load = with_rewinding(lambda a, former, progress: load_unchecked(a))
    with closing(load(whole, None, lambda done, total: None)) as stage, closing(RingChannels()) as links:
        ring = Ring(whole, stage, links, lambda *new: events.extend(new), sample, epoch=(0, ""), caches=SequenceTable())
        ring.enqueue(WorkerRequest("self-test", _PROMPT, len(_PROMPT), _TOKENS, _SAMPLING.pack(), undrafted=True))
        while ring.tick():
            for event in events:
                if isinstance(event, FailureEvent):
                    raise WorkerError(event.reason)
                yield event
            events.clear()


def _bare_tokens(request: ProbeRequest) -> Generator[object]:
    with closing(BareModel(Path(request.model), request.threads, 1, _CONTEXT, request.ggml_device)) as bare:
        token = bare.step(0, np.array([_PROMPT]))
        for position in range(len(_PROMPT), len(_PROMPT) + _TOKENS):
            yield (token := bare.step(position, token[None]))


def main() -> int:
    """Time the model on one device, and print the rates or the error as JSON."""

    def work() -> dict[str, float]:
        try:
            return rates(decode_json(sys.argv[1], ProbeRequest))
        except Exception as error:  # whatever the library raises on this device is the result
            raise WorkerError(describe(error)) from None

    return answer(work)


if __name__ == "__main__":
    end_with_parent()
    os._exit(main())  # at a normal exit, llama.cpp's Metal backend aborts if a buffer is left
