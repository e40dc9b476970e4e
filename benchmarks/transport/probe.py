"""Measures how accurately a peer's first probe burst estimates the bandwidth of an emulated link."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from statistics import median
from typing import Any

from benchmarks.transport.answers import answer_of
from benchmarks.transport.rows import LeftOut, Options, Row
from simulations.wide_area import FAR_HOST, Line, WideArea, WideAreaUnavailable

LINES = (
    Line(20e6, 0.030),
    Line(10e6, 0.200),
    Line(100e6, 0.010),
    Line(100e6, 0.100, 0.01),
    Line(200e6, 0.080),
    Line(1e9, 0.010),
    Line(1e9, 0.100),
)
_LIMIT_S = 20
WHAT = tuple(f"probe {line}" for line in LINES)


def rows(options: Options) -> Iterator[Row]:
    """A row for each link. `ratio_to_raw` is relative to its rate, of which 1500-byte packets leave 0.965 for data.

    Raises LeftOut if links cannot be emulated.
    """
    for line in LINES[:2] if options.quick else LINES:
        if options.wants(f"probe {line}"):
            found = [_first_burst(line, seed) for seed in range(1, options.rounds + 1)]
            rate = median([each["bytes"] / each["seconds"] for each in found if each["seconds"]] or [0.0])
            yield Row("probe", 0, str(line), rate / 1e9, None, rate * 8 / line.rate)


def _first_burst(line: Line, seed: int) -> dict[str, float]:
    """The result of `transport.links.measure` on a fresh link."""
    with ExitStack() as stack:
        try:
            area = stack.enter_context(WideArea(line, seed=seed))
        except WideAreaUnavailable as reason:
            raise LeftOut(str(reason)) from None
        common = {"key": "07" * 32, "limit_s": _LIMIT_S}
        answering = _started(stack, area.far, {"answer": ["tcp"], "place": [FAR_HOST], **common})
        addresses = _said(answering)["addresses"]
        found: dict[str, dict[str, float]] = _said(_started(stack, area.near, {"addresses": addresses, **common}))
        if "tcp" not in found:
            raise LeftOut(f"the probe over {line} came to nothing")
        return found["tcp"]


def _started(stack: ExitStack, space: str, order: dict[str, Any]) -> subprocess.Popen[str]:
    process = subprocess.Popen(
        [sys.executable, "-m", "benchmarks.weights.inside", space, "transport.links.measure"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    stack.callback(process.communicate)
    stack.callback(process.kill)
    assert process.stdin is not None
    process.stdin.write(json.dumps(order) + "\n")
    process.stdin.flush()
    return process


def _said(process: subprocess.Popen[str]) -> Any:
    return json.loads(answer_of(process, 3 * _LIMIT_S, "a process that measures links"))
