"""Measures how accurately a peer's first probe burst estimates the bandwidth of an emulated link."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from statistics import median

import trio

from benchmarks.transport.rows import LeftOut, Options, Row
from mesh.common.codec import convert
from mesh.errors import MeshError
from mesh.processes.pipe_calls import PipeCalls
from simulations.wide_area import FAR_HOST, Line, WideArea, WideAreaUnavailable
from transport.links.requests import Figures, LinkRequest, ListenForProbe, ProbeReport, RunProbe
from transport.place import BindAddress

LINES = (
    Line(20e6, 0.030),
    Line(10e6, 0.200),
    Line(100e6, 0.010),
    Line(100e6, 0.100, 0.01),
    Line(200e6, 0.080),
    Line(1e9, 0.010),
    Line(1e9, 0.100),
    Line(1e9, 0.100, 0.01),
)
_LIMIT_S = 20
WHAT = tuple(f"probe {line}" for line in LINES)


def rows(options: Options) -> Iterator[Row]:
    """A row for each link. `ratio_to_raw` is relative to its rate, of which 1500-byte packets leave 0.965 for data.

    Raises LeftOut if links cannot be emulated.
    """
    for line in LINES[:2] if options.quick else LINES:
        if options.wants(f"probe {line}"):
            found = [first_burst(line, seed) for seed in range(1, options.rounds + 1)]
            rate = median([each.size_bytes / each.seconds for each in found if each.seconds] or [0.0])
            yield Row("probe", 0, str(line), rate / 1e9, None, rate * 8 / line.rate)


def first_burst(line: Line, seed: int) -> Figures:
    """The result of `transport.links.measure` on a fresh link."""
    try:
        with WideArea(line, seed=seed) as area:
            found = trio.run(_measure, area)
    except WideAreaUnavailable as reason:
        raise LeftOut(str(reason)) from None
    if "tcp" not in found:
        raise LeftOut(f"the probe over {line} came to nothing")
    return found["tcp"]


async def _measure(area: WideArea) -> dict[str, Figures]:
    inside = (sys.executable, "-m", "benchmarks.weights.inside")
    near, far = (PipeCalls((*inside, at, "transport.links.measure"), "the probe") for at in (area.near, area.far))
    async with near.running(), far.running(), trio.open_nursery() as nursery:
        addresses = (await _ask(far, ListenForProbe(["tcp"], BindAddress(FAR_HOST)))).addresses
        nursery.start_soon(_ask, far, RunProbe(bytes(32), _LIMIT_S, measures=False))
        report = await _ask(near, RunProbe(bytes(32), _LIMIT_S, measures=True, addresses=addresses))
        nursery.cancel_scope.cancel()
    return report.figures


async def _ask(process: PipeCalls, request: LinkRequest) -> ProbeReport:
    with suppress(MeshError):
        return convert((await process.ask(request.message(), 3 * _LIMIT_S))["ok"], ProbeReport)
    return ProbeReport()
