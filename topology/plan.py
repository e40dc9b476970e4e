"""A plan: which device holds which part of which layers, in which order a token visits them, and why.

`topology.partition` makes a plan, peers exchange it as JSON, and the workers execute it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, field, replace
from hashlib import sha256
from itertools import pairwise
from typing import Any, Final, cast

from topology.cost.heads import whole_groups
from topology.cost.prefiller import PrefillTimes
from topology.cost.weights import Spans, rescaled
from topology.dictionaries import PlanDict
from topology.documents import read_document
from topology.errors import abridged
from topology.model import GGML, WHOLE, Fractions, ModelSpec, Sharding
from topology.slots import device_of
from topology.typical_request import DEFAULT_REQUEST, TypicalRequest
from topology.versions import DOCUMENT_VERSION, check_version

#: How the sentences of `Plan.why` begin that say which prefiller a plan has, or why it has none.
PREFILLER_REASONS: Final = ("the prefiller ", "no prefiller: ")


@dataclass(frozen=True, slots=True)
class Shard:
    """One device's part of a stage.

    Ranges are half open, and the shards of a stage together cover each range exactly once. The exception is a KV head
    whose query heads are split between shards: each of those shards holds a copy of it.

    Shards of llama.cpp count KV heads and columns as their format's `Sharding` does, and have no `heads`. If attention
    is replicated, each has all KV heads.

    Attributes:
        site: The name of the device's site.
        kv_heads: The range of KV heads.
        memory_bytes: What its weights, KV caches and buffers take on the device.
        format: The format of the weights in `backend`, such as "q8_0".
        host_bytes: What `host_experts` take in the memory of `host`.
        host: The CPU device that holds `host_experts`.
    """

    site: str
    #: A device that holds two shards of one job, in different stages, is "cpu0" in one and "cpu0#1" in the other.
    device: str
    kv_heads: tuple[int, int]
    #: The range of MLP columns.
    columns: tuple[int, int]
    #: The range of LM head rows; empty except in the last stage. Shards of llama.cpp split the embedding by it too, so
    #: they also have one in the first stage.
    vocabulary: tuple[int, int]
    memory_bytes: int
    #: The dtype of this shard's weights; empty for the model's own.
    dtype: str = ""
    #: The range of query heads. None: all query heads that use `kv_heads`.
    heads: tuple[int, int] | None = None
    #: "ggml" (llama.cpp) or "jax", with weights in `format` (`topology.model.Format`); empty for PyTorch.
    backend: str = ""
    format: str = ""
    #: The kind of the device.
    kind: str = ""
    #: The part of `memory_bytes` that enlarges the KV cache by default (`topology.cache_size`).
    spare_bytes: int = 0
    #: How many of the stage's first layers keep their experts in host memory. The experts take `host_bytes` of the
    #: site's CPU device `host`, in addition to `memory_bytes`.
    host_experts: int = 0
    host_bytes: int = 0
    host: str = ""
    #: If the stage is a GPU group, which llama.cpp runs in one worker: the number of its GPUs. Otherwise 0.
    group_size: int = 0
    #: With `host_experts`: the rows of the large prefill chunks for which it has memory, or 0 if it has none.
    prefill_rows: int = 0
    #: With `host_experts`: from how many rows of a batch they are copied to the GPU. The CPU computes smaller batches.
    offload_rows: int = 0

    @property
    def key(self) -> str:
        """The shard's identifier, `site/device`, which is unique within a plan."""
        return f"{self.site}/{self.device}"

    @property
    def held(self) -> str:
        """The format of the shard's weights: such as "ggml q4_1", a dtype, or empty for the model's own dtype."""
        return f"{self.backend} {self.format}" if self.backend else self.dtype

    def query_heads(self, model: ModelSpec) -> tuple[int, int]:
        """Find the query heads that the shard computes.

        Args:
            model: The model of the shard's plan.

        Returns:
            The half-open range, also where `heads` is None.
        """
        return whole_groups(self.kv_heads, model.heads // model.kv_heads) if self.heads is None else self.heads

    def sharding(self, model: ModelSpec) -> Sharding | None:
        """Find how the shard's stage is split.

        Args:
            model: The model of the shard's plan.

        Returns:
            The units of the split for one of several shards of llama.cpp; None for any other shard.
        """
        form = model.format(self.held) if self.heads is None else None
        return None if form is None else form.sharding

    def fractions(self, model: ModelSpec) -> Fractions:
        """How much of its stage a shard of llama.cpp or JAX holds.

        Args:
            model: The model of the shard's plan.

        Returns:
            Its shares of the KV heads, the columns and the vocabulary.
        """
        if self.group_size and (form := model.format(self.held)) is not None:
            return form.in_group(self.group_size, is_tied=model.tied_embeddings)
        sharding, spans = self.sharding(model), (self.kv_heads, self.columns, self.vocabulary)
        return WHOLE if sharding is None else sharding.fractions(spans, model.vocab)

    def spans(self, model: ModelSpec) -> Spans:
        """Count the shard's part in the model's own units, so that any two shards can be compared.

        Args:
            model: The model of the shard's plan.

        Returns:
            The ranges of its KV heads, query heads and columns.
        """
        if (sharding := self.sharding(model)) is None:
            return self.kv_heads, self.query_heads(model), self.columns
        return rescaled(model, sharding, self.kv_heads, self.columns)


@dataclass(frozen=True, slots=True)
class Stage:
    """Consecutive layers `[start, end)` held by one tensor-parallel group.

    Attributes:
        start: The first layer.
        end: The layer after the last one.
    """

    start: int
    end: int
    #: `shards[0]` is rank 0, which talks to the other stages.
    shards: tuple[Shard, ...]
    #: The lossy encoding of the hidden states that the stage sends; empty if they are sent unchanged.
    code: str = ""

    @property
    def rank0(self) -> Shard:
        """Rank 0: the shard that receives from the previous stage and sends to the next."""
        return self.shards[0]

    @property
    def is_group(self) -> bool:
        """Whether the shards are a GPU group: like GPUs of one machine, which llama.cpp runs in one worker."""
        return self.rank0.group_size > 0

    @property
    def workers(self) -> tuple[Shard, ...]:
        """The shards that have a worker of their own. The worker of a GPU group is that of rank 0."""
        return self.shards[:1] if self.is_group else self.shards

    @property
    def parts(self) -> tuple[Stage, ...]:
        """The stage, cut into the part of each worker. A worker keeps its weights when another one is lost."""
        return (self,) if len(self.workers) == 1 else tuple(replace(self, shards=(each,)) for each in self.shards)


@dataclass(frozen=True, slots=True)
class Predicted:
    """The cost model's predictions for a plan, at batch size one unless a field says otherwise.

    Attributes:
        compute_ms: The part of `token_ms` in which devices compute.
        network_ms: The part of `token_ms` that hops and all-reduces take.
        first_token_ms: The time to the first token after a prompt of 512 tokens, or of the whole context if that is
            shorter.
        tokens_per_s: The rate of one stream.
    """

    #: The time of one pass around the ring.
    token_ms: float
    compute_ms: float
    network_ms: float
    first_token_ms: float
    tokens_per_s: float
    #: The throughput of all rings together, with as many streams as `concurrency` says. If the job does not say, it is
    #: as many typical requests as fit into the KV caches that it gets by default.
    saturated_tokens_per_s: float = 0.0
    #: The price of all devices and sites, including standbys and replicas.
    price_per_hour: float = 0.0
    #: Tokens per pass with a draft model.
    tokens_per_turn: float = 1.0
    #: The rate of one stream with a draft model.
    drafted_tokens_per_s: float = 0.0
    #: The fraction by which the job's previous plan would be worse on the same mesh, by the objective. 0 if there is no
    #: previous plan, or if it can no longer run.
    gain: float = 0.0
    #: Set once measurements have replaced the figures above: the rate of one stream that the planner had predicted.
    planned_tokens_per_s: float = 0.0
    #: The way of a request from the site where it enters to the ring, and back. `first_token_ms` leaves it out.
    trip_ms: float = 0.0
    #: The prefill of a typical request, and its whole time with the trip and without drafts. 0 in a plan of 0.5.
    prefill_ms: float = 0.0
    request_ms: float = 0.0
    #: The share of `first_token_ms` that the slowest stage or link takes. Only that part grows with a longer prompt.
    bottleneck_share: float = 1.0


@dataclass(frozen=True, slots=True)
class Standby:
    """A device that keeps a shard's weights loaded, to take over if that shard is lost.

    Attributes:
        site: The name of the device's site.
        device: The device's name.
        stage: The index of the covered stage in `Plan.stages`.
        rank: The index of the covered shard in that stage.
        memory_bytes: What it takes on the device.
    """

    site: str
    device: str
    stage: int
    rank: int
    memory_bytes: int
    #: Set if the standby holds the whole stage instead of a copy of the shard: on one device where the stage has
    #: several, or with another backend.
    whole: Shard | None = None
    #: The kind of the device.
    kind: str = ""
    #: As in `Shard`.
    spare_bytes: int = 0

    @property
    def key(self) -> str:
        """The identifier of the standby's device, `site/device`."""
        return f"{self.site}/{self.device}"


@dataclass(frozen=True, slots=True)
class Prefiller:
    """A device outside a ring that computes the first layers of long prompts, while the ring computes the others.

    Attributes:
        shard: The device, and what it holds. All that memory is spare, and is not in `Plan.memory_bytes`.
        end: The layer after its last one.
        times: What a prompt is expected to cost it and the ring.
        saved_ms: How much sooner the prompt of a typical request is computed.
    """

    shard: Shard
    end: int
    times: PrefillTimes
    saved_ms: float


@dataclass(frozen=True, slots=True)
class Replica:
    """An additional ring of the same model, with its own predictions.

    Attributes:
        stages: Its stages, in ring order.
        share: The fraction of the requests that it serves.
        token_ms: The time of one pass around the ring.
        tokens_per_s: Its throughput over many requests.
        first_token_ms: As in `Predicted`. 0 in a plan of 0.5.
        bottleneck_share: As in `Predicted`.
    """

    stages: tuple[Stage, ...]
    share: float
    token_ms: float
    tokens_per_s: float
    first_token_ms: float = 0.0
    bottleneck_share: float = 1.0

    @classmethod
    def of(cls, plan: Plan, share: float) -> Replica:
        """The ring of a plan as a replica of another one.

        Args:
            plan: A plan of one ring.
            share: The fraction of the requests that the ring is to serve.

        Returns:
            A replica with the plan's stages and predictions.
        """
        predicted = plan.predicted
        return cls(
            plan.stages,
            share,
            predicted.token_ms,
            predicted.saturated_tokens_per_s,
            predicted.first_token_ms,
            predicted.bottleneck_share,
        )

    @property
    def ring(self) -> tuple[str, ...]:
        """The sites of each stage's rank 0, in the order in which a token visits them."""
        return tuple(stage.rank0.site for stage in self.stages)


@dataclass(frozen=True, slots=True)
class FallbackMemory:
    """The free memory that a job counts on for one loss. No other job counts on it for that loss.

    Attributes:
        lost: What the loss takes from the job: devices as `site/device`, and relays.
        needed_bytes: What its fallback plan needs beyond what the job holds, by `site/device`.
        is_for_goal: Whether the job's constraint `survive` depends on it.
    """

    lost: tuple[str, ...]
    needed_bytes: dict[str, int] = field(hash=False)
    is_for_goal: bool = False


@dataclass(frozen=True, slots=True)
class Redundancy:
    """The means that the planner chose for the constraint `survive`, and what it predicted of them then.

    Attributes:
        rings: How many rings the job has in all.
        standbys: How many standbys the goal adds.
        mirror: Whether those standbys are mirrors.
        spare_bytes: The size of the spare copies that the goal needs.
        price_per_hour: What the means add to the plan's price.
        text_tokens: The length of the text for which the goal's pause has to hold.
        pause_s: The longest pause of that text after a loss.
        tokens_per_s: The least rate of one stream after a loss.
        fallbacks: The memory of the fallback plans that the goal needs.
    """

    rings: int = 1
    standbys: int = 0
    mirror: bool = False
    spare_bytes: int = 0
    price_per_hour: float = 0.0
    text_tokens: int = 0
    pause_s: float = 0.0
    tokens_per_s: float = 0.0
    fallbacks: tuple[FallbackMemory, ...] = ()


@dataclass(frozen=True, slots=True)
class Choice:
    """A summary of one plan that the planner considered: its devices, predicted latency, throughput and price.

    Attributes:
        token_ms: The time of one pass around the ring.
        first_token_ms: As in `Predicted`.
        price_per_hour: The price of its devices and sites.
        chosen: Whether this is the plan that the planner took.
    """

    #: The devices, joined by "+" within a stage and by "|" between stages.
    layout: str
    #: The number of layers of each stage.
    counts: tuple[int, ...]
    token_ms: float
    #: Throughput over many requests.
    tokens_per_s: float
    first_token_ms: float
    price_per_hour: float = 0.0
    chosen: bool = False
    #: For an alternative: what would be lost by taking it instead of the chosen plan.
    costs: str = ""


class PlanReasons(tuple[str, ...]):
    """The sentences of `Plan.why`: a tuple of strings that prints as one line each."""

    __slots__ = ()

    def __str__(self) -> str:
        return "\n".join(self)


@dataclass(frozen=True, slots=True)
class Elastic:
    """The minimum context and concurrency that a plan's KV caches may shrink to (`topology.cache_size`)."""

    context: int
    concurrency: int
    #: Bytes per token in the draft model's KV cache.
    draft_token_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Plan:
    """The placement of a model: its stages, their predicted performance, and the reasons for the choice.

    Attributes:
        model: The model as it will run: with its dtype, and without the parts that did not fit.
        predicted: Its latency, throughput and price by the cost model.
        standbys: The devices that are ready to replace a lost shard.
        replicas: The further rings that share the requests.
    """

    model: ModelSpec
    #: "single", "tensor_parallelism", "pipeline" or "hybrid".
    strategy: str
    #: The longest sequence that the KV caches are sized for.
    context: int
    #: In ring order. The last stage samples a token and sends it to the first.
    stages: tuple[Stage, ...]
    predicted: Predicted
    #: One sentence per decision, with numbers.
    why: tuple[str, ...]
    #: What the plan was optimised for: one of `constraints.OBJECTIVES`. The default is called "fewest_sites" too.
    objective: str = "fewest_sites"
    #: How many sequences of `context` tokens each ring holds.
    concurrency: int = 1
    #: The number of micro-batches in flight that keeps every stage busy.
    in_flight: int = 1
    #: The fraction of the requests that `stages` serve. The rest goes to `replicas`.
    share: float = 1.0
    standbys: tuple[Standby, ...] = ()
    replicas: tuple[Replica, ...] = ()
    #: The Pareto front of (token_ms, tokens_per_s), lowest latency first.
    pareto: tuple[Choice, ...] = ()
    #: The next best plans.
    alternatives: tuple[Choice, ...] = ()
    #: The ids of the jobs that must be evicted for this plan.
    displaces: tuple[str, ...] = ()
    #: Set if context or concurrency follow the free memory.
    elastic: Elastic | None = None
    #: The request that it was planned for. A later plan of the job takes it over, unless it is given another.
    typical: TypicalRequest = DEFAULT_REQUEST
    #: Set if the job has the constraint `survive`. A later plan of the job takes it over.
    redundancy: Redundancy | None = None
    #: The first ring's. `predicted.prefill_ms` and `predicted.request_ms` count on it, and no other figure does.
    prefiller: Prefiller | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "why", PlanReasons(self.why))

    def __repr__(self) -> str:
        layer = self.model.file_layer
        stages = abridged(
            f"{'+'.join(shard.key for shard in stage.shards)} {layer(stage.start)}-{layer(stage.end) - 1}"
            for stage in self.stages
        )
        return f"<Plan {self.model.name} {self.strategy} [{stages}] {self.predicted.tokens_per_s:.1f} tokens/s>"

    @property
    def ring(self) -> tuple[str, ...]:
        """The sites of each stage's rank 0, in the order in which a token visits them."""
        return tuple(stage.rank0.site for stage in self.stages)

    @property
    def hops(self) -> tuple[tuple[str, str], ...]:
        """The (source, target) sites of each step around the `ring`, with the last one back to its start."""
        return tuple(pairwise((*self.ring, *self.ring[:1])))

    @property
    def sites(self) -> tuple[str, ...]:
        """Every site that takes part, sorted. Standbys and replicas do not count."""
        return tuple(sorted({shard.site for stage in self.stages for shard in stage.shards}))

    @property
    def shards(self) -> tuple[Shard, ...]:
        """Every shard of every stage, in ring order. Standbys and replicas do not count."""
        return tuple(shard for stage in self.stages for shard in stage.shards)

    @property
    def workers(self) -> tuple[Shard, ...]:
        """Those of the `shards` that have a worker of their own: see `Stage.workers`."""
        return tuple(shard for stage in self.stages for shard in stage.workers)

    def judged_as(self, newer: Plan) -> Plan:
        """Take over all the figures of a newer plan. Mixed ones would disagree.

        Args:
            newer: A later plan of the same placement.

        Returns:
            A copy with its predictions, reasons and alternatives.
        """
        return replace(
            self,
            predicted=newer.predicted,
            why=newer.why,
            pareto=newer.pareto,
            alternatives=newer.alternatives,
            typical=newer.typical,
            prefiller=newer.prefiller,
        )

    def with_prefiller(self, prefiller: Prefiller | None, why: str = "") -> Plan:
        """Give the plan another prefiller, or none.

        Args:
            prefiller: One that was planned for this ring.
            why: A sentence that begins with one of `PREFILLER_REASONS`, or nothing.

        Returns:
            A copy whose predictions and reasons are those of that prefiller.
        """
        before_ms, after_ms = (each.saved_ms if each else 0.0 for each in (self.prefiller, prefiller))
        prefill_ms = max(0.0, self.predicted.prefill_ms + before_ms - after_ms)
        request_ms = self.predicted.request_ms + prefill_ms - self.predicted.prefill_ms
        others = (line for line in self.why if not line.startswith(PREFILLER_REASONS))
        predicted = replace(self.predicted, prefill_ms=prefill_ms, request_ms=request_ms)
        return replace(self, prefiller=prefiller, predicted=predicted, why=(*others, *filter(None, [why])))

    @property
    def planned_tokens_per_s(self) -> float:
        """The rate of one stream that the planner predicted, with the plan's draft model or head if it has one."""
        predicted = self.predicted
        drafted = predicted.drafted_tokens_per_s if self.model.has_drafter else 0.0
        return predicted.planned_tokens_per_s or drafted or predicted.tokens_per_s

    @property
    def has_ggml_shards(self) -> bool:
        """Whether llama.cpp runs a stage of any ring on several devices."""
        rings = (self.stages, *(replica.stages for replica in self.replicas))
        return any(len(stage.shards) > 1 and stage.rank0.backend == GGML for stages in rings for stage in stages)

    @property
    def index(self) -> str:
        """A hash of the placement, as 12 hexadecimal digits.

        It changes with the devices, their layers and their groups, but not with the predictions or the spare memory.
        """
        rings = (self.stages, *(replica.stages for replica in self.replicas))
        parts = [
            (stage.start, stage.end, [(s.key, s.dtype, s.kv_heads, s.columns, s.heads) for s in stage.shards])
            for stages in rings
            for stage in stages
        ]
        context = self.context if self.elastic is None else self.elastic.context
        groups = [stage.rank0.key for stages in rings for stage in stages if stage.is_group]
        return sha256(repr((context, parts, *groups)).encode()).hexdigest()[:12]

    @property
    def memory_bytes(self) -> dict[str, int]:
        """The memory that the plan takes on each `site/device`, summed over its shards, standbys and replicas."""
        return self._by_device(lambda each: each.memory_bytes, hosts=True)

    @property
    def spare_bytes(self) -> dict[str, int]:
        """The memory by `site/device` that the job took for larger KV caches than it needs, and that other jobs may
        claim.
        """
        return self._by_device(lambda each: each.spare_bytes)

    @property
    def needed_bytes(self) -> dict[str, int]:
        """The memory that the job cannot give up, by `site/device`: `memory_bytes` minus `spare_bytes`."""
        return self._by_device(lambda each: max(0, each.memory_bytes - each.spare_bytes), hosts=True)

    def _by_device(self, size_of: Callable[[Shard | Standby], int], *, hosts: bool = False) -> dict[str, int]:
        """Sum `size_of` over shards and standbys, by `site/device`. `hosts` adds offloaded experts' host memory."""
        rings = [self.stages, *(replica.stages for replica in self.replicas)]
        shards = [shard for stages in rings for stage in stages for shard in stage.shards]
        total: dict[str, int] = {}
        workers: list[Shard | Standby] = [*shards, *self.standbys]
        for each in workers:
            key = f"{each.site}/{device_of(each.device)}"
            total[key] = total.get(key, 0) + size_of(each)
        for shard in (*shards, *(each.whole for each in self.standbys if each.whole)) if hosts else ():
            if shard.host_bytes:
                key = f"{shard.site}/{shard.host}"
                total[key] = total.get(key, 0) + shard.host_bytes
        return total

    def held_by(self, standby: Standby) -> Shard:
        """The shard that a standby becomes when it takes over.

        Args:
            standby: One of `standbys`.

        Returns:
            A shard on the standby's device.
        """
        copied = self.stages[standby.stage].shards[standby.rank]
        return standby.whole or replace(copied, site=standby.site, device=standby.device, kind=standby.kind)

    def follower(self, stage: int) -> Standby | None:
        """Find the standby that can mirror a stage, because it would compute the whole stage alone.

        Args:
            stage: The stage's index.

        Returns:
            The standby, or None. Of several, one at another site is preferred, and then an exact copy.
        """
        shards = self.stages[stage].shards
        able = (each for each in self.standbys if each.stage == stage and (len(shards) == 1 or each.whole))
        return min(able, key=lambda each: (each.site == shards[0].site, each.whole is not None), default=None)

    @property
    def devices(self) -> frozenset[str]:
        """The devices (`site/device`) of the first ring's shards."""
        return frozenset(device_of(shard.key) for shard in self.shards)

    def promoted(self, lost: Collection[str]) -> Plan | None:
        """Replace lost shards by their standbys.

        Shards sum their results twice in every layer, so a stage that was at one site stays at one if it can: its
        healthy shards then change places with their standbys, too.

        Args:
            lost: The lost sites, or devices as `site/device`.

        Returns:
            The plan afterwards; None if a lost shard has no standby.
        """

        def is_lost(each: Shard | Standby) -> bool:
            return each.site in lost or each.key in lost

        plan = replace(self, standbys=tuple(each for each in self.standbys if not is_lost(each)))
        for index, stage in enumerate(self.stages):
            for rank in [rank for rank, shard in enumerate(stage.shards) if is_lost(shard)]:
                copies = (each for each in plan.standbys if (each.stage, each.rank) == (index, rank))
                standby = plan.follower(index) or next(copies, None)
                if standby is None:
                    return None
                plan = plan.taken_over_by(standby)
                if standby.whole:
                    break
            if len({shard.site for shard in stage.shards}) == 1:
                plan = plan._gathered(index, away_from=stage.shards[0].site)
        return plan

    def _gathered(self, index: int, *, away_from: str) -> Plan:
        """The plan with a stage's shards at the one other site where some are, if that has standbys for the rest."""
        shards = self.stages[index].shards
        sites = {shard.site for shard in shards} - {away_from}
        behind = {rank: shard for rank, shard in enumerate(shards) if shard.site == away_from}
        copies = {each.rank: each for each in self.standbys if each.stage == index and {each.site} == sites}
        if not all(rank in copies and not copies[rank].whole for rank in behind):
            return self
        plan = self
        for rank, shard in behind.items():
            plan = plan.taken_over_by(copies[rank])
            relieved = replace(copies[rank], site=shard.site, device=shard.device, kind=shard.kind)
            plan = replace(plan, standbys=(*plan.standbys, relieved))
        return plan

    def taken_over_by(self, standby: Standby) -> Plan:
        """Let a standby replace the shard or stage that it covers.

        Args:
            standby: One of `standbys`.

        Returns:
            The plan afterwards, whose predictions are still those of the replaced device.
        """
        stage, held = self.stages[standby.stage], self.held_by(standby)
        shards = (held,) if standby.whole else (*stage.shards[: standby.rank], held, *stage.shards[standby.rank + 1 :])
        stages = (*self.stages[: standby.stage], replace(stage, shards=shards), *self.stages[standby.stage + 1 :])
        others = [each for each in self.standbys if each.key != standby.key]
        if standby.whole:  # copies of the former shards no longer match the stage
            others = [each for each in others if each.stage != standby.stage or each.whole]
        return replace(self, stages=stages, standbys=tuple(others))

    def to_dict(self) -> PlanDict:
        """A JSON document, the inverse of `from_dict`. Adds `ring`, `sites` and `index` for readers.

        Returns:
            Plain values that `json.dumps` accepts.
        """
        document = {"version": DOCUMENT_VERSION, **asdict(self), "model": self.model.to_dict()}
        document["ring"] = list(self.ring)
        document["sites"] = list(self.sites)
        document["index"] = self.index
        return cast(PlanDict, document)

    @classmethod
    def from_dict(cls, document: Mapping[str, Any]) -> Plan:
        """Rebuild a plan from its JSON document.

        Args:
            document: The output of `to_dict`. Missing newer fields take their defaults, and unknown ones are ignored.

        Returns:
            The plan.

        Raises:
            KeyError: A required key is missing.
            TypeError: A value has the wrong type.
            NewerDocument: The document is in the format of a later release.
        """
        check_version(document, "plan")
        return read_document({**document, "model": ModelSpec.from_dict(document["model"])}, cls)
