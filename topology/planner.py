"""The planner's entry point: a pure function from the state of the mesh to a plan, or to what is missing for one.

`_Search` lists the five steps, and `topology.solve` runs the search. `topology.survival.provision` repeats those steps
for the means by which a job survives a loss. The search works like this:

1. It lists each site's *layouts*: one device, a tensor-parallel group of devices, or a chain of stages.
2. It combines the layouts over sets of one site, then of two, and so on.
3. For each combination it finds the ring with the least latency, splits the layers within the devices' memory, and
   predicts the speed (`topology.cost.stage`).
4. The best ring becomes the plan. `topology.search.rings.objective` says which is best.

The *strategy* limits the layouts. "auto" allows all, and "pipeline" gives each stage one device. "tensor_parallelism"
splits every site over all of its devices, unless one device of each is predicted faster, or the objective is latency.
Then it takes whatever is best, and the plan says so.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from topology.checks import nearest
from topology.constraints import PYTORCH, Constraints
from topology.draft_head import for_taps, head_obstacle
from topology.errors import CUT_LINKS, ConstraintError, NoFeasiblePlan, Shortfall, TopologyError, abridged
from topology.explain.eviction import RunningJob, displace, with_all_evicted
from topology.explain.plan_reasons import why
from topology.explain.relax import relaxations
from topology.explain.shortfall import obstacles, shortfalls, unshardable
from topology.explain.smaller_file import smaller_file
from topology.explain.weights import widened
from topology.model import DEFAULT_CONTEXT, DTYPE_BYTES, ModelSpec
from topology.network.eligible import check_names, unmatched
from topology.network.network_model import build_network_model
from topology.network.reach import reachable_sets
from topology.plan import Plan, Replica
from topology.prefillers import with_best_prefiller
from topology.recovery.spread import spread
from topology.replan.inventory import Inventory, workers_of
from topology.search.drafted import expected
from topology.search.dtypes import allowed, nodes_of
from topology.search.formats import check_backend, formats, roomiest, with_kv_cache
from topology.search.rings.pareto import alternatives, pareto
from topology.search.site_search import SearchOutcome
from topology.snapshot import Snapshot
from topology.solve import PlanRequest, Solution, gain, solve, with_quickest_ring
from topology.survival.apart import Effort
from topology.survival.provision import Provision
from topology.survival.rules import WEIGHTS
from topology.typical_request import DEFAULT_REQUEST, TypicalRequest
from topology.variants import first_that_fits, on_any_backend, with_able_backends

#: Values of `strategy`.
STRATEGIES: Final = ("auto", "tensor_parallelism", "pipeline")
#: A margin that no other ring exceeds.
_ANY_MARGIN: Final = 1e6


def partition(
    snapshot: Snapshot,
    model: ModelSpec,
    constraints: Constraints | Mapping[str, Any] | None = None,
    *,
    strategy: str = "auto",
    previous: Plan | None = None,
    origin: str | None = None,
    running: Sequence[RunningJob] = (),
    evictable: Sequence[RunningJob] | None = None,
    margin: float | None = None,
    streams: int = 0,
    typical: TypicalRequest | None = None,
    idle: bool = False,
    beside: Sequence[Plan] = (),
    weights: str = "open",
    others: Sequence[RunningJob] = (),
    explain: bool = True,
    down: bool = False,
    workers: Inventory | None = None,
) -> Plan:
    """Split a model over the devices of a mesh, so that it best meets the constraints.

    Consecutive layers form a *stage*. A stage runs on one device, or as tensor-parallel *shards* on several near ones.
    The stages form a *ring*, around which each token travels once. Equal arguments give equal plans, whatever the order
    of the sites.

    Args:
        snapshot: The sites, their devices and the links between them.
        model: The model's shape. No weights are read.
        constraints: What the plan must meet and what it optimises, as `Constraints` or a mapping of its fields. By
            default it takes few sites, and then the least time for a typical request. Without `context` and
            `concurrency` the KV caches get their minimum size.
        strategy: "auto" takes what is predicted best. "pipeline" gives each stage one device. "tensor_parallelism"
            shards over each site's devices unless that is predicted slower.
        previous: The job's current plan, when you plan again. Its surviving shards stay unless another plan is much
            better. First release its memory with `Snapshot.with_freed`. Sites that the constraints name but the
            snapshot lacks then count as lost, not as typos.
        origin: The site where the job was submitted, which requests pass, and which the constraint `private` needs.
        running: Jobs that hold memory. Those of lower priority are evicted if nothing fits otherwise. The constraint
            `survive` does not count on the memory of their `fallbacks`.
        others: Further jobs. `survive` may count on the memory of their `fallbacks`, but shares disks with them.
        evictable: In place of `running`, if you have your own rules: the jobs that may be evicted, in order.
        margin: The share by which another plan must be better than `previous` to replace it. By default a quarter.
        streams: How many streams `previous` is serving, if you look for a faster plan. Plans are then compared under
            that load, and may take a further site to relieve a device that has a `slowdown`.
        typical: The job's usual request. By default it is that of `previous`, or else it has 512 and 128 tokens, and
            enters at `origin`.
        idle: Whether `previous` has no request now. It then leaves rented devices for free ones that are as good.
        beside: The job's other rings, one plan each, if you plan one ring of several. It keeps apart from them.
        weights: "restricted" if spare copies must stay at the ring's sites, as those of a gated model, and "withheld"
            if the weights must not travel at all. The constraint `survive` then does without.
        explain: Whether a refusal says what is missing, which can take longer than the search.
        down: Whether `previous` has stopped serving, as after a worker's crash. Its users then wait for any transfer.
            You need not say so if the snapshot lacks one of its devices.
        workers: By site, those of `Site.workers` that the ring may take over. Their weights cost nothing where they
            are. By default all workers of `previous` count as loaded, and no others.

    Returns:
        The plan with its `stages`, its `predicted` speed, the reasons in `why`, and the jobs that it `displaces`.

    Raises:
        ConstraintError: A constraint or the strategy is invalid.
        NoFeasiblePlan: Nothing fits. The error says what is missing, and which change would help.
        TopologyError: The model's shape is invalid, or the snapshot lists something twice.

    Example:
        from topology import Device, Link, ModelSpec, Site, Snapshot, partition

        gpu = Device("gpu0", "cuda", "nvidia", 12 << 30, 12 << 30, {"float16": 5e13}, memory_bandwidth=4e11)
        sites = Site("fra", "eu", (gpu,)), Site("dub", "eu", (gpu,)), Site("syd", "au", (gpu,))
        links = Link("fra", "dub", rtt_s=0.024), Link("fra", "syd", rtt_s=0.28), Link("dub", "syd", rtt_s=0.26)
        model = ModelSpec(
            "llama-3-8b", layers=32, hidden=4096, heads=32, kv_heads=8, head_dim=128, intermediate=14336,
            vocab=128256, tied_embeddings=False, dtype="float16", context=8192,
        )
        plan = partition(Snapshot(sites, links), model, {"min_latency": "low"})
        print(plan.strategy, plan.sites)  # pipeline ('dub', 'fra')
    """
    requested = with_able_backends(model, Constraints.parse(constraints))
    if evictable is None:
        evictable = sorted((job for job in running if job.priority < requested.priority), key=lambda job: job.priority)
    if weights not in WEIGHTS:
        raise ConstraintError(f"unknown weights {weights!r}: {nearest(str(weights), WEIGHTS, 'known')}")
    search = _Search(
        model, strategy, origin, evictable, margin, streams, typical, idle, explain, down, previous, workers
    )
    provision = Provision(search, model.name, requested, origin or "", weights, running, evictable, others)
    return provision.again(snapshot, previous, beside) if previous or beside else provision.first(snapshot)


@dataclass(frozen=True)
class _Search:
    """Plans a model without regard to losses. The fields are arguments of `partition`."""

    model: ModelSpec
    strategy: str
    origin: str | None
    evictable: Sequence[RunningJob]
    margin: float | None
    streams: int
    typical: TypicalRequest | None
    idle: bool
    explain: bool = True
    down: bool = False
    previous: Plan | None = None
    workers: Inventory | None = None

    def __call__(self, snapshot: Snapshot, asked: Constraints, previous: Plan | None, effort: Effort) -> Plan:
        """The best plan on a snapshot. Raises what `partition` does."""
        place = partial(self._place, previous=previous, effort=effort)
        if previous is None or effort not in (Effort.LIKE, Effort.IN_PLACE):
            # If the model does not fit as it is, the steps repeat for a smaller variant, such as without its encoder.
            return first_that_fits(place, snapshot, self.model, asked, previous)
        plan = on_any_backend(place, snapshot, previous.model, asked, previous)
        if plan.model.head is not None and head_obstacle(plan, asked):
            raise _no_plan(plan.model)
        return plan

    def _workers(self, ring: Plan | None, effort: Effort) -> Inventory:
        """The workers of a search that follows `ring`. Hosts cannot report those of a ring that is only imagined."""
        if ring is None:
            return self.workers or {}
        is_own = self.previous is not None and ring.stages == self.previous.stages
        is_real = effort is Effort.SPARE or (is_own and effort is not Effort.IN_PLACE)
        return self.workers if is_real and self.workers is not None else workers_of(ring)

    def _place(
        self, mesh: Snapshot, variant: ModelSpec, wanted: Constraints, *, previous: Plan | None, effort: Effort
    ) -> Plan:
        # 1. Check the request, and settle the formats of the weights and the size of the KV caches.
        if previous is None and effort is Effort.WHOLE:
            check_names(mesh, wanted, self.origin)
        request = _checked_request(mesh, variant, wanted, strategy=self.strategy, origin=self.origin, previous=previous)
        margin = _ANY_MARGIN if effort is Effort.IN_PLACE else self.margin
        request = replace(request, margin=request.margin if margin is None else margin, streams=self.streams)
        request = replace(
            request, typical=self.typical or request.typical, is_spare=effort in (Effort.SPARE, Effort.LIKE)
        )
        request = replace(request, is_idle=self.idle and previous is not None and effort is not Effort.IN_PLACE)
        request = replace(request, is_down=self.down, workers=self._workers(previous, effort))

        # 2. Search the graph. Group near devices into stages, order the stages into the ring with the least latency,
        #    and split the layers by speed within memory. Keep the best ring, and add its standbys and replicas.
        solution, outcome = solve(request)

        # 3. If nothing fits, evict as few other jobs as possible. If that does not help, say what is missing.
        evicted: tuple[str, ...] = ()
        if solution is None:
            if effort is not Effort.WHOLE:
                raise _no_plan(variant)
            after_eviction = displace(request, self.evictable)
            if after_eviction is None:
                everything = with_all_evicted(request, self.evictable)
                raise _refusal(everything, outcome) if self.explain else _no_plan(variant)
            solution, evicted = after_eviction

        # 4. Drafts gain more on some devices than on others, so another ring may be quicker with them.
        if effort is not Effort.IN_PLACE:
            solution = with_quickest_ring(request, solution)

        # 5. Predict the speed and the price, and give the reasons and the alternatives.
        #    A further device may prefill beside the ring, and that may make a ring on fewer sites the best.
        request = replace(request, model=solution.search.model)
        to_plan = partial(_to_plan, request, displaces=evicted)
        return with_best_prefiller(request, solution, to_plan) if effort is Effort.WHOLE else to_plan(solution)


def _no_plan(model: ModelSpec) -> NoFeasiblePlan:
    """The error of a trial. Finding out what is missing would take longer than the trial itself."""
    return NoFeasiblePlan(model.name, (Shortfall("plans", 1, 0, 1, "plans"),))


def restore_goal(
    snapshot: Snapshot,
    plan: Plan,
    constraints: Constraints,
    *,
    strategy: str,
    origin: str,
    running: Sequence[RunningJob],
    weights: str,
    others: Sequence[RunningJob] = (),
) -> Plan | None:
    """A running job's `plan` with the cheapest means that meet its constraint `survive`; None if there are none.

    The job's own memory is free in the snapshot. The other arguments are those of `partition`.
    """
    search = _Search(plan.model, strategy, origin, (), margin=None, streams=0, typical=None, idle=False)
    requested = with_able_backends(plan.model, constraints)
    provision = Provision(search, plan.model.name, requested, origin, weights, running, others=others)
    return provision.restored(snapshot, plan)


def spread_lost_layers(
    snapshot: Snapshot,
    previous: Plan,
    plain: Plan,
    constraints: Constraints,
    *,
    positions: int,
    origin: str | None,
    workers: Inventory | None = None,
) -> Plan | None:
    """A plan after a loss that recomputes `positions` cached tokens sooner than `plain`, which `partition` chose.

    It has the KV cache size of `previous`, all counted as needed. None if there is none (`topology.recovery.spread`).
    """
    sized = replace(constraints, context=previous.context, concurrency=previous.concurrency, replicas=1)
    # What `plain` does without stays out: its sites may be too old for a head, or must not see the head's token ids.
    model = previous.model if plain.model.head is not None else replace(previous.model, head=None)
    if plain.model.drafting is None:
        model = replace(model, drafting=None, beside_bytes=plain.model.beside_bytes)
    request = PlanRequest(
        snapshot,
        model,
        previous.context,
        for_taps(model, with_able_backends(model, sized)),
        origin=origin,
        previous=previous,
        typical=plain.typical,
        workers=workers_of(previous) if workers is None else workers,
    )
    if (solution := spread(request, plain, positions)) is None:
        return None
    plan = _to_plan(request, solution, ())
    return None if model.head is not None and head_obstacle(plan, constraints) else plan


def _checked_request(
    snapshot: Snapshot,
    model: ModelSpec,
    requested: Constraints,
    *,
    strategy: str,
    previous: Plan | None,
    origin: str | None,
) -> PlanRequest:
    """The search's input for one variant of the model. Raises what `partition` does, if no search is needed to tell."""
    if strategy not in STRATEGIES:
        raise ConstraintError(f"unknown strategy {strategy!r}: {nearest(str(strategy), STRATEGIES, 'known')}")
    if strategy == "pipeline" and set(_shard_counts(requested)) != {1}:
        raise ConstraintError("strategy 'pipeline' has one shard a stage: leave shards out or take another strategy")
    dtypes = allowed(requested.dtype, _checked_model(model).dtype)
    check_backend(snapshot, requested)
    file_formats = tuple(form.held for form in formats(snapshot, model, requested))
    model = with_kv_cache(replace(model, dtype=dtypes[0]), requested, previous)
    context = context_of(model, requested)
    _check_model_limits(model, requested, context, file_formats)
    # The bytes of weights that are quantised do not depend on a dtype.
    weight_formats = dtypes if model.bytes_per_parameter is None else dtypes[:1]
    weight_formats = (
        file_formats if requested.backends and PYTORCH not in requested.backends else weight_formats + file_formats
    )
    return PlanRequest(
        snapshot,
        model,
        context,
        replace(requested, replicas=requested.replicas or 1),
        strategy=strategy,
        origin=origin,
        previous=previous,
        dtypes=weight_formats,
        several=requested.replicas is None,
        typical=DEFAULT_REQUEST if previous is None else previous.typical,
    )


