"""What the planner knows about a model: its shape, from which it computes bytes and arithmetic.

Sizes follow the decoder-only transformer: q, k, v, o and a gated MLP in each layer, plus embedding and head. `Extras`
describes other tensors (biases, more norms, no gate). Quantised weights take fewer bytes than activations and the KV
cache: `bytes_per_parameter` is for the former, `dtype` for the latter.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from typing import Any, Final, NamedTuple, cast

from topology.dictionaries import ModelSpecDict
from topology.documents import read_document
from topology.layer_sizes import LayerCaches, LayerWeights, SlidingLayers
from topology.stored import present_model

#: Bytes of one element, by torch's dtype name.
DTYPE_BYTES = {"float32": 4, "bfloat16": 2, "float16": 2}


#: Families whose embeddings are tied unless their config.json says otherwise, by the defaults of transformers 5.
TIED: Final = frozenset({
    "gemma", "gemma2", "gemma3", "gemma3_text", "vaultgemma", "cohere", "cohere2", "olmo_hybrid", "ernie4_5", "smollm3",
})  # fmt: skip
#: Families whose MLP has no gate: two matrices instead of three.
UNGATED: Final = frozenset({
    "apertus", "arcee", "gpt_neox", "jais2", "nanochat", "nemotron", "nemotron_h", "persimmon", "phi", "starcoder2",
})  # fmt: skip
#: Longest run of prompt tokens a stage computes at once; activation memory is sized for it.
PREFILL_CHUNK: Final = 512
#: A prompt is cut into chunks of at least so many tokens, and seconds on the slowest stage, so that stages work at the
#: same time. Shorter ones waste compute, or are too few in flight to cover the ring's latency.
PIPELINED_CHUNK, PIPELINED_CHUNK_S = 128, 0.05
#: The planner sizes KV caches for this many tokens unless the model has fewer or `context` asks for another number.
DEFAULT_CONTEXT: Final = 2048
#: The most LoRA adapters of one job.
MAX_ADAPTERS: Final = 32
#: The most GPUs that llama.cpp splits a model over (GGML_BACKEND_META_MAX_DEVICES).
MAX_GROUP: Final = 16
#: The most requests that get draft tokens at once; the draft model's KV caches are sized for this. With more requests
#: the pipeline is full, and speculation gains less and less.
MAX_DRAFTED: Final = 8
#: The most tokens that a model's draft head drafts at a time, and the positions by which its KV cache is longer than
#: the model's: it is one token ahead, and caches its drafts while it makes them.
HEAD_DRAFTS, HEAD_POSITIONS = 8, 256
#: The assumed acceptance rate of a draft head, over all depths. Its later drafts are worse than its first.
HEAD_CHANCE: Final = 0.7
#: The bytes of one element of a tap, which travels as bfloat16.
TAP_BYTES: Final = 2
#: Bytes of one logit: sampling happens in float32.
LOGIT_BYTES: Final = 4
#: The backends beside PyTorch. Their names prefix a weight format, as in "ggml q4_1".
GGML, JAX = "ggml", "jax"
#: The display names of these backends.
CALLED: Final = {GGML: "llama.cpp", JAX: "JAX"}
#: Bytes per element of llama.cpp's KV cache, whatever the weight format.
CACHED_BYTES: Final = 2
#: The format of llama.cpp's quantised KV cache, and its bytes per element: 32 elements share a 2-byte scale.
QUANTISED_CACHE, QUANTISED_CACHE_BYTES = "q8_0", 34 / 32
#: The llama.cpp formats in which devices are calibrated, with bytes per weight. Other formats use the closest one.
CALIBRATED: Final = {"float32": 4.0, "bfloat16": 2.0, "q8_0": 34 / 32, "q4_k": 144 / 256}
#: The shards of llama.cpp cut the embedding and the LM head at multiples of so many rows.
VOCABULARY_UNIT: Final = 32
#: The `format` of a shard of PyTorch that keeps a quantised checkpoint's weights packed.
PACKED: Final = "packed"
#: The group sizes that PyTorch's int4 kernel supports.
INT4_GROUPS: Final = (32, 64, 128, 256)
#: How many packed weights of a matrix an accelerator unpacks at a time, if it has no kernel for their format.
UNPACKED_ELEMENTS: Final = 1 << 25
#: The most bytes of expert weights that a layer copies for a decode step. Going by its bandwidth, an RTX 4090 writes
#: and reads this much in about the time it takes to launch one matmul for each of 128 experts.
COPIED_EXPERTS_BYTES: Final = 512 << 20


@dataclass(frozen=True, slots=True)
class Extras:
    """Counts of a model's parameters outside the four attention matrices, such as norms and biases.

    They are grouped by how tensor parallelism shards them.
    """

    mlp_matrices: int
    #: Elements per query head: biases and per-head norms. Negative if a head's matrices are smaller than in a plain
    #: decoder.
    by_head: int
    #: The same per KV head.
    by_kv_head: int
    #: The same per MLP column.
    by_column: int
    #: Elements of a layer that only rank 0 holds: the biases of all-reduced outputs.
    rank0: int
    #: Elements of a layer that every shard holds: the norms.
    whole: int
    #: Elements of the last stage besides the LM head: the final norm.
    end: int
    #: Elements of the first stage besides the token embedding: learned position embeddings.
    start: int = 0


class Fractions(NamedTuple):
    """How much a shard of llama.cpp holds of attention with its KV cache, of the MLP, and of embedding and LM head."""

    attention: float
    mlp: float
    vocabulary: float


#: The fractions of a stage on one device.
WHOLE: Final = Fractions(1.0, 1.0, 1.0)


@dataclass(frozen=True, slots=True)
class Sharding:
    """How llama.cpp splits the layers of a weight format over the shards of a stage.

    A shard's `kv_heads` and `columns` are ranges of the totals given here, with borders at multiples of the units: a
    quantised matrix can be cut only between its blocks. Every shard holds and computes the rest of a layer.
    """

    #: Attention is replicated if there are more shards than units. Each shard then has all KV heads.
    kv_heads: int
    kv_head_unit: int
    #: The width of the MLP that has the fewest blocks. The model's other MLPs are split in the same proportion.
    columns: int
    column_unit: int
    #: The parts of `Format.layer_bytes` that are split by KV heads, and by columns. The latter has the routed experts.
    attention_bytes: int
    mlp_bytes: int
    #: Why attention is replicated for any number of shards; empty if it can be split.
    why_replicated: str = ""

    @property
    def max_shards(self) -> int:
        """The most shards of a stage: each needs a unit of columns."""
        return self.columns // self.column_unit

    def splits_attention(self, shards: int) -> bool:
        """Whether so many shards can split attention, and so need not replicate it."""
        return shards <= self.kv_heads // self.kv_head_unit

    def all_reduces(self, shards: int) -> int:
        """The number of all-reduces in a layer: one after the MLP, and one after attention if that is split."""
        return 2 if self.splits_attention(shards) else 1

    def fractions(self, spans: Sequence[tuple[int, int]], vocab: int) -> Fractions:
        """The fractions of a shard whose `spans` are its KV heads, its columns, and its rows out of `vocab`."""
        totals = self.kv_heads, self.columns, vocab
        return Fractions(*((stop - start) / total for (start, stop), total in zip(spans, totals, strict=True)))


@dataclass(frozen=True, slots=True)
class Format:
    """A weight format of llama.cpp or JAX, with the model's sizes in bytes."""

    #: The type of most tensors, such as "q4_1".
    name: str
    #: Whether the weights are held byte for byte as the GGUF file stores them.
    own: bool
    #: The size of the largest layer.
    layer_bytes: int
    embedding_bytes: int
    head_bytes: int
    #: What every stage holds besides its layers.
    stage_bytes: int
    backend: str = GGML
    #: Bytes per element of the KV cache.
    cached_bytes: int = CACHED_BYTES
    #: The part of `layer_bytes` that is routed experts, which may be offloaded to host memory.
    expert_bytes: int = 0
    #: Only in a format that was stored without `layer_weights`: the dense layers of a mixture-of-experts model.
    dense_bytes: int = 0
    #: Whether the KV cache can be in `QUANTISED_CACHE`.
    quantised_cache: bool = False
    #: None if a stage in this format is on one device. `no_sharding` may then say why.
    sharding: Sharding | None = None
    no_sharding: str = ""
    #: The part of `embedding_bytes` that is per-layer embeddings, which llama.cpp always keeps in host memory.
    host_table_bytes: int = 0
    #: The bytes of each layer; None if all have `layer_bytes`.
    layer_weights: LayerWeights | None = None
    #: The layers of which llama.cpp can keep only a window; None if there are none.
    sliding: SlidingLayers | None = None
    #: Whether llama.cpp can split the model over a `topology.snapshot.GpuGroup`. It counts only with `sharding`.
    groups: bool = False

    @property
    def shared_expert_bytes(self) -> int:
        """The part of a layer's MLP that is not routed experts; 0 without `sharding` or experts."""
        return max(self.sharding.mlp_bytes - self.expert_bytes, 0) if self.sharding and self.expert_bytes else 0

    def in_group(self, gpus: int, *, is_tied: bool) -> Fractions:
        """What each GPU of a group holds: an equal share, but all of the shared experts and of a tied LM head."""
        shared = self.shared_expert_bytes / self.sharding.mlp_bytes if self.sharding and self.expert_bytes else 0.0
        return Fractions(1 / gpus, shared + (1 - shared) / gpus, 1.0 if is_tied else 1 / gpus)

    def bytes_by_layer(self, layers: int) -> Sequence[int]:
        """The bytes of each of a model's `layers`."""
        return table.total if (table := self.unequal_weights(layers)) else (self.layer_bytes,) * layers

    def unequal_weights(self, layers: int) -> LayerWeights | None:
        """`layer_weights`, if they are those of a model of so many layers."""
        return self.layer_weights if self.layer_weights and self.layer_weights.describes(layers) else None

    @property
    def held(self) -> str:
        """The format's name with its backend, such as "ggml q4_1". PyTorch's formats are named by dtype."""
        return f"{self.backend} {self.name}"


