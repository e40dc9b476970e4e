"""A worker's assignment: the part of a plan that concerns one shard. Plain data, safe to send."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import TYPE_CHECKING, Annotated, Any, Final

from msgspec import Meta

from mesh.errors import ModelError
from mesh.protocol.limits import MAX_BYTES, MAX_DELAY_S, MAX_TOKENS
from mesh.protocol.work import ShardWork
from mesh.version import PROTOCOL
from topology.cost.heads import belong, kv_span, whole_groups
from topology.cost.weights import Share, end_bytes, kv_by_layer, spanned_bytes, weights_by_layer
from topology.model import DTYPE_BYTES, GGML, JAX, MAX_ADAPTERS, MAX_GROUP, PACKED, state_slots
from topology.slots import device_of

if TYPE_CHECKING:
    from topology.model import ModelSpec
    from topology.plan import Plan, Shard, Stage


_ALL_LAYERS: Final = 1 << 20

#: Empty, or a name such as "bfloat16".
_Word = Annotated[str, Meta(max_length=32, pattern=r"\A([A-Za-z0-9_][A-Za-z0-9_.:#-]*)?\Z")]
_Content = Annotated[str, Meta(max_length=256)]
_Adapter = tuple[Annotated[str, Meta(min_length=1, max_length=1024)], _Content]
_Rows = Annotated[int, Meta(ge=0, le=1 << 14)]
_Layers = Annotated[int, Meta(ge=0, le=_ALL_LAYERS)]
_Index = Annotated[int, Meta(ge=0, lt=2**32)]
_Span = tuple[_Index, _Index]
_Bytes = Annotated[int, Meta(ge=0, le=MAX_BYTES)]
_Figure = Annotated[float, Meta(ge=0, le=1e18)]


@dataclass(frozen=True, slots=True)
class ShardSlices:
    """The parts of each layer, and of the vocabulary, that one shard of a stage computes."""

    kv_heads: _Span
    columns: _Span
    vocabulary: _Span
    #: The range of query heads. None means all query heads that use the shard's KV heads.
    heads: _Span | None = None
    #: For one of llama.cpp's shards: the totals of which `kv_heads` and `columns` are ranges. Otherwise empty.
    totals: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class LinkSettings:
    """How a stage's hidden states travel, and how fast."""

    #: The dtype of the tensors that shards and stages exchange; empty for `dtype`.
    wire_dtype: _Word = ""
    #: The lossy quantisation of the hidden states that the stage sends; empty for none.
    code: _Word = ""
    #: The lossy quantisation of the hidden states that the stage receives; empty for none.
    code_in: _Word = ""
    #: The bandwidth of the link to the next stage; 0 within a site or if unknown.
    onward_bytes_per_s: _Figure = 0.0
    #: Half the round-trip time of that link. The stage after the last one is the first.
    onward_s: Annotated[float, Meta(ge=0, le=MAX_DELAY_S)] = 0.0
    #: For the first stage: the seconds of one row on the ring's slowest link; 0 if unknown.
    link_row_s: _Figure = field(default=0.0, compare=False)


@dataclass(frozen=True, slots=True)
class DraftSettings:
    """A worker's part in speculative decoding."""

    #: Whether speculative decoding is enabled.
    drafts: bool = True
    #: Whether the ring drafts with the model's own head. Its last stage then runs that.
    head: bool = False
    #: For the last stage, if that head is in a file of its own: its `model` and its `content`.
    head_model: Annotated[str, Meta(max_length=1024)] = ""
    head_content: _Content = ""
    #: The layers, ascending, whose inputs the head reads. Each row carries those behind it to the last stage.
    taps: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class CacheSettings:
    """The format of a shard's KV cache, and the disk tier of its prefix cache."""

    #: The format of a ggml stage's KV cache: "q8_0", or empty for float16.
    cache_format: _Word = ""
    #: For a ggml stage with short caches (`topology.search.short_caches`): the number of its windows or states. Else 0.
    slots: Annotated[int, Meta(ge=0, le=128)] = 0
    #: Whether the job lets this shard use the prefix cache's disk tier.
    disk_tier: bool = field(default=False, compare=False)
    #: The fields of the site's `mesh.common.prefix_folder.PrefixFolder`; empty if it has none. The host fills it in.
    prefix_folder: tuple[Any, ...] = field(default=(), compare=False)
    #: The bytes that the ring's slowest link carries while the ring prefills one position.
    fetch_bytes_per_row: _Figure = field(default=0.0, compare=False)


