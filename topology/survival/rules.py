"""Which means a job takes to survive a loss. Pure.

Users state what a job must survive, and these rules turn that into spare copies, standbys, mirrors and rings.

Terms:

- A *domain* is what fails together: a region, a site or a device. Sites without a region are one region.
- A job's *goal* is its constraint `survive`, which names a kind of domain, with `max_pause_s`.
- A *fallback plan* replaces a ring after a loss. Its weights on disk are *spare copies* (`topology.weights.rules`).
- A *standby* holds a shard's weights in memory. A *mirror* also keeps that shard's KV cache current.
- A *further ring* is one that a job has only for its goal. Two rings are *apart* if no domain is vital to both.
- All pauses and speeds come from `topology.survival.predict`.

Rules:

1. A job meets its goal if it goes on after the loss of any one domain. So the loss must leave its owner or a successor,
   a path between the sites that go on, and the weights.
2. The pause must be at most `max_pause_s` for one text of the job's `context`, or of 2,048 tokens if it states none.
3. The rings that answer after the pause must keep the job's limits: `min_tokens_per_s` together, and each of them
   `max_token_latency_ms`, `max_first_token_ms` and `context`.
4. The objective chooses a job's ring as if it had no goal. Only if no means can protect that ring, the job takes
   another that leaves more room.
5. Of the means that meet the goal, the job takes those with the lowest price. At equal prices it takes the first of
   these: spare copies, standbys, mirrors, further rings.
6. The goal overrides nothing:
   - A job that states `replicas` or `standbys` has just so many, and the goal only places them apart.
   - `max_replicas`, `max_sites` and `max_price_per_hour` count all means together.
   - `mirror=false` forbids mirrors, and `spare_weights=false` spare copies.
   - Spare copies go only where rules 6 and 7 of `topology.weights.rules` allow, and withheld weights go nowhere.
   - The means evict other jobs only if nothing else meets the goal, and only when the job is submitted.
7. A submission that no means can protect is refused. A running job goes on with its goal unmet, and adds means as soon
   as the sites that are awake have room for them.
8. A running job keeps its rings apart. Rings and standbys beyond those that it states wait rather than go where they
   would protect nothing. No ring moves for speed if the job would no longer meet its goal.
9. If no ring is left, a job with a goal takes the sites that have its weights on disk, even if others are faster.
10. Without a goal, a job's replicas, standbys and spare copies go to another region, or else to another site, if that
    costs no more and keeps half of their speed. The first ring never moves for that. If the rings, or a shard and its
    standby, still share a domain, the plan warns.
11. Two jobs' fallback plans for one loss never count on the same memory. If there is room for only one, the higher
    priority gets it, then a job with a goal, and then the lower id. Nor do a goal's means take such memory.
    Plans that would load at one site share its disk, which makes each pause longer.

Example: a 70B model runs on two A100 at fra, with `survive=region` and `max_pause_s=60`. Without fra it fits only on
dub and the office together. Loading it there would take over a minute, so spare copies are not enough (rule 2). No
single device there could stand by for an A100. So the job gets a further ring at dub and the office, and pays for dub
(rule 5). With `min_tokens_per_s=20` it is refused, because that ring is slower (rule 3).
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from topology.constraints import Constraints
from topology.errors import Shortfall
from topology.model import DEFAULT_CONTEXT
from topology.plan import Plan, Redundancy
from topology.replan.standby import SPREAD_SLOWDOWN
from topology.survival.losses import site_of
from topology.survival.rings import rate_of
from topology.weights.estimate import NOTICE_S, SUCCEED_S, replay_s

if TYPE_CHECKING:
    from topology.survival.predict import Fate

#: What a job's weights allow, by rule 6 of `topology.weights.rules`: spare copies anywhere, only at the sites of its
#: ring, or no travel at all.
OPEN, RESTRICTED, WITHHELD = WEIGHTS = ("open", "restricted", "withheld")
#: The most rings that a goal gives a job. Three are enough where no region holds the model alone.
MAX_RINGS: Final = 4
#: Figures that differ by less than this share differ only by rounding.
_ROUNDING: Final = 1e-9


class Standbys(NamedTuple):
    """So many standbys, and whether they are mirrors."""

    devices: int
    mirror: bool


def goal_tokens(asked: Constraints, plan: Plan) -> int:
    """The length of the text for which the pause has to hold (rule 2). It stays when a job's context grows."""
    return (
        (plan.redundancy and plan.redundancy.text_tokens) or asked.context or min(plan.model.context, DEFAULT_CONTEXT)
    )


