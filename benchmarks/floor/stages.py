"""The floor of two stages. Isthmus loads the layers and cuts the graph; the loop then calls llama.cpp directly."""

from __future__ import annotations

import ctypes
import time
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Final

import numpy as np

from benchmarks.compute.llama_cpp import whole
from benchmarks.floor.wires import Wire, in_two_processes
from mesh.sampling import SamplingParams
from mesh.worker.backends.ggml.graph import array_at
from mesh.worker.backends.ggml.stage import GgmlStage
from mesh.worker.ring.sampling import sample

TOP_K: Final = SamplingParams(temperature=0.7, top_k=40, seed=1)


def token_ms(model: Path, *, shared_memory: bool, tokens: int) -> float:
    """Decode `tokens` with top-k 40 over two halves of the model, and return the median milliseconds of a token."""
    return in_two_processes(partial(_decode, model, tokens), shared_memory=shared_memory)


def _decode(model: Path, tokens: int, rank: int, wire: Wire) -> float:
    assignment = whole(model, threads=1, batch=1)
    bounds = (0, assignment.end // 2, assignment.end)
    stage = GgmlStage.load(assignment.changed(stage=rank, stages=2, start=bounds[rank], end=bounds[rank + 1]))
    call = stage._context.call
    context = stage._context._context
    batch = stage._context._rows.batch  # loading has left one row in it
    cut = stage._context._cut
    assert cut is not None
    token = ctypes.c_int32.from_address(batch.token)
    position = ctypes.c_int32.from_address(batch.pos)
    state = ctypes.create_string_buffer(4 * stage.hidden)
    incoming = [rows.ctypes.data for rows in cut._inputs[bounds[rank]].arrays]
    times = []
    for index in range(tokens):
        position.value = index
        if rank == 1:
            ctypes.memmove(incoming[0], wire.receive(len(state)), len(state))
        if call.llama_decode(context, batch):
            raise RuntimeError("llama.cpp failed")
        if rank == 0:
            call.llama_synchronize(context)
            call.ggml_backend_tensor_get(cut._results[0], state, 0, len(state))
            wire.send(state.raw)
            token.value = int.from_bytes(wire.receive(4))
        else:
            logits = array_at(call.llama_get_logits(context), stage.vocab, np.float32)
            wire.send(sample(logits, TOP_K, index).to_bytes(4))
        times.append(time.perf_counter())
    return 1e3 * median(later - earlier for earlier, later in pairwise(times))
