"""Recomputes the rows that another site's stage has given, for `mesh verify`."""

from __future__ import annotations

import numpy as np

from mesh.errors import WorkerError
from mesh.protocol.assignment import Assignment
from mesh.protocol.samples import StageSample
from mesh.protocol.worker import ProtocolError
from mesh.worker.backends.contract import Backend, BatchSlice
from mesh.worker.backends.whole_stage import BoundaryStates
from mesh.worker.checks.comparison import Comparison, compare, distances
from mesh.worker.checks.recorder import at_each_position, some_logits
from mesh.worker.checks.rows import Load, StageOutput, through
from mesh.worker.checks.windows import encoder_window, joined, windows_of, within


def recompute(a: Assignment, sample: StageSample, load: Load) -> Comparison:
    """Compute the sample's input through all layers of the stage `a`, within its `memory_bytes`, and compare.

    Returns the worse of the prompt and the decode steps. Raises ModelError, and WorkerError if this device fails.
    """
    windows, count = [encoder_window(a)] if sample.is_pooled else windows_of(a), len(sample.tokens)

    def given(stage: Backend) -> np.ndarray:
        return (
            np.array(sample.tokens) if a.first else _table(sample.inputs, count, _tap_bytes(a, a.start, stage.hidden))
        )

    part = BatchSlice(0, 0, count, max_len=count + 1, prompt_len=sample.prompt_tokens, pooled=sample.is_pooled)
    output = through(a, within(windows, a.memory_bytes // 2), part, given, load)
    if sample.is_pooled:
        expected = at_each_position(output.rows, count)
    else:
        expected = some_logits(output.rows) if a.last else output.values(a.changed(code=""))
    if not np.isfinite(expected).all():
        raise WorkerError("the numbers here are not finite either")
    found, slack = _claimed(a, sample, output, expected.shape), 0.0
    if a.link.code and not a.last:
        states = BoundaryStates(a.changed(code_in=a.link.code), expected.shape[1])
        slack = float(distances(states.unpack(states.pack(expected), count), expected).max())
    phases = (slice(sample.prompt_tokens), slice(sample.prompt_tokens, count))
    return max(compare(found[each], expected[each], joined(windows), slack) for each in phases if len(found[each]))


def _claimed(a: Assignment, sample: StageSample, own: StageOutput, shape: tuple[int, ...]) -> np.ndarray:
    """The other site's rows as float32 of that `shape`; NaN if they have another size."""
    try:
        if a.last:
            return np.frombuffer(sample.outputs, np.float32).reshape(shape)
        return own._replace(rows=_table(sample.outputs, shape[0], _tap_bytes(a, a.end, own.hidden))).values(a)
    except ValueError, ProtocolError:
        return np.full(shape, np.nan)


def _table(rows: bytes, count: int, tap_bytes: int) -> np.ndarray:
    table = np.frombuffer(rows, np.uint8).reshape(count, -1)
    return table[:, : table.shape[1] - tap_bytes]


def _tap_bytes(a: Assignment, cut: int, hidden: int) -> int:
    """The bytes for a draft head at the end of each row that crosses a cut (`mesh.worker.backends.ggml.taps`)."""
    return 2 * hidden * sum(layer <= cut for layer in a.drafting.taps)
