"""Decides where the stages of a training pipeline run.

The first stage reads the texts, so it is at a site that `data` names. The last one gets the labels, so it is at such a
site too, or at one of the `trusted_sites`. The other `sites` get stages in between only if those do not suffice, and a
site that the user has not named gets none.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple, Protocol

from mesh.errors import PlanError
from mesh.training.daemon.owner.spec import TrainingSpec
from topology import Constraints, ModelSpec, Plan, Snapshot, TopologyError
from topology.constraints import CODES, DEFAULT_CODE, PYTORCH
from topology.explain.eviction import RunningJob
from topology.learners import device_groups
from topology.network.eligible import computes
from topology.network.nodes import plausible_devices
from topology.placement import pipeline_sites, placement, with_data_at
from topology.training_stages import TrainingCosts, TrainingStage
from topology.units import format_bytes

Stages = tuple[TrainingStage, ...]

#: The advice for a pipeline whose sites have different data, or may have.
ONE_SITE: Final = (
    "a pipeline reads at one site, so put all data there, name only it in data, and all sites in the constraint sites"
)


class Planner(Protocol):
    """Runs `topology.partition` outside the daemon's loop: `mesh.daemon.jobs.helpers.Helpers.plan`."""

    async def __call__(
        self,
        snapshot: Snapshot,
        model: ModelSpec,
        constraints: Constraints,
        *,
        strategy: str,
        previous: Plan | None,
        origin: str,
        running: Iterable[RunningJob],
    ) -> Plan: ...


class _PlanAttempt(NamedTuple):
    """One request to the planner: the sites that it may use, those for the two ends, and the number of stages."""

    sites: frozenset[str]
    ends: frozenset[str]
    stages: int | None