def _refusal(request: PlanRequest, outcome: SearchOutcome) -> NoFeasiblePlan:
    """The error for a request that nothing fits: what is missing, what was left out, and what would help."""
    snapshot = request.snapshot
    model = request.model
    requested = request.constraints
    origin = request.origin
    held = roomiest(snapshot, model, request.dtypes, requested)
    missing = shortfalls(
        snapshot,
        model,
        request.context,
        requested,
        strategy=request.strategy,
        outcome=outcome,
        origin=origin,
        held=held,
    )
    network = build_network_model(snapshot, model, requested, reserve=False, origin=origin, dtypes=held)
    notes = (*widened(nodes_of(network).values(), model, requested), *network.notes)
    notes += obstacles(snapshot, model, held, requested)
    if any(shortfall.constraint == "memory" for shortfall in missing):
        notes += smaller_file(snapshot, model, request.context, requested)
    if any(shortfall.constraint == CUT_LINKS for shortfall in missing):
        notes += _separated(reachable_sets(snapshot, network.sites))
    return NoFeasiblePlan(model.name, missing, notes, relaxations(request))


def _separated(groups: Sequence[Sequence[str]]) -> tuple[str, ...]:
    """A note that names the reachable sets, if there are several."""
    if len(groups) < 2:
        return ()
    return (f"these groups of sites cannot reach each other: {abridged(f'[{abridged(group)}]' for group in groups)}",)


