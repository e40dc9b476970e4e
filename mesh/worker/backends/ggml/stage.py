"""A stage that llama.cpp computes: whole layers, with many sequences in one batch.

See `mesh.worker.backends.contract.Backend`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
from gguf import GGML_QUANT_SIZES, GGMLQuantizationType

from mesh.errors import MeshError, ModelError, RequestError, WorkerError
from mesh.models.gguf_header import Header
from mesh.models.gguf_parts import gguf_of, parts_and_head
from mesh.models.head_files import check_token_map, tapping_head_file
from mesh.models.resolve import resolve
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import GGML_WORTH_ROWS, BatchOutput, BatchSlice, check_records
from mesh.worker.backends.ggml.cache import SequenceCache
from mesh.worker.backends.ggml.context import DENSE_BACKENDS, Context, sequence_slots
from mesh.worker.backends.ggml.draft_head import nextn_functions
from mesh.worker.backends.ggml.files.checkpoint import Checkpoint
from mesh.worker.backends.ggml.files.draft_head import HeadSlice, head_slice, with_embedding, with_head
from mesh.worker.backends.ggml.files.shards import shard_of
from mesh.worker.backends.ggml.files.slices import EMBEDDING, GGUFModel, GgufSlice, Model, cut
from mesh.worker.backends.ggml.group import META, refused
from mesh.worker.backends.ggml.image_features import ImageFeatures
from mesh.worker.backends.ggml.intake import GgmlIntake
from mesh.worker.backends.ggml.library import Buffers, Library, library
from mesh.worker.backends.ggml.passes import TileRows, passes
from mesh.worker.backends.ggml.placeholders import batches_transfers
from mesh.worker.backends.ggml.recurrent_cache import RecurrentCache
from mesh.worker.backends.ggml.support import CACHE_FORMATS, cache_refusal, group_refusal, is_plain
from mesh.worker.backends.ggml.survey import sliding_layers, survey
from mesh.worker.backends.ggml.swapping_cache import HybridSwappingCache, SwappingCache, swaps
from mesh.worker.backends.ggml.taps import CarriedTaps
from mesh.worker.backends.ggml.weights import REJECTED, check_device, gpu_bytes, place
from mesh.worker.backends.mrope import mrope_positions
from mesh.worker.backends.whole_stage import BatchRows, WholeStage, damaged_rows
from mesh.worker.blame import describe
from mesh.worker.log import tell
from mesh.worker.measures.memory import check_bytes
from topology.layer_sizes import window_positions
from topology.units import format_bytes

#: By how much the sizes of a stage's buffers, which llama.cpp logs to 0.01 MiB, may be rounded up in sum.
_LOGGED_BYTES: Final = 1 << 15


class GgmlStage(WholeStage):
    """The llama.cpp backend for one stage. Create it with `load`."""

    def __init__(self, a: Assignment, held: GgufSlice, context: Context) -> None:
        super().__init__(a, held.hidden, held.vocab, boundary=held.outline.width)
        self._context, self.head = context, context.head
        self._taps = CarriedTaps(a, held.hidden)
        self.can_rewind = not context.recurrent
        self.prefix_ttl_rows = GGML_WORTH_ROWS * held.hidden
        self._checks_rows = bool(context.backend) or context.recurrent
        #: Whether the present step's logits may stay in llama.cpp's buffer.
        self._lends_logits = False
        self.takes_snapshots = context.recurrent
        self.shares_forks = not (context.recurrent or context.separate_caches or context.has_short_windows)
        self._cache = _new_cache(a, held, context)
        self._swapping = self._cache if isinstance(self._cache, SwappingCache) else None
        self.max_sequences = context.sequences - self._cache.borrowed_ids
        if a.cache.slots:  # the further ones are for drafts and snapshots
            self.max_sequences = min(self.max_sequences, a.requests)
        # The next steps overwrite the cells that leave a sliding window.
        self.saves_when_idle = bool(context.backend) and context.has_movable_cells and not context.window
        self.numeric_class = f"ggml {held.kind.lower()}"
        self.numeric_class += f" on {context.backend}" if context.backend else ""
        self.numeric_class += f" with a {a.cache.cache_format} KV cache" if a.cache.cache_format else ""
        self.cache_layout = _cache_layout(a, held, context)
        is_alone = a.size == 1 and not (a.ggml_members or a.whole_models)
        has_intake = a.first and is_alone and self.cache_layout and not context.copies_whole
        self.intake = GgmlIntake(a, held, context, self._cache, self.cache_layout) if has_intake else None
        #: The state slots of a recurrent model that saving and swapping borrow, so that no snapshot may have them.
        self.scratch_slots = 2
        #: The bytes that llama.cpp has allocated, by buffer type ("CUDA0", "CPU") and use, and by type alone.
        self.buffer_uses = context.buffers
        self.buffers: dict[str, int] = {}
        for (name, _), size in self.buffer_uses.items():
            self.buffers[name] = self.buffers.get(name, 0) + size
        self.weight_bytes, self.kv_bytes = held.weight_bytes + context.head_bytes, _cache_bytes(a, held)
        self.weight_bytes += context.adapters.weight_bytes
        self._features: ImageFeatures | None = None
        if a.images and a.first:
            try:
                self._features = ImageFeatures(a, self._count_layer)
            except BaseException:
                context.close()
                raise
            self.weight_bytes += self._features.weight_bytes

    @classmethod
    def load(cls, a: Assignment, progress: Callable[[int, int], None] = lambda done, total: None) -> GgmlStage:
        """Load a stage. `progress(done_bytes, total_bytes)` is called along the way.

        Raises ModelError, and WorkerError where llama.cpp or memory is missing.
        """
        check_device(a)
        lib = library()
        model, head = open_files(a)
        try:
            held = cut(model, a, None if is_plain(model.settings) else survey(lib, model, a.model))
            if a.cache.slots and (sliding := sliding_layers(lib, model, a.model)):
                held = held._replace(window=sliding.window, window_width=sum(sliding.widths[a.start : a.end]))
            held = shard_of(held, a) if a.size > 1 else held
            if wrong := cache_refusal(model.settings, a.cache.cache_format):
                raise ModelError(f"{a.model}: {wrong}")
            _check_memory(lib, held, a)
            loaded = (
                _loaded_with_head(lib, held, head, a, progress) if a.drafting.head and a.last and a.size == 1 else None
            )
            held, context = loaded or (held, _loaded(lib, held, a, progress))
            progress(held.weight_bytes, held.weight_bytes)  # llama.cpp reads in any order
            if context.backend:
                tell(f"layers {a.start} to {a.end}: llama.cpp holds {_describe(context.buffers)}")
            return cls(a, held, context)
        finally:
            model.close()

    @property
    def attended_cells(self) -> int:
        """See `mesh.worker.backends.contract.attended_cells`."""
        reads_all = self._context.backend in DENSE_BACKENDS and not self._context.separate_caches
        return self._cache.used_cells if reads_all else 0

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
        """Run one step (see `Backend.forward`). Raises RequestError, ProtocolError for states of a wrong size, and
        MemoryError.
        """
        rows, self._lends_logits = self._rows(parts), on_device
        self._context.give_final_states(rows.pooled)
        states, taps = self._taps.split(states, len(rows.owners))
        given = self._given(tokens, states, len(rows.owners))
        if self._features is not None:
            self._features.prepare(parts)
        return self._with_taps(self._run(parts, rows, given), parts, rows, taps)

    def _run(self, parts: Sequence[BatchSlice], rows: BatchRows, given: np.ndarray) -> BatchOutput:
        run = partial(self._forward_checked if self._checks_rows else self._forward_plain, parts, rows, given)
        output = self.intake.forward(parts, run) if self.intake and self.intake.offered else run()
        self.layers_computed += self._a.end - self._a.start
        if self._swapping is not None:
            self._swapping.tidy(parts)
        return output

    def _with_taps(self, output: BatchOutput, parts: Sequence[BatchSlice], rows: BatchRows, taps: Any) -> BatchOutput:
        """Add what a draft head reads to a step's output. `taps` are those that came from earlier stages."""
        if self.head is None and not self._a.drafting.taps:
            return output
        states_for_head = self._context.head_states
        if not self._a.last:
            return output._replace(states=self._taps.joined(output.states, taps, states_for_head))
        if self.head is None or rows.pooled:
            return output
        if self._a.drafting.taps:
            states_for_head = self._taps.gathered(taps, states_for_head)
        each = np.split(states_for_head, np.flatnonzero(rows.within == 0)[1:])
        return output._replace(head_states={part.seq_id: own for part, own in zip(parts, each, strict=True)})

    def fork(self, seq_id: int, source: int, position: int, *, max_len: int, move: bool) -> None:
        """Start a sequence from a prefix of `source`, without copying. Raises RequestError if `source` is too short."""
        self._cache.fork(seq_id, source, position, move=move)

    def draft_only(self) -> None:
        """Let sequences go back although their sliding window has lost cells: another model verifies the tokens.

        Nothing is swapped out either, since a draft model keeps no idle prefixes.
        """
        self._cache.window, self._swapping = 0, None

    def keep_snapshots(self, seq_id: int, positions: Collection[int]) -> None:
        """See `mesh.worker.backends.contract.RecurrentBackend`."""
        if isinstance(self._cache, RecurrentCache):
            self._cache.keep_snapshots(seq_id, positions)

    def export_cache(self, part: BatchSlice) -> list[bytes]:
        """See `mesh.worker.backends.contract.StoringBackend`."""
        return self._cache.export_cache(part)

    def export_state(self, seq_id: int, position: int) -> list[bytes]:
        """See `mesh.worker.backends.contract.StoringBackend`."""
        return self._cache.export_state(seq_id, position) if isinstance(self._cache, RecurrentCache) else []

    def import_cache(self, part: BatchSlice, records: Sequence[bytes], states: Sequence[bytes] | None) -> None:
        """See `mesh.worker.backends.contract.StoringBackend`."""
        check_records(self._a.end - self._a.start, records, states)
        if isinstance(self._cache, RecurrentCache):
            self._cache.import_cache(part, records, states)
        else:
            self._cache.import_cache(part, records)

    def defragment(self) -> None:
        """See `Context.defragment`."""
        self._context.defragment()

    def drop(self, seq_id: int) -> None:
        """Free a sequence's KV cache."""
        self._cache.drop(seq_id)
        if self._features is not None:
            self._features.drop(seq_id)
        if self.head is not None:
            self.head.drop(seq_id)

    def drop_all(self) -> None:
        """Free the KV caches of all sequences."""
        self._cache.drop_all()
        if self._features is not None:
            self._features.drop()
        if self.head is not None:
            self.head.drop_all()

    def close(self) -> None:
        """Free weights and caches. Nothing can be computed afterwards."""
        self._context.close()
        if self._features is not None:
            self._features.projector.close()

    def _count_layer(self) -> None:
        self.layers_computed += 1

    def _compute(self, parts: Sequence[BatchSlice], rows: BatchRows, given: np.ndarray) -> np.ndarray:
        """Run the batch and return float32 [wanted rows, hidden or vocabulary]."""
        positions: list[int] = []
        sequences: list[int] = []
        is_one_pass = True
        for part in parts:
            positions += range(part.position, part.position + part.num_tokens)
            sequences += [self._cache.enter(part)] * part.num_tokens
            is_one_pass &= not part.images and part.adapters == parts[0].adapters
        arrays = given, np.array(positions, np.int32), np.array(sequences, np.int32)
        with self._cache.keeping_windows(parts):
            if not is_one_pass:
                return self._compute_passes(parts, rows, *arrays)
            self._context.use_adapters(parts[0].adapters)
            return self._context.compute(*arrays, rows.wanted, self._empty(rows), lends=self._lends_logits)

    def _compute_passes(
        self,
        parts: Sequence[BatchSlice],
        rows: BatchRows,
        given: np.ndarray,
        positions: np.ndarray,
        sequences: np.ndarray,
    ) -> np.ndarray:
        """As `_compute`, for rows with images or with several sets of adapters. `sequences` are llama.cpp's ids."""
        out = self._empty(rows)
        context, places, states_for_head = self._context, rows.wanted.cumsum() - 1, []
        rotary = _rotary(parts) if context.mrope else np.empty((0, len(positions)))
        found = passes(parts, context.adapters.active)
        for own, tile, adapters in found:
            context.use_adapters(adapters)
            wanted = rows.wanted[own]
            result = np.empty((int(wanted.sum()), out.shape[1]), np.float32)
            with self._entering(tile) as embeddings:
                inputs = given[own], positions[own], sequences[own], wanted
                context.compute(*inputs, result, embeddings=embeddings, rotary=rotary[:, own])
            out[places[own][wanted]] = result
            states_for_head.append(context.head_states)
        context.head_states = np.concatenate(states_for_head)[np.argsort(np.concatenate([each.rows for each in found]))]
        return out

    @contextmanager
    def _entering(self, tile: TileRows | None) -> Iterator[np.ndarray | None]:
        """Set the attention for the rows of a pass, and yield their embeddings; None for tokens."""
        if tile is None:
            yield None
            return
        count = tile.stop - tile.first
        if tile.image.bidirectional and not tile.is_whole:
            raise RequestError(f"a step has only a part of the image at position {tile.image.start}")
        with self._context.attending_both_ways(count) if tile.image.bidirectional else nullcontext():
            yield (
                self._features.of(tile) if self._features else np.zeros((count, self._context.input_width), np.float32)
            )

    def _empty(self, rows: BatchRows) -> np.ndarray:
        is_score = rows.pooled and self._context.ranks
        return np.empty((len(rows.owners), 1), np.float32) if is_score else super()._empty(rows)

    def _forward_plain(self, parts: Sequence[BatchSlice], rows: BatchRows, given: np.ndarray) -> BatchOutput:
        return self._output(self._compute(parts, rows, given), rows)

    def _forward_checked(self, parts: Sequence[BatchSlice], rows: BatchRows, given: np.ndarray) -> BatchOutput:
        """Compute a batch, and leave no NaN in the cache.

        A GPU's attention multiplies masked positions by zero where the CPU's skips them. So a NaN anywhere in the
        shared cache, even in a position that was freed, reaches every sequence. Likewise, on any device, llama.cpp
        starts a recurrent state by multiplying a free one by zero.
        """
        checked = [part if part.num_logits else part._replace(num_logits=1) for part in parts]  # only outputs show NaN
        checked_rows = self._rows(checked)
        output = self._output(self._compute(checked, checked_rows, given), checked_rows)
        damaged = {int(rows.owners[row]) for row in damaged_rows(given)} if given.ndim > 1 else set()
        if (damaged := damaged | set(output.non_finite)) and self._context.recurrent:
            for index in damaged:  # the batch cannot be undone, but these sequences are lost anyway
                self._cache.drop(parts[index].seq_id)
            self._context.defragment()
            output = output._replace(non_finite=tuple(sorted(damaged)))
        elif damaged:
            output = self._output(self._compute_one_by_one(checked, checked_rows, given), checked_rows)
        if output.logits is None or rows.num_wanted == checked_rows.num_wanted:
            return output
        requested = rows.wanted[checked_rows.wanted]
        return output._replace(logits=output.logits[requested] if requested.any() else None)

    def _compute_one_by_one(self, parts: Sequence[BatchSlice], rows: BatchRows, given: np.ndarray) -> np.ndarray:
        """Recompute a batch one sequence at a time, keeping in the KV cache only the parts whose output is finite."""
        self._erase(parts)
        results, states_for_head = [], []
        for index, part in enumerate(parts):
            own = rows.owners == index
            whole = [part._replace(num_logits=part.num_tokens)]  # a kernel may turn an earlier row's NaN into a number
            out = self._compute(whole, self._rows(whole), given[own])
            if damaged_rows(out):
                self._erase(whole)
                out[:] = np.nan
            results.append(out[rows.wanted[own]])
            states_for_head.append(self._context.head_states)
        self._context.head_states = np.concatenate(states_for_head)
        return np.concatenate(results)

    def _erase(self, parts: Sequence[BatchSlice]) -> None:
        for part in parts:
            self._cache.rewind(part)
        self._context.defragment()


