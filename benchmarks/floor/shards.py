"""The floor of two shards. Isthmus loads the halves and places the all-reduces; the loop calls llama.cpp directly."""

from __future__ import annotations

import ctypes
import time
from collections.abc import Iterator
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Final

import numpy as np

from benchmarks.compute.llama_cpp import whole
from benchmarks.families.local_shards import shards_of
from benchmarks.floor.stages import TOP_K
from benchmarks.floor.wires import Wire, in_two_processes
from mesh.models.gguf_parts import parts
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.ggml.abi import CUSTOM_OPERATOR, GgmlTensor
from mesh.worker.backends.ggml.graph import array_at
from mesh.worker.backends.ggml.model_spec import spec_of
from mesh.worker.backends.ggml.sharded_stage import GgmlShard
from mesh.worker.ring.sampling import sample
from topology.model import GGML

#: llama.cpp lays its graph out anew whenever the KV cache has grown by so many positions.
_CACHE_STEP: Final = 256


def token_ms(model: Path, *, shared_memory: bool, tokens: int) -> float:
    """Decode `tokens` with top-k 40 over two equal shards, and return the median milliseconds of a token."""
    return in_two_processes(partial(_token_ms, model, tokens), shared_memory=shared_memory)


def _token_ms(model: Path, tokens: int, rank: int, wire: Wire) -> float:
    times = [time.perf_counter() for _ in BareShard(halves(model)[rank], wire).decode(tokens)]
    return 1e3 * median(later - earlier for earlier, later in pairwise(times))


def halves(model: Path) -> list[Assignment]:
    """The assignments of two equal shards with one thread each. Exits if the model cannot be split."""
    spec = spec_of(parts(model), model)
    if (sharding := spec.formats[0].sharding) is None:
        raise SystemExit(f"{spec.name} cannot be split: {spec.formats[0].no_sharding}")
    return shards_of(whole(model, threads=1, batch=1).changed(backend=GGML), sharding, spec.vocab, (1, 1))


class BareShard:
    """One of two shards, whose all-reduce is one send, one receive and one addition on the `wire`."""

    def __init__(self, assignment: Assignment, wire: Wire) -> None:
        self._assignment = assignment
        self._wire = wire
        self._stage = GgmlShard.load(assignment)
        #: The operand and the result of each all-reduce, by their addresses.
        self._rows: dict[int, np.ndarray] = {}
        self._lacks_token = False
        context = self._stage._context
        assert context.sums is not None and context._cut is not None and context._context is not None
        context.sums._operator = CUSTOM_OPERATOR(self._all_reduce)
        context._cut.start(context._context)  # builds the graph anew, with that operator

    def decode(self, tokens: int) -> Iterator[int]:
        """Yield so many `tokens` that follow token 0."""
        context = self._stage._context
        call = context.call
        batch = context._rows.batch  # loading has left one row in it
        row = ctypes.c_int32.from_address(batch.token)
        position = ctypes.c_int32.from_address(batch.pos)
        first, end = self._assignment.shard.vocabulary
        logits = np.empty(self._stage.vocab, np.float32)
        call.llama_memory_clear(context.memory, False)
        token = 0
        for index in range(tokens):
            self._lacks_token = not first <= token < end
            row.value = 0 if self._lacks_token else token - first
            position.value = index
            if index % _CACHE_STEP == 0:
                self._rows.clear()
            if call.llama_decode(context._context, batch):
                raise RuntimeError("llama.cpp failed")
            own = array_at(call.llama_get_logits(context._context), end - first, np.float32)
            if self._assignment.rank0:
                logits[:end] = own
                logits[end:] = np.frombuffer(self._wire.receive(logits[end:].nbytes), np.float32)
                token = sample(logits, TOP_K, index)
                self._wire.send(token.to_bytes(4))
            else:
                self._wire.send(own.data.cast("B"))
                token = int.from_bytes(self._wire.receive(4))
            yield token

    def _all_reduce(self, result: int, operand: int, *_: object) -> None:
        if result not in self._rows:
            for tensor in (result, operand):
                self._rows[tensor] = array_at(GgmlTensor.from_address(tensor).data, self._stage.hidden, np.float32)
        term = self._rows[operand]
        if self._lacks_token:  # a graph's first all-reduce is that of the embedding
            self._lacks_token = False
            term[:] = 0
        self._wire.send(term.tobytes())
        np.add(term, np.frombuffer(self._wire.receive(term.nbytes), np.float32), self._rows[result])