class StagePlacer:
    """Places the stages of one training, and again after each loss. `owner` is the site that runs it."""

    def __init__(
        self, spec: TrainingSpec, model: ModelSpec, constraints: Constraints, planner: Planner, owner: str
    ) -> None:
        options = spec.options
        self.costs = TrainingCosts(model, options.lora, options.batch, options.context, options.micro_batch)
        #: The lossy code of what stages send to other sites: the smallest that the user allows.
        allowed = constraints.codes or (("int8",) if 0 < options.bits < 32 else ())
        # The outliers of `DEFAULT_CODE` were measured for hidden states only, and not for gradients.
        allowed = tuple("int8" if code == DEFAULT_CODE else code for code in allowed)
        self.code = min((code for code in allowed if code in CODES), key=CODES.__getitem__, default="")
        self._spec, self._constraints, self._planner, self._owner = spec, constraints, planner, owner
        self._plan: Plan | None = None
        self._stages: Stages = ()

    def usable(self, snapshot: Snapshot, without: Collection[str] = ()) -> Snapshot:
        """The snapshot with only the devices that PyTorch trains on and the constraints allow. Relays stay."""
        allowed = placement(snapshot, self._constraints).weights.difference(without)
        if self._spec.sites:
            allowed &= pipeline_sites(self._spec.sites, self._constraints)
        sites = [
            replace(site, devices=tuple(each for each in devices if computes(each, "float32", self._constraints)))
            for site in snapshot.sites
            for devices in [plausible_devices(site, self._constraints, []) if site.name in allowed else []]
        ]
        return Snapshot(tuple(sites), snapshot.links).computing_at({site.name for site in sites if site.devices})

    def data_by_site(self, snapshot: Snapshot) -> Mapping[str, str]:
        """The training's `data` by site. One string stands for every site that may read texts, the owner first."""
        data = self._spec.data
        if not isinstance(data, str):
            return data
        readers = placement(snapshot, self._constraints).text
        names = [site.name for site in self.usable(snapshot).sites if site.devices and site.name in readers]
        return dict.fromkeys(sorted(names, key=lambda site: (site != self._owner, site)), data)

    def lacking(self, snapshot: Snapshot) -> str:
        """Say why no device of a site with data holds the whole model; empty if one does, or if there is none."""
        readers = placement(snapshot, with_data_at(self._spec.sites, self._constraints)).text
        named, costs = (self._spec.sites & readers) or readers, self.costs
        found = [
            (costs.whole_bytes(costs.dtype_on(device)) - device.free_bytes, site.name, device)
            for site in self.usable(snapshot).sites
            for device in site.devices
            if site.name in named
        ]
        if not found or min(missing for missing, *_ in found) <= 0:
            return ""
        missing, site, device = min(found, key=lambda each: each[0])
        memory_bytes, most = self._spec.memory_bytes, self._spec.options.devices
        is_enough = memory_bytes >= missing + device.free_bytes
        if is_enough and device_groups(snapshot, self._constraints, memory_bytes, named, lambda site: most):
            return ""  # the devices of a site share the `memory` that the user asks for
        return (
            f"no device with data holds {costs.model.name}: with its adapters it takes "
            f"{format_bytes(missing + device.free_bytes)} in {costs.dtype_on(device)}, and {site}/{device.name} has "
            f"{format_bytes(device.free_bytes)} free"
        )

    async def place(self, snapshot: Snapshot, holders: Collection[str] = (), compared: Collection[str] = ()) -> Stages:
        """Plan the stages on a `usable` snapshot. If sites are `holders` of the checkpoint, one of them gets a stage.

        So does each site whose data is to be `compared`. Raises PlanError, with what is missing.
        """
        present = frozenset(site.name for site in snapshot.sites if site.devices)
        ends = present & placement(snapshot, with_data_at(self._spec.sites, self._constraints)).text
        readers = [site for site in self._readers() if site in ends]
        if not readers:
            kind = "trusted site" if self._constraints.trusted_sites else "site"
            raise PlanError(f"no {kind} with data is there for the first stage")
        if holders and present.isdisjoint(holders):
            raise PlanError(f"the checkpoint is at {', '.join(sorted(holders))}, of which none is there")
        if unread := sorted(set(compared) - ends):
            raise PlanError(f"the data at {', '.join(unread)} would not be learnt: {ONE_SITE}")
        adjusted, model = self.costs.for_planner(snapshot)
        why = "the layers do not fit"
        attempts = self._attempts(present, ends, frozenset(readers), frozenset(holders), len(compared))
        for attempt in dict.fromkeys(attempts):
            try:
                plan = await self._partition(adjusted, model, attempt)
            except TopologyError as error:  # a helper process passes on no subclass
                if attempt[:2] == (present, ends):  # the planner's advice is about constraints that no user has set
                    why = str(error).partition("; possible with")[0]
                continue
            stages = self._arranged(snapshot, plan, readers, ends)
            if stages and (unread := sorted(set(compared).difference(each.site for each in stages))):
                why = f"{', '.join(unread)} would have no stage, so the data there would not be learnt: {ONE_SITE}"
            elif stages and (not holders or any(each.site in holders for each in stages)):
                self._plan, self._stages = plan, stages
                return stages
        if len(ends) == 1 < len(present):
            why += f"; {readers[0]} holds both ends of the model, unless trusted_sites also names a site for the labels"
        why += "; sites without data get a stage only if the constraint sites names them"
        raise PlanError(f"no pipeline for {self.costs.model.name} fits (a smaller context or batch needs less): {why}")

    def _readers(self) -> list[str]:
        """The sites that can read the texts, best first: the one that does, then in the order of `data`."""
        return [*(each.site for each in self._stages[:1]), *self._spec.data]

    def _attempts(
        self,
        present: frozenset[str],
        ends: frozenset[str],
        readers: frozenset[str],
        holders: frozenset[str],
        least: int,
    ) -> Iterator[_PlanAttempt]:
        """Yield what to ask the planner for, in the order of preference."""
        counts = [self._constraints.stages]
        if counts == [None] and not self._spec.why_pipeline:  # as few as fit might be one
            wanted = min(len(ends), self.costs.model.layers)
            counts = [wanted, None] if wanted > 1 else [None]
        elif self._stages or holders:  # fewer stages are better than none after a loss
            counts.append(None)
        elif counts == [None] and least > 1:  # as few as fit might leave out a site with data
            counts.append(least)
        for stages in counts:
            if len(own := ends | (present & self._spec.sites)) > 1:
                yield _PlanAttempt(own, ends, stages)
            for some in filter(None, (ends, readers, readers & holders)):
                yield _PlanAttempt(present, some, stages)

    async def _partition(self, snapshot: Snapshot, model: ModelSpec, attempt: _PlanAttempt) -> Plan:
        constraints = Constraints(
            sites=tuple(sorted(attempt.sites)),
            trusted_sites=tuple(sorted(attempt.ends)) if attempt.ends != attempt.sites else (),
            stages=attempt.stages,
            max_sites=self._constraints.max_sites,
            needs=self._constraints.needs,
            dtype=model.dtype,
            backend=PYTORCH,
            context=1,
            objective="fewest_sites",
            replicas=1,
        )
        previous = self._plan if self._plan is not None and self._plan.model == model else None
        # Nobody sends a learner requests, so it needs no origin to be near to.
        return await self._planner(
            snapshot, model, constraints, strategy="pipeline", previous=previous, origin="", running=()
        )

    def _arranged(self, snapshot: Snapshot, plan: Plan, readers: Sequence[str], ends: Collection[str]) -> Stages:
        """Turn the plan's ring so that it begins at the best reader, and balance its layers. Empty if none fits."""
        ring = [(stage.rank0.site, stage.rank0.device) for stage in plan.stages]
        turns = [[*way[at:], *way[:at]] for way in (ring, ring[::-1]) for at in range(len(ring))]
        is_folded = len(ring) > 1 and ring[0][0] == ring[-1][0]
        places = [(each.site, each.device) for each in self._stages]

        def rank(turn: list[tuple[str, str]]) -> tuple[int, int]:
            return readers.index(turn[0][0]), -sum(one == other for one, other in zip(turn, places, strict=False))

        allowed = [turn for turn in turns if turn[0][0] in readers and turn[-1][0] in ends]
        for turn in sorted((each for each in allowed if not is_folded or each == ring), key=rank):
            if stages := self.costs.split(snapshot, turn):
                return stages
        return ()


def described(stages: Sequence[TrainingStage], costs: TrainingCosts, code: str) -> str:
    """Say where the layers are, which sites see what, and how states travel."""
    layers = ", ".join(f"layers {each.start}-{each.end - 1} at {each.key}" for each in stages)
    return (
        f"{layers}; {stages[0].site} reads its texts and {stages[-1].site} gets their labels; {costs.micro_batches} "
        f"micro-batches a step{f', whose states travel as {code}' if code else ''}"
    )
