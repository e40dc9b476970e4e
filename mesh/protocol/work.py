"""The work and duration of a worker's decode steps, from which the daemon estimates the device's slowdown."""

from __future__ import annotations

from typing import Any, NamedTuple

from mesh.models.families import PLAIN
from mesh.protocol.assignment import Assignment
from topology.model import DTYPE_BYTES
from topology.snapshot import Decoding


class DecodingWork(NamedTuple):
    """The work of a decode step in the units of `topology.snapshot.Decoding`: layers, matrix output rows, bytes read.

    If those are unknown, `usual_s` is how long such a step took before (`mesh.worker.measures.pace`).
    """

    layers: float = 0.0
    rows: float = 0.0
    size_bytes: float = 0.0
    usual_s: float = 0.0

    def seconds(self, figures: Decoding) -> float:
        """The predicted duration of this work on a device with the calibrated `figures`."""
        return self.layers * figures.layer_s + self.rows * figures.row_s + self.size_bytes / figures.bandwidth


class DecodeTotals(NamedTuple):
    """Running totals of a worker's decode steps: their count, compute seconds (without collectives), and work."""

    steps: float = 0
    seconds: float = 0.0
    layers: float = 0.0
    rows: float = 0.0
    size_bytes: float = 0.0
    usual_s: float = 0.0

    def after(self, seconds: float, work: DecodingWork) -> DecodeTotals:
        """Return these totals with one more decode step added, which took `seconds` for `work`."""
        return DecodeTotals(
            self.steps + 1,
            self.seconds + seconds,
            self.layers + work.layers,
            self.rows + work.rows,
            self.size_bytes + work.size_bytes,
            self.usual_s + work.usual_s,
        )

    def since(self, before: DecodeTotals) -> DecodeTotals:
        """The difference between these totals and an earlier report."""
        return DecodeTotals(*(new - old for new, old in zip(self, before, strict=True)))


NOTHING_DECODED = DecodeTotals()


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
