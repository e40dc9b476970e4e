"""Tries on tiny models what Isthmus needs of llama.cpp beyond llama.h: cut graphs, and caches that leave and return.

A release may change those insides and keep its interface. It then gives other numbers, or ends the process.

    python -m mesh.worker.checks.build_trial SETUP

takes a `Setup` as JSON, and prints {"fault": `fault`} or an error. `mesh.worker.checks.build_check` calls this.
"""

from __future__ import annotations

import os
import resource
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import islice, pairwise
from typing import Final, NamedTuple

import numpy as np

from mesh.common.codec import decode_json
from mesh.errors import WorkerError
from mesh.processes.orphans import end_with_parent
from mesh.processes.replies import answer
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.ggml.group import takes_stages
from mesh.worker.backends.ggml.library import library
from mesh.worker.backends.ggml.random_layers import HybridLayers, RandomLayers, SlidingLayers
from mesh.worker.backends.ggml.stage import GgmlStage
from mesh.worker.backends.synthetic import Size, middle_stage
from mesh.worker.blame import describe, out_of_memory
from mesh.worker.checks.comparison import TOLERANCE, Comparison, distances

_LAYERS: Final = 4
#: One GPU's share of a layer.
_SHARE: Final = Size(256, 2, 256)
#: Two sequences take turns with chunks of so many rows, so that their cells alternate.
_CHUNK: Final = 12
_PROMPT: Final = BatchSlice(1, 0, 2 * _CHUNK)


class Setup(NamedTuple):
    """What decides how llama.cpp holds a stage's caches. The fields are those of an `Assignment`."""

    ggml_device: str = ""
    ggml_members: tuple[str, ...] = ()
    cache_format: str = ""
    whole_models: bool = False
    #: Whether the stage has several shards.
    sharded: bool = False


class _Ring:
    """Consecutive stages of a tiny model."""

    def __init__(self, stages: Sequence[tuple[Assignment, GgmlStage]]) -> None:
        self._stages = stages

    def step(self, seq_id: int, position: int, count: int) -> np.ndarray:
        """Compute seeded rows, and return the last one's logits or state, float32 [1, width]."""
        part, random = BatchSlice(seq_id, position, count, 1), np.random.default_rng([seq_id, position])
        a, stage = self._stages[0]
        tokens = random.integers(stage.vocab, size=count).tolist() if a.first else None
        states = None if a.first else (0.05 * random.standard_normal((count, stage.hidden), np.float32)).data.cast("B")
        for _, stage in self._stages:
            output = stage.forward([part], tokens=tokens, states=states)
            tokens, states = None, output.states
        return np.array(output.logits) if states is None else np.frombuffer(states, np.float32).reshape(count, -1)[-1:]

    def prefill(self) -> None:
        """Compute `_PROMPT`, beside another sequence."""
        for seq_id, position in ((1, 0), (2, 0), (1, _CHUNK)):
            self.step(seq_id, position, _CHUNK)

    def decode(self) -> np.ndarray:
        """Compute the row after `_PROMPT`."""
        return self.step(_PROMPT.seq_id, _PROMPT.num_tokens, 1)

    def export(self) -> tuple[list[bytes], list[bytes]]:
        """Return each layer's record of `_PROMPT`, and of the recurrent states after it."""
        stages = [stage for _, stage in self._stages]
        states = [each for stage in stages for each in stage.export_state(_PROMPT.seq_id, _PROMPT.num_tokens)]
        return [each for stage in stages for each in stage.export_cache(_PROMPT)], states

    def restore(self, records: Sequence[bytes], states: Sequence[bytes]) -> None:
        """Import what `export` gave."""
        left, states_left = iter(records), iter(states)
        for a, stage in self._stages:
            layers = a.end - a.start
            stage.import_cache(_PROMPT, list(islice(left, layers)), list(islice(states_left, layers)) or None)

    def defragment(self) -> None:
        """Move all cells through host memory."""
        for _, stage in self._stages:
            stage.defragment()


def fault(setup: Setup) -> str:
    """Why this process's llama.cpp fails; empty if it passes. Raises WorkerError if memory is too short to tell."""
    for kind, model in _models(setup):
        try:
            for what, found in _comparisons(model, setup):
                if found.differs:
                    return f"a tiny model{kind} gives other numbers {what} ({found})"
        except Exception as error:
            if out_of_memory(error):
                raise WorkerError(f"memory is too short to check llama.cpp: {describe(error)}") from None
            return f"a tiny model{kind} fails: {describe(error)}"
    return ""


def _models(setup: Setup) -> Iterator[tuple[str, RandomLayers]]:
    """A model for each kind of cache, after the words for that kind."""
    gpus = 1 + len(setup.ggml_members)
    size = Size(_SHARE.hidden, gpus * _SHARE.kv_heads, gpus * _SHARE.columns)
    # Backends that translate whole graphs know few formats and families.
    yield "", RandomLayers(size, _LAYERS, "q8_0" if setup.whole_models else "float32", whole=True)
    if not (setup.whole_models or setup.sharded or setup.ggml_members):
        yield " with sliding windows", SlidingLayers(size, _LAYERS)
        yield " with recurrent layers", HybridLayers(size, _LAYERS)


def _comparisons(model: RandomLayers, setup: Setup) -> Iterator[tuple[str, Comparison]]:
    """Compare the row after a prompt with that of one stage which has just computed the prompt."""

    def compared(found: np.ndarray) -> Comparison:
        return Comparison(float(distances(found, expected).max()), TOLERANCE)

    # A shard alone lacks the other shards' part of the vocabulary, so it gets the inner layers.
    start, end = (1, _LAYERS - 1) if setup.sharded else (0, _LAYERS)
    is_whole = setup.whole_models or (setup.ggml_members and not takes_stages(library()))
    cuts = (start, end) if is_whole else (start, _LAYERS // 2, end)
    with _loaded(model, setup, (start, end)) as ring:
        ring.prefill()
        expected = ring.decode()
    with _loaded(model, setup, cuts) as ring:
        ring.prefill()
        saved = ring.export()
        yield "over two stages than in one", compared(ring.decode())
    with _loaded(model, setup, cuts) as ring:
        ring.restore(*saved)
        ring.defragment()
        yield "after its caches are exported and restored", compared(ring.decode())


@contextmanager
def _loaded(model: RandomLayers, setup: Setup, cuts: Sequence[int]) -> Iterator[_Ring]:
    base = middle_stage(_LAYERS, "cpu", 1, setup.ggml_device).changed(
        ggml_members=setup.ggml_members, cache_format=setup.cache_format, whole_models=setup.whole_models, requests=2
    )
    if setup.sharded:
        base = base.changed(size=2, kv_heads=(0, _SHARE.kv_heads // 2), columns=(0, _SHARE.columns // 2))
    stages = []
    with ExitStack() as stack:
        for start, end in pairwise(cuts):
            a = base.changed(start=start, end=end, stage=int(start > 0), stages=1 + (start > 0) + (end < _LAYERS))
            stages.append((a, stack.enter_context(closing(model.stage(a)))))
        yield _Ring(stages)


if __name__ == "__main__":
    end_with_parent()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    # At a normal exit, llama.cpp's Metal backend aborts if a buffer is left.
    os._exit(answer(lambda: {"fault": fault(decode_json(sys.argv[1], Setup))}))
