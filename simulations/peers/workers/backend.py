"""The backend of simulated workers: hashes in place of layers, and the time that the cost model gives.

The KV cache of a position is a hash of all tokens up to there. A hidden state holds the token, the sender's hash, and
the number of layers passed. A stage whose own hash or first layer disagrees goes on with another hash, so a wrong cache
or a skipped layer anywhere in the ring changes the tokens. Calls that a real backend would refuse, or that would take
more memory than it has, are reported as bugs.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any, Final

import numpy as np

from mesh.errors import RequestError
from mesh.protocol.assignment import Assignment
from mesh.protocol.sequences import is_branch
from mesh.worker.backends.contract import GGML_WORTH_ROWS, MAX_SEQUENCES, BatchOutput, BatchSlice, check_records
from mesh.worker.blame import DeviceLost
from simulations.peers.stand_ins import named, stored_bytes
from simulations.peers.tokens import (
    BREAKS,
    BYTE_WEIGHT,
    CRASHES,
    FAILS,
    POISONED_AT,
    VOCABULARY,
    advance,
    next_token,
    state_after,
)
from simulations.peers.workers.intake import HashIntake
from simulations.peers.workers.process import SegmentationFault, SimulatedWorker
from simulations.peers.workers.timing import SimulatedGroup, stage_of
from topology.cost.prefiller import HANDLED_BYTES_PER_S
from topology.cost.weights import kv_bytes, spanned_bytes
from topology.model import GGML, JAX, ModelSpec
from topology.network.encodings import coded_bytes
from topology.plan import Stage

#: A hidden state has the token, the hash and the number of layers passed.
_ROW_BYTES: Final = 24


def _row_format(model: ModelSpec, code: str) -> struct.Struct:
    """The format of one position's hidden state, padded so that it weighs as much on the network as the model's."""
    return struct.Struct(f"<QQQ{max(0, round(coded_bytes(model, code) / BYTE_WEIGHT) - _ROW_BYTES)}x")


def _weight_bytes(model: ModelSpec, stage: Stage) -> int:
    """The stored bytes of the weights of a stage's first shard."""
    whole = (0, model.kv_heads), (0, model.heads), (0, model.intermediate)
    share = spanned_bytes(model, stage.rank0.spans(model)) / spanned_bytes(model, whole)
    return round(share * stored_bytes(model, range(stage.start, stage.end)))


def sample(logits: np.ndarray, *_: Any, **__: Any) -> int:
    """Return the next token from the logits of `HashBackend`, which are a single number: that token's id.

    Those of a draft model are real logits.
    """
    return int(logits[0] if len(logits) == 1 else logits.argmax())