def _rotary(parts: Sequence[BatchSlice]) -> np.ndarray:
    return np.hstack([mrope_positions(part.images, part.position, part.num_tokens) for part in parts])


def open_files(a: Assignment) -> tuple[Model, Header | None]:
    """Open the model's files, GGUF or safetensors, and find its draft head. Raises ModelError."""
    path = resolve(a.model)
    file = path if path.is_file() else gguf_of(path)
    if file is None:
        return Checkpoint(path, a.format, a.dtype), None
    headers, head = parts_and_head(file)
    return GGUFModel(headers, a.format), head


def _loaded(
    lib: Library, held: GgufSlice, a: Assignment, progress: Callable[[int, int], None], beside: HeadSlice | None = None
) -> Context:
    """Load a `Context`. What only its GPU group is to blame for raises the WorkerError of `refused`."""
    if not a.ggml_members:
        return Context(lib, held, a, progress, beside)
    if why := group_refusal(held.stream.settings, 1 + len(a.ggml_members)):
        raise refused(a, why)
    try:
        context = Context(lib, held, a, progress, beside)
    except (ModelError, RuntimeError) as error:
        if isinstance(error, ModelError) and not str(error).startswith(REJECTED):
            raise
        raise refused(a, describe(error)) from None
    # llama.cpp cuts between whole heads and blocks, and repeats what it cannot cut.
    taken = sum(size for (name, use), size in context.buffers.items() if name.startswith(META) and use != "compute")
    if 0 < a.memory_bytes < taken - _LOGGED_BYTES:
        context.close()
        raise refused(a, f"one of them needs {format_bytes(taken)}, granted are {format_bytes(a.memory_bytes)}")
    return context


