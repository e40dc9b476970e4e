"""The sentences of a plan that say what it survives, and what that costs. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from topology.constraints import Constraints
from topology.errors import abridged
from topology.explain.plan_reasons import GOAL
from topology.network.eligible import WARNING
from topology.plan import Plan
from topology.survival import rules
from topology.survival.losses import NO_REGION, Loss
from topology.survival.rings import rate_of, rings_of
from topology.units import format_bytes, format_duration

NO_PLAN: Final = "no plan fits the other sites that are awake"
_RINGS: Final = " rings share the requests: "
_PRICE: Final = "it costs "


def layout(plan: Plan) -> str:
    """A ring's devices, with "+" within a stage and "|" between stages."""
    return " | ".join(" + ".join(shard.key for shard in stage.shards) for stage in plan.stages)


def with_parts(plan: Plan) -> Plan:
    """The plan with its reasons about rings and price brought up to date."""
    lines = [line for line in plan.why if _RINGS not in line and not line.startswith(_PRICE)]
    if plan.replicas:
        parts = [f"{layout(ring)} {ring.share:.0%} ({rate_of(ring):.3g} tokens/s)" for ring in rings_of(plan)]
        lines.append(f"{len(parts)}{_RINGS}{'; '.join(parts)}")
    if price := plan.predicted.price_per_hour:
        rate = rate_of(plan)
        per_million = price / 3600 / rate * 1e6
        lines.append(
            f"{_PRICE}{price:.3g} an hour, {per_million:.3g} for a million tokens at its rate of {rate:.3g} tokens/s"
        )
    return replace(plan, why=tuple(lines))


def with_goal(plan: Plan, base: Plan, asked: Constraints, *, worst: Loss, copied_at: Sequence[str]) -> Plan:
    """The plan with the means that its goal has added to `base`, their price, and what its `worst` loss would do."""
    redundancy = plan.redundancy
    assert redundancy is not None, "a plan with a goal has its means"
    means = []
    for replica in (each for each in plan.replicas if each.stages not in [own.stages for own in base.replicas]):
        sites = abridged(sorted({shard.site for stage in replica.stages for shard in stage.shards}))
        means.append(f"a {'further ring' if len(plan.replicas) > len(base.replicas) else 'replica'} at {sites}")
    if redundancy.standbys:
        kind = ("mirror" if redundancy.mirror else "standby") + "s" * (redundancy.standbys > 1)
        size = format_bytes(sum(standby.memory_bytes for standby in plan.standbys))
        means.append(f"{redundancy.standbys} {kind} of {size} on {abridged(each.key for each in plan.standbys)}")
    if copied_at:
        means.append(f"spare copies of {format_bytes(redundancy.spare_bytes)} at {abridged(copied_at)}")
    price = f"for {redundancy.price_per_hour:.3g} an hour more" if redundancy.price_per_hour else "at no price"
    goal, rate = f"{GOAL}{asked.survive}", plan.predicted.tokens_per_s
    remaining = f"{redundancy.tokens_per_s:.3g} of {rate:.3g}" if redundancy.tokens_per_s <= rate else f"all {rate:.3g}"
    lines = [
        f"{goal} takes {' and '.join(means)}, {price}" if means else f"{goal} takes no further means",
        f"{goal}: after the worst loss, that of {worst.name}, a text of {redundancy.text_tokens} tokens "
        f"waits {format_duration(redundancy.pause_s)} of the {asked.max_pause_s:g} s allowed; "
        f"{remaining} tokens/s remain for one stream",
    ]
    plan = plan if plan.memory_bytes == base.memory_bytes else with_parts(plan)
    return replace(plan, why=(*plan.why, *lines))


def as_second_choice(plan: Plan) -> Plan:
    """The plan with the reason why it is not the best by its objective."""
    plan = with_parts(plan)
    return replace(plan, why=(*plan.why, "a better ring would leave no room for the means of the goal"))


def with_warning(plan: Plan, shared: tuple[str, Loss] | None) -> Plan:
    """The plan with a warning if its rings, or a shard and its standby, share a domain of some level."""
    if shared is None:
        return plan
    level, domain = shared
    what = "all its rings" if plan.replicas else "a shard together with its standby"
    line = f"{WARNING}the loss of {domain.name} would take {what}; -c {GOAL}{level} asks for a plan that outlasts it"
    return replace(plan, why=(*plan.why, line))


def one_region(region: str) -> str:
    """Why a mesh with a single region cannot survive its loss."""
    where = "no site that the job may use has a region" if region == NO_REGION else f"all its sites are in {region}"
    how = "with `mesh up --region NAME`, or with `region` in a file"
    return f"it needs two regions, and {where}: a site states its region {how}"


def limit_of_rings(asked: Constraints, larger: Plan) -> str:
    """The constraint that forbids the last ring of the plan `larger`, in words; empty if none does."""
    if len(larger.replicas) >= rules.most_rings(asked):
        name = "replicas" if isinstance(asked.replicas, int) else "max_replicas"
    else:
        name = rules.exceeded_limit(asked, larger)
    return f"{name}={value:g} allows no further ring" if name and (value := getattr(asked, name)) else ""
