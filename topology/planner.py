"""The planner's entry point: a pure function from the state of the mesh to a plan, or to what is missing for one.

**Search.** Every site has layouts (one device, tensor parallelism, chains). They are combined over sets of one site,
then of two, and so on. For each combination the planner finds the ring with the least latency, splits the layers within
memory, and computes the cost (`topology.cost.stage`). The best one by the objective is the plan. If nothing fits with
the reserve free on every device, the search is repeated with the reserve.

**Strategies.** "auto" takes whatever is predicted best. "pipeline" has one device a stage. "tensor_parallelism" splits
every site over all of its devices, unless one device of each is predicted faster, or the objective is latency. Then it
takes whatever is best, and the plan says so.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from topology.checks import nearest
from topology.constraints import PYTORCH, Constraints
from topology.draft_head import for_taps, head_obstacle, with_or_without_head
from topology.errors import ConstraintError, NoFeasiblePlan, Shortfall, TopologyError
from topology.explain.eviction import RunningJob, displace, with_all_evicted
from topology.explain.plan_reasons import why
from topology.explain.relax import relaxations
from topology.explain.shortfall import obstacles, shortfalls, unshardable
from topology.explain.weights import widened
from topology.model import DEFAULT_CONTEXT, DTYPE_BYTES, GGML, QUANTISED_CACHE, ModelSpec
from topology.network.eligible import check_names, unmatched
from topology.network.network_model import build_network_model
from topology.plan import Plan, Replica
from topology.recovery.spread import spread
from topology.search.drafted import expected
from topology.search.dtypes import allowed, nodes_of
from topology.search.formats import backend_choices, check_backend, formats, roomiest, with_kv_cache
from topology.search.packing import variants
from topology.search.rings.pareto import alternatives, pareto
from topology.search.vision import encoder_reason, with_and_without_encoder
from topology.snapshot import Snapshot
from topology.solve import PlanRequest, Solution, gain, solve, with_quickest_ring
from topology.weights.room import within_disks

#: Values of `strategy`.
STRATEGIES: Final = ("auto", "tensor_parallelism", "pipeline")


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
) -> Plan:
    """Plan a model on a mesh. Equal arguments give equal plans, whatever the order of the sites.

    `previous` is the job's current plan. A plan that keeps its surviving shards is preferred unless the best plan is
    much better, and the margin grows with the weights that would have to move (`topology.replan.keep`). The caller must
    first release the job's memory with `Snapshot.with_freed`. With `previous`, sites that the constraints name but the
    snapshot lacks count as lost, not as typos.

    `origin` is the site where the job was submitted, which `private` needs. Jobs in `running` may be evicted if their
    priority is lower; `Plan.displaces` names those that must be. Without `context` and `concurrency` the KV caches have
    their minimum size, and `topology.cache_size` enlarges them.

    A caller with its own rules of eviction passes `evictable` in place of `running`: the jobs that may go, in order.

    Raises ConstraintError for an invalid constraint or strategy, NoFeasiblePlan with what is missing, and TopologyError
    for an invalid model or an inconsistent snapshot.
    """
    requested = _computed(model, Constraints.parse(constraints))
    if evictable is None:
        evictable = sorted((job for job in running if job.priority < requested.priority), key=lambda job: job.priority)

    def plan_of(each: ModelSpec) -> Plan:
        search = partial(
            _partition, model=each, strategy=strategy, previous=previous, origin=origin, evictable=evictable
        )
        *preferred, last = backend_choices(snapshot, each, for_taps(each, _computed(each, requested)), previous)
        for choice in preferred:
            with suppress(NoFeasiblePlan):
                return within_disks(snapshot, partial(search, requested=choice))
        return within_disks(snapshot, partial(search, requested=last))

    refusals = []
    kinds = with_and_without_encoder(model, requested, previous)
    for variant in (each for kind in kinds for each in variants(snapshot, kind, requested, previous)):
        try:
            plan = with_or_without_head(plan_of, variant, requested, previous)
        except NoFeasiblePlan as refusal:
            refusals.append(((variant.vision_elements, variant.weight_bytes), refusal))
        else:
            return replace(plan, why=(*plan.why, *encoder_reason(model, plan)))
    raise min(refusals, key=lambda each: each[0])[1]


def spread_lost_layers(
    snapshot: Snapshot, previous: Plan, plain: Plan, constraints: Constraints, *, positions: int, origin: str | None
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
        snapshot, model, previous.context, for_taps(model, _computed(model, sized)), origin=origin, previous=previous
    )
    if (solution := spread(request, plain, positions)) is None:
        return None
    found = _plan(request, solution, ())
    return None if model.head is not None and head_obstacle(found, constraints) else found


def _partition(
    snapshot: Snapshot,
    model: ModelSpec,
    requested: Constraints,
    *,
    strategy: str,
    previous: Plan | None,
    origin: str | None,
    evictable: Sequence[RunningJob],
) -> Plan:
    """Run `partition` for one variant of the model's weights, packed or dequantised."""
    if strategy not in STRATEGIES:
        raise ConstraintError(f"unknown strategy {strategy!r}: {nearest(str(strategy), STRATEGIES, 'known')}")
    if strategy == "pipeline" and set(_widths(requested)) != {1}:
        raise ConstraintError("strategy 'pipeline' has one shard a stage: leave shards out or take another strategy")
    if previous is None:
        check_names(snapshot, requested, origin)
    dtypes = allowed(requested.dtype, _checked(model).dtype)
    check_backend(snapshot, requested)
    whole = tuple(each.held for each in formats(snapshot, model, requested))
    model = with_kv_cache(replace(model, dtype=dtypes[0]), requested, previous)
    context = context_of(model, requested)
    _possible(model, requested, context, whole)
    # The bytes of weights that are quantised do not depend on a dtype.
    several = dtypes if model.bytes_per_parameter is None else dtypes[:1]
    several = whole if requested.backends and PYTORCH not in requested.backends else several + whole
    # `replicas` is not given: plan one ring, or several if one would leave a large mesh idle.
    rings, requested = requested.replicas, replace(requested, replicas=requested.replicas or 1)
    request = PlanRequest(
        snapshot, model, context, requested, strategy, origin, previous, dtypes=several, several=rings is None
    )
    solution, outcome = solve(request)
    displaces: tuple[str, ...] = ()
    if solution is None and (given_way := displace(request, evictable)) is not None:
        solution, displaces = given_way
    if solution is not None:
        return _plan(replace(request, model=solution.search.model), with_quickest_ring(request, solution), displaces)
    request = with_all_evicted(request, evictable)  # their memory is not missing
    snapshot = request.snapshot
    held = roomiest(snapshot, model, several, requested)
    missing = shortfalls(
        snapshot, model, context, requested, strategy=strategy, outcome=outcome, origin=origin, held=held
    )
    network = build_network_model(snapshot, model, requested, reserve=False, origin=origin, dtypes=held)
    notes = (*widened(nodes_of(network).values(), model, requested), *network.notes)
    notes += obstacles(snapshot, model, held, requested)
    raise NoFeasiblePlan(model.name, missing, notes, relaxations(request))


