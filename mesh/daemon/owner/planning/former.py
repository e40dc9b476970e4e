"""When a model that is loaded again takes its former plan. Pure.

The sites have the former layers' weights and cached prefixes on disk. Noise in the measurements moves a cut or turns a
ring around, and on a home line that costs minutes.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

from topology import Plan, Snapshot
from topology.cache_size import smallest
from topology.replan.fit import fits

#: Predictions that differ by less than this share show no clear change: the former one was corrected by real steps.
_NOISE: Final = 0.5
_WHY: Final = "the layers lie where they were before, because the sites have their prefix caches on disk"


def former_if_alike(former: Plan, found: Plan, snapshot: Snapshot) -> Plan:
    """Return an ended job's plan if it only splits the model otherwise than the plan `found`; else return `found`."""
    former = smallest(former)
    is_alike = _outline(former) == _outline(found) and not (found.displaces or found.replicas or former.replicas)
    is_as_fast = math.isclose(former.predicted.token_ms, found.predicted.token_ms, rel_tol=_NOISE)
    if former.stages == found.stages or not (is_alike and is_as_fast and fits(former, snapshot)):
        return found
    return replace(former, displaces=(), why=tuple(dict.fromkeys((*former.why, _WHY))))


def _outline(plan: Plan) -> tuple[object, ...]:
    model = plan.model
    drafts = model.drafting and model.drafting.name, model.head and model.head.name
    sizes = plan.context, plan.concurrency, sorted(stage.code for stage in plan.stages), len(plan.standbys)
    return {(each.key, each.held) for each in plan.shards}, replace(model, drafting=None, head=None), drafts, sizes