@dataclass(frozen=True, slots=True)
class Attention:
    """The work of attention, where a model's heads and its KV cache do not show it."""

    #: The elements of all query heads of the mean layer.
    query_width: int
    #: A share of the layers attends only to the last `window` positions.
    window: int = 0
    sliding_share: float = 0.0


@dataclass(frozen=True, slots=True)
class Packing:
    """How PyTorch keeps a quantised checkpoint's layers packed. Embedding and LM head stay in the model's dtype."""

    #: The checkpoint's `quant_method`, such as "awq".
    method: str
    #: Mean bytes of a weight of the largest layer, scales included.
    weight_bytes: float
    #: Whether all matrices are int4, for which PyTorch has a kernel. Other formats are unpacked for each matmul.
    int4: bool
    #: The bytes of each layer; empty if they are all the same.
    layer_bytes: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Drafting:
    """The draft model for speculative decoding, which runs next to the first stage."""

    name: str
    #: The weight bytes read for one draft token.
    weight_bytes: int
    layers: int
    #: The recent acceptance rate: how often a draft token is accepted if all earlier ones were.
    chance: float


@dataclass(frozen=True, slots=True)
class DraftHeadSpec:
    """A draft head, which drafts tokens at the last stage: an MTP layer, EAGLE-3 or DFlash."""

    weight_bytes: int
    #: The weight bytes read for one draft token, or for one block of them.
    read_bytes: int
    #: Elements of one position in its KV cache.
    cache_width: int
    #: Whether it needs the model's embedding at the last stage.
    reads_embedding: bool
    #: For safetensors, the number of its weights, which PyTorch holds in a stage's dtype. 0 for GGUF and llama.cpp.
    elements: int = 0
    #: Whether it uses the model's LM head, which `read_bytes` then leaves out.
    reads_lm_head: bool = False
    #: For a head in a file of its own: its name, and what identifies the file (`mesh.daemon.jobs.model.ModelInfo`).
    name: str = ""
    content: str = ""
    #: The layers, ascending and as the model's files number them, whose inputs it reads. Empty for an MTP layer.
    taps: tuple[int, ...] = ()
    #: The drafts that one pass of the head gives; 0 if each takes a pass.
    block_drafts: int = 0
    layers: int = 1
    #: The acceptance rate over all depths: `HEAD_CHANCE` until a job has counted its own.
    chance: float = HEAD_CHANCE
    #: Whether llama.cpp computes it in a GPU group.
    runs_in_group: bool = True