def missed(asked: Constraints, fate: Fate) -> Shortfall | None:
    """The limit that a job misses after a loss which it outlasts, its pause last (rules 2 and 3); None if none."""
    slowest = [max(getattr(ring.predicted, name) for ring in fate.serving) for name in ("token_ms", "first_token_ms")]
    rate = sum(map(rate_of, fate.serving))
    if fate.shorter_context and asked.context:
        return Shortfall("context", asked.context, fate.shorter_context, asked.context - fate.shorter_context, "tokens")
    if asked.min_tokens_per_s and _exceeds(asked.min_tokens_per_s, rate):
        return Shortfall("min_tokens_per_s", asked.min_tokens_per_s, rate, asked.min_tokens_per_s - rate, "tokens/s")
    for name, limit, figure, unit in (
        ("max_token_latency_ms", asked.max_token_latency_ms, slowest[0], "ms"),
        ("max_first_token_ms", asked.max_first_token_ms, slowest[1], "ms"),
        ("max_pause_s", asked.max_pause_s, fate.stall_s, "s"),
    ):
        if limit is not None and _exceeds(figure, limit):
            return Shortfall(name, limit, figure, figure - limit, unit)
    return None


def first_token_limit_ms(asked: Constraints, ring: Plan, *, loses_owner: bool) -> float:
    """The longest `first_token_ms` with which this ring would take over another's requests in time (rule 2)."""
    left_s = asked.max_pause_s - (SUCCEED_S if loses_owner else NOTICE_S)
    limit_ms = ring.predicted.first_token_ms * left_s / replay_s(ring, goal_tokens(asked, ring))
    return min(limit_ms, asked.max_first_token_ms or math.inf)


def standbys_to_try(asked: Constraints, plan: Plan) -> Iterator[Standbys]:
    """The standbys and mirrors that a goal may add to a plan, in the order of rule 5. One may hold a whole stage."""
    if asked.standbys or plan.replicas:
        return
    yield from (Standbys(count, mirror=False) for count in sorted({1, len(plan.stages), len(plan.shards)}))
    if asked.auto_mirror:
        yield from (Standbys(count, mirror=True) for count in sorted({1, len(plan.stages)}))


def most_rings(asked: Constraints) -> int:
    """The number of rings up to which a goal may add some (rule 6)."""
    if isinstance(asked.replicas, int):
        return asked.replicas
    return min(MAX_RINGS, asked.max_replicas or MAX_RINGS)


def exceeded_limit(asked: Constraints, plan: Plan) -> str:
    """The constraint that all of a plan's rings and standbys together exceed (rule 6); empty if there is none."""
    if asked.max_sites is not None and len(set(map(site_of, plan.memory_bytes))) > asked.max_sites:
        return "max_sites"
    limit = asked.max_price_per_hour
    return "max_price_per_hour" if limit is not None and _exceeds(plan.predicted.price_per_hour, limit) else ""


def is_cheaper(plan: Plan, other: Plan) -> bool:
    """Whether a plan costs less an hour than another (rule 5)."""
    return _exceeds(other.predicted.price_per_hour, plan.predicted.price_per_hour)


def rings_asked(asked: Constraints) -> int:
    """The number of rings that a job's user asks for."""
    return asked.replicas if isinstance(asked.replicas, int) else 1


def rings_wanted(asked: Constraints, redundancy: Redundancy | None) -> int:
    """The number of rings that a job keeps, with those of its goal."""
    if not asked.survive or redundancy is None:
        return rings_asked(asked)
    return max(rings_asked(asked), min(redundancy.rings, most_rings(asked)))


def is_further(asked: Constraints, ring: Plan, others: Sequence[Plan]) -> bool:
    """Whether a ring is a further one, because the job has the rings that it asks for among others that are as fast."""
    return sum(other.predicted.token_ms <= ring.predicted.token_ms for other in others) >= rings_asked(asked)


def must_keep_apart(asked: Constraints, others: Sequence[Plan]) -> bool:
    """Whether a ring waits unless it fits apart from the `others`, because no more were asked for (rule 8)."""
    return len(others) >= rings_asked(asked)


def is_worth_spreading(spread: Plan, near: Plan) -> bool:
    """Whether a job without a goal takes the ring `spread`, in another domain, for the ring `near` (rule 10)."""
    keeps_speed = spread.predicted.token_ms <= SPREAD_SLOWDOWN * near.predicted.token_ms
    if near.objective in ("throughput", "balanced"):
        keeps_speed = keeps_speed and SPREAD_SLOWDOWN * rate_of(spread) >= rate_of(near)
    return keeps_speed and not is_cheaper(near, spread)


def precedence(job: str, priority: int, *, has_goal: bool) -> tuple[int, bool, str]:
    """A sort key that puts the job first whose fallback plan gets contested memory (rule 11)."""
    return -priority, not has_goal, job


def with_means(asked: Constraints, redundancy: Redundancy | None) -> Constraints:
    """A job's constraints with the standbys and mirrors of its goal, as if its user had asked for them."""
    if not asked.survive or asked.standbys or redundancy is None or not redundancy.standbys:
        return asked
    return replace(asked, standbys=redundancy.standbys, mirror=redundancy.mirror and asked.auto_mirror)


def _exceeds(figure: float, limit: float) -> bool:
    return figure > limit * (1 + _ROUNDING)
