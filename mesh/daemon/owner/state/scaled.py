"""The replicas of a job that follow load, which its plan does not list (`rings.scaling`)."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from topology.plan import Plan, Replica


@dataclass
class ScaledReplicas:
    """The `plans` of a job's scaled replicas, by id."""

    plans: dict[str, Plan] = field(default_factory=dict)
    #: The ids of those of them that are idle, and the job's own if it is.
    idle: list[str] = field(default_factory=list)

    @property
    def needed_bytes(self) -> dict[str, dict[str, int]]:
        """The memory that each replica needs, by its id and `site/device`."""
        return {name: plan.needed_bytes for name, plan in self.plans.items()}

    def added_to(self, plan: Plan) -> Plan:
        """The plan as users see it: with the replicas that follow load, and shares that add up to 1."""
        scaled = self.plans.values()
        if not scaled:
            return plan
        added = [Replica.of(each, scaled_share(plan, each)) for each in scaled]
        total = 1 + sum(each.share for each in added)
        replicas = tuple(replace(each, share=each.share / total) for each in (*plan.replicas, *added))
        why = (f"a replica runs at {', '.join(each.sites)} while the load lasts" for each in scaled)
        return replace(plan, share=plan.share / total, replicas=replicas, why=(*plan.why, *why))


def scaled_share(own: Plan, scaled: Plan) -> float:
    """The weight by which requests go to a replica that follows load, beside the `share` of the job's own ring."""
    return own.share * own.predicted.token_ms / max(scaled.predicted.token_ms, 1e-9)
