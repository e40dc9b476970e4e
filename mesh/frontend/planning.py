"""The requests that run the planner in a helper. Each imports the search when it runs, so that a daemon never does."""

from __future__ import annotations

import importlib
import json
from collections.abc import Mapping, Sequence
from typing import Any

from mesh.errors import PlanError, RequestError
from mesh.frontend.calls import HelperRequest
from topology import Constraints, Plan, Snapshot, TypicalRequest
from topology.cost.computing import PREFILL_TOKENS
from topology.explain.eviction import RunningJob
from topology.model import ModelSpec
from topology.recovery.mirror_offer import MirrorOffer
from topology.recovery.prefiller_offer import PrefillerOffer
from topology.replan.alike import levelled
from topology.replan.inventory import Inventory
from topology.replan.measured import MeasuredRing, corrected


class _PlannerRequest[R](HelperRequest[R]):
    # Plans of 64 sites take seconds.
    pool, limit_s, blamed = "plans", 120.0, PlanError


class LoadPlanner(_PlannerRequest[None]):
    """Import the planner ahead of time. That takes a second, for which the first plan would otherwise wait."""

    has_links: bool

    def run(self) -> None:
        """Import the search, and networkx unless the mesh is one site."""
        importlib.import_module("topology.planner")
        if self.has_links:
            importlib.import_module("networkx")


class MakePlan(_PlannerRequest[Plan]):
    """The arguments of `topology.partition`. `measured` corrects the speeds of the snapshot's devices."""

    snapshot: Snapshot
    model: ModelSpec
    constraints: dict[str, Any]
    strategy: str
    previous: Plan | None
    origin: str
    running: list[RunningJob]
    measured: MeasuredRing | None
    margin: float | None = None
    streams: int = 0
    typical: TypicalRequest | None = None
    idle: bool = False
    beside: Sequence[Plan] = ()
    #: The other jobs whose fallback plans go first. Those in `running` may be evicted.
    rivals: Sequence[RunningJob] = ()
    weights: str = "open"
    explain: bool = True
    down: bool = False
    others: Sequence[RunningJob] = ()
    workers: Inventory | None = None

    def run(self) -> Plan:
        """Search for the best plan. Raises TopologyError."""
        from topology import partition

        snapshot = levelled(self.snapshot)
        return partition(
            snapshot if self.measured is None else corrected(snapshot, self.measured),
            self.model,
            self.constraints,
            strategy=self.strategy,
            previous=self.previous,
            origin=self.origin,
            running=self.rivals,
            evictable=self.running,
            margin=self.margin,
            streams=self.streams,
            typical=self.typical,
            idle=self.idle,
            beside=self.beside,
            weights=self.weights,
            explain=self.explain,
            down=self.down,
            others=self.others,
            workers=self.workers,
        )


class RestoreGoal(_PlannerRequest[Plan | None]):
    """The arguments of `topology.planner.restore_goal`."""

    snapshot: Snapshot
    plan: Plan
    constraints: dict[str, Any]
    strategy: str
    origin: str
    rivals: Sequence[RunningJob]
    weights: str
    others: Sequence[RunningJob] = ()

    def run(self) -> Plan | None:
        """Search for the means with which the job meets its goal again."""
        from topology.planner import restore_goal

        given = levelled(self.snapshot), self.plan, Constraints.parse(self.constraints)
        return restore_goal(
            *given,
            strategy=self.strategy,
            origin=self.origin,
            running=self.rivals,
            weights=self.weights,
            others=self.others,
        )


class SpreadLayers(_PlannerRequest[Plan | None]):
    """The arguments of `topology.planner.spread_lost_layers`."""

    snapshot: Snapshot
    previous: Plan
    plain: Plan
    constraints: dict[str, Any]
    positions: int
    origin: str
    workers: Inventory

    def run(self) -> Plan | None:
        """Search for a plan that recovers sooner than `plain`."""
        from topology.planner import spread_lost_layers

        given = self.snapshot, self.previous, self.plain, Constraints.parse(self.constraints)
        return spread_lost_layers(*given, positions=self.positions, origin=self.origin, workers=self.workers)


class FindMirrors(_PlannerRequest[list[MirrorOffer]]):
    """The arguments of `topology.recovery.idle_mirrors`."""

    snapshot: Snapshot
    plan: Plan
    constraints: dict[str, Any]
    positions: int
    idle: list[str]
    origin: str

    def run(self) -> list[MirrorOffer]:
        """List the mirrors that the idle devices could hold."""
        from topology.recovery.idle_mirrors import idle_mirrors

        given = self.snapshot, self.plan, Constraints.parse(self.constraints)
        return list(idle_mirrors(*given, positions=self.positions, idle=self.idle, origin=self.origin))


class FindPrefiller(_PlannerRequest[PrefillerOffer]):
    """The arguments of `topology.prefillers.find_prefiller`. The snapshot has the ring's memory as taken."""

    snapshot: Snapshot
    plan: Plan
    constraints: dict[str, Any]
    vacant: list[str]
    origin: str
    typical: TypicalRequest

    def run(self) -> PrefillerOffer:
        """Choose the ring's prefiller."""
        from topology.prefillers import find_prefiller

        given = self.snapshot.with_freed(self.plan.memory_bytes), self.plan, Constraints.parse(self.constraints)
        return find_prefiller(*given, vacant=self.vacant, origin=self.origin, typical=self.typical)


class PredictLosses(_PlannerRequest[str]):
    """What losing the sites `lost` would do to the jobs; without any, the worst single losses, the worst first."""

    snapshot: Snapshot
    #: As their owners describe them: `job`, `plan`, `owner`, `strategy` and `constraints`.
    jobs: Sequence[Mapping[str, Any]]
    lost: Sequence[str]

    def run(self) -> str:
        """Return documents of `topology.whatif`, as JSON. Raises RequestError."""
        from topology.whatif import PlacedJob, aftermath, worst

        if unknown := set(self.lost) - {site.name for site in self.snapshot.sites}:
            raise RequestError(f"{', '.join(sorted(unknown))[:200]} cannot be lost: no site of that name is there")
        placed = [
            PlacedJob(
                each["job"],
                Plan.from_dict(each["plan"]),
                each["owner"],
                each["strategy"],
                Constraints.parse(each["constraints"]),
                positions=each.get("positions") or PREFILL_TOKENS,
                is_withheld=bool(each.get("withheld")),
            )
            for each in self.jobs
        ]
        found = [aftermath(self.snapshot, placed, self.lost)] if self.lost else worst(self.snapshot, placed)
        return json.dumps([each.to_dict() for each in found])
