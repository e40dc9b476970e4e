"""Wraps a llama.cpp model and context: builds its batches, runs them and reads their outputs."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import lru_cache
from itertools import pairwise
from typing import Any, Final, NamedTuple

import numpy as np
from gguf import GGMLQuantizationType

from mesh.errors import RequestError
from mesh.protocol.assignment import Assignment
from mesh.sampling import AdapterScales
from mesh.worker.backends.contract import MAX_SEQUENCES, HeadRows
from mesh.worker.backends.ggml.abi import LlamaBatch, set_present
from mesh.worker.backends.ggml.adapters import Adapters
from mesh.worker.backends.ggml.all_reduce import GraphSums
from mesh.worker.backends.ggml.batch import BatchArrays
from mesh.worker.backends.ggml.draft_head import GgmlHead, MtpHead, nextn_functions
from mesh.worker.backends.ggml.files.draft_head import HeadSlice
from mesh.worker.backends.ggml.files.slices import GgufSlice
from mesh.worker.backends.ggml.graph import array_at
from mesh.worker.backends.ggml.graph_cut import BatchRules, GraphCut, host_buffer_type
from mesh.worker.backends.ggml.graph_reuse import GraphReuse
from mesh.worker.backends.ggml.group import allow_graph_hook, check_cuts
from mesh.worker.backends.ggml.inventory import is_software
from mesh.worker.backends.ggml.library import Library
from mesh.worker.backends.ggml.narrowing import narrow_heads
from mesh.worker.backends.ggml.placeholders import untouched_outputs
from mesh.worker.backends.ggml.sequence_state import StateCodec
from mesh.worker.backends.ggml.support import CACHE_FORMATS, attends_by_place
from mesh.worker.backends.ggml.tapping_heads import tapping_head
from mesh.worker.backends.ggml.taps import GraphTaps
from mesh.worker.backends.ggml.weights import WeightPlacement, load_weights, place
from mesh.worker.blame import DeviceLost
from mesh.worker.log import tell
from mesh.worker.measures.native_progress import NATIVE_PROGRESS

#: The most rows that llama.cpp computes together; more of them cost memory and are no faster.
ROWS: Final = 512
#: What the attention mask of a small batch may take: 6 bytes for each row and position.
SCRATCH_BYTES: Final = 32 << 20
#: The backends whose attention may read the cells of other sequences too. The CPU and Metal skip those.
DENSE_BACKENDS: Final = ("CUDA", "ROCm", "MUSA", "SYCL", "Vulkan")
_NO_SLOT = 1  # llama_decode's code for a cache that is full
_FLASH_ATTENTION_AUTO, _FLASH_ATTENTION_ON = -1, 1
#: The values of `llama_rope_type` that have positions in several dimensions.
_MROPE_TYPES = (8, 40)
_POOLING_NONE, _POOLING_RANK = 0, 4
#: On lavapipe 26.2, llama.cpp b9222 gives NaN for a batch of 100 rows, and so does its own server.
_SOFTWARE_ROWS = 64


class Shortcut(NamedTuple):
    """The states before `layer` of one sequence's rows from `position` on, float32 [rows, width]."""

    layer: int
    position: int
    states: np.ndarray