def _loaded_with_head(
    lib: Library, held: GgufSlice, own: Header | None, a: Assignment, progress: Callable[[int, int], None]
) -> tuple[GgufSlice, Context] | None:
    """Load a last stage with the assignment's draft head, or else the model's `own`.

    Returns None if there is none, and also, after logging why, if it cannot be loaded.
    """
    try:
        headers, mtp = parts_and_head(_head_path(a)) if a.drafting.head_model else ([], own)
        tapping = tapping_head_file(headers) if headers else None
        if (header := tapping.header if tapping else mtp) is None:
            return None
        nextn_functions(lib)
        if a.drafting.taps != (tapping.taps if tapping else ()):
            raise ModelError("it reads other layers than the ring carries")
        if tapping is not None:
            check_token_map(tapping)  # a head from the hub was inspected without its weights
            if a.ggml_members and not tapping.runs_in_group:
                raise ModelError("llama.cpp does not compute it in a GPU group")
        with closing(GGUFModel([header], "")) as files:
            beside = None if tapping is None else head_slice(tapping, files)
            if beside is None:
                held = with_head(held, header, [files.tensor(name, name) for name in files.shapes])
            elif (beside.weights.hidden, beside.weights.vocab) != (held.hidden, held.vocab):
                raise ModelError("it is that of another model")
            elif EMBEDDING in beside.file.borrowed:
                held = with_embedding(held)
            _check_memory(lib, held, a, 0 if beside is None else beside.weights.weight_bytes)
            return held, _loaded(lib, held, a, progress, beside)
    except (MeshError, MemoryError, RuntimeError) as error:
        tell(f"the model's draft head cannot be loaded, and is not used: {describe(error)}")
        return None