@dataclass(frozen=True, slots=True)
class AdapterSpec:
    """A LoRA adapter, of which each stage holds its own layers."""

    name: str
    #: The size of its largest layer, and of what lies outside the layers.
    layer_bytes: int
    other_bytes: int = 0
    #: The name of the model that it was trained on; empty if unknown.
    base: str = ""
    #: What identifies its files at the job's owner (`mesh.daemon.jobs.model.ModelInfo`), and their root hash in hex.
    content: str = ""
    root: str = ""
    #: Whether it was submitted as the job's model. It then applies to every request that chooses no adapter.
    is_default: bool = False


@dataclass(frozen=True, slots=True)
class ModelSpec:
    """The shape of a decoder-only model.

    A model whose layers PyTorch cannot shard is described with one head, and a model that cannot be split between
    layers with one layer.

    Attributes:
        name: What plans and disks call the model.
        layers: The number of decoder layers.
        hidden: The elements of a token's hidden state.
        heads: The query heads of a layer.
        kv_heads: The key and value heads of a layer.
        head_dim: The elements of one head.
        intermediate: The columns of a layer's MLP.
        vocab: The tokens of the vocabulary.
        tied_embeddings: Whether the LM head uses the embedding's weights.
        context: The longest sequence that the model supports, in tokens.
        drafting: The draft model that runs beside the first stage, if any.
    """

    name: str
    layers: int
    hidden: int
    heads: int
    kv_heads: int
    head_dim: int
    intermediate: int
    vocab: int
    tied_embeddings: bool
    #: The dtype that the model will run in: a key of `DTYPE_BYTES`.
    dtype: str
    context: int
    #: Bytes per stored weight, such as 0.5 for four bits. None: the size of `dtype`.
    bytes_per_parameter: float | None = None
    #: None stands for a gated MLP, two norms per layer, a final norm, and no biases.
    extras: Extras | None = None
    #: Extra memory on the first stage: the draft model (`drafting`), if any, with its KV caches.
    beside_bytes: int = 0
    #: The formats in which llama.cpp and JAX can run the model.
    formats: tuple[Format, ...] = ()
    #: Why llama.cpp cannot run the model; empty if it can.
    no_ggml: str = ""
    #: Why PyTorch cannot run the model; empty if it can.
    no_pytorch: str = ""
    drafting: Drafting | None = None
    #: The fraction of the MLP weights that a token reads: less than 1 in a mixture of experts.
    active: float = 1.0
    #: Whether PyTorch decodes it as captured graphs, on a GPU that holds whole layers.
    graphs: bool = True
    #: The bytes of a weight in the files of a quantised checkpoint; None for any other model.
    file_bytes_per_weight: float | None = None
    #: The format of llama.cpp's KV caches in a plan: `QUANTISED_CACHE`, or empty for float16.
    kv_cache: str = ""
    #: Set for a quantised checkpoint. A plan that keeps it packed uses `packing.weight_bytes` as `bytes_per_parameter`.
    packing: Packing | None = None
    #: For a model that can be cut only before some of its layers: those layers, from 0, and then the number of layers.
    #: Each group between two of them counts as one of `layers`. Empty if every layer counts by itself.
    group_starts: tuple[int, ...] = ()
    #: The floating-point elements of a token's row between two stages, if that is more than its hidden state: several
    #: residual streams, for example. 0 stands for `hidden`.
    boundary_elements: int = 0
    #: Bytes that follow those elements in each row, and that no dtype or activation quantisation changes: integers such
    #: as the token's id, or the keys that sparse attention chose.
    boundary_exact_bytes: int = 0
    #: Whether a row has the token's id or its embedding, so that every stage can read the text.
    boundary_has_tokens: bool = False
    #: Bytes of one sequence's recurrent state in the layer that has the largest; 0 for a model of attention alone.
    state_bytes: int = 0
    #: The weights and the working memory of a vision encoder, in elements of `dtype`. It runs beside rank 0 of the
    #: first stage. 0 if the model has none, and in a plan that serves text only.
    vision_elements: int = 0
    #: Why the model's vision encoder cannot be used, so that it serves text only; empty if it can, or has none.
    no_vision: str = ""
    #: The model's draft head. None if it has none, and in a plan that does not run it.
    head: DraftHeadSpec | None = None
    #: Why the model's draft head cannot be used; empty if it can, or has none.
    no_head: str = ""
    #: Whether the files hold only `head`. `hidden`, `vocab` and `layers` are then what that needs of its model.
    only_head: bool = False
    #: Whether the vision encoder is a GGUF file (`mmproj`), which llama.cpp runs. PyTorch runs any other.
    has_projector: bool = False
    #: The LoRA adapters that requests may choose, by their place here. The sizes of `formats` include them.
    adapters: tuple[AdapterSpec, ...] = ()
    #: Whether the files hold only the one of `adapters`. `hidden` and `layers` are then what that needs of its model.
    only_adapter: bool = False
    #: Only in a model that release 0.5 stored, which has no `layer_caches`. If its `head_dim` and `state_bytes` are
    #: those of the mean layer, these are the most by which any run of layers exceeds as many mean ones: in elements of
    #: a position in the KV cache, and in bytes of a sequence's states.
    cache_margin: int = 0
    state_margin_bytes: int = 0
    #: None stands for `heads` of `head_dim` that attend to every position.
    attention: Attention | None = None
    #: The elements of each layer's weights; None if all have `layer_parameters`.
    layer_weights: LayerWeights | None = None
    #: What each layer caches; None if all have `kv_heads` of `head_dim`, and `state_bytes`.
    layer_caches: LayerCaches | None = None
    #: Why the sizes are a guess, as for a config.json of an unknown family; empty if they are known.
    guess: str = ""
    #: Set in a plan whose sliding layers keep only their windows. Else they keep whole texts.
    windows: SlidingLayers | None = None
    #: Set in a plan whose recurrent layers keep few snapshots of their states.
    has_few_states: bool = False

    @property
    def has_short_caches(self) -> bool:
        """Whether a plan has only the caches that its running requests need, as only llama.cpp can keep them."""
        return self.windows is not None or self.has_few_states

    def state_slots(self, requests: int) -> int:
        """Count the recurrent states that a stage holds.

        Args:
            requests: The concurrency.

        Returns:
            The number of states: of live sequences, their snapshots, and those that saving and swapping borrow.
        """
        usual = state_slots(requests)
        return min(usual, 3 * requests + 2) if self.has_few_states else usual

    @property
    def unequal_weights(self) -> LayerWeights | None:
        """`layer_weights`, unless a copy has another number of layers."""
        return self.layer_weights if self.layer_weights and self.layer_weights.describes(self.layers) else None

    @property
    def unequal_caches(self) -> LayerCaches | None:
        """`layer_caches`, unless a copy has another number of layers."""
        return self.layer_caches if self.layer_caches and self.layer_caches.describes(self.layers) else None

    @property
    def has_drafter(self) -> bool:
        """Whether a draft model or a draft head runs with the model."""
        return self.drafting is not None or self.head is not None

    @property
    def default_adapter(self) -> AdapterSpec | None:
        """The adapter that was submitted as the model, if any."""
        return next((each for each in self.adapters if each.is_default), None)

    @property
    def vision_bytes(self) -> int:
        """The memory of the vision encoder."""
        return self.vision_elements * self.element_bytes

    @property
    def max_shards(self) -> int:
        """The most shards that a stage can have with any backend. PyTorch needs a query head and a column for each."""
        in_ggml = (form.sharding.max_shards for form in self.formats if form.sharding is not None)
        return max([min(self.heads, self.intermediate), *in_ggml])

    @property
    def packed(self) -> bool:
        """Whether PyTorch keeps a quantised checkpoint's weights packed instead of dequantising them."""
        return self.packing is not None and self.bytes_per_parameter is not None

    def for_llama_cpp(self, why: str) -> ModelSpec:
        """A copy that only llama.cpp computes, with each stage on one device.

        Args:
            why: The reason, which users read if they ask for PyTorch or for shards.

        Returns:
            The restricted copy.
        """
        formats = tuple(replace(each, sharding=None, no_sharding=why) for each in self.formats if each.backend == GGML)
        return replace(self, formats=formats, no_pytorch=self.no_pytorch or why)

    def with_adapters(self, adapters: Sequence[AdapterSpec]) -> ModelSpec:
        """Add LoRA adapters, which only llama.cpp computes.

        Args:
            adapters: The adapters, in the order of their ids.

        Returns:
            A copy whose formats count the adapters' memory.
        """
        model = self.for_llama_cpp("LoRA adapters need llama.cpp, with each stage on one device")
        group = max(self.file_layer(each + 1) - self.file_layer(each) for each in range(self.layers))
        layer, other = group * sum(each.layer_bytes for each in adapters), sum(each.other_bytes for each in adapters)

        def adapted(form: Format) -> Format:
            table = form.layer_weights
            table = table and replace(table, total=tuple(size + layer for size in table.total))
            form = replace(form, layer_bytes=form.layer_bytes + layer, layer_weights=table)
            return replace(form, stage_bytes=form.stage_bytes + other)

        return replace(model, formats=tuple(map(adapted, model.formats)), adapters=tuple(adapters))

    def file_layer(self, layer: int) -> int:
        """Convert a plan's layer number to that of the model's files.

        Args:
            layer: A cut of a plan, such as `Stage.start`.

        Returns:
            The number of the layer after the cut. It differs only for a model with `group_starts`.
        """
        return self.group_starts[layer] if self.group_starts else layer

    def layers_between(self, start: int, end: int) -> int:
        """Count the layers between two cuts as plans do.

        Args:
            start: The first layer, as the model's files number it.
            end: The layer after the last one.

        Returns:
            How many of `layers` that is.
        """
        return sum(start <= each < end for each in self.group_starts) if self.group_starts else end - start

    def with_packing(self, packing: Packing | None) -> ModelSpec:
        """Choose how a quantised checkpoint is held in memory.

        Args:
            packing: How the weights stay packed; None to dequantise them to `dtype`.

        Returns:
            A copy with that size of weights.
        """
        if packing is None:
            return replace(self, bytes_per_parameter=None) if self.packed else self
        return replace(self, packing=packing, bytes_per_parameter=packing.weight_bytes)

    def format(self, held: str) -> Format | None:
        """Look up one of `formats`.

        Args:
            held: The full name, such as "ggml q4_1".

        Returns:
            The format; None for a dtype, which means PyTorch.
        """
        return next((each for each in self.formats if each.held == held), None)

    def cached_bytes(self, form: Format) -> float:
        """Find the size of an element of the KV cache.

        Args:
            form: The format of the weights.

        Returns:
            The bytes per element.
        """
        return QUANTISED_CACHE_BYTES if self.kv_cache and form.backend == GGML else form.cached_bytes

    @property
    def besides(self) -> Extras:
        """The model's counts of norms, biases and the like (`extras`), or a plain decoder's if they are unknown."""
        return plain_extras(self.hidden) if self.extras is None else self.extras

    @property
    def element_bytes(self) -> int:
        """Bytes of one element of an activation or of the KV cache."""
        return DTYPE_BYTES[self.dtype]

    @property
    def weight_bytes(self) -> float:
        """Bytes of one weight: less than `element_bytes` if the weights are quantised."""
        return self.element_bytes if self.bytes_per_parameter is None else self.bytes_per_parameter

    @property
    def end_weight_bytes(self) -> float:
        """Bytes per weight of the embedding and LM head, which packed checkpoints leave unquantised."""
        return self.element_bytes if self.packed else self.weight_bytes

    @property
    def layer_parameters(self) -> int:
        """Weights of one layer: q, o (heads), k, v (KV heads), gate, up, down, norms and biases."""
        return self.shared_parameters + self.besides.whole + self.besides.rank0

    @property
    def shared_parameters(self) -> int:
        """Weights of one layer that are split over the shards of a stage."""
        more, each = self.besides, 2 * self.hidden * self.head_dim
        attention = self.heads * (each + more.by_head) + self.kv_heads * (each + more.by_kv_head)
        return attention + self.intermediate * (more.mlp_matrices * self.hidden + more.by_column)

    @property
    def shared_bytes(self) -> int:
        """Weight bytes of one layer that are split over the shards of a stage."""
        return math.ceil(self.shared_parameters * self.weight_bytes)

    @property
    def layer_bytes(self) -> int:
        """Weight bytes of one whole layer: the largest, if they differ."""
        return math.ceil(self.layer_parameters * self.weight_bytes)

    @property
    def bytes_by_layer(self) -> Sequence[int]:
        """Weight bytes of each whole layer."""
        if self.packing is not None and self.packed and len(self.packing.layer_bytes) == self.layers:
            return self.packing.layer_bytes
        if (table := self.unequal_weights) is None:
            return (self.layer_bytes,) * self.layers
        weight_bytes = self.weight_bytes
        return [math.ceil(elements * weight_bytes) for elements in table.total]

    @property
    def idle_parameters(self) -> float:
        """The number of weights per layer that a token does not read, because it is not routed to their experts."""
        mlp = self.intermediate * (self.besides.mlp_matrices * self.hidden + self.besides.by_column)
        return mlp * (1 - self.active)

    @property
    def read_bytes(self) -> int:
        """Weight bytes of one layer that a token reads."""
        return self.layer_bytes - math.floor(self.idle_parameters * self.weight_bytes)

    @property
    def shared_read_bytes(self) -> int:
        """Weight bytes of one layer that a token reads, counting only weights that are split over the shards."""
        return self.shared_bytes - math.floor(self.idle_parameters * self.weight_bytes)

    @property
    def embedding_bytes(self) -> int:
        """Weight bytes of the token embedding, and of the head: both have the shape (vocab, hidden)."""
        return self.row_bytes * self.vocab

    @property
    def row_bytes(self) -> int:
        """Weight bytes of one row of the embedding or of the head."""
        return math.ceil(self.hidden * self.end_weight_bytes)

    def kv_bytes_per_token(self, layers: int) -> int:
        """Count what one token takes in the KV cache.

        Args:
            layers: The number of layers.

        Returns:
            The bytes of all KV heads, in `dtype`.
        """
        return 2 * layers * self.kv_heads * self.head_dim * self.element_bytes

    @property
    def hidden_bytes(self) -> int:
        """Bytes of one token's hidden state, which the shards of a stage sum."""
        return self.hidden * self.element_bytes

    @property
    def boundary_width(self) -> int:
        """The floating-point elements of one token's row between two stages."""
        return self.boundary_elements or self.hidden

    @property
    def activation_bytes(self) -> int:
        """Bytes of one token's row between two stages."""
        return self.boundary_width * self.element_bytes + self.boundary_exact_bytes + self.tap_bytes

    @property
    def tap_bytes(self) -> int:
        """Bytes that the draft head's taps add to a row between two stages, at the cut that has most of them."""
        taps = () if self.head is None else self.head.taps
        return TAP_BYTES * self.hidden * sum(layer < self.file_layer(self.layers) for layer in taps)

    def to_dict(self) -> ModelSpecDict:
        """A JSON document, the inverse of `from_dict`.

        Returns:
            Plain values that `json.dumps` accepts.
        """
        return cast(ModelSpecDict, _with_lists(asdict(self)))

    @classmethod
    def from_dict(cls, document: Mapping[str, Any]) -> ModelSpec:
        """Rebuild a model's shape from its JSON document.

        Args:
            document: The output of `to_dict`. Unknown fields are ignored.

        Returns:
            The shape.

        Raises:
            KeyError: A required key is missing.
            TypeError: A value has the wrong type.
        """
        return read_document(present_model(document), cls)


