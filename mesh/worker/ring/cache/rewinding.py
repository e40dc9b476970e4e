"""Lets a recurrent backend go back to any position, so that drafts, prefixes and recovery work as for attention.

The stage stores its inputs, and replays them from a snapshot (`mesh.worker.ring.cache.snapshots`). That is local to the
stage: frames are the same as for any model, and stages need not agree on their snapshots.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, cast

from mesh.protocol.assignment import Assignment
from mesh.protocol.images import PromptImage
from mesh.worker.backends.contract import (
    MAX_SEQUENCES,
    Backend,
    BatchOutput,
    BatchSlice,
    Loader,
    Progress,
    RecurrentBackend,
    StoringBackend,
    attended_cells,
    cache_layout,
    head_of,
    intake_of,
)
from mesh.worker.backends.extended_stage import ExtendedStage
from mesh.worker.blame import fault_of_request
from mesh.worker.ring.cache.outputs import ActivationStore
from mesh.worker.ring.cache.snapshots import ReplayPass, SnapshotPlanner, SnapshotUpdate, StepPlan
from mesh.worker.ring.cache.spill import Spill

#: Stored inputs beyond this many bytes go to a temporary file. The KV cache's capacity bounds their number.
_INPUT_BYTES: Final = 16 << 20
_UNLIMITED: Final = 1 << 62
#: The `array` type code of stored token ids.
_TOKEN: Final = "q"


def with_rewinding(load: Loader) -> Loader:
    """Wrap `load` so that it returns each recurrent backend in a `RewindingStage`."""

    def loaded(a: Assignment, former: Backend | None, progress: Progress) -> Backend:
        backend = load(a, former and _unwrapped(former), progress)
        if not getattr(backend, "takes_snapshots", False):
            return backend
        return RewindingStage(cast("RecurrentBackend", backend), a)

    return loaded


def _unwrapped(backend: Backend) -> Backend:
    """Strip the `RewindingStage`s from a backend that a reload consumes, so that the loader recognises its weights."""
    if isinstance(backend, ExtendedStage):
        backend.replace_parts(_unwrapped)
    return backend.unwrap() if isinstance(backend, RewindingStage) else backend


def snapshots_of(backend: Backend) -> SnapshotPlanner | None:
    """Return the snapshots of a backend's first layers; None if its model is not recurrent."""
    first = backend.parts[0] if isinstance(backend, ExtendedStage) else backend
    return first.planner if isinstance(first, RewindingStage) else None


def has_replayed(backend: Backend) -> bool:
    """Whether a backend's last step also computed earlier rows again."""
    if isinstance(backend, ExtendedStage):
        return any(map(has_replayed, backend.parts))
    return isinstance(backend, RewindingStage) and backend.has_replayed


def survives_epoch(backend: Backend, a: Assignment) -> bool:
    """Whether requests may resume from what this shard cached in an earlier epoch.

    An epoch may end between two shards' halves of a step, and they would then replay from different snapshots.
    """
    return backend.can_rewind and (a.size == 1 or snapshots_of(backend) is None)