_GROUPS: Final = {"shard": ShardSlices, "link": LinkSettings, "drafting": DraftSettings, "cache": CacheSettings}
_GROUP_OF: Final = {each.name: group for group, kind in _GROUPS.items() for each in fields(kind)}


def grouped(flat: Mapping[str, Any]) -> dict[str, Any]:
    """Move the wire's keys into one dict for each group of `Assignment`. Other keys stay where they are."""
    groups = {group: {key: flat[key] for key in flat if _GROUP_OF.get(key) == group} for group in _GROUPS}
    return {key: value for key, value in flat.items() if key not in _GROUP_OF} | groups


@dataclass(frozen=True, slots=True)
class Assignment:
    """What one worker loads and computes: one shard of one stage. Ranges are half open, as in `topology.plan.Shard`.

    On the wire the groups' fields lie beside the others, in one map. `of` and `changed` take those keys.
    The bounds in the types hold for what an owner sends to a site (`mesh.daemon.host.requests.read_assignment`).
    """

    job: str
    epoch: tuple[int, str]
    #: The path of the model on this site: a folder or a .gguf file.
    model: Annotated[str, Meta(min_length=1, max_length=1024)]
    dtype: Annotated[_Word, Meta(min_length=1)]
    #: torch's name for the device ("cpu", "cuda:0").
    device: str
    #: The maximum number of torch's threads.
    threads: int
    memory_bytes: Annotated[int, Meta(ge=1, le=MAX_BYTES)]
    context: Annotated[int, Meta(ge=1, le=MAX_TOKENS)]
    stage: Annotated[int, Meta(ge=0)]
    stages: Annotated[int, Meta(ge=1, le=4096)]
    start: _Layers
    end: _Layers
    #: The shard's index among the `size` shards of its stage.
    rank: Annotated[int, Meta(ge=0)]
    size: Annotated[int, Meta(ge=1, le=1024)]
    shard: ShardSlices
    link: LinkSettings = LinkSettings()
    drafting: DraftSettings = DraftSettings()
    cache: CacheSettings = CacheSettings()
    #: How many sequences of `context` tokens fit in the KV cache at once.
    requests: Annotated[int, Meta(ge=1, le=1 << 20)] = 1
    #: Identifies the model's files at the job's owner when the job began (`mesh.daemon.jobs.model.ModelInfo`).
    content: _Content = ""
    #: The backend that computes the stage: "ggml", "jax" or "pytorch". Empty means "pytorch".
    backend: _Word = ""
    #: The weight format for ggml or jax: "float32" or "bfloat16"; for ggml also "float16", "q8_0", or empty for the
    #: file's own format.
    format: _Word = ""
    #: `topology.plan.Shard.held`, which the host reports in its inventory.
    held: Annotated[str, Meta(max_length=64)] = field(default="", compare=False)
    #: A whole draft model, which runs beside rank 0 of the first stage. Its `memory_bytes` are part of the shard's.
    draft: Assignment | None = None
    #: Whether the worker keeps reporting its cached requests and open channels (`mesh.protocol.worker.HoldsEvent`).
    tells_held: bool = False
    #: The protocol version of the whole ring (`mesh.version`). A site refuses one that it does not speak.
    protocol: Annotated[int, Meta(ge=1, le=0xFFFF)] = field(default=PROTOCOL, compare=False)
    #: The part of `memory_bytes` that the site may reclaim (`mesh.daemon.host.spare_memory`).
    spare_bytes: _Bytes = 0
    #: llama.cpp's name of the GPU ("CUDA0", "Vulkan0"); empty for the CPU. The host fills it in, as it does `device`.
    ggml_device: str = ""
    #: For a GPU group (`topology.snapshot.GpuGroup`): the site's names of its other GPUs. The worker is then the only
    #: one of its stage, and may take `memory_bytes` on each of the GPUs.
    members: Annotated[tuple[_Word, ...], Meta(max_length=MAX_GROUP - 1)] = ()
    #: The memory that the site reserves on each of the `members`, and the part of it that the site may reclaim.
    member_bytes: _Bytes = 0
    member_spare_bytes: _Bytes = 0
    #: llama.cpp's names of the `members`. The host fills them in.
    ggml_members: tuple[str, ...] = ()
    #: See `topology.snapshot.Device.whole_models`. The host fills it in.
    whole_models: bool = False
    #: For a ggml stage on a GPU: how many of its first layers keep their experts in host memory.
    host_experts: _Layers = 0
    #: The host memory that is granted for those experts, beside `memory_bytes` of the device.
    host_bytes: _Bytes = 0
    #: The most rows of a prompt that the ring computes together, if that is more than usual. Otherwise 0. Only stages
    #: with `host_experts` have the memory for that, and the others split such a chunk.
    prefill_rows: _Rows = field(default=0, compare=False)
    #: See `topology.plan.Shard.offload_rows`. 0 leaves it to llama.cpp.
    offload_rows: _Rows = field(default=0, compare=False)
    #: Whether all shards of the stage are on GPUs that NCCL may connect. They then set that up before any request.
    all_on_gpus: bool = field(default=False, compare=False)
    #: Whether the ring takes images. Rank 0 of its first stage then runs the model's vision encoder.
    images: bool = False
    #: The `model` and the `content` of each LoRA adapter that requests may choose.
    adapters: Annotated[tuple[_Adapter, ...], Meta(max_length=MAX_ADAPTERS)] = ()
    #: For a prefiller: the fields of its `topology.cost.prefiller.PrefillTimes`. Empty for any other worker.
    prefill_times: Annotated[tuple[_Figure, ...], Meta(max_length=7)] = field(default=(), compare=False)
    #: What the host compares the steps' times with. None if calibration says too little about the model.
    work: ShardWork | None = field(default=None, compare=False)

    @classmethod
    def of(cls, **flat: Any) -> Assignment:
        """Build an assignment from the wire's keys. Raises TypeError if one is unknown or missing."""
        values = grouped(flat)
        return cls(**values | {group: kind(**values[group]) for group, kind in _GROUPS.items()})

    def changed(self, **flat: Any) -> Assignment:
        """Return a copy with other values for some of the wire's keys. Raises TypeError if one is unknown."""
        return self.of(**self._flat() | flat)

    def _flat(self) -> dict[str, Any]:
        return {key: getattr(getattr(self, _GROUP_OF[key]) if key in _GROUP_OF else self, key) for key in _KEYS}

    def query_heads(self, group: int) -> tuple[int, int]:
        """The shard's range of query heads, where `group` query heads share each KV head.

        Raises ModelError if that range does not match the shard's KV heads.
        """
        heads, kv_heads = self.shard.heads, self.shard.kv_heads
        if heads is None:
            return whole_groups(kv_heads, group)
        if not belong(heads, kv_heads, group):
            raise ModelError(f"query heads {heads} need KV heads {kv_span(heads, group)}, not {kv_heads}: plan again")
        return heads

    @property
    def first(self) -> bool:
        """Whether this stage embeds token ids."""
        return self.stage == 0

    @property
    def last(self) -> bool:
        """Whether this stage computes logits and samples."""
        return self.stage == self.stages - 1

    @property
    def rank0(self) -> bool:
        """Whether this shard exchanges messages with the neighbouring stages."""
        return self.rank == 0

    @property
    def state_slots(self) -> int:
        """How many recurrent states the shard holds: of live sequences, and snapshots."""
        return self.cache.slots or state_slots(self.requests)

    @property
    def alone(self) -> Assignment:
        """This assignment without the draft model and its memory."""
        if self.draft is None:
            return self
        granted = max(1, self.memory_bytes - self.draft.memory_bytes) if self.memory_bytes else 0
        return replace(self, draft=None, memory_bytes=granted)

    @property
    def head_file(self) -> Assignment | None:
        """An assignment that stands for all of the head's own file, to find or fetch that; None if there is none."""
        return self._whole(self.drafting.head_model, self.drafting.head_content) if self.drafting.head_model else None

    @property
    def adapter_files(self) -> list[Assignment]:
        """The same as `head_file` for each adapter."""
        return [self._whole(*each) for each in self.adapters]

    def _whole(self, model: str, content: str) -> Assignment:
        whole = replace(self, model=model, content=content, start=0, end=_ALL_LAYERS, stage=0, stages=1)
        return whole.changed(head=False, head_model="", head_content="", adapters=())

    def same_shard(self, other: Assignment) -> bool:
        """Whether a backend loaded for this assignment can also serve `other` and keep its KV caches.

        The ring, the epoch and the number of stages do not matter.
        """
        layers = (self.start, self.end, self.shard.vocabulary) == (other.start, other.end, other.shard.vocabulary)
        return layers and self.memory_bytes <= other.memory_bytes and self.computes_like(other)

    def computes_like(self, other: Assignment) -> bool:
        """Whether both assignments compute the layers that they have in common in the same way."""
        if self.last and other.drafting.head_content and not self.drafting.head_content:
            return False  # a head is loaded with the last layers
        names: tuple[str, ...] = ("epoch", "stage", "stages", "start", "end", "vocabulary", "memory_bytes")
        names += ("onward_bytes_per_s", "onward_s", "draft", "drafts", "tells_held", "spare_bytes", "host_bytes")
        names += ("job", "head", "head_model", "head_content", "member_bytes", "member_spare_bytes")
        theirs = other._flat()
        return self.changed(**{name: theirs[name] for name in names}) == other

    def to_dict(self) -> dict[str, Any]:
        """The assignment as a dict that msgpack can serialise: the inverse of `from_dict`."""
        return self._flat() | {"draft": self.draft and self.draft.to_dict()}

    @classmethod
    def from_dict(cls, document: dict[str, Any]) -> Assignment:
        """Rebuild an assignment of this site's own peer, without bounds. Raises TypeError if a field is missing."""
        values: dict[str, Any] = {key: document[key] for key in _KEYS if key in document}
        values |= {key: tuple(value) for key, value in values.items() if isinstance(value, list)}
        values["adapters"] = tuple(map(tuple, values.get("adapters", ())))
        values["work"] = values.get("work") and ShardWork(*values["work"])
        if values.get("draft") is not None:
            values["draft"] = cls.from_dict(values["draft"])
        return cls.of(**values)


