"""Converts between one plan for each ring, and the one plan that lists all rings of a job. Pure.

Rings are planned and run one by one. Users, the planner's first answer and stored jobs have a single `Plan`, whose
`stages` are one ring and whose `replicas` are the others.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

from mesh.daemon.owner.dropped import DROPPED
from topology.plan import Plan
from topology.snapshot import Snapshot
from topology.survival.rings import price_of, rings_of, sharing

_FEWER_RINGS = f"{DROPPED}replicas="


def split(plan: Plan, snapshot: Snapshot) -> list[Plan]:
    """One plan for each ring of `plan`. The first keeps the standbys, and the price of a site that it shares."""
    why = tuple(line for line in plan.why if not line.startswith(_FEWER_RINGS))
    if not plan.replicas:
        return [plan if why == plan.why else replace(plan, why=why)]
    first, *others = rings_of(plan)
    prices = [price_of(snapshot, [first, *others[:count]]) for count in range(len(others) + 1)]
    added = [after - before for before, after in pairwise(prices)]
    first = _priced(replace(first, why=why), max(0.0, plan.predicted.price_per_hour - sum(added)))
    bare = (replace(ring, why=("a further ring of the model",), pareto=(), alternatives=()) for ring in others)
    return [replace(ring, share=1.0) for ring in (first, *map(_priced, bare, added, strict=True))]


def joined(rings: Sequence[Plan], *, asked: int | str | None = None) -> Plan:
    """The plan that lists these rings, each with a share by its throughput. `asked` is the constraint `replicas`."""
    first, *others = rings
    if isinstance(asked, int) and len(rings) < asked:
        first = replace(first, why=(*first.why, f"{_FEWER_RINGS}{asked} was asked, {len(rings)} is left"))
    if not others:
        return first
    return _priced(sharing([first, *others]), sum(ring.predicted.price_per_hour for ring in rings))


def _priced(plan: Plan, price_per_hour: float) -> Plan:
    return replace(plan, predicted=replace(plan.predicted, price_per_hour=price_per_hour))


def ring_index(plan: Plan) -> str:
    """The `Plan.index` of a plan's first ring."""
    return replace(plan, replicas=()).index
