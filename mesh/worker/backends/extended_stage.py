"""A stage that took over layers of a lost neighbour while keeping its own KV caches.

The original layers stay one backend, and the new layers before or after them are separate backends. The stage may also
have given away its first layers: with little memory, losing the last stage shifts all others. Sequences from an earlier
epoch lack keys and values only in the new layers, so their rows are computed only there. The original layers' outputs
are known, because the stage stored what it sent.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, cast

from mesh.protocol.assignment import Assignment
from mesh.protocol.stage_changes import lacking
from mesh.worker.backends.contract import (
    MAX_SEQUENCES,
    Backend,
    BatchOutput,
    BatchSlice,
    Loader,
    Progress,
    StoringBackend,
    attended_cells,
    cache_layout,
    head_of,
    intake_of,
)


def without_first(former: Backend, before: Assignment, after: Assignment) -> tuple[Backend, Assignment] | None:
    """Drop the layers of `before` that precede `after`. Returns the remaining backend and its assignment, or None if
    the backend cannot drop layers without a reload.
    """
    if before.start >= after.start:
        return None if before.start == after.start and before.link.code_in != after.link.code_in else (former, before)
    # A stage now precedes this one, even if this one was the first.
    left = before.alone.changed(
        start=after.start, stage=before.stage + 1, stages=before.stages + 1, code_in=after.link.code_in
    )
    kept = former.narrow(left)
    return None if kept is None else (kept, left)


def extend(former: Backend, before: Assignment, after: Assignment, load: Loader, progress: Progress) -> ExtendedStage:
    """Extend the `former` backend to the assignment `after` by loading the missing layers with `load`.

    If loading fails, all backends are closed and the error is re-raised.
    """
    parts = [(before, former)]
    try:
        for new in lacking(before, after):
            parts.insert(0 if new.start < before.start else len(parts), (new, load(new, None, progress)))
    except BaseException:
        for _, part in parts:
            part.close()
        raise
    return ExtendedStage(parts, former, ends=after.last and before.end == after.end)


class _Known(NamedTuple):
    """How many positions of a sequence the original layers cache, and their stored outputs if those are needed."""

    positions: int
    sent: memoryview


class ExtendedStage:
    """A `mesh.worker.backends.contract.Backend` that chains several backends with consecutive layers (`stages`).

    `former` is the one that already has KV caches. `ends` means that its layers are the model's last, so its outputs
    for earlier positions are not needed.
    """

    def __init__(self, stages: Sequence[tuple[Assignment, Backend]], former: Backend, *, ends: bool) -> None:
        parts = [part for _, part in stages]
        self.ends = ends
        self._stages = stages
        self.can_rewind = all(part.can_rewind for part in parts)
        self.max_sequences = min(getattr(part, "max_sequences", MAX_SEQUENCES) for part in parts)
        self.prefix_ttl_rows = min(part.prefix_ttl_rows for part in parts)
        self.numeric_class = former.numeric_class
        self.quantisation_error = (0.0, 0.0)
        self.hidden, self.vocab = former.hidden, former.vocab
        self.head, self.intake = head_of(parts[-1]), intake_of(parts[0]) if stages[0][0].first else None
        self.cache_layout = cache_layout(former)
        self._parts = parts
        self._former = parts.index(former)
        self._known: dict[int, _Known] = {}

    def keep(self, seq_id: int, positions: int, sent: bytes) -> None:
        """Record that the original layers cache `positions` positions of a resumed sequence, with the outputs
        `sent`.
        """
        self._known[seq_id] = _Known(positions, memoryview(sent))

    def skips_layers(self, parts: Sequence[BatchSlice]) -> bool:
        """Whether some rows of a batch would pass only the new layers."""
        return any(part.position < self._known[part.seq_id].positions for part in parts if part.seq_id in self._known)

    @property
    def layers_computed(self) -> int:
        """Layers computed so far, summed over the chained backends."""
        return sum(part.layers_computed for part in self._parts)

    @property
    def weight_bytes(self) -> int:
        """Bytes of weights in all chained backends."""
        return sum(part.weight_bytes for part in self._parts)

    @property
    def attended_cells(self) -> int:
        """See `mesh.worker.backends.contract.attended_cells`."""
        return max(map(attended_cells, self._parts))

    @property
    def kv_bytes(self) -> int:
        """Bytes of KV cache in all chained backends."""
        return sum(part.kv_bytes for part in self._parts)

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
        """Run one forward pass through the chained backends (see `Backend.forward`).

        Rows that the original layers already cache are computed in the new layers only.
        """
        given: Any = states if tokens is None else tokens
        counts = [self._count(part) for part in parts]
        if not any(counts):
            return self._through(parts, given, on_device=on_device)
        size = len(given) // sum(part.num_tokens for part in parts)
        outputs: list[BatchOutput] = []
        first = 0
        for part, count in zip(parts, counts, strict=True):
            rows = given[first * size : (first + part.num_tokens) * size]
            first += part.num_tokens
            found = [self._beside(part._replace(num_tokens=count, num_logits=0), rows[: count * size])] if count else []
            if count < part.num_tokens:
                rest = part._replace(position=part.position + count, num_tokens=part.num_tokens - count)
                found.append(self._through([rest], rows[count * size :]))
            outputs.append(_joined(found))
        return _joined(outputs)._replace(
            non_finite=tuple(place for place, each in enumerate(outputs) if each.non_finite)
        )

    def _count(self, part: BatchSlice) -> int:
        """Return how many of a batch slice's rows can skip the stage's original layers, which already cache them."""
        known = self._known.get(part.seq_id)
        if known is None:
            return 0
        count = max(0, min(part.num_tokens - part.num_logits, known.positions - part.position))
        if not count:
            del self._known[part.seq_id]  # from here on every row passes all layers
        return count

    def _through(self, parts: Sequence[BatchSlice], given: Any, *, on_device: bool = False) -> BatchOutput:
        output, non_finite = BatchOutput(), set[int]()
        for place, backend in enumerate(self._parts):
            last = place == len(self._parts) - 1
            output = _forward(backend, parts, given, on_device=on_device and last)
            non_finite.update(output.non_finite)
            given = output.states
        self.quantisation_error = max(part.quantisation_error for part in self._parts)
        return output._replace(non_finite=tuple(sorted(non_finite)))

    def _beside(self, part: BatchSlice, given: Any) -> BatchOutput:
        """Compute rows in the new layers only, using stored outputs in place of the original layers."""
        for backend in self._parts[: self._former]:
            inputs = {"states": memoryview(given)} if isinstance(given, memoryview | bytes) else {"tokens": given}
            getattr(backend, "fill_caches", backend.forward)([part], **inputs)  # the stored outputs replace its own
        known = self._known[part.seq_id]
        size = len(known.sent) // known.positions
        output = BatchOutput(known.sent[part.position * size : (part.position + part.num_tokens) * size] or None)
        for backend in self._parts[self._former + 1 :]:
            output = _forward(backend, [part], output.states)
        return output

    @property
    def parts(self) -> Sequence[Backend]:
        """The underlying backends, flattened, so that a reload can reuse their weights."""
        return [each for part in self._parts for each in (part.parts if isinstance(part, ExtendedStage) else (part,))]

    def replace_parts(self, change: Callable[[Backend], Backend]) -> None:
        """Replace each chained backend by what `change` returns for it."""
        self._parts = [change(part) for part in self._parts]
        self._stages = [(own, part) for (own, _), part in zip(self._stages, self._parts, strict=True)]

    def narrow(self, a: Assignment) -> Backend | None:
        """Drop the layers before `a.start`, and return a backend for the rest that keeps their KV caches.

        Returns None if that would need a reload, or while some sequences are not yet cached in all layers.
        """
        if self._known:
            return None
        stays = [(own, part) for own, part in self._stages if own.end > a.start]
        found = without_first(stays[0][1], stays[0][0], a)
        if found is None:
            return None
        for own, part in self._stages:
            if own.end <= a.start:
                part.close()
        first, left = found
        stages = [(left, first), *stays[1:]]
        return first if len(stages) == 1 else ExtendedStage(stages, first, ends=self.ends)

    def share_weights(self) -> Backend | None:
        """Return a second chain of backends that shares these weights, or None if any backend cannot share."""
        shared = [(own, other) for own, part in self._stages if (other := part.share_weights()) is not None]
        return ExtendedStage(shared, shared[0][1], ends=self.ends) if len(shared) == len(self._stages) else None

    def forfeit(self) -> None:
        """Do nothing: this stage has a single shard, so no collective waits for it after a failed step."""

    def skip(self, parts: Sequence[BatchSlice], *, group: Any, timeout_s: float | None = None) -> None:
        """Do nothing: this stage has a single shard, so no collective waits for a failed request's rows."""

    def fork(self, seq_id: int, source: int, position: int, *, max_len: int, move: bool) -> None:
        """Start sequence `seq_id` from the first `position` cached positions of `source`, in every chained backend."""
        for part in self._parts:
            part.fork(seq_id, source, position, max_len=max_len, move=move)
        self._known.pop(seq_id, None)

    def export_cache(self, part: BatchSlice) -> list[bytes]:
        """See `StoringBackend`."""
        found = [cast("StoringBackend", each).export_cache(part) for each in self._parts]
        return [record for records in found for record in records] if all(found) else []

    def export_state(self, seq_id: int, position: int) -> list[bytes]:
        """See `StoringBackend`."""
        found = [cast("StoringBackend", each).export_state(seq_id, position) for each in self._parts]
        return [record for records in found for record in records] if all(found) else []

    def import_cache(self, part: BatchSlice, records: Sequence[bytes], states: Sequence[bytes] | None) -> None:
        """See `StoringBackend`. The original layers lose what they cache beyond the slice."""
        self._known.pop(part.seq_id, None)
        first = self._stages[0][0].start
        for a, backend in self._stages:
            own = slice(a.start - first, a.end - first)
            cast("StoringBackend", backend).import_cache(part, records[own], None if states is None else states[own])

    def drop(self, seq_id: int) -> None:
        """Free a sequence's KV cache in every chained backend."""
        for part in self._parts:
            part.drop(seq_id)
        self._known.pop(seq_id, None)

    def drop_all(self) -> None:
        """Free all KV caches in every chained backend."""
        for part in self._parts:
            part.drop_all()
        self._known.clear()

    def close(self) -> None:
        """Close every chained backend."""
        for part in self._parts:
            part.close()


def _forward(backend: Backend, parts: Sequence[BatchSlice], given: Any, *, on_device: bool = False) -> BatchOutput:
    """Run one step of a backend from token ids, or from the previous backend's hidden states."""
    if isinstance(given, memoryview | bytes):
        return backend.forward(parts, states=memoryview(given), on_device=on_device)
    return backend.forward(parts, tokens=given, on_device=on_device)


def _joined(outputs: Sequence[BatchOutput]) -> BatchOutput:
    """Concatenate the rows of several outputs."""
    if len(outputs) == 1:
        return outputs[0]
    import numpy as np

    states = [each.states for each in outputs if each.states is not None]
    logits = [each.logits for each in outputs if each.logits is not None]
    non_finite = (0,) if any(each.non_finite for each in outputs) else ()
    return BatchOutput(
        memoryview(b"".join(states)) if states else None,
        np.concatenate(logits) if logits else None,
        non_finite,
        head_states={seq_id: rows for each in outputs for seq_id, rows in each.head_states.items()},
    )