def _head_path(a: Assignment) -> Path:
    path = resolve(a.drafting.head_model)
    if (file := path if path.is_file() else gguf_of(path)) is None:
        raise ModelError("it is no GGUF file")
    return file


def _describe(buffers: Buffers) -> str:
    """Format buffer sizes for the log, such as "18.5 GiB of weights in CUDA0, 1 GiB of KV cache in CUDA0"."""
    uses = {"model": "weights", "KV": "KV cache", "RS": "recurrent states", "compute": "scratch"}
    places = {name: "each GPU" if name.startswith(META) else name for name, _ in buffers}
    return ", ".join(f"{format_bytes(size)} of {uses[use]} in {places[name]}" for (name, use), size in buffers.items())


def _new_cache(a: Assignment, held: GgufSlice, context: Context) -> SequenceCache:
    cell_bytes = (_cache_bytes(a, held) - context.sequences * held.state_bytes) // context.cells
    if not (cell_bytes and swaps(context)):
        return RecurrentCache(context) if context.recurrent else SequenceCache(context)
    if context.recurrent:
        return HybridSwappingCache(context, cell_bytes, held.state_bytes)
    return SwappingCache(context, cell_bytes)


def _cache_layout(a: Assignment, held: GgufSlice, context: Context) -> str:
    """See `StoringBackend.cache_layout`. A separate cache is copied only whole, which needs a model with snapshots."""
    if context.separate_caches and not context.recurrent:
        return ""
    stream, positions = held.stream, a.context if context.separate_caches else context.cells
    original = stream.settings.get(f"{stream.settings['general.architecture']}.rope.scaling.original_context_length", 0)
    has_longrope = any("rope_factors_long" in each.name for each in (*stream.tensors, *stream.placeholders))
    streams = context.sequences if context.separate_caches else 1
    # With batched transfers Isthmus 0.6 saved records without keys and values, which must not be found.
    release = context.call.ggml_version().decode() + "+batched" * batches_transfers(library())
    return f"{release} {a.format} {streams} {has_longrope and positions > original}"