def _with_lists(value: Any) -> Any:
    """`value` with lists for its tuples, so that it equals what is read back from JSON."""
    if isinstance(value, dict):
        return {key: _with_lists(item) for key, item in value.items()}
    return list(map(_with_lists, value)) if isinstance(value, tuple) else value


@lru_cache(maxsize=64)  # the planner calls this for every size that it computes
def plain_extras(hidden: int, mlp_matrices: int = 3) -> Extras:
    """The non-matrix parameters of a plain decoder: two norms per layer, a final norm, and no biases."""
    return Extras(mlp_matrices, 0, 0, 0, 0, 2 * hidden, hidden)


def uncut_extras(layer: int, hidden: int, head_dim: int, columns: int, *, start: int = 0, end: int = 0) -> Extras:
    """Build the parameter counts (`Extras`) for a model whose layers cannot be sharded.

    Such a model is described with one head and `layer` elements per layer. As many elements as possible are assigned to
    that head and to the `columns` of the MLP, because the planner counts those as read by each token.
    """
    heads = 2 * 2 * hidden * head_dim
    by_column = max(layer - heads, 0) // columns
    matrices, more = divmod(by_column, hidden)
    return Extras(matrices, 0, 0, more, 0, layer - heads - by_column * columns, end, start)


def active_share(sizes: Sequence[int], idle: Sequence[float], counted: int) -> float:
    """The fraction of MLP weights that one token reads (`ModelSpec.active`), for a mixture of experts.

    The layers have different `sizes`, and a token skips `idle` elements of each. The planner treats every layer as the
    largest one, and `counted` of its elements as the MLP.
    """
    rest = max(sizes) - counted
    read = sum(max(size - rest - unread, 0.0) for size, unread in zip(sizes, idle, strict=True))
    return min(read / max(counted * len(sizes), 1), 1.0) or 1.0


