"""Measures the CPU time to sample one token, by sampling options: `python -m benchmarks.compute.sampling`."""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Sequence
from typing import Final

import numpy as np

from benchmarks.command import command
from mesh.cli.tables import table
from mesh.sampling import SamplingParams
from mesh.worker.ring.sampling import TokenHistory, sample

CASES: Final = {
    "greedy": SamplingParams(),
    "top-k 20, top-p 0.95": SamplingParams(temperature=0.7, top_k=20, top_p=0.95),
    "the same with a penalty": SamplingParams(temperature=0.7, top_k=20, top_p=0.95, repetition_penalty=1.1),
    "min-p 0.05": SamplingParams(temperature=0.7, min_p=0.05),
    "top-p 0.95": SamplingParams(temperature=0.7, top_p=0.95),
    "temperature alone": SamplingParams(temperature=0.7),
}
#: Rows of logits, each sampled once, so that none is in the processor's cache from an earlier draw.
ROWS: Final = 200


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the median of each case."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compute.sampling", description=__doc__)
    parser.add_argument("--vocabulary", type=int, default=152_000, help="logits a row")
    size = parser.parse_args(arguments).vocabulary
    if size < 1:
        parser.error("--vocabulary must be at least 1")
    rows = 3 * np.random.default_rng(0).standard_normal((ROWS, size), np.float32)
    table(["options", "ms a token"], [[name, f"{_median_ms(rows, params):.3f}"] for name, params in CASES.items()])
    return 0


def _median_ms(rows: np.ndarray, params: SamplingParams) -> float:
    history = TokenHistory(range(0, rows.shape[1], 300), []) if params.penalises else None
    times = []
    for index, logits in enumerate(rows):
        began = time.thread_time()
        sample(logits, params, index, history)
        times.append(time.thread_time() - began)
    return statistics.median(times) * 1e3


if __name__ == "__main__":
    command(main)
