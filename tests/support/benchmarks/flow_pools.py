"""Pools of machines for the tests of flows: regions with wide wires inside and narrow, slow ones between."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from benchmarks.placement.flow import SINK, SOURCE, Machine, Pool, Wire


def machine(name: str, work: float, most: int) -> Machine:
    """Passes `work` / layers tokens/s."""
    return Machine(name, tuple(work / held for held in range(1, most + 1)))


def pool(
    layers: int,
    regions: Sequence[Sequence[Machine]],
    *,
    across: float = 100.0,
    ms: float = 50.0,
    ends_ms: float = 10.0,
    within: float = 1e5,
) -> Pool:
    """Regions joined by wires of `across` tokens/s and `ms`; within one they carry `within` and take 1 ms."""
    machines = [m for region in regions for m in region]
    home = {m.name: number for number, region in enumerate(regions) for m in region}
    wires = [Wire(SOURCE, m.name, 1e6, ends_ms) for m in machines] + [
        Wire(m.name, SINK, 1e6, ends_ms) for m in machines
    ]
    for a, b in itertools.permutations(machines, 2):
        same = home[a.name] == home[b.name]
        wires.append(Wire(a.name, b.name, within if same else across, 1.0 if same else ms))
    return Pool(layers, tuple(machines), tuple(wires))
