"""The interface that every backend implements to compute a stage for the ring.

    output = backend.forward(parts, tokens=[1, 2, 3])    # at the first stage
    output = backend.forward(parts, states=payload)      # at a later one

A step is a batch with rows of many sequences, one `BatchSlice` ("part") each. Hidden states pass as bytes, so neither
the ring nor the transport depends on the backend. The backends are `mesh.worker.backends.pytorch`, `ggml` and `jax`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from mesh.common.codec import Natural, Positive
from mesh.errors import RequestError
from mesh.protocol.images import PromptImage

if TYPE_CHECKING:
    import numpy as np

    from mesh.protocol.assignment import Assignment

#: How many sequences a backend must be able to hold at once, running or in the prefix cache. One that
#: holds fewer has an attribute `max_sequences`.
MAX_SEQUENCES: Final = 128
#: The text of the RequestError of a fork whose source has lost positions. The ring then starts the request anew.
LOST_PREFIX: Final = "the cached prefix has lost positions of its sliding window"
#: llama.cpp's attention scans the cached positions of all sequences and skips those of other sequences. Skipping this
#: many times the hidden size takes as long as prefilling one position. Measured with SmolLM2 in Q4_1: 0.5 to 0.9 us
#: against 9 ms. Both grow with a model's heads and layers, and the latter also with its width.
GGML_WORTH_ROWS: Final = 16


class BatchSlice(NamedTuple):
    """One sequence's rows in a batch. The order of the fields is that of ring frames."""

    seq_id: Natural
    #: Position of the first row. What the sequence had cached from there on is discarded.
    position: Natural
    num_tokens: Positive
    #: Number of trailing rows that get logits: 0 for a prefill chunk that is not the last, 1 for a decode step plus 1
    #: for each draft token, and all rows if the prompt's log probabilities are requested.
    num_logits: Natural = 0
    #: The most positions that the sequence may fill. The same in all its slices.
    max_len: Natural = 0
    #: Tokens of its prompt, on which some rotary embeddings depend. The same in all its slices.
    prompt_len: Natural = 0
    #: Whether the last stage returns its final hidden states, and no logits. All slices of a batch agree in this.
    pooled: bool = False
    #: All images of its prompt. The same in all its slices; only rank 0 of the first stage has their files.
    images: tuple[PromptImage, ...] = ()
    #: Its LoRA adapters (`mesh.sampling.AdapterScales`). The same in all its slices.
    adapters: tuple[tuple[Natural, float], ...] = ()
    #: How many of the sequence's last positions hold unverified drafts after this slice, those of earlier slices
    #: included. It tells a recurrent model where it may have to go back to. Each stage sets it: it is never sent, and
    #: stays the last field. Its type is open, because a later release may send anything in its place.
    num_drafts: Any = 0


class BatchOutput(NamedTuple):
    """The result of one forward pass."""

    #: Hidden states for the next stage: all rows as bytes, equally many a row, or an array on the device where that was
    #: requested. None at the last stage.
    states: Any = None
    #: float32 [rows with logits, vocabulary] at rank 0 of the last stage. None elsewhere, and where no row has logits.
    logits: np.ndarray | None = None
    #: Indices of the slices whose values came out as NaN or infinite.
    non_finite: tuple[int, ...] = ()
    #: For `pooled` slices, at rank 0 of the last stage: float32 [rows, hidden] of each, after the final norm. An
    #: encoder gives all rows of a sequence with its last slice, and a reranker then gives [1, 1], its score.
    final_states: Sequence[np.ndarray] = ()
    #: From a backend with a `DraftHead`, by sequence id: the states that it reads, float32 [rows, width]. They end with
    #: the slice's last row, and may be more or fewer than its rows.
    head_states: Mapping[int, np.ndarray] = {}


class RowLayout(NamedTuple):
    """A row between two stages: floating-point elements in the wire's dtype or encoding, and then plain bytes."""

    floats: int
    exact_bytes: int = 0


class HeadRows(NamedTuple):
    """One sequence's rows for a `DraftHead`: each is a token, with the state of the position before it."""

    seq_id: int
    #: Position of the first token. What the head had cached from there on is discarded, and after a gap everything.
    position: int
    tokens: Sequence[int]
    #: float32 [tokens, width].
    states: np.ndarray
    #: Whether the last row's prediction is needed.
    wanted: bool
    #: Whether the token is a draft, and the state the head's own. All rows of a call agree in this.
    drafted: bool = False