_KEYS: Final = (*(each.name for each in fields(Assignment) if each.name not in _GROUPS), *_GROUP_OF)


def _totals(model: ModelSpec, shard: Shard) -> tuple[int, ...]:
    form = model.format(shard.held)
    return () if form is None or form.sharding is None else (form.sharding.kv_heads, form.sharding.columns)


def _requested_format(model: ModelSpec, shard: Shard) -> str:
    """The weight format to request from the backend; empty for the files' own format, which ggml loads unchanged."""
    if model.packed and shard.backend not in (GGML, JAX):
        return PACKED
    own = any(each.own and each.held == shard.held for each in model.formats)
    return "" if own else shard.format


def weight_bytes(model: ModelSpec, a: Assignment) -> int:
    """The size of the shard's weights in bytes, computed as the planner does.

    The worker holds less if it has a slice of the output head and looks tied embeddings up in the file.
    """
    spans = (a.query_heads(model.heads // model.kv_heads), a.shard.kv_heads, a.shard.columns, a.shard.vocabulary)
    heads, kv_heads, columns, rows = (stop - start for start, stop in spans)
    layers = weights_by_layer(model, Share(heads, kv_heads, columns, a.rank0))[_planned_layers(model, a)]
    return sum(layers) + end_bytes(model, rows, rank0=a.rank0, first=a.first, last=a.last)


def cache_bytes(model: ModelSpec, a: Assignment) -> int:
    """The size of the shard's KV caches in bytes with all contexts full, computed as the planner does."""
    kv_heads = a.shard.kv_heads[1] - a.shard.kv_heads[0]
    return sum(kv_by_layer(model, kv_heads, a.context, a.requests)[_planned_layers(model, a)])


def _slots(model: ModelSpec, requests: int) -> int:
    """See `CacheSettings.slots`."""
    if model.windows is not None:
        return model.windows.sequences(requests)
    return model.state_slots(requests) if model.has_few_states else 0


def _prefill_rows(plan: Plan) -> int:
    """See `Assignment.prefill_rows`. Only llama.cpp splits a chunk that its memory was not planned for."""
    rows = (shard.prefill_rows for shard in plan.shards if shard.host_experts)
    return min(rows, default=0) if all(shard.backend == GGML for shard in plan.shards) else 0


def _planned_layers(model: ModelSpec, a: Assignment) -> slice:
    """The shard's layers as plans number them."""
    return slice(model.layers_between(0, a.start), model.layers_between(0, a.end))


def _work(model: ModelSpec, stage: Stage, shard: Shard) -> ShardWork | None:
    """A shard's work; None for experts, recurrent layers and PyTorch's packed weights, which are not calibrated."""
    form = model.format(shard.held)
    held = shard.held or model.dtype
    if model.active < 1 or model.state_bytes or (form is None and (model.packed or held not in DTYPE_BYTES)):
        return None
    layers = model.file_layer(stage.end) - model.file_layer(stage.start)
    layer_weights = (stage.end - stage.start) * spanned_bytes(model, shard.spans(model)) / model.weight_bytes
    head_rows = shard.vocabulary[1] - shard.vocabulary[0] if stage.end == model.layers else 0
    weights = layer_weights + head_rows * model.hidden
    if form is None:
        size_bytes = weights * DTYPE_BYTES[held]
    else:
        size_bytes = layer_weights * form.layer_bytes / model.layer_parameters
        size_bytes += head_rows * form.head_bytes / model.vocab
    return ShardWork(held, layers, rows=weights / model.hidden, weights=weights, size_bytes=size_bytes)


def _of_group(rank0: Assignment, model: ModelSpec, stage: Stage) -> Assignment:
    """Turn the assignment of a GPU group's rank 0 into that of the whole stage, which llama.cpp splits by itself."""
    others = stage.shards[1:]
    return rank0.changed(
        size=1,
        kv_heads=(0, model.kv_heads),
        columns=(0, model.intermediate),
        vocabulary=(0, model.vocab if rank0.last else 0),
        heads=(0, model.heads),
        totals=(),
        members=tuple(device_of(each.device) for each in others),
        member_bytes=max(each.memory_bytes for each in others),
        member_spare_bytes=max(each.spare_bytes for each in others),
        work=None,
    )


def assignments(
    plan: Plan, *, job: str, epoch: tuple[int, str], model: str, content: str = ""
) -> dict[str, Assignment]:
    """Build every worker's assignment, by `site/device`. The worker's peer fills in the device and threads later."""
    result, head = {}, plan.model.head
    model = model if (default := plan.model.default_adapter) is None else default.base
    for index, stage in enumerate(plan.stages):
        own_head = head if index + 1 == len(plan.stages) else None
        start, end = plan.model.file_layer(stage.start), plan.model.file_layer(stage.end)
        on_gpus = len(stage.shards) > 1 and all(each.kind in ("cuda", "rocm") for each in stage.shards)
        for rank, shard in enumerate(stage.workers):
            result[shard.key] = Assignment.of(
                job=job,
                epoch=epoch,
                model=model,
                dtype=shard.dtype or plan.model.dtype,
                device=shard.device,
                threads=0,
                memory_bytes=shard.memory_bytes,
                spare_bytes=shard.spare_bytes,
                context=plan.context,
                stage=index,
                stages=len(plan.stages),
                start=start,
                end=end,
                rank=rank,
                size=len(stage.shards),
                kv_heads=shard.kv_heads,
                columns=shard.columns,
                vocabulary=shard.vocabulary,
                heads=shard.heads,
                requests=plan.concurrency,
                wire_dtype=plan.model.dtype,
                code=stage.code if index + 1 < len(plan.stages) else "",
                code_in=plan.stages[index - 1].code if index else "",
                content=content,
                backend=shard.backend,
                totals=_totals(plan.model, shard) if len(stage.shards) > 1 else (),
                format=_requested_format(plan.model, shard),
                held=shard.held,
                all_on_gpus=on_gpus and shard.backend != GGML,
                host_experts=plan.model.file_layer(min(stage.start + shard.host_experts, stage.end)) - start,
                host_bytes=shard.host_bytes,
                prefill_rows=_prefill_rows(plan),
                offload_rows=shard.offload_rows,
                cache_format=plan.model.kv_cache if shard.backend == GGML else "",
                slots=_slots(plan.model, plan.concurrency),
                images=bool(plan.model.vision_elements),
                head=head is not None,
                head_model=own_head.name if own_head else "",
                head_content=own_head.content if own_head else "",
                taps=head.taps if head else (),
                adapters=tuple((each.name, each.content) for each in plan.model.adapters),
                work=_work(plan.model, stage, shard),
            )
        if stage.is_group:
            result[stage.rank0.key] = _of_group(result[stage.rank0.key], plan.model, stage)
    return result