class RewindingStage:
    """A `mesh.worker.backends.contract.Backend` that can rewind, made of a `recurrent` one for the assignment `a`."""

    can_rewind = True

    def __init__(self, recurrent: RecurrentBackend, a: Assignment) -> None:
        self.planner = SnapshotPlanner(a.state_slots - getattr(recurrent, "scratch_slots", 0))
        self.max_sequences = getattr(recurrent, "max_sequences", MAX_SEQUENCES)
        self.cache_layout = cache_layout(recurrent)
        self.prefix_ttl_rows = recurrent.prefix_ttl_rows
        self.numeric_class = recurrent.numeric_class
        self.quantisation_error = recurrent.quantisation_error
        self.hidden, self.vocab = recurrent.hidden, recurrent.vocab
        self.head, self.intake = head_of(recurrent), intake_of(recurrent)
        #: Whether the last step replayed any rows.
        self.has_replayed = False
        self._inner = recurrent
        self._a = a
        #: Empty on ranks other than 0, which get their inputs by broadcast.
        self._inputs = ActivationStore(_INPUT_BYTES, Spill(_UNLIMITED), lossless=True)
        #: By sequence id and first position, the images whose files came with a step. A standby gets each file once.
        self._images: dict[int, dict[int, PromptImage]] = {}
        #: By sequence id, how many of its first positions came from disk. `_inputs` begins after them.
        self._loaded: dict[int, int] = {}

    @property
    def layers_computed(self) -> int:
        """Layers computed so far, replays included."""
        return self._inner.layers_computed

    @property
    def attended_cells(self) -> int:
        """See `mesh.worker.backends.contract.attended_cells`."""
        return attended_cells(self._inner)

    @property
    def weight_bytes(self) -> int:
        """Bytes of weights held."""
        return self._inner.weight_bytes

    @property
    def kv_bytes(self) -> int:
        """Bytes of keys, values, states and snapshots."""
        return self._inner.kv_bytes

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
        """Run one step (see `Backend.forward`), after replaying what lies between each slice and its snapshot."""
        options: dict[str, Any] = {"group": group, "timeout_s": timeout_s}
        parts = [self._with_files(part) if part.images else part for part in parts]
        before, extended = self._plan(parts)
        joins = extended != list(parts)
        self.has_replayed = joins or any(isinstance(each, ReplayPass) for each in before)
        for each in before:
            if isinstance(each, SnapshotUpdate):
                self._inner.keep_snapshots(*each)
            else:
                self._replay(each.part, options)
        given = states if tokens is None else memoryview(array(_TOKEN, tokens)).cast("B")
        if joins:
            output = self._inner.forward(extended, **self._given(self._joined(parts, extended, given)), **options)
            output = _without_replay(output, parts, extended)
        else:
            output = self._inner.forward(parts, tokens=tokens, states=states, on_device=on_device, **options)
        if given is not None:
            self._inputs.add([*map(self._stored, parts)], given)
        for part in parts:  # a backend may have kept the state from before the step, for a retry
            self._inner.keep_snapshots(*self.planner.snapshots(part.seq_id))
        self.quantisation_error = self._inner.quantisation_error
        return output

    def skip(self, parts: Sequence[BatchSlice], *, group: Any, timeout_s: float | None = None) -> None:
        """Join the collectives of all passes of a step with NaN, and record the step as the other shards do."""
        before, parts = self._plan(parts)
        for each in before:
            if isinstance(each, SnapshotUpdate):
                self._inner.keep_snapshots(*each)
            else:
                self._inner.skip([each.part], group=group, timeout_s=timeout_s)
        self._inner.skip(parts, group=group, timeout_s=timeout_s)

    def fork(self, seq_id: int, source: int, position: int, *, max_len: int, move: bool) -> None:
        """Start sequence `seq_id` from the first `position` positions of `source`. Its first step replays the rows
        after the snapshot that it was forked at. Raises RequestError if `source` is too short.
        """
        evicted, start = self.planner.fork(seq_id, source, position, move=move)
        for each in evicted:
            self._inner.keep_snapshots(*each)
        loaded = min(position, self._loaded.pop(source, 0) if move else self._loaded.get(source, 0))
        self._loaded[seq_id] = loaded
        self._inputs.fork(seq_id, source, position - loaded, move=move)
        images = self._images.pop(source, {}) if move else self._images.get(source, {})
        self._images[seq_id] = {start: image for start, image in images.items() if start < position}
        with self._dropped_on_failure(seq_id):
            self._inner.fork(seq_id, source, start, max_len=max_len, move=move)

    def export_cache(self, part: BatchSlice) -> list[bytes]:
        """See `StoringBackend`."""
        return cast("StoringBackend", self._inner).export_cache(part)

    def export_state(self, seq_id: int, position: int) -> list[bytes]:
        """See `StoringBackend`. Returns nothing if this stage has no state at that position."""
        has_state = self.planner.restore_point(seq_id, position) == position
        return cast("StoringBackend", self._inner).export_state(seq_id, position) if has_state else []

    def import_cache(self, part: BatchSlice, records: Sequence[bytes], states: Sequence[bytes] | None) -> None:
        """See `StoringBackend`. The slice's inputs are unknown, so a step that would replay them fails."""
        for each in self.planner.load(part, has_state=states is not None):
            self._inner.keep_snapshots(*each)
        self._inputs.drop(part.seq_id)
        self._loaded[part.seq_id] = part.position + part.num_tokens
        cast("StoringBackend", self._inner).import_cache(part, records, states)

    def drop(self, seq_id: int) -> None:
        """Free a sequence's states, snapshots and inputs. Unknown ids are ignored."""
        for each in (self._inner, self.planner, self._inputs):
            each.drop(seq_id)
        self._images.pop(seq_id, None)
        self._loaded.pop(seq_id, None)

    def drop_all(self) -> None:
        """Free all sequences."""
        self.unwrap().drop_all()

    def unwrap(self) -> Backend:
        """Forget all inputs and snapshots, and return the recurrent backend."""
        self.planner.drop_all()
        self._inputs.clear()
        self._images.clear()
        self._loaded.clear()
        return self._inner

    def narrow(self, a: Assignment) -> None:
        """Return None: the stored inputs are those of the first layer."""

    def share_weights(self) -> Backend | None:
        """Return a second recurrent backend on these weights, for a loader to consume; None if that cannot be."""
        return self._inner.share_weights()

    def forfeit(self) -> None:
        """After `forward` raised, join the step's remaining collectives with NaN."""
        self._inner.forfeit()

    def close(self) -> None:
        """Release files, memory and the device."""
        self.unwrap().close()

    def _plan(self, parts: Sequence[BatchSlice]) -> StepPlan:
        """Plan a step. A sequence that would replay positions from disk loses its states, so that its pass fails."""
        for part in parts:
            if not part.position:
                self._loaded.pop(part.seq_id, None)
        before, extended = self.planner.step(parts)
        passes = (*(each.part for each in before if isinstance(each, ReplayPass)), *extended)
        lost = {part.seq_id for part in passes if self._stored(part).position < 0}
        for seq_id in lost:
            self._inner.drop(seq_id)
        return StepPlan(
            [each for each in before if not (isinstance(each, ReplayPass) and each.part.seq_id in lost)],
            [part if part.seq_id in lost else whole for part, whole in zip(parts, extended, strict=True)],
        )

    def _stored(self, part: BatchSlice) -> BatchSlice:
        """Return a slice with its position in `_inputs`."""
        return part._replace(position=part.position - self._loaded.get(part.seq_id, 0))

    def _with_files(self, part: BatchSlice) -> BatchSlice:
        """Record the image files of a slice, and add those of earlier slices, which a replay may need."""
        known = self._images.setdefault(part.seq_id, {})
        known |= {image.start: image for image in part.images if image.data}
        return part._replace(images=tuple(known.get(image.start, image) for image in part.images))

    def _replay(self, part: BatchSlice, options: dict[str, Any]) -> None:
        with self._dropped_on_failure(part.seq_id):
            try:
                inputs = self._inputs.of(self._stored(part)) if self._a.rank0 else None
                self._inner.forward([part], **self._given(inputs), **options)
            except Exception as error:
                if fault_of_request(error) is not None:
                    self._inner.forfeit()
                raise

    @contextmanager
    def _dropped_on_failure(self, seq_id: int) -> Iterator[None]:
        """Drop a sequence's states if the block fails through its fault, and go on as the other shards do.

        The sequence's next pass then fails on this shard, where the ring expects failures.
        """
        try:
            yield
        except Exception as error:
            if fault_of_request(error) is None:
                raise
            self._inner.drop(seq_id)

    def _joined(
        self, parts: Sequence[BatchSlice], extended: Sequence[BatchSlice], given: memoryview | None
    ) -> bytes | None:
        """Return the inputs of the `extended` slices: for each, the stored rows and then its share of `given`."""
        if given is None:
            return None
        pieces: list[bytes | memoryview] = []
        row_bytes = len(given) // sum(part.num_tokens for part in parts)
        for part, whole in zip(parts, extended, strict=True):
            if whole.position < part.position:
                pieces.append(self._inputs.of(self._stored(whole)._replace(num_tokens=part.position - whole.position)))
            pieces.append(given[: part.num_tokens * row_bytes])
            given = given[part.num_tokens * row_bytes :]
        return b"".join(pieces)

    def _given(self, inputs: bytes | None) -> dict[str, Any]:
        """Convert stored inputs to the argument of `Backend.forward`."""
        if inputs is None:
            return {}
        return {"tokens": array(_TOKEN, inputs).tolist()} if self._a.first else {"states": memoryview(inputs)}


def _without_replay(output: BatchOutput, parts: Sequence[BatchSlice], extended: Sequence[BatchSlice]) -> BatchOutput:
    """Remove the hidden states of replayed rows, which the next stage got when they were first computed."""
    if output.states is None:
        return output
    row_bytes = len(output.states) // sum(part.num_tokens for part in extended)
    pieces, end = [], 0
    for part, whole in zip(parts, extended, strict=True):
        end += whole.num_tokens * row_bytes
        pieces.append(output.states[end - part.num_tokens * row_bytes : end])
    return output._replace(states=memoryview(b"".join(pieces)))
