"""Passes rows through the windows of a stage, one window in memory at a time."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from typing import Any, NamedTuple

import numpy as np

from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import Backend, BatchSlice, RowLayout, row_layout
from mesh.worker.backends.whole_stage import BoundaryStates
from mesh.worker.checks.windows import Window
from transport.collectives.exchange import RowSum

Load = Callable[[Assignment], Backend]
#: Makes a stage's input: token ids [rows] for a first stage, else rows as they are sent, uint8 [rows, bytes].
Input = Callable[[Backend], np.ndarray]


class StageOutput(NamedTuple):
    """What a stage has computed."""

    #: Logits or final states from a last stage, float32 [rows, width]. Else rows as they are sent, uint8 [rows, bytes].
    rows: np.ndarray
    #: None for a last stage.
    layout: RowLayout | None
    hidden: int

    def values(self, a: Assignment) -> np.ndarray:
        """The rows as float32 [rows, width], if the stage `a` has sent them. Raises ProtocolError."""
        if self.layout is None:
            return self.rows
        floats = np.ascontiguousarray(self.rows[:, : self.rows.shape[1] - self.layout.exact_bytes])
        states = BoundaryStates(a.changed(code_in=a.link.code), self.layout.floats)
        return states.unpack(floats.data.cast("B"), len(floats))


class LoneShard:
    """The collectives of a shard that computes without the others of its stage: each sum has only its own term."""

    rank = 0

    def __init__(self, size: int) -> None:
        self.size = size

    def all_reduce_(self, *_: object) -> None:
        """Do nothing."""

    broadcast_ = settle = all_reduce_

    def row_sum(self, length: int) -> RowSum:
        """Return an all-reduce whose total is the shard's own term."""
        return lambda term, total, timeout_s: np.copyto(total, term)

    def gather(self, tensor: Any, *_: object) -> list[Any]:
        """Return the shard's own part."""
        return [tensor]


def step(stage: Backend, a: Assignment, parts: Sequence[BatchSlice], given: np.ndarray) -> StageOutput:
    """Compute the rows of `given` (see `Input`) at the positions of `parts`."""
    rows = np.concatenate([given[part.position : part.position + part.num_tokens] for part in parts])
    output = stage.forward(
        [part._replace(num_logits=0 if part.pooled else part.num_tokens) for part in parts] if a.last else parts,
        tokens=rows.tolist() if a.first else None,
        states=None if a.first else rows.data.cast("B"),
        group=LoneShard(a.size) if a.size > 1 else None,
    )
    if a.last:
        found = np.concatenate(output.final_states) if parts[0].pooled else np.array(output.logits)
        return StageOutput(found, None, stage.hidden)
    return StageOutput(np.array(output.states).reshape(len(rows), -1), row_layout(stage), stage.hidden)


def through(a: Assignment, windows: Iterable[Window], part: BatchSlice, make_input: Input, load: Load) -> StageOutput:
    """Compute one slice through consecutive windows of the stage `a`. The output has no lossy encoding."""
    output = None
    for window in windows:
        with closing(load(own := window.of(a))) as stage:
            output = step(stage, own, [part], make_input(stage) if output is None else output.rows)
        del stage  # PyTorch's weights go with it
    assert output is not None
    return output