class DraftHead(Protocol):
    """A few layers that read a model's hidden states and predict the token after the next, with a KV cache of its own.

    A last stage's backend may have one as its attribute `head`, and then drops sequences from it too.
    """

    #: The most drafts that may follow a token.
    max_drafts: int
    #: Whether the pass for the first draft computes them all, so that the others cost nothing.
    drafts_in_one_pass: bool

    def forward(self, rows: Sequence[HeadRows]) -> tuple[np.ndarray, np.ndarray]:
        """Compute rows. Returns the logits [wanted, vocabulary] and the head's own states [wanted, width]."""

    def filled(self, seq_id: int) -> int:
        """The position after a sequence's last cached one; 0 for an unknown sequence."""

    def fork(self, seq_id: int, source: int, position: int, *, move: bool) -> None:
        """Start a sequence from what is cached of the first `position` positions of `source`, which may be nothing."""

    def truncate(self, seq_id: int, position: int) -> None:
        """Discard what a sequence caches from `position` on."""

    def drop(self, seq_id: int) -> None:
        """Free a sequence. Unknown ids are ignored."""

    def drop_all(self) -> None:
        """Free all sequences."""


class Backend(Protocol):
    """A loaded shard of a stage, which computes steps and holds KV caches. Used by one thread.

    A failure caused by a request raises RequestError or any other exception of the backend, and the batch may then be
    recomputed. `mesh.worker.blame` distinguishes this from a lost device.
    """

    #: Whether a sequence can be cut back to any position and forked there. See `RecurrentBackend` for the others.
    can_rewind: bool
    #: How many rows of other sequences can be computed before keeping an unused cached position has cost as much time
    #: as recomputing it. Infinite if attention reads only a sequence's own positions.
    prefix_ttl_rows: float
    #: The library and weight format, such as "ggml q4_1". Backends of one class give the same numbers; a replacement of
    #: another class may occasionally sample a different token.
    numeric_class: str
    #: The last measured error from quantising the hidden states that are sent on
    #: (`mesh.worker.activation_quantisation.QuantisationError`).
    quantisation_error: tuple[float, float]

    @property
    def hidden(self) -> int:
        """The hidden size: elements in one position's hidden state."""

    @property
    def vocab(self) -> int:
        """The vocabulary size (rows of the embedding). Token ids are below it."""

    @property
    def layers_computed(self) -> int:
        """Layers computed so far, also in a step that is under way."""

    @property
    def weight_bytes(self) -> int:
        """Bytes of weights held."""

    @property
    def kv_bytes(self) -> int:
        """Bytes of keys and values held, or set aside for them."""

    def forward(
        self,
        parts: Sequence[BatchSlice],
        *,
        tokens: Sequence[int] | None = None,
        states: memoryview | None = None,
        group: Any = None,
        timeout_s: float | None = None,
        on_device: bool = False,
    ) -> BatchOutput:
        """Run one forward pass over the rows of all `parts`, concatenated in order.

        Rank 0 of the first stage gets the `tokens` of all rows, and rank 0 of a later stage gets the previous stage's
        `states`. Other shards receive them from their rank 0 over `group`. `timeout_s` applies to each collective. With
        `on_device`, the output states may stay on the device, and the logits in a buffer that is valid only until the
        next `forward` or `close`.
        """

    def narrow(self, a: Assignment) -> Backend | None:
        """Return a backend for the assignment `a`, a subset of this backend's layers, that keeps their KV caches.

        This backend is unusable afterwards. Returns None if dropping layers would need a reload.
        """

    def share_weights(self) -> Backend | None:
        """Return a second backend that shares these weights and has no sequences, or None if weights cannot be shared.

        A loader can consume it while this backend keeps serving.
        """

    def forfeit(self) -> None:
        """After `forward` raised, join the step's remaining collectives with NaN so that other shards do not hang."""

    def skip(self, parts: Sequence[BatchSlice], *, group: Any, timeout_s: float | None = None) -> None:
        """Join a step's collectives with NaN, for a request that failed here and that the other shards still
        compute.
        """

    def fork(self, seq_id: int, source: int, position: int, *, max_len: int, move: bool) -> None:
        """Start sequence `seq_id` from the first `position` cached positions of `source`.

        With `move`, `source` is no longer needed and is removed.
        """

    def drop(self, seq_id: int) -> None:
        """Free a sequence's KV cache. Unknown ids are ignored."""

    def drop_all(self) -> None:
        """Free all keys and values."""

    def close(self) -> None:
        """Release files, memory and the device."""


