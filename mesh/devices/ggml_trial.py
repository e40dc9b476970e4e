"""Tries whether a device's backend computes a tiny model as the CPU does: whole, or a layer cut out of its graph.

Some backends translate the whole graph into a program of their own, and know only the graphs of whole models. Two
builds of llama.cpp cannot share a process, so they are compared by their `sample_logits`.
"""

from __future__ import annotations

from contextlib import closing
from typing import Final

from mesh.errors import WorkerError
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.ggml.random_layers import RandomLayers
from mesh.worker.backends.synthetic import Size, middle_stage
from mesh.worker.checks.device_check import NoReference, compare_with_reference
from mesh.worker.checks.windows import Window

_SIZE: Final = Size(256, 2, 512)
#: Each has its own kernels for a prompt and for a single row. The package `gguf` cannot write K-quants.
_SAMPLED: Final = ("q4_0", "q5_0", "q8_0", "float16", "float32")
_PROMPT_ROWS: Final = 31


def try_device(ggml_device: str, *, whole: bool) -> None:
    """Raise WorkerError unless the device agrees with the CPU. A backend may also end the process."""
    model = RandomLayers(_SIZE, 1 + whole, "q8_0", whole=whole)
    stage = model.assigned(middle_stage(model.layers, "cpu", 1, ggml_device))
    window = Window(stage.start, stage.end, model.layers, 0, frozenset())
    try:
        found = compare_with_reference(stage, [window], model.stage)
    except NoReference as error:
        raise WorkerError(f"it cannot be compared with the CPU: {error}") from None
    for phase, comparison in found.items():
        if comparison.differs:
            raise WorkerError(f"{phase} of a tiny model differs from the CPU's ({comparison})")


def sample_logits() -> dict[str, list[list[float]]]:
    """By weight format, the CPU's logits of a tiny model after a prompt, and after one more token."""
    found: dict[str, list[list[float]]] = {}
    for format in _SAMPLED:
        with closing(RandomLayers(_SIZE, 1, format, whole=True).load(middle_stage(1, "cpu", 1, ""))) as stage:
            for position, count in ((0, _PROMPT_ROWS), (_PROMPT_ROWS, 1)):
                tokens = [each % stage.vocab for each in range(position, position + count)]
                logits = stage.forward([BatchSlice(1, position, count, 1)], tokens=tokens).logits
                assert logits is not None
                found.setdefault(format, []).extend(logits.tolist())
    return found