def _computed(model: ModelSpec, requested: Constraints) -> Constraints:
    """Restrict `backend` to llama.cpp if PyTorch cannot run the model or a quantised KV cache is requested."""
    if not model.no_pytorch and requested.kv_cache != QUANTISED_CACHE:
        return requested
    if requested.backends and GGML not in requested.backends:
        raise ConstraintError(f"backend is {requested.backend!r}, and {model.no_pytorch}: leave it out")
    return replace(requested, backend=GGML)


def context_of(model: ModelSpec, constraints: Constraints) -> int:
    """The context length, in tokens per sequence, that a plan's KV caches are sized for."""
    return constraints.context or min(model.context, DEFAULT_CONTEXT)


def _plan(request: PlanRequest, solution: Solution, displaces: tuple[str, ...]) -> Plan:
    """Convert a solution into the `Plan` that peers exchange, with all its reasons."""
    fleet = solution.fleet
    chosen = solution.chosen
    front, others = pareto(solution.archive.front, chosen), alternatives(solution.archive.best, chosen)
    reasons = (*why(request, solution, displaces), *unmatched(request.snapshot, request.constraints))
    plan = chosen.plan(request.model, request.context, reasons, request.constraints.effective_objective)
    drafted = expected(chosen, request.model)
    rings = () if fleet is None else tuple(zip(fleet.rings, fleet.shares, fleet.rates, strict=True))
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
        share=rings[0][1] if rings else request.previous.share if request.previous else 1.0,
        standbys=solution.standbys,
        replicas=tuple(Replica(ring.stages, share, ring.token_s * 1e3, rate) for ring, share, rate in rings[1:]),
        pareto=front,
        alternatives=others,
        displaces=displaces,
    )


def _widths(constraints: Constraints) -> tuple[int, ...]:
    return constraints.shards if isinstance(constraints.shards, tuple) else (constraints.shards or 1,)


def _checked(model: ModelSpec) -> ModelSpec:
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


def _possible(model: ModelSpec, requested: Constraints, context: int, held: Sequence[str]) -> None:
    """Raises NoFeasiblePlan if the model cannot fulfil the request on any mesh. `held` are its weight formats."""
    limits = [
        ("context", context, model.context, "tokens"),
        ("stages", requested.stages or 1, model.layers, "layers"),
        ("trusted_layers", requested.trusted_layers or 1, model.layers, "layers"),
        # Layers that cannot be sharded are described with a single head (`mesh.worker.loader`).
        (
            "shards",
            max(_widths(requested)),
            model.max_shards,
            "query heads" if model.max_shards == model.heads > 1 else "shards",
        ),
    ]
    missing = tuple(Shortfall(name, want, have, want - have, unit) for name, want, have, unit in limits if want > have)
    if missing:
        raise NoFeasiblePlan(model.name, missing, unshardable(model, held, requested))