class RecurrentBackend(Backend, Protocol):
    """A backend whose layers keep a state of fixed size, alone or beside attention.

    A slice or a fork starts at 0, at the end of its sequence, or at one of its snapshots; elsewhere it raises
    RequestError. Snapshots beyond that start are discarded. A fork keeps the others with `move`, and has none without.
    Sequences and snapshots together are at most `topology.model.state_slots`. The ring reaches every other position by
    replaying inputs (`mesh.worker.ring.cache.rewinding`).
    """

    #: Whether the loaded model is of this kind. A backend without this attribute has no such models.
    takes_snapshots: bool

    def keep_snapshots(self, seq_id: int, positions: Collection[int]) -> None:
        """Free a sequence's snapshots except those at `positions`, and take one if its end is among them.

        Other positions and unknown ids are ignored.
        """


class StoringBackend(Backend, Protocol):
    """A backend whose caches can go to disk (`mesh.worker.ring.disk`), as one record for each of its layers.

    A layer's record fits every backend with that layer, the same `numeric_class` and the same `cache_layout`.
    """

    #: What else decides the records' values and form. Empty or missing if the loaded model's caches cannot be saved.
    cache_layout: str

    def export_cache(self, part: BatchSlice) -> list[bytes]:
        """Return the keys and values of a slice of a sequence; nothing if they are not available."""

    def export_state(self, seq_id: int, position: int) -> list[bytes]:
        """Return the recurrent states at the end of a sequence or at one of its snapshots."""

    def import_cache(self, part: BatchSlice, records: Sequence[bytes], states: Sequence[bytes] | None) -> None:
        """Fill a slice from records, as `forward` would by computing it. After an error, drop the sequence.

        A recurrent model imports from position 0 on, and can compute again after a slice with `states`.
        """


class Prefilled(NamedTuple):
    """A slice as a prefiller has computed it, through as many of the model's first layers as it has `records`."""

    #: The rows behind those layers, as a stage sends them without a lossy encoding.
    rows: bytes
    #: The results of `StoringBackend.export_cache`, and for a recurrent model those of `export_state`.
    records: list[bytes]
    states: list[bytes]


class Intake(Protocol):
    """The side of a first stage that takes slices from a prefiller. A backend may have one as its `intake`."""

    #: What must be equal at a prefiller, whatever its device, so that its records fit.
    layout: str
    #: How many rows have skipped layers so far.
    taken_rows: int

    def offer(self, part: BatchSlice, prefilled: Prefilled) -> None:
        """Let the next forward pass skip the prefilled layers, if its batch is just this slice.

        If the records do not fit, that pass computes all layers.
        """

    def values(self, output: BatchOutput, rows: int) -> np.ndarray:
        """Return the logits or the hidden states of an output of so many `rows`, as float32 [rows, width]."""


def intake_of(backend: Backend) -> Intake | None:
    """Return a backend's intake; None if it neither takes slices from a prefiller nor can be one."""
    return getattr(backend, "intake", None)


def cache_layout(backend: Backend) -> str:
    """Return a backend's `StoringBackend.cache_layout`; empty for any other backend."""
    return getattr(backend, "cache_layout", "")


def saves_when_idle(backend: Backend) -> bool:
    """Whether `export_cache` takes about as long as a step, and gives the same at any later time. Such a backend has
    this attribute.
    """
    return getattr(backend, "saves_when_idle", False)


def attended_cells(backend: Backend) -> int:
    """The cells of the KV cache that every row's attention reads, whichever sequence has them; 0 if each row reads only
    its own sequence's. A backend that reads them all has this attribute.
    """
    return getattr(backend, "attended_cells", 0)


def check_records(layers: int, records: Sequence[bytes], states: Sequence[bytes] | None) -> None:
    """Raise RequestError unless the arguments of `StoringBackend.import_cache` have a record for each layer."""
    if len(records) != layers or (states is not None and len(states) != layers):
        raise RequestError("the prefix cache has lost an entry")


def row_layout(backend: Backend) -> RowLayout:
    """Return the layout of the rows that a backend receives and sends. One with more than hidden states has this
    attribute.
    """
    return getattr(backend, "row_layout", RowLayout(backend.hidden))


def head_of(backend: Backend) -> DraftHead | None:
    """Return a backend's draft head, if it has one."""
    return getattr(backend, "head", None)


def shares_forks(backend: Backend) -> bool:
    """Whether a fork shares its source's KV cache and copies at most a block. Such a backend has this attribute."""
    return getattr(backend, "shares_forks", False)


#: A callback that receives the bytes loaded so far and the total.
Progress = Callable[[int, int], None]
#: Loads an assignment. The previous backend, if any, hands over the slices that overlap and is unusable afterwards.
Loader = Callable[["Assignment", Backend | None, Progress], Backend]
