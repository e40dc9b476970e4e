"""The types of the plain dictionaries that `to_dict` returns.

A `Sequence` is a tuple or a list, and always a list after a trip through JSON. The types describe this release: a
document of an earlier one may have fewer keys.
"""

# Annotations are not postponed here, because `NotRequired` within a string has no effect at run time.
from collections.abc import Sequence
from typing import NotRequired, TypedDict


class ConstraintsDict(TypedDict, total=False):
    """The result of `Constraints.to_dict`, which omits defaults. `Constraints` explains the keys."""

    min_latency: str
    max_token_latency_ms: float
    sites: list[str]
    exclude_sites: list[str]
    regions: list[str]
    max_sites: int
    dtype: str | list[str]
    context: int
    stages: int
    shards: int | list[int]
    objective: str
    max_first_token_ms: float
    min_tokens_per_s: float
    max_price_per_hour: float
    exclude_regions: list[str]
    vendors: list[str]
    trusted_only: bool
    private: bool
    trusted_sites: list[str]
    trusted_layers: int
    needs: list[str]
    codes: list[str]
    concurrency: int
    standbys: int
    mirror: bool
    replicas: int | str
    priority: int
    draft: str
    backend: str | list[str]
    formats: str | list[str]
    recovery_timeout: float
    rebalance: bool
    kv_cache: str
    host_experts: bool
    images: bool
    auto_mirror: bool
    disk_cache: bool
    max_replicas: int
    adapters: list[str]
    spare_weights: bool
    survive: str
    max_pause_s: float
    prefiller: bool


class ExtrasDict(TypedDict):
    """The fields of `topology.model.Extras`."""

    mlp_matrices: int
    by_head: int
    by_kv_head: int
    by_column: int
    rank0: int
    whole: int
    end: int
    start: int


class ShardingDict(TypedDict):
    """The fields of `topology.model.Sharding`."""

    kv_heads: int
    kv_head_unit: int
    columns: int
    column_unit: int
    attention_bytes: int
    mlp_bytes: int
    why_replicated: str


class LayerWeightsDict(TypedDict):
    """The fields of `topology.layer_sizes.LayerWeights`."""

    total: Sequence[int]
    attention: Sequence[int]
    mlp: Sequence[int]
    experts: Sequence[int]


class LayerCachesDict(TypedDict):
    """The fields of `topology.layer_sizes.LayerCaches`."""

    widths: Sequence[int]
    state_bytes: Sequence[int]
    is_per_slot: bool


class SlidingLayersDict(TypedDict):
    """The fields of `topology.layer_sizes.SlidingLayers`."""

    window: int
    widths: Sequence[int]


class FormatDict(TypedDict):
    """The fields of `topology.model.Format`."""

    name: str
    own: bool
    layer_bytes: int
    embedding_bytes: int
    head_bytes: int
    stage_bytes: int
    backend: str
    cached_bytes: int
    expert_bytes: int
    dense_bytes: int
    quantised_cache: bool
    sharding: ShardingDict | None
    no_sharding: str
    host_table_bytes: int
    layer_weights: LayerWeightsDict | None
    sliding: SlidingLayersDict | None
    groups: bool


class AttentionDict(TypedDict):
    """The fields of `topology.model.Attention`."""

    query_width: int
    window: int
    sliding_share: float


class PackingDict(TypedDict):
    """The fields of `topology.model.Packing`."""

    method: str
    weight_bytes: float
    int4: bool
    layer_bytes: Sequence[int]


class DraftingDict(TypedDict):
    """The fields of `topology.model.Drafting`."""

    name: str
    weight_bytes: int
    layers: int
    chance: float


class DraftHeadSpecDict(TypedDict):
    """The fields of `topology.model.DraftHeadSpec`."""

    weight_bytes: int
    read_bytes: int
    cache_width: int
    reads_embedding: bool
    elements: int
    reads_lm_head: bool
    name: str
    content: str
    taps: Sequence[int]
    block_drafts: int
    layers: int
    chance: float
    runs_in_group: bool


class AdapterSpecDict(TypedDict):
    """The fields of `topology.model.AdapterSpec`."""

    name: str
    layer_bytes: int
    other_bytes: int
    base: str
    content: str
    root: str
    is_default: bool