def context_of(model: ModelSpec, constraints: Constraints) -> int:
    """The context length, in tokens per sequence, that a plan's KV caches are sized for."""
    return constraints.context or min(model.context, DEFAULT_CONTEXT)


def _to_plan(request: PlanRequest, solution: Solution, displaces: tuple[str, ...]) -> Plan:
    """Convert a solution into the `Plan` that peers exchange, with all its reasons."""
    fleet = solution.fleet
    chosen = solution.chosen
    front = pareto(solution.archive.front, chosen)
    others = alternatives(solution.archive.best, chosen)
    reasons = (*why(request, solution, displaces), *unmatched(request.snapshot, request.constraints))
    plan = chosen.plan(request.model, request.context, reasons, request.constraints.effective_objective)
    drafted = expected(chosen, request.model)
    rings = () if fleet is None else tuple(zip(fleet.rings, fleet.shares, fleet.rates, strict=True))
    main_share = request.previous.share if request.previous else 1.0
    if fleet is not None:
        main_share = fleet.shares[0]
    return replace(
        plan,
        predicted=replace(
            plan.predicted,
            saturated_tokens_per_s=solution.rate,
            price_per_hour=solution.price_per_hour,
            tokens_per_turn=drafted.tokens,
            drafted_tokens_per_s=drafted.tokens_per_s,
            gain=gain(request, chosen),
        ),
        share=main_share,
        standbys=solution.standbys,
        replicas=tuple(
            Replica(ring.stages, share, ring.token_s * 1e3, rate, ring.first_token_s * 1e3, ring.bottleneck_share)
            for ring, share, rate in rings[1:]
        ),
        pareto=front,
        alternatives=others,
        displaces=displaces,
        typical=request.typical,
        redundancy=request.previous.redundancy if request.previous else None,
    )


