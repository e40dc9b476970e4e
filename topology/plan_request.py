"""The input of the planner's search, and its result. `topology.solve` leads from one to the other."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property

from topology.constraints import Constraints
from topology.model import ModelSpec
from topology.network.network_model import NetworkModel, build_network_model
from topology.network.trips import Trips
from topology.plan import Plan, Stage, Standby
from topology.replan.inventory import Inventory
from topology.replan.keep import STAY, can_serve
from topology.search.host_experts import with_host_experts
from topology.search.replicas import ReplicaSet
from topology.search.rings.candidate import Candidate
from topology.search.rings.objective import (
    Ranked,
    goal_of,
)
from topology.search.rings.pareto import Archive
from topology.search.site_search import MAX_WORK, SiteSearch
from topology.snapshot import Snapshot
from topology.typical_request import DEFAULT_REQUEST, TypicalRequest, answer_depth
from topology.weights.disks import Disks


@dataclass(frozen=True)
class PlanRequest:
    """All inputs of a plan. `constraints` are already parsed and `model` is validated."""

    snapshot: Snapshot
    model: ModelSpec
    context: int
    constraints: Constraints
    strategy: str = "auto"
    origin: str | None = None
    previous: Plan | None = None
    #: Whether to try first with every device's reserve left free.
    keep_reserve: bool = True
    #: The allowed weight formats: dtypes, the model's first, and llama.cpp formats (`topology.model.Format.held`). If
    #: empty, all devices use the model's dtype.
    dtypes: tuple[str, ...] = ()
    #: Whether a throughput plan may use several rings if one ring would leave a large mesh idle.
    several: bool = False
    #: Whether GPUs that are too small keep experts in host memory.
    host_experts: bool = False
    #: The whole mesh, if `snapshot` is only a part of it. Weights can come from all of its sites.
    mesh: Snapshot | None = None
    #: The share by which a plan must be better than one that keeps all weights of `previous` in place.
    margin: float = STAY
    #: How many streams `previous` is serving, if it is planned again for speed; else 0.
    streams: int = 0
    typical: TypicalRequest = DEFAULT_REQUEST
    #: Whether `previous` is serving and has no request, so that it may leave rented devices.
    is_idle: bool = False
    #: The longest that a typical request may take: rule 6 of `topology.search.rings.objective`.
    max_request_s: float = math.inf
    #: Whether the ring is one that protects others, so that nobody waits for its weights.
    is_spare: bool = False
    #: Whether `previous` has stopped serving, even if it has all its devices.
    is_down: bool = False
    #: The workers whose weights cost nothing where they are.
    workers: Inventory = field(default_factory=dict)

    @property
    def goal(self) -> str:
        """By what plans are ranked (`topology.search.rings.objective`)."""
        return goal_of(self.constraints)

    @cached_property
    def trips(self) -> Trips:
        """The trips of the job's requests."""
        return Trips(self.mesh or self.snapshot, self.origin, self.typical.entries)

    @cached_property
    def disks(self) -> Disks:
        """Where the model's layers lie."""
        return Disks(self.mesh or self.snapshot, self.model, self.previous)

    def keeps_users_waiting(self, search: SiteSearch) -> bool:
        """Whether a job's users would wait while the weights of a new plan travel."""
        if self.previous is None or self.is_spare:
            return False
        return self.is_down or not can_serve(search, self.previous, self.disks)

    def among(self, part: Snapshot) -> PlanRequest:
        """The request for a part of its snapshot."""
        return replace(self, snapshot=part, mesh=self.mesh or self.snapshot)

    def search(
        self,
        network: NetworkModel,
        constraints: Constraints,
        max_work: float = MAX_WORK,
        like: SiteSearch | None = None,
    ) -> SiteSearch:
        """Create a search over `network` for this request's model, context and strategy."""
        return SiteSearch(
            network,
            self.model,
            self.context,
            constraints,
            self.strategy,
            max_work=max_work,
            like=like,
            max_request_s=self.max_request_s if goal_of(constraints) == "latency" else math.inf,
        )

    def look(self, constraints: Constraints, *, reserve: bool, dtypes: Mapping[str, str] | None = None) -> NetworkModel:
        """Build the planner's view of the usable devices and links under these constraints.

        `dtypes` gives the weight format by `site/device`.
        """
        network = build_network_model(
            self.snapshot, self.model, constraints, reserve=reserve, origin=self.origin, dtypes=dtypes
        )
        depth = answer_depth(self.typical, constraints.context or self.model.context)
        return replace(network, typical=self.typical, trips=self.trips, answer_depth=depth)

    def network(self, constraints: Constraints, *, reserve: bool, dtypes: Mapping[str, str]) -> NetworkModel:
        """Build the network model like `look`, with experts offloaded to host memory if `host_experts` is set."""
        network = self.look(constraints, reserve=reserve, dtypes=dtypes)
        if not self.host_experts:
            return network
        return with_host_experts(network, self.snapshot, self.model, self.context, constraints)


@dataclass(frozen=True)
class Solution:
    """A solved placement of a model: the chosen ring, its replicas and standbys, and the alternatives."""

    search: SiteSearch
    chosen: Candidate
    archive: Archive
    fleet: ReplicaSet | None = None
    standbys: tuple[Standby, ...] = ()
    reserve: bool = True
    cut_short: bool = False
    price_per_hour: float = 0.0
    #: Additional sentences for the plan's reasons.
    extra: tuple[str, ...] = ()
    #: Those of them that say why this very ring was chosen.
    ring_reasons: tuple[str, ...] = ()

    @property
    def rate(self) -> float:
        """The total throughput of all replica rings, in tokens/s."""
        return self.chosen.rate if self.fleet is None else self.fleet.rate

    @property
    def rings(self) -> tuple[Candidate, ...]:
        """All replica rings."""
        return (self.chosen,) if self.fleet is None else self.fleet.rings

    @property
    def ranked(self) -> Ranked:
        """The figures by which it is compared with other solutions."""
        return self.fleet or self.chosen

    @property
    def stages(self) -> list[Stage]:
        """The stages of all replica rings."""
        return [stage for ring in self.rings for stage in ring.stages]

    @property
    def sites(self) -> frozenset[str]:
        """The sites that any replica ring uses. Standbys do not count."""
        return self.chosen.sites if self.fleet is None else self.fleet.sites