class ModelSpecDict(TypedDict):
    """The result of `ModelSpec.to_dict`. `ModelSpec` explains the keys."""

    name: str
    layers: int
    hidden: int
    heads: int
    kv_heads: int
    head_dim: int
    intermediate: int
    vocab: int
    tied_embeddings: bool
    dtype: str
    context: int
    bytes_per_parameter: float | None
    extras: ExtrasDict | None
    beside_bytes: int
    formats: Sequence[FormatDict]
    no_ggml: str
    no_pytorch: str
    drafting: DraftingDict | None
    active: float
    graphs: bool
    file_bytes_per_weight: float | None
    kv_cache: str
    packing: PackingDict | None
    group_starts: Sequence[int]
    boundary_elements: int
    boundary_exact_bytes: int
    boundary_has_tokens: bool
    state_bytes: int
    vision_elements: int
    no_vision: str
    head: DraftHeadSpecDict | None
    no_head: str
    only_head: bool
    has_projector: bool
    adapters: Sequence[AdapterSpecDict]
    only_adapter: bool
    cache_margin: int
    state_margin_bytes: int
    attention: AttentionDict | None
    layer_weights: LayerWeightsDict | None
    layer_caches: LayerCachesDict | None
    guess: str
    windows: SlidingLayersDict | None
    has_few_states: bool


class ShardDict(TypedDict):
    """The fields of `topology.plan.Shard`."""

    site: str
    device: str
    kv_heads: Sequence[int]
    columns: Sequence[int]
    vocabulary: Sequence[int]
    memory_bytes: int
    dtype: str
    heads: Sequence[int] | None
    backend: str
    format: str
    kind: str
    spare_bytes: int
    host_experts: int
    host_bytes: int
    host: str
    group_size: int
    prefill_rows: int
    offload_rows: int


class StageDict(TypedDict):
    """The fields of `topology.plan.Stage`."""

    start: int
    end: int
    shards: Sequence[ShardDict]
    code: str


class PredictedDict(TypedDict):
    """The fields of `topology.plan.Predicted`."""

    token_ms: float
    compute_ms: float
    network_ms: float
    first_token_ms: float
    tokens_per_s: float
    saturated_tokens_per_s: float
    price_per_hour: float
    tokens_per_turn: float
    drafted_tokens_per_s: float
    gain: float
    planned_tokens_per_s: float
    trip_ms: float
    prefill_ms: float
    request_ms: float
    bottleneck_share: float


class StandbyDict(TypedDict):
    """The fields of `topology.plan.Standby`."""

    site: str
    device: str
    stage: int
    rank: int
    memory_bytes: int
    whole: ShardDict | None
    kind: str
    spare_bytes: int


class PrefillTimesDict(TypedDict):
    """The fields of `topology.cost.prefiller.PrefillTimes`."""

    prefiller_s: float
    link_s: float
    ring_s: float
    alone_s: float
    rtt_s: float
    states_s: float
    step_rows: float


class PrefillerDict(TypedDict):
    """The fields of `topology.plan.Prefiller`."""

    shard: ShardDict
    end: int
    times: PrefillTimesDict
    saved_ms: float


class ReplicaDict(TypedDict):
    """The fields of `topology.plan.Replica`."""

    stages: Sequence[StageDict]
    share: float
    token_ms: float
    tokens_per_s: float
    first_token_ms: float
    bottleneck_share: float


class FallbackMemoryDict(TypedDict):
    """The fields of `topology.plan.FallbackMemory`."""

    lost: Sequence[str]
    needed_bytes: dict[str, int]
    is_for_goal: bool


class RedundancyDict(TypedDict):
    """The fields of `topology.plan.Redundancy`."""

    rings: int
    standbys: int
    mirror: bool
    spare_bytes: int
    price_per_hour: float
    text_tokens: int
    pause_s: float
    tokens_per_s: float
    fallbacks: Sequence[FallbackMemoryDict]


class ChoiceDict(TypedDict):
    """The fields of `topology.plan.Choice`."""

    layout: str
    counts: Sequence[int]
    token_ms: float
    tokens_per_s: float
    first_token_ms: float
    price_per_hour: float
    chosen: bool
    costs: str