class Context:
    """A stage's layers loaded in llama.cpp, with a KV cache of `cells` positions.

    `call` has llama.cpp's functions, and `memory` is its handle of the cache. `backend` names the GPU backend ("CUDA")
    and is empty on the CPU. `buffers` are the sizes of the buffers that llama.cpp allocated. `recurrent` is whether
    the model has layers that keep a state, and `sequences` is how many sequences the context holds. With
    `separate_caches` each has `context` positions of its own. `head` is the model's draft head, if the slice has it
    or one is given `beside` it. `head_states` are what the stage contributes to a head's input, float32 [rows, width],
    for all rows of the last `compute`: the final states for an MTP layer, and else the taps of the stage's layers.
    """

    def __init__(
        self,
        lib: Library,
        held: GgufSlice,
        a: Assignment,
        progress: Callable[[int, int], None],
        beside: HeadSlice | None = None,
    ) -> None:
        """Load the stage's slice of the model into llama.cpp and allocate its KV cache.

        Raises ModelError if llama.cpp rejects the slice, WorkerError, and MemoryError.
        """
        placement = place(lib, held, a)
        self._lib = lib
        self.call = lib.call
        self.cells = a.context * a.requests
        self.backend = "" if placement.gpu is None else lib.backend_of(placement.gpu)
        self._progress = NATIVE_PROGRESS if placement.computes_on_cpu else nullcontext()
        self.sequences, self.separate_caches = sequence_slots(held, a), held.outline.separate_caches
        #: Whether sliding layers have cells only for a window of each sequence.
        self.has_short_windows = held.window > 0
        #: Whether batches are small, because the scratch memory for `ROWS` rows did not fit here or at another shard.
        self.small_batches = False
        self._max_rows = (a.host_experts and a.prefill_rows) or ROWS
        self._few_rows = max(MAX_SEQUENCES, min(ROWS, SCRATCH_BYTES // (6 * self.cells)))
        # The shards of a stage must split their rows alike, whatever their devices.
        is_limited = a.size == 1 and placement.gpu is not None and is_software(lib, placement.gpu)
        self._text_rows = _SOFTWARE_ROWS if is_limited else self._max_rows
        self._rows = BatchArrays(self._max_rows, MAX_SEQUENCES)
        self._a, self._hidden, self._vocab, self._outline, self._gpu = (
            a,
            held.hidden,
            held.vocab,
            held.outline,
            placement.gpu,
        )
        self._shortcut: Shortcut | None = None
        self._context: int | None = None
        self._cut: GraphCut | None = None
        self._reuse: GraphReuse | None = None
        #: The all-reduces of a stage that has several shards.
        self.sums = GraphSums(held, a) if a.size > 1 else None
        self._gives_final_states = False
        #: Whether a GPU's movable cache has a row for each channel of the values, as it does without flash attention.
        self.transposes_values = False
        #: Whether the stage gives, in place of each row's final state, the score of its sequence so far.
        self.ranks = held.ranks and a.last
        self.head: GgmlHead | None = None
        self._head_model: int | None = None
        #: The weights of a head `beside` the slice.
        self.head_bytes = 0 if beside is None else beside.weights.weight_bytes
        tapped = [layer for layer in a.drafting.taps if a.start < layer <= a.end] if beside or not a.last else []
        self._taps = GraphTaps(lib, tapped, held.hidden, held.layers)
        self._reads_final_states = held.has_head
        # Else llama.cpp computes the last layer only for the rows that get logits.
        self._keeps_all_rows = held.has_head or held.layers in tapped
        self.head_states = np.empty((0, 0), np.float32)
        with lib.allocations() as self.buffers:
            self._model: int | None = load_weights(lib, held, a.model, placement, progress)
            try:
                narrow_heads(lib, self._model, held)
                self.adapters = Adapters(lib, self._model, held, [folder for folder, _ in a.adapters])
                #: The positions that sliding-window attention sees; 0 without such layers.
                self.window: int = self.call.llama_model_n_swa(self._model)
                #: Whether that window does not slide, but begins anew at each multiple of its length.
                self.is_chunked = held.stream.settings["general.architecture"] == "llama4"
                #: Whether the ring takes images, and their rows have positions in two dimensions.
                self.mrope: bool = a.images and self.call.llama_model_rope_type(self._model) in _MROPE_TYPES
                #: The elements of an image's row as it enters the first layer.
                self.input_width: int = self.call.llama_model_n_embd_inp(self._model)
                hybrid = self.call.llama_model_is_hybrid(self._model)
                self.recurrent: bool = hybrid or self.call.llama_model_is_recurrent(self._model)
                has_indexer = any(".attention.indexer." in key for key in held.stream.settings)
                #: Whether llama.cpp copies only whole sequences. It ends its process over a part of one.
                self.copies_whole = self.separate_caches or (hybrid and has_indexer)
                loses_windows = self.has_short_windows or (self.recurrent and self.window)
                #: Whether a sequence's keys and values can leave the cache and return to other cells.
                self.has_movable_cells = not (self.separate_caches or has_indexer or loses_windows)
                self.batching = BatchRules(
                    equal_lengths=self.recurrent or self.separate_caches,
                    consecutive_ids=(self.recurrent and not hybrid) or self.separate_caches,
                    one_output=not hasattr(self.call.llama_context_default_params(), "n_outputs_max_per_seq"),
                )
                weights = dict(self.buffers)
                try:
                    self._open(held, beside, placement, self._max_rows)
                except MemoryError:
                    if self._few_rows == self._max_rows:
                        raise
                    self._close_contexts()
                    self.buffers.clear()
                    self.buffers.update(weights)
                    self.small_batches = True
                    self._open(held, beside, placement, self._few_rows)
                    tell(f"memory is short: llama.cpp computes {self._few_rows} rows at a time, not {self._max_rows}")
            except BaseException:
                self.close()
                raise

    def compute(
        self,
        given: np.ndarray,
        positions: np.ndarray,
        sequences: np.ndarray,
        wanted: np.ndarray,
        out: np.ndarray,
        *,
        embeddings: np.ndarray | None = None,
        rotary: np.ndarray | None = None,
        lends: bool = False,
    ) -> np.ndarray:
        """Run a step's rows in batches of llama.cpp's size, and wait for the device.

        `given` is token ids, or the previous stage's states as float32 [rows, width]. On the last stage `out` receives
        the logits of the `wanted` rows. On other stages all rows are wanted, and `out` receives their states. Raises
        MemoryError if the KV cache is full.

        Rows of an image have `embeddings` [rows, input width], whose values only the first stage reads. With `mrope`,
        `rotary` is each row's time, row and column, [3, rows], if these differ from its position.

        Returns `out`. If it `lends`, it may instead return llama.cpp's own logits, valid until the next `compute`.
        """
        width = self.head.width if self.head is not None and self._reads_final_states else self._taps.width
        self.head_states = np.empty((len(given), width), np.float32)
        if len(given) == 1:  # a lone stream waits for this step, and each call of numpy costs it several microseconds
            self._launch(given, positions, sequences, wanted, embeddings=embeddings, rotary=rotary)
            return self._collect(out, self.head_states, lends=lends)
        outputs = wanted if self._a.last else np.zeros(len(given), bool)
        written = 0
        for span in self._spans(sequences, outputs, self._text_rows if embeddings is None else ROWS):
            self._launch(
                given[span],
                positions[span],
                sequences[span],
                wanted[span],
                embeddings=None if embeddings is None else embeddings[span],
                rotary=None if rotary is None else rotary[:, span],
            )
            if span.stop - span.start == len(given):
                return self._collect(out, self.head_states, lends=lends)
            count = int(wanted[span].sum())
            self._collect(out[written : written + count], self.head_states[span], lends=False)
            written += count
        return out

    def _launch(
        self,
        given: np.ndarray,
        positions: np.ndarray,
        sequences: np.ndarray,
        wanted: np.ndarray,
        *,
        embeddings: np.ndarray | None,
        rotary: np.ndarray | None,
    ) -> None:
        """Hand llama.cpp rows that make one batch. The arguments are those of `compute`."""
        tokens = None
        if self._a.first:
            tokens = given if self.sums is None else self.sums.own_tokens(given)
        if self._cut is not None:
            shortcut = self._shortcut
            self._cut.expect(len(given), self._a.start if shortcut is None else shortcut.layer)
            if shortcut is not None:
                self._cut.write(shortcut.states[positions - shortcut.position])
            elif not self._a.first:
                self._cut.write(given)
        # Only the first stage reads token ids, and only the last has outputs in llama.cpp's sense.
        self._rows.fill(tokens, positions, sequences, wanted if self._a.last else None)
        if self._cut is not None and self.mrope:
            self._cut.write_positions(np.tile(positions, (3, 1)) if rotary is None else rotary)
        self._decode(self._rows.batch if embeddings is None else self._rows.with_states(embeddings, tokens=False))

    def _collect(self, out: np.ndarray, head_states: np.ndarray, *, lends: bool) -> np.ndarray:
        """Wait for the batch, and read its rows of `out` and of `head_states`. Returns as `compute`."""
        if lends and len(out) and self._a.last and not self._gives_final_states:
            out = self._view(self.call.llama_get_logits, out)
        else:
            self._read_outputs(out)
        if self._reads_final_states:
            self._read(nextn_functions(self._lib).get, head_states)
        elif head_states.size:
            self._taps.read(head_states, 0 if self._shortcut is None else self._shortcut.layer)
        return out

    @contextmanager
    def taking(self, shortcut: Shortcut) -> Iterator[None]:
        """Within the block, a first stage computes only the layers behind a shortcut, whose rows it must be given.

        The rows get their cells in the earlier layers too, but no keys, values or states. A stage that holds the whole
        model begins to cut its graphs only now, which most such stages never need.
        """
        assert self._context is not None
        outputs: AbstractContextManager[None] = nullcontext()
        if is_new := self._cut is None:
            self._cut = GraphCut(self._lib, self._a, self._outline, self._max_rows, self._taps, sums=None)
            self._cut.start(self._context)
            least = 16 * self.sequences * self._vocab
            sizes = range(least, least + 4 * self._max_rows * self._hidden + 4 * self.sequences + 1)
            outputs = untouched_outputs(self._lib, host_buffer_type(self._lib, self._gpu), sizes)
        self._shortcut = shortcut
        try:
            with outputs:
                yield
        finally:
            self._shortcut = None
        if is_new:
            self._reuse = GraphReuse(self._lib, self._context)

    @contextmanager
    def attending_both_ways(self, rows: int) -> Iterator[None]:
        """Within the block, the `rows` of one `compute` all attend to each other. Raises RequestError."""
        if rows > (most := self._few_rows if self.small_batches else ROWS):
            raise RequestError(f"memory is short: an image's {rows} rows must be computed at once, and {most} fit")
        self.call.llama_set_causal_attn(self._context, False)
        try:
            yield
        finally:
            self.call.llama_set_causal_attn(self._context, True)

    def use_adapters(self, scales: AdapterScales) -> None:
        """See `Adapters.activate`."""
        assert self._context is not None
        self.adapters.activate(self._context, scales)

    def give_final_states(self, final_states: bool) -> None:
        """On the last stage, switch `compute` between logits and all rows' hidden states after the final norm."""
        if final_states and self.call.llama_model_n_embd_out(self._model) != self._hidden:
            raise RequestError("llama.cpp gives no final hidden states of this model")
        if final_states != self._gives_final_states:
            self._gives_final_states = final_states
            self.batching = self.batching._replace(one_sequence=final_states and self.recurrent)
            self.call.llama_set_embeddings(self._context, final_states)

    def defragment(self) -> None:
        """Move the KV cache's used cells to its start, by way of host memory, and zero the others.

        Raises MemoryError if nothing has changed, and DeviceLost.
        """
        state = self.codec.read(None).data
        self.call.llama_memory_clear(self.memory, True)
        with suppress(MemoryError):
            if self.codec.write(None, state):
                return
        raise DeviceLost(f"llama.cpp did not restore its KV cache: {self._lib.last_errors()}")

    def close(self) -> None:
        """Free weights and caches."""
        self._close_contexts()
        if self._model:
            self.call.llama_model_free(self._model)
        self._model = None

    def _open(self, held: GgufSlice, beside: HeadSlice | None, placement: WeightPlacement, max_rows: int) -> None:
        """Create the contexts of the stage and its head, for batches of `max_rows`. Raises MemoryError."""
        a = self._a
        assert self._model is not None
        self.codec = StateCodec(self._lib, range(a.start, a.end), placement.gpus)
        if self._taps.width or self.mrope or a.size > 1 or not (a.first and a.last):
            if placement.members:
                check_cuts(self._lib, a)
                allow_graph_hook(self._lib, self._model)
            self._cut = GraphCut(self._lib, a, held.outline, max_rows, self._taps, sums=self.sums, mrope=self.mrope)
        if held.has_head:
            params = self._params(a, held, max_rows)
            self.head = MtpHead(self._lib, self._model, params, positions=self.cells, vocab=held.vocab)
        self._start(held, placement, self._params(a, held, max_rows))
        if beside is not None:
            self._load_head(
                beside, WeightPlacement(placement.gpu, members=placement.members), self._params(a, held, max_rows)
            )
        if self.head is not None:
            self.head.progress = self._progress
            self.head.forward([HeadRows(0, 0, [0, 0], np.zeros((2, self.head.width), np.float32), wanted=True)])
            self.head.drop_all()

    def _close_contexts(self) -> None:
        if self.head is not None:
            self.head.close()
        if self._context:
            self.call.llama_free(self._context)
        if self._cut is not None:
            self._cut.close()
        if self._head_model:
            self.call.llama_model_free(self._head_model)
        self._context = self._cut = self._reuse = self._head_model = None

    def _spans(self, sequences: np.ndarray, outputs: np.ndarray, max_rows: int) -> Iterator[slice]:
        """Split a step's rows into batches. Each must run as one graph if the graph is cut."""
        for span in self._rows.spans(outputs, min(max_rows, self._few_rows) if self.small_batches else max_rows):
            ends = [] if self._cut is None else self.batching.breaks(sequences[span], outputs[span])
            for first, end in pairwise([0, *ends, span.stop - span.start]):
                yield slice(span.start + first, span.start + end)

    def _params(self, a: Assignment, held: GgufSlice, max_rows: int) -> Any:
        params = self.call.llama_context_default_params()
        params.n_ctx = a.context * self.sequences if self.separate_caches else self.cells
        params.n_seq_max, params.kv_unified = self.sequences, not self.separate_caches
        # Whole texts in every slot of a recurrent model would be too large.
        params.swa_full = not (self.has_short_windows or (self.separate_caches and self.recurrent))
        params.n_batch = params.n_ubatch = max_rows
        set_present(params, n_outputs_max=MAX_SEQUENCES if a.last else self.sequences)  # one for each at least
        params.n_threads = params.n_threads_batch = max(1, a.threads)
        params.type_k = params.type_v = GGMLQuantizationType[CACHE_FORMATS[a.cache.cache_format]]
        # Where a GPU has no flash attention for these heads, forcing it would move attention to the CPU. A quantised
        # cache and a group cannot do without.
        needed = a.cache.cache_format or a.ggml_members or attends_by_place(held.stream.settings)
        params.flash_attn_type = _FLASH_ATTENTION_AUTO if self.backend and not needed else _FLASH_ATTENTION_ON
        params.offload_kqv = params.op_offload = bool(self.backend)
        params.pooling_type = _POOLING_RANK if self.ranks else _POOLING_NONE
        return params

    def _start(self, held: GgufSlice, placement: WeightPlacement, params: Any) -> None:
        gpu = placement.gpu
        if self.sums is not None and gpu is None and params.n_threads > 1:
            self.sums.sum_between_nodes(self._lib, params)
        with self.codec.creating(), nullcontext() if self._cut is None else self._cut.creating(params, placement.gpus):
            self._context = self.codec.context = self.call.llama_init_from_model(self._model, params)
            if not self._context:
                raise MemoryError(f"a KV cache of {self.cells} positions: {self._lib.last_errors()}")
        self.memory: int = self.call.llama_get_memory(self._context)
        if self._keeps_all_rows:
            nextn_functions(self._lib).enable(self._context, True, False)
        if self._cut is not None:
            self._cut.start(self._context)
        if self._cut is not None or self.backend:
            # A GPU compiles kernels at its first step, for a minute with some drivers, and a cut graph's memory is
            # reserved then. Neither that wait nor its failure should meet a request.
            # A row without logits has taps too. A backend that translates graphs tells the rows' axis by its length.
            rows = np.arange(2 if (self._a.last and self._taps.width) or self._a.whole_models else 1)
            given = rows if self._a.first else np.zeros((len(rows), held.outline.width), np.float32)
            out = np.empty((1, held.vocab if self._a.last else held.outline.width), np.float32)
            with self._growing_outputs(gpu, held.vocab, params.n_batch):
                self.compute(given, rows, 0 * rows, rows == rows[-1], out)
            if self._cut is not None:
                self._reuse = GraphReuse(self._lib, self._context)
            if self.backend in DENSE_BACKENDS and self.has_movable_cells:
                self.transposes_values = self.codec.read(0).runs > 1
            self.call.llama_memory_clear(self.memory, bool(self.backend) or self.recurrent)

    def _load_head(self, head: HeadSlice, placement: WeightPlacement, params: Any) -> None:
        model = load_weights(self._lib, head.weights, "the draft head", placement, lambda done, total: None)
        self._head_model = model
        self.head = tapping_head(self._lib, model, params, head.file, stage=self._context, positions=self.cells)

    def _growing_outputs(self, gpu: int | None, vocab: int, max_rows: int) -> AbstractContextManager[None]:
        """With a head, the first step replaces a cut graph's `untouched_outputs` by a buffer with room for states."""
        if not self._keeps_all_rows or self._cut is None:
            return nullcontext()
        least = 16 * self.sequences * vocab + 4 * max_rows * self.call.llama_model_n_embd_out(self._model)
        sizes = range(least, least + 4 * self.sequences + 1)
        return untouched_outputs(self._lib, host_buffer_type(self._lib, gpu), sizes)

    def _decode(self, batch: LlamaBatch) -> None:
        if self._reuse is not None:
            self._reuse.expect(self._rows.sequences)
        with self._progress:
            code = self.call.llama_decode(self._context, batch)
        if self.sums is not None:
            self.sums.check()
        if code == _NO_SLOT:
            raise MemoryError(f"all {self.cells} positions of the KV cache are in use")
        if code:
            raise RuntimeError(f"llama.cpp failed with {code}: {self._lib.last_errors()}")
        if self._cut is not None:
            self._cut.check(self._rows.batch.n_tokens)

    def _read_outputs(self, out: np.ndarray) -> None:
        if self._cut is not None and not self._a.last:
            self._cut.read(out)
        elif self._gives_final_states and self.ranks:
            self._read_scores(out)
        elif len(out):
            self._read(self.call.llama_get_embeddings if self._gives_final_states else self.call.llama_get_logits, out)
        else:
            self.call.llama_synchronize(self._context)

    def _read_scores(self, out: np.ndarray) -> None:
        sequences = self._rows.sequences
        for sequence in set(sequences.tolist()):
            score = np.empty(1, np.float32)
            self._read(lambda context, own=sequence: self.call.llama_get_embeddings_seq(context, own), score)
            out[sequences == sequence] = score

    def _read(self, getter: Any, out: np.ndarray) -> None:
        """Copy one of the last batch's outputs, whose address `getter` returns."""
        out[:] = self._view(getter, out)

    def _view(self, getter: Any, like: np.ndarray) -> np.ndarray:
        if not (address := getter(self._context)):
            raise RuntimeError(f"llama.cpp gave no output: {self._lib.last_errors()}")
        return _floats_at(address, like.shape)


@lru_cache(maxsize=16)  # llama.cpp's outputs seldom move
def _floats_at(address: int, shape: tuple[int, ...]) -> np.ndarray:
    return array_at(address, math.prod(shape), np.float32).reshape(shape)


def sequence_slots(held: GgufSlice, a: Assignment) -> int:
    """How many sequences a stage holds at once: few if each takes memory of its own, also while it is unused."""
    if held.window:
        return a.cache.slots
    if any(held.outline.state_bytes):
        return a.state_slots
    return min(a.requests, MAX_SEQUENCES) if held.outline.separate_caches else MAX_SEQUENCES
