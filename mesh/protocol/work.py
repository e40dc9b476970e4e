"""The work and duration of a worker's steps, from which the daemon estimates the device's slowdown."""

from __future__ import annotations

from typing import Any, NamedTuple

from mesh.models.families import PLAIN
from mesh.protocol.assignment import Assignment
from topology.model import DTYPE_BYTES
from topology.snapshot import Decoding


class DecodingWork(NamedTuple):
    """A decode step's work in the units of `topology.snapshot.Decoding`: layers, matrix output rows, bytes read."""

    layers: float = 0.0
    rows: float = 0.0
    size_bytes: float = 0.0

    def seconds(self, figures: Decoding) -> float:
        """The predicted duration of this work on a device with the calibrated `figures`."""
        return self.layers * figures.layer_s + self.rows * figures.row_s + self.size_bytes / figures.bandwidth


class StepShape(NamedTuple):
    """The rounded sizes of a batch. `positions` is the mean context of its rows."""

    sequences: int
    rows: int
    logit_rows: int
    positions: int

    @property
    def is_decode(self) -> bool:
        """Whether each sequence has one row."""
        return self.rows == self.sequences


class TimedSteps(NamedTuple):
    """Some steps of one shape: their compute seconds without collectives, and the work of each if that is known."""

    shape: StepShape
    steps: int
    seconds: float
    work: DecodingWork | None = None

    @property
    def mean_s(self) -> float:
        """The seconds of one step."""
        return self.seconds / self.steps

    @property
    def is_plausible(self) -> bool:
        """Whether real steps can have these figures."""
        shape = self.shape
        return min(self.steps, shape.sequences, shape.rows, shape.positions) > 0 and 1e-9 < self.mean_s < 1e6


def step_work(a: Assignment, config: dict[str, Any], hidden: int, head_dim: int) -> tuple[DecodingWork, float] | None:
    """The work of a shard's decode step with an empty KV cache, and the bytes that each cached position adds.

    `config` is the model's config.json; `hidden` and `head_dim` are the sizes of a hidden state and of a head. Returns
    None if the config has no head counts, or if the model is not a plain decoder.
    """
    if config.get("model_type", "llama") not in PLAIN:
        return None
    every = config.get("num_attention_heads")
    shared = config.get("num_key_value_heads") or every
    if not (isinstance(every, int) and isinstance(shared, int) and 0 < shared <= every):
        return None
    kv_heads = a.shard.kv_heads[1] - a.shard.kv_heads[0]
    heads = a.query_heads(every // shared)
    queries, columns = heads[1] - heads[0], a.shard.columns[1] - a.shard.columns[0]
    layers, element = a.end - a.start, DTYPE_BYTES[a.dtype]
    head_rows = a.shard.vocabulary[1] - a.shard.vocabulary[0] if a.last else 0
    rows = layers * ((queries + 2 * kv_heads) * head_dim + 2 * columns + 2 * hidden) + head_rows
    weights = layers * hidden * (2 * (queries + kv_heads) * head_dim + 3 * columns) + head_rows * hidden
    return DecodingWork(layers, rows, weights * element), 2.0 * layers * kv_heads * head_dim * element
