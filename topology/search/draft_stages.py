"""Decides how many stages a ring gets for its drafts' sake, when the objective is latency.

A further stage makes a pass longer, but verifies one window of drafts while the others verify the next. So:

- a ring takes a further device if one stream is predicted `STAGE_WORTH` times as fast with it
- a running ring gives up a stage that gains less than `WORTH`, as when its drafts are rarely accepted, or gone
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from topology.cost.stage import shares_memory
from topology.network.network_model import Group
from topology.plan import Plan, device_of
from topology.search.drafted import WORTH, arranged, drafted_rate, in_order
from topology.search.rings.assembler import Assembler
from topology.search.rings.candidate import Candidate

#: The least predicted speed-up for each further device. Predictions of it err by almost as much.
STAGE_WORTH: Final = 1.1
#: How many devices are tried as the next stage, and the length beyond which no stage gains enough to try.
_TRIED, _MAX_STAGES = 4, 8

#: Says whether a ring keeps to the constraints that the assembler does not check.
RingFilter = Callable[[Candidate], bool]


def is_shaped_by_drafts(plan: Plan) -> bool:
    """Whether these rules chose a plan's stages. A plan that has lost its draft model still has the memory for it."""
    return plan.objective == "latency" and (plan.model.has_drafter or plan.model.beside_bytes > 0)


def lengthened(assembler: Assembler, ring: Candidate, is_allowed: RingFilter) -> Candidate:
    """The ring with as many further stages as pay."""
    while assembler.model.has_drafter and len(ring.fits) < _MAX_STAGES:
        groups = [each.nodes for each in ring.fits]
        orders = ([*groups, spare] for spare in _spares(assembler, ring))
        rings = (each for each in _rings(assembler, orders, is_allowed) if each.price_per_hour <= ring.price_per_hour)
        best = max(rings, key=lambda each: drafted_rate(each, assembler.model), default=ring)
        if drafted_rate(best, assembler.model) < STAGE_WORTH * drafted_rate(ring, assembler.model):
            break
        ring = best
    return ring


def shortened(assembler: Assembler, ring: Candidate, is_allowed: RingFilter) -> Candidate:
    """The ring without the stages that only lengthen a pass. Its last stages go first."""
    while 1 < len(ring.fits) <= _MAX_STAGES:
        groups, rate = [each.nodes for each in ring.fits], drafted_rate(ring, assembler.model)
        orders = (groups[:index] + groups[index + 1 :] for index in reversed(range(len(groups))))
        rings = (
            each for each in _rings(assembler, orders, is_allowed) if WORTH * drafted_rate(each, assembler.model) > rate
        )
        if (shorter := next((each for each in rings if each.token_s < ring.token_s), None)) is None:
            break
        ring = shorter
    return ring


def unsharded(assembler: Assembler, ring: Candidate, is_allowed: RingFilter) -> list[Candidate]:
    """The ring's devices as a stage each, if it has shards and they may be stages; else nothing."""
    groups: list[Group] = [(node,) for each in ring.fits for node in each.nodes]
    return list(_rings(assembler, [groups], is_allowed)) if len(ring.fits) < len(groups) <= _MAX_STAGES else []


def _rings(assembler: Assembler, orders: Iterable[Sequence[Group]], is_allowed: RingFilter) -> Iterator[Candidate]:
    """Yield the ring of each of these orders of stages that is possible, arranged for its drafter."""
    for groups in orders:
        if (ring := in_order(assembler, groups)) is not None:
            ring = arranged(assembler, ring)
            if not ring.excess and is_allowed(ring):
                yield ring


def _spares(assembler: Assembler, ring: Candidate) -> list[Group]:
    """The most promising devices outside a ring that compute as its last stage does: drafts must not change a text."""
    network, last = assembler.network, ring.fits[-1].nodes[0]
    used = [node for each in ring.fits for node in each.nodes]
    keys = {device_of(node.key) for node in used}
    spares: list[Group] = [
        (node,)
        for name in network.sites
        for node in network.nodes[name]
        if node.key not in keys
        and (node.dtype, node.kind == "cpu") == (last.dtype, last.kind == "cpu")
        and not (node.whole_models or shares_memory([*used, node]))
    ]
    read_bytes = assembler.model.layers * assembler.model.read_bytes / (len(ring.fits) + 1)
    spares.sort(key=lambda each: read_bytes / each[0].speed + network.path(last.site, each[0].site).rtt_s)
    return spares[:_TRIED]