def ties_embeddings(config: Mapping[str, Any]) -> bool:
    """Whether a Hugging Face configuration ties the head to the embedding."""
    return bool(config.get("tie_word_embeddings", config.get("model_type") in TIED))


def longest_context(length: int, rope: Any) -> int:
    """The model's maximum context: the configured `length`, or more if RoPE scaling extends it.

    `rope` holds the RoPE scaling settings, read as transformers and vLLM read them: `length` is the unscaled length,
    except that YaRN gives its own.
    """
    if not isinstance(rope, Mapping):
        return length
    kind, factor, original = rope.get("rope_type", rope.get("type")), rope.get("factor"), length
    if kind == "yarn":
        original = rope.get("original_max_position_embeddings") or length
    elif kind not in ("linear", "dynamic"):
        return length
    if not isinstance(factor, int | float) or not isinstance(original, int) or not math.isfinite(factor):
        return length
    return max(length, int(original * factor))


def state_slots(requests: int) -> int:
    """How many recurrent states a stage holds for a concurrency of `requests`: of live sequences, and snapshots."""
    return min(8 + 4 * requests, 128)


def recurrent_sequences(requests: int) -> int:
    """How many sequences of a recurrent model may be running or cached, so that each has a slot for a snapshot."""
    slots = state_slots(requests)
    return min(max(requests, slots // 3), slots // 2)


def in_float32(model: ModelSpec) -> int:
    """An upper bound on a shard's buffers that are always float32, in bytes: a prefill chunk's norms, and logits."""
    return PREFILL_CHUNK * 4 * model.hidden + 2 * LOGIT_BYTES * model.vocab