class ElasticDict(TypedDict):
    """The fields of `topology.plan.Elastic`."""

    context: int
    concurrency: int
    draft_token_bytes: int


class TypicalRequestDict(TypedDict):
    """The fields of `topology.typical_request.TypicalRequest`."""

    prompt_tokens: int
    answer_tokens: int
    cached_tokens: int
    entries: Sequence[Sequence[str | float]]


class PlanDict(TypedDict):
    """The result of `Plan.to_dict`. `Plan` explains the keys."""

    model: ModelSpecDict
    strategy: str
    context: int
    stages: Sequence[StageDict]
    predicted: PredictedDict
    why: Sequence[str]
    objective: str
    concurrency: int
    in_flight: int
    share: float
    standbys: Sequence[StandbyDict]
    replicas: Sequence[ReplicaDict]
    pareto: Sequence[ChoiceDict]
    alternatives: Sequence[ChoiceDict]
    displaces: Sequence[str]
    elastic: ElasticDict | None
    typical: TypicalRequestDict
    redundancy: RedundancyDict | None
    prefiller: PrefillerDict | None
    ring: list[str]
    sites: list[str]
    index: str
    #: The version of the document's format.
    version: int


class HeldDict(TypedDict):
    """The fields of `topology.snapshot.Held`."""

    model: str
    dtype: str
    start: int
    end: int
    kv_heads: Sequence[int]
    columns: Sequence[int]
    heads: Sequence[int] | None


class DecodingDict(TypedDict):
    """The fields of `topology.snapshot.Decoding`."""

    layer_s: float
    row_s: float
    bandwidth: float
    together: float
    waking_s: float
    flops: float
    launch_s: float


class GpuGroupDict(TypedDict):
    """The fields of `topology.snapshot.GpuGroup`."""

    name: str
    sum_s: float
    bandwidth: float
    takes_stages: bool
    smaller: Sequence[Sequence[float]]


class DeviceDict(TypedDict):
    """The fields of `topology.snapshot.Device`."""

    name: str
    kind: str
    vendor: str
    memory_bytes: int
    free_bytes: int
    flops: dict[str, float]
    memory_bandwidth: float
    reserve: float
    price_per_hour: float
    load: float
    slowdown: float
    held: Sequence[HeldDict]
    decoding: dict[str, DecodingDict]
    preliminary: bool
    shared_memory: bool
    host: str
    quantised_cache: bool
    whole_models: bool
    no_adapters: bool
    group: GpuGroupDict | None


class ModelCopyDict(TypedDict):
    """The fields of `topology.snapshot.ModelCopy`."""

    model: str
    layers: Sequence[Sequence[int]]
    size_bytes: int
    total_bytes: int
    is_at_hub: bool


class DiskDict(TypedDict):
    """The fields of `topology.snapshot.Disk`."""

    copies: Sequence[ModelCopyDict]
    room_bytes: int | None
    spare_room_bytes: int
    shares_spares: bool
    hub_bandwidth: float | None


class SiteDict(TypedDict):
    """The fields of `topology.snapshot.Site`."""

    name: str
    region: str
    devices: Sequence[DeviceDict]
    local_rtt_s: float
    local_bandwidth: float
    trusted: bool
    price_per_hour: float
    relays: bool
    drained: bool
    lossless: bool
    relay_bandwidth: float
    disk: DiskDict | None
    host_sum_bandwidth: float
    hardware: str


class LinkDict(TypedDict):
    """The fields of `topology.snapshot.Link`."""

    source: str
    target: str
    rtt_s: float
    jitter_s: float
    loss: float
    bandwidth: float
    measured: bool
    reachable: bool
    directed: bool
    age_s: float | None
    bandwidth_measured: bool
    transport: str
    via: str


class PathNoteDict(TypedDict):
    """The fields of `topology.snapshot.PathNote`."""

    sites: Sequence[str]
    kind: str
    why: str
    advice: str


class SnapshotDict(TypedDict):
    """The result of `Snapshot.to_dict`. `Snapshot` explains the keys."""

    sites: Sequence[SiteDict]
    links: Sequence[LinkDict]
    notes: NotRequired[Sequence[PathNoteDict]]
    #: The version of the document's format.
    version: int
