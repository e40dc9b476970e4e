"""Which of a ring's standbys are ready or have failed, and its automatic mirrors and prefiller, which come and go."""

from __future__ import annotations

from collections.abc import Iterable, Set
from dataclasses import dataclass, replace

from topology.plan import Plan, Prefiller
from topology.recovery.mirror_offer import PlacedMirror
from topology.recovery.prefiller_offer import PrefillerOffer


@dataclass(frozen=True)
class PlacedPrefiller:
    """The planner's answer for a ring's `plan`, which may be that it gets no prefiller."""

    offer: PrefillerOffer
    plan: Plan

    def suits(self, plan: Plan) -> bool:
        """Whether the answer holds for another plan too: the same stages on the same devices, with the same caches."""
        same = (
            (each.index, each.context, each.concurrency, each.model.head, each.model.kv_cache)
            for each in (self.plan, plan)
        )
        return next(same) == next(same)


@dataclass(frozen=True)
class StandbyState:
    """The state of a job's standbys, which are named `site/device`."""

    #: The standbys that would take a lost shard over at once, and those whose last attempt failed.
    ready: frozenset[str] = frozenset()
    failed: frozenset[str] = frozenset()
    #: The mirrors on idle devices (`rings.spares`).
    mirrors: tuple[PlacedMirror, ...] = ()
    #: The standbys that have been ready, and so are missed if their workers are gone.
    has_stood: frozenset[str] = frozenset()
    #: None until the planner has been asked for the present ring (`rings.prefillers`).
    placed_prefiller: PlacedPrefiller | None = None
    is_prefiller_ready: bool = False

    @property
    def prefiller(self) -> Prefiller | None:
        """The ring's prefiller, which may still load."""
        return self.placed_prefiller.offer.prefiller if self.placed_prefiller else None

    @property
    def automatic_bytes(self) -> dict[str, int]:
        """The memory of the automatic mirrors and of the prefiller, by worker."""
        held = {each.offer.standby.key: each.offer.standby.memory_bytes for each in self.mirrors}
        return held | ({self.prefiller.shard.key: self.prefiller.shard.memory_bytes} if self.prefiller else {})

    def for_plan(self, plan: Plan | None) -> StandbyState:
        """The state without the automatic mirrors and the prefiller that are of no use to a next plan, or to none."""
        mirrors = tuple(each for each in self.mirrors if plan and each.standby_in(plan))
        placed = self.placed_prefiller
        return replace(
            self, mirrors=mirrors, placed_prefiller=placed if placed and plan and placed.suits(plan) else None
        )

    def with_prefiller(self, plan: Plan) -> Plan:
        """The plan with the prefiller that its ring has, in place of the one that was planned with it."""
        placed = self.placed_prefiller
        return plan if placed is None else plan.with_prefiller(placed.offer.prefiller, placed.offer.why)

    def loaded(self, worker: str) -> StandbyState:
        """The state after a standby has become ready."""
        ready = self.ready | {worker}
        return replace(self, ready=ready, failed=self.failed - {worker}, has_stood=self.has_stood | ready)

    def stopped(self, worker: str, *, failed: bool) -> StandbyState:
        """The state after a standby has `failed`, or its epoch has ended."""
        return replace(self, ready=self.ready - {worker}, failed=self.failed | {worker} if failed else self.failed)

    def planned(self, workers: Set[str]) -> StandbyState:
        """The state once the plan has only these standbys: what happened to others is forgotten."""
        return replace(self, failed=self.failed.intersection(workers), has_stood=self.has_stood.intersection(workers))

    def mirrored(self, mirrors: Iterable[PlacedMirror]) -> StandbyState:
        """The state with these automatic mirrors in place of the present ones."""
        return replace(self, mirrors=tuple(mirrors))

    def without_failed(self, plan: Plan) -> Plan:
        """The plan without the standbys that have failed: they hold no memory, and would take nothing over."""
        return replace(plan, standbys=tuple(each for each in plan.standbys if each.key not in self.failed))

    def with_mirrors(self, plan: Plan, *, ready: bool = False) -> Plan:
        """The plan with the automatic mirrors of its stages as standbys; with `ready` only those that caught up."""
        found = (standby for mirror in self.mirrors if (standby := mirror.standby_in(plan)) is not None)
        added = tuple(standby for standby in found if not ready or standby.key in self.ready)
        return replace(plan, standbys=(*plan.standbys, *added)) if added else plan

    def without_mirrors(self, plan: Plan) -> Plan:
        """The plan without the standbys that `with_mirrors` has added."""
        keys = {mirror.offer.standby.key for mirror in self.mirrors}
        return replace(plan, standbys=tuple(each for each in plan.standbys if each.key not in keys)) if keys else plan

    def can_replace(self, plan: Plan | None, worker: str) -> bool:
        """Whether a standby is ready to take over from a worker: its whole stage, or as a copy of its shard.

        A copy does not count if it would spread its stage over more sites. Shards sum their results twice in every
        layer, so the worker had better load again.
        """
        if plan is None:
            return False
        copied = (plan.stages[each.stage].shards[each.rank].key for each in plan.standbys if each.key in self.ready)
        promoted = self.without_failed(plan).promoted({worker}) if worker in copied else None
        return (promoted is not None and _spread(promoted) <= _spread(plan)) or self.covers(plan, worker)

    def covers(self, plan: Plan | None, worker: str) -> bool:
        """Whether a standby is ready to take over the stage of that worker (`site/device`) alone."""
        if plan is None:
            return False
        plan = self.with_mirrors(plan)
        stages = (index for index, stage in enumerate(plan.stages) if worker in {each.key for each in stage.shards})
        return any(each is not None and each.key in self.ready for each in map(plan.follower, stages))


def _spread(plan: Plan) -> int:
    """The number of sites of each stage, summed."""
    return sum(len({shard.site for shard in stage.shards}) for stage in plan.stages)