def _cache_bytes(a: Assignment, held: GgufSlice) -> int:
    elements, size = GGML_QUANT_SIZES[GGMLQuantizationType[CACHE_FORMATS[a.cache.cache_format]]]
    sequences = sequence_slots(held, a)
    positions = a.context * (sequences if held.outline.separate_caches else a.requests)
    forgotten = positions - window_positions(held.window, sequences, positions)
    cached = positions * held.cache_width - forgotten * held.window_width
    return int(cached * size // elements) + sequences * held.state_bytes


def _check_memory(lib: Library, held: GgufSlice, a: Assignment, head_bytes: int = 0) -> None:
    """Raise WorkerError where the stage would take more of a device, or of the host, than the plan granted."""
    placement = place(lib, held, a)
    weights = held.weight_bytes if placement.gpu is None else gpu_bytes(held, placement)
    shares = 1 + len(placement.members)
    device = replace(a, device=" and ".join((a.ggml_device or a.device, *a.ggml_members)))
    check_bytes(device, (weights + head_bytes) // shares, _cache_bytes(a, held) // shares)
    experts = sum(tensor.nbytes for tensor in placement.host_experts)
    if 0 < a.host_bytes < experts:
        needed = f"the experts of layers {a.start} to {a.start + a.host_experts} need {format_bytes(experts)}"
        raise WorkerError(f"{needed} of host memory, granted are {format_bytes(a.host_bytes)}: plan again")