def _shard_counts(constraints: Constraints) -> tuple[int, ...]:
    return constraints.shards if isinstance(constraints.shards, tuple) else (constraints.shards or 1,)


def _checked_model(model: ModelSpec) -> ModelSpec:
    """Return the model, or raise TopologyError if its shape is invalid, such as a zero read from a file."""
    for name in ("layers", "hidden", "heads", "kv_heads", "head_dim", "intermediate", "vocab", "context"):
        value = getattr(model, name)
        if isinstance(value, bool) or not isinstance(value, int) or value < 1:
            raise TopologyError(f"model {model.name}: {name} must be a whole number of at least 1, not {value!r}")
    if model.heads % model.kv_heads:
        raise TopologyError(f"model {model.name}: {model.heads} heads do not divide into {model.kv_heads} KV heads")
    if model.dtype not in DTYPE_BYTES:
        raise TopologyError(f"model {model.name}: dtype {model.dtype!r}: {nearest(model.dtype, DTYPE_BYTES, 'known')}")
    return model


def _check_model_limits(model: ModelSpec, requested: Constraints, context: int, held: Sequence[str]) -> None:
    """Raises NoFeasiblePlan if the model cannot fulfil the request on any mesh. `held` are its weight formats."""
    limits = [
        ("context", context, model.context, "tokens"),
        ("stages", requested.stages or 1, model.layers, "layers"),
        ("trusted_layers", requested.trusted_layers or 1, model.layers, "layers"),
        # Layers that cannot be sharded are described with a single head (`mesh.worker.loader`).
        (
            "shards",
            max(_shard_counts(requested)),
            model.max_shards,
            "query heads" if model.max_shards == model.heads > 1 else "shards",
        ),
    ]
    missing = tuple(Shortfall(name, want, have, want - have, unit) for name, want, have, unit in limits if want > have)
    if missing:
        raise NoFeasiblePlan(model.name, missing, unshardable(model, held, requested))