class HashBackend:
    """A backend that computes hashes for an assignment's layers. Implements `mesh.worker.backends.contract.Backend`.

    There are no collectives: rank 0 of a stage computes the hashes alone, and other ranks cache zeros.
    """

    can_rewind = shares_forks = True
    prefix_ttl_rows = math.inf
    numeric_class = "simulated"
    quantisation_error = (0.0, 0.0)
    vocab, kv_bytes = VOCABULARY, 0

    def __init__(self, worker: SimulatedWorker, assignment: Assignment) -> None:
        model = named(worker.world.models, assignment.model)
        self.hidden = model.hidden
        self.assignment = assignment
        self.layers_computed = 0
        self._worker = worker
        self._row_in = _row_format(model, assignment.link.code_in)
        self._row = _row_format(model, assignment.link.code)
        self._alone = SimulatedGroup(worker, {worker: assignment}, {})
        stage = stage_of(model, {worker: assignment})
        self.weight_bytes = _weight_bytes(model, stage)
        is_alone = assignment.size == 1 and not assignment.members
        self.intake = HashIntake() if assignment.first and is_alone and assignment.backend == GGML else None
        #: What one position takes in one layer.
        self._position_bytes = kv_bytes(model, stage.rank0.kv_heads[1] - stage.rank0.kv_heads[0], 1)
        if (form := model.format(stage.rank0.held)) is not None:
            self._position_bytes = round(self._position_bytes * model.cached_bytes(form) / model.element_bytes)
        self._closed = False
        #: By sequence, the token and the hash of each position.
        self._cache: dict[int, tuple[list[int], list[int]]] = {}
        #: For each branch of a draft tree, how many positions it shares with other sequences.
        self._shared: dict[int, int] = {}

    @property
    def attended_cells(self) -> int:
        """See `mesh.worker.backends.contract.attended_cells`."""
        if not self._alone.habits.reads_all_cells:
            return 0
        return sum(len(text) - self._shared.get(seq_id, 0) for seq_id, (text, _) in self._cache.items())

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
        """Simulate a forward pass over `parts`: compute hashes in place of hidden states, and spend virtual time.

        A poison prompt, whose last token encodes a failure to inject, makes this raise that failure.
        """
        a, num_rows = self.assignment, sum(part.num_tokens for part in parts)
        inputs: list[tuple[Any, ...]]
        if self.intake is not None and (prefilled := self.intake.take(parts)) is not None:
            layers, rows = len(prefilled.records), self._row_in.iter_unpack(prefilled.rows)
            inputs = [
                (own, hashed, passed - layers) for own, (_, hashed, passed) in zip(tokens or (), rows, strict=True)
            ]
            group = SimulatedGroup(self._worker, {self._worker: replace(a, start=layers)}, {})
            self._worker.spend(layers * num_rows * self._position_bytes / HANDLED_BYTES_PER_S)
        elif not a.rank0:
            inputs = [(0, None, a.start)] * num_rows
        elif states is None:
            inputs = [(token, None, 0) for token in tokens or ()]
        else:
            inputs = list(self._row_in.iter_unpack(states))
        self._require(not self._closed, "a closed backend is to compute")
        self._require(len(inputs) == num_rows, "a step has the wrong inputs")
        (group or self._alone).compute(parts, self.attended_cells)
        repeats = self._worker.world.repeats
        outputs: list[bytes] = []
        logits: list[int] = []
        non_finite: list[int] = []
        first = 0
        for index, part in enumerate(parts):
            text, hashes = self._append(part, inputs[first : first + part.num_tokens])
            first += part.num_tokens
            if a.rank0 and not a.last:
                outputs += (self._row.pack(text[at], hashes[at], a.end) for at in range(part.position, len(text)))
            elif a.rank0 and part.num_logits:
                sampled = range(len(text) - part.num_logits, len(text))
                logits += (next_token(text, hashes[at], at + 1, repeats=repeats) for at in sampled)
                non_finite += [index] * self._fails(part, text, hashes)
        self.layers_computed += a.end - a.start
        self._check_capacity()
        if outputs:
            return BatchOutput(memoryview(b"".join(outputs)))
        return BatchOutput(None, np.array(logits, np.float32)[:, None] if logits else None, tuple(non_finite))

    def _append(self, part: BatchSlice, inputs: Sequence[tuple[Any, ...]]) -> tuple[list[int], list[int]]:
        """Append a batch slice's rows to the simulated KV cache. Returns the tokens and hashes of its whole
        sequence.
        """
        text, hashes = self._cache.setdefault(part.seq_id, ([], []))
        self._require(part.position <= len(text), f"position {part.position} follows {len(text)} cached ones")
        self._require(part.position + part.num_tokens <= part.max_len, "a sequence exceeds its max_len")
        del text[part.position :], hashes[part.position :]
        state = hashes[-1] if hashes else state_after(self.assignment.model, ())
        for token, theirs, layers in inputs:
            state = advance(state, token)
            if layers != self.assignment.start or theirs not in (None, state):
                state = advance(state, 1)
            text.append(token)
            hashes.append(state)
        return text, hashes

    def _fails(self, part: BatchSlice, text: Sequence[int], hashes: Sequence[int]) -> bool:
        """Inject the failure that a poison prompt encodes, if it is due. Returns True if only this request fails.

        Raises DeviceLost or SegmentationFault for a failed device or worker, and RequestError in place of True if the
        stage has several shards.
        """
        if self.assignment.model in self._worker.world.crashing_models:
            raise SegmentationFault
        if len(text) < part.prompt_len + POISONED_AT:
            return False
        poison = text[part.prompt_len - 1]
        if poison not in (BREAKS, CRASHES, FAILS):
            return False
        self._worker.world.breaks[hashes[part.prompt_len - 1]] += 1
        if poison != FAILS:
            self._worker.world.poisoned_s[self._worker.job] = self._worker.now_s()
        if poison == BREAKS:
            raise DeviceLost("a step failed")
        if poison == CRASHES:
            raise SegmentationFault
        if self.assignment.size > 1:  # after NaN, rank 0 would block until the other shards say why
            raise RequestError("no finite logits")
        return True

    def _check_capacity(self) -> None:
        capacity = self.assignment.context * self.assignment.requests
        cached = sum(len(text) - self._shared.get(seq_id, 0) for seq_id, (text, _) in self._cache.items())
        self._require(cached <= capacity, f"the KV cache holds {cached} positions of {capacity}")
        self._require(len(self._cache) <= MAX_SEQUENCES, f"the KV cache holds {len(self._cache)} sequences")

    def _require(self, condition: bool, otherwise: str) -> None:
        if not condition:
            self._worker.report_bug(otherwise)
            raise ValueError(otherwise)

    def fork(self, seq_id: int, source: int, position: int, *, max_len: int, move: bool) -> None:
        """Start sequence `seq_id` from the first `position` cached positions of `source`, which `move` then frees."""
        text, hashes = self._cache.get(source, ([], []))
        self._require(position <= len(text), f"a fork takes {position} positions of {len(text)}")
        self._cache[seq_id] = text[:position], hashes[:position]
        if is_branch(seq_id):
            self._shared[seq_id] = position
            self._worker.world.counts["accepted_branches"] += self.assignment.last and not self.assignment.first
        else:
            self._worker.world.counts["prefix_hits"] += self.assignment.first and self.assignment.rank0
        if move:
            del self._cache[source]

    def export_cache(self, part: BatchSlice) -> list[bytes]:
        """Return a record of a slice of a sequence for each layer.

        It has the hash at the slice's end and its tokens, padded to the weight of a layer's keys and values.
        """
        text, hashes = self._cache[part.seq_id]
        end, layers = part.position + part.num_tokens, self.assignment.end - self.assignment.start
        self._require(end <= len(text), f"{end} positions of {len(text)} are to be saved")
        if self.assignment.prefill_times:
            self._worker.spend(layers * part.num_tokens * self._position_bytes / HANDLED_BYTES_PER_S)
        record = struct.pack(f"<Q{part.num_tokens}H", hashes[end - 1], *text[part.position : end])
        return [record.ljust(part.num_tokens * self._position_bytes // BYTE_WEIGHT, b"\0")] * layers

    def narrow(self, a: Assignment) -> HashBackend:
        """Close this backend, and return one for `a`, a subset of its layers, that takes over the KV cache.

        The cache needs no change, because the hashes are the same at all layers.
        """
        narrower = (type(self) if self.can_rewind else HashBackend)(self._worker, a)
        narrower._cache = self._cache
        self.close()
        return narrower

    def share_weights(self) -> HashBackend:
        """Return a second backend for the same layers, with an empty KV cache."""
        return type(self)(self._worker, self.assignment)

    def forfeit(self) -> None:
        """Does nothing: this backend has no collectives that other shards could hang in after a failed step."""

    def skip(self, parts: Sequence[BatchSlice], *, group: Any, timeout_s: float | None = None) -> None:
        """Does nothing: this backend has no collectives to join for a request that has failed."""

    def drop(self, seq_id: int) -> None:
        """Free a sequence's simulated KV cache. Unknown ids are ignored."""
        self._cache.pop(seq_id, None)
        self._shared.pop(seq_id, None)

    def drop_all(self) -> None:
        """Free the simulated KV cache of every sequence."""
        self._cache = {}

    def close(self) -> None:
        """Free the simulated KV cache, and mark the backend as closed."""
        self._closed, self._cache = True, {}


class RecurrentHashBackend(HashBackend):
    """The same for a recurrent model. Implements `mesh.worker.backends.contract.RecurrentBackend`."""

    can_rewind = shares_forks = False
    takes_snapshots = True

    def __init__(self, worker: SimulatedWorker, assignment: Assignment) -> None:
        super().__init__(worker, assignment)
        #: By sequence, the positions of its snapshots.
        self._snapshots: dict[int, set[int]] = {}

    def keep_snapshots(self, seq_id: int, positions: Collection[int]) -> None:
        """Free a sequence's snapshots except those at `positions`, and take one if its end is among them."""
        if seq_id in self._cache:
            self._snapshots[seq_id] = self._restorable(seq_id) & set(positions)
            self._check_capacity()

    def fork(self, seq_id: int, source: int, position: int, *, max_len: int, move: bool) -> None:
        """Start sequence `seq_id` from the end of `source`, or from one of its snapshots."""
        kept = self._up_to(source, position)
        super().fork(seq_id, source, position, max_len=max_len, move=move)
        self._snapshots[seq_id] = kept if move else set()

    def _append(self, part: BatchSlice, inputs: Sequence[tuple[Any, ...]]) -> tuple[list[int], list[int]]:
        self._snapshots[part.seq_id] = self._up_to(part.seq_id, part.position)
        return super()._append(part, inputs)

    def export_state(self, seq_id: int, position: int) -> list[bytes]:
        """Return an empty record for each layer, because the records of the KV cache have the hash already."""
        return [b""] * (self.assignment.end - self.assignment.start)

    def _restorable(self, seq_id: int) -> set[int]:
        return {*self._snapshots[seq_id], len(self._cache[seq_id][0])} if seq_id in self._cache else set()

    def _up_to(self, seq_id: int, position: int) -> set[int]:
        """Return the snapshots that remain when a sequence goes back to `position`, which must have a state."""
        self._require(position in {0, *self._restorable(seq_id)}, f"no recurrent state is kept at {position}")
        return {at for at in self._snapshots.get(seq_id, ()) if at <= position}

    def _check_capacity(self) -> None:
        super()._check_capacity()
        self._snapshots = {seq_id: self._snapshots[seq_id] for seq_id in self._cache}
        held, slots = sum(1 + len(each) for each in self._snapshots.values()), self.assignment.state_slots
        self._require(held <= slots, f"{held} recurrent states are held in {slots} slots")


class StoringHashBackend(HashBackend):
    """The same, which keeps and loses prefixes as its assignment's real backend does.

    Implements `mesh.worker.backends.contract.StoringBackend`.
    """

    def __init__(self, worker: SimulatedWorker, assignment: Assignment) -> None:
        super().__init__(worker, assignment)
        model = named(worker.world.models, assignment.model)
        shard = stage_of(model, {worker: assignment}).rank0
        kind = next(each.kind for each in worker.world.sites[worker.site].devices if each.name == shard.device)
        self.numeric_class = shard.held
        self.cache_layout = "" if assignment.backend == JAX else "simulated"
        self.saves_when_idle = False
        if assignment.backend == GGML:
            self.numeric_class += f" on {kind} {assignment.cache.cache_format}"
            self.prefix_ttl_rows = GGML_WORTH_ROWS * model.hidden
            self.saves_when_idle = kind != "cpu" and not (model.attention and model.attention.window)

    def export_cache(self, part: BatchSlice) -> list[bytes]:
        """See `HashBackend.export_cache`. A GPU takes time for the copy."""
        if self.saves_when_idle:
            self._worker.copy((self.assignment.end - self.assignment.start) * part.num_tokens * self._position_bytes)
        return super().export_cache(part)

    def import_cache(self, part: BatchSlice, records: Sequence[bytes], states: Sequence[bytes] | None) -> None:
        """Fill a slice from records. Those of another text change the tokens, as a wrong cache in memory does."""
        check_records(self.assignment.end - self.assignment.start, records, states)
        saved_hash, *tokens = struct.unpack_from(f"<Q{part.num_tokens}H", records[0])
        _, hashes = self._append(part, [(token, None, self.assignment.start) for token in tokens])
        if hashes[-1] != saved_hash or len(set(records)) > 1:
            hashes[-1] = advance(hashes[-1], 1)
        self._worker.world.counts["loaded_segments"] += self.assignment.rank0
        self._check_capacity()


def backend_of(worker: SimulatedWorker, assignment: Assignment) -> HashBackend:
    """Return a new backend of the kind that the worker's world has."""
    if worker.world.recurrent:
        return RecurrentHashBackend(worker, assignment)
    return (StoringHashBackend if worker.world.prefix_cache_bytes else HashBackend)(worker, assignment)
