"""Tracks what a shard caches of each sequence, so that the next epoch can resume from there. Pure.

Drafted positions may hold wrong tokens. Later steps reveal which: they start after the last accepted token, or carry
the number of confirmed positions. Until then the draft tokens are recorded, so that the ring's server can compare them
with the actual output.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from mesh.errors import WorkerError
from mesh.protocol.sequences import PREFIX_SLACK, is_branch, is_prefix
from mesh.protocol.worker import CachedRequest, ResumeRequest
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.checks.recorder import SampleRecorder
from mesh.worker.ring.cache.outputs import ActivationStore
from mesh.worker.ring.cache.prefix_cache import CachedPrefix
from mesh.worker.ring.frames import Fork, StepFrame


class SequenceTable:
    """The bookkeeping for one shard's cached sequences. The backend holds their keys and values."""

    def __init__(self, outputs: ActivationStore | None = None) -> None:
        self.outputs = ActivationStore() if outputs is None else outputs
        self.sample = SampleRecorder()
        self._epoch = 0
        self._requests: dict[int, str] = {}
        self._filled: dict[int, int] = {}
        #: Filled positions of the sequences that only some of the layers cache.
        self._partial: dict[int, int] = {}
        self._drafted: dict[int, list[int]] = {}
        self._last: dict[int, BatchSlice] = {}
        #: By sequence id, the fork that the sequence started from, if any.
        self.forks: dict[int, Fork] = {}
        #: On a first stage and its standby, by sequence id: the texts that the next epoch needs to match prefixes.
        self.texts: dict[int, CachedPrefix] = {}

    def filled(self, seq_id: int) -> int:
        """Return how many positions of a sequence are cached."""
        return self._filled.get(seq_id, 0)

    def num_confirmed(self, seq_id: int) -> int:
        """Return how many cached positions of a sequence are final, which excludes unverified drafts."""
        return self.filled(seq_id) - len(self._drafted.get(seq_id, ()))

    def request_of(self, seq_id: int) -> str:
        """Return the name of a sequence's request; empty if it is unknown."""
        return self._requests.get(seq_id, "")

    def lengths(self) -> Mapping[int, int]:
        """Return how many positions are cached of each sequence, by its id."""
        return self._filled

    def sequences(self) -> list[tuple[BatchSlice, str]]:
        """Return each sequence's last computed slice, with its request id."""
        return [(part, self._requests[seq_id]) for seq_id, part in self._last.items() if seq_id in self._requests]

    def any(self, seq_ids: Iterable[int]) -> bool:
        """Whether any of the sequences is cached."""
        return not self._filled.keys().isdisjoint(seq_ids)

    def enter(self, step: StepFrame) -> None:
        """Record that a step is about to run: the positions that it writes are invalid until `computed`."""
        for each in step.sampling:
            self._requests[each.seq_id] = each.request
        for part in step.parts:
            self._cut(part.seq_id, part.position)
            self._last[part.seq_id] = part

    def computed(self, step: StepFrame) -> None:
        """Record that all rows of a step are now cached."""
        for index, part in enumerate(step.parts):
            drafts = step.drafts[index] if step.drafts else []
            if len(drafts) == part.num_tokens:  # draft-only step: earlier drafts may still be rejected
                before = self._drafted.get(part.seq_id, [])
                drafts = [*before[max(0, len(before) - (part.position - step.confirmed)) :], *drafts]
            self._drafted[part.seq_id] = drafts
            self._filled[part.seq_id] = part.position + part.num_tokens

    def fork(self, fork: Fork) -> None:
        """Record that a sequence starts from another sequence's prefix."""
        self._filled[fork.seq_id], self._drafted[fork.seq_id] = fork.position, []
        if is_branch(fork.seq_id):
            return  # no standby or replacement will ask for it
        self.forks[fork.seq_id] = fork
        self.outputs.fork(fork.seq_id, fork.source, fork.position, move=fork.move)
        if fork.move:
            self.drop(fork.source)

    def drop(self, seq_id: int) -> None:
        """Forget a sequence. Unknown ids are ignored."""
        self.outputs.drop(seq_id)
        for held in (self._requests, self._filled, self._partial, self._drafted, self._last, self.forks, self.texts):
            held.pop(seq_id, None)

    def forget_partial(self) -> None:
        """Count as empty what only some layers cache. After another change of layers, nobody knows which those are."""
        self._partial = dict.fromkeys(self._partial, 0)

    def extend(self, added: Sequence[SequenceTable] = (), outputs: ActivationStore | None = None) -> None:
        """Update the table after the stage gained layers before or after its own.

        `added` are the new layers' tables; without any, the new layers cache nothing. `outputs` are the outputs of new
        layers at the end of the stage.
        """
        for seq_id in tuple(self._filled):
            held = min((each.filled(seq_id) for each in added), default=0)
            if not held:
                self._partial[seq_id] = self._filled.pop(seq_id)
                continue
            self._cut(seq_id, held)
            if seq_id in added[0].texts:  # the stage has become the first
                self.texts[seq_id] = added[0].texts[seq_id]
            if outputs is not None:
                self.outputs.take(seq_id, outputs)

    def missing_from(self, others: SequenceTable) -> list[int]:
        """Return the ids of the sequences that this table has and `others` lacks."""
        return [seq_id for seq_id in self._filled if seq_id not in others._filled]

    def held(self) -> list[CachedRequest]:
        """Return the cached requests that the next epoch can resume."""
        filled = self._partial | self._filled
        return [
            CachedRequest(
                request,
                seq_id,
                filled[seq_id],
                tuple(self._drafted[seq_id]),
                self.outputs.positions(seq_id),
                self._epoch,
                seq_id in self._partial,
            )
            for seq_id, request in self._requests.items()
            if filled.get(seq_id)
        ]

    def confirmed_requests(self) -> tuple[CachedRequest, ...]:
        """Return the cached requests that the next epoch can resume, not counting the positions of draft tokens.

        Each entry therefore stays valid for as long as its sequence is cached.
        """
        return tuple(each._replace(positions=each.positions - len(each.drafted), drafted=()) for each in self.held())

    def resume(self, resumed: Collection[ResumeRequest], stage: int, epoch: int) -> list[int]:
        """Keep only the `resumed` sequences, as stage `stage` of the epoch with counter `epoch`.

        Returns the ids of the sequences that the backend must drop. Raises WorkerError.
        """
        starts = {each.seq_id: each.starts for each in resumed}
        for each in resumed:
            surplus = self.filled(each.seq_id) - each.starts[stage]
            if surplus < 0 or (is_prefix(each.request) and surplus > PREFIX_SLACK):
                raise WorkerError(
                    f"request {each.request} is to resume at position {each.starts[stage]}, "
                    f"and {self.filled(each.seq_id)} are cached here"
                )
        partial = {each.seq_id: each.partial[stage] for each in resumed if each.partial}
        self._partial = {seq_id: min(held, partial.get(seq_id, 0)) for seq_id, held in self._partial.items()}
        spent = [seq_id for seq_id in self._filled if not (seq_id in starts and starts[seq_id][stage])]
        spent += [seq_id for seq_id, held in self._partial.items() if not held]
        for seq_id in spent:
            self.drop(seq_id)
        self._requests = {each.seq_id: each.request for each in resumed}
        for seq_id in self._filled:
            if not is_prefix(self._requests[seq_id]):  # no step follows that would cut the backend's cache too
                self._cut(seq_id, starts[seq_id][stage])
        lacking = {seq_id for seq_id, of in starts.items() if stage + 1 < len(of) and of[stage + 1] < of[stage]}
        self.outputs.want(lacking)
        self._epoch = epoch
        return spent

    def check_outputs(self, resumed: Iterable[ResumeRequest], stage: int) -> None:
        """Raise WorkerError unless the outputs of `stage` that the next stage needs for resuming are still stored."""
        for each in resumed:
            start = each.starts[stage]
            if min(each.starts[stage : stage + 2]) < start and self.outputs.positions(each.seq_id) < start:
                raise WorkerError(f"the next stage lacks inputs of request {each.request} that are not cached here")

    def partial(self, *, last: bool) -> list[tuple[int, int, bytes]]:
        """Remove and return the sequences that only some layers cache, as (id, positions, stored outputs).

        The outputs are empty on the `last` stage. The sequences count as empty afterwards.
        """
        found = []
        for seq_id, held in self._partial.items():
            positions = held if last else min(held, self.outputs.positions(seq_id))
            if positions:
                found.append((seq_id, positions, b"" if last else self.outputs.of(BatchSlice(seq_id, 0, positions))))
            self.outputs.drop(seq_id)
            self._drafted.pop(seq_id, None)
        self._partial = {}
        return found

    def _cut(self, seq_id: int, position: int) -> None:
        filled = self.filled(seq_id)
        if position < filled:
            drafted = self._drafted[seq_id]
            self._drafted[seq_id] = drafted[: max(0, position - filled + len(drafted))]
            self._filled[seq_id] = position


class Resumption:
    """Records which positions of resumed requests each stage still caches from an earlier epoch."""

    def __init__(self, resumed: Iterable[ResumeRequest] = ()) -> None:
        self._starts = {each.seq_id: each.starts for each in resumed}

    def sorted(self, step: StepFrame, stage: int) -> tuple[list[int], list[int]]:
        """Split a step's parts into the indices that `stage` must compute and those that it caches or loads."""
        if step.is_loaded_at(stage):
            return [], [0]
        lacking: list[int] = []
        held: list[int] = []
        for index, part in enumerate(step.parts):
            starts = self._starts.get(part.seq_id)
            (lacking if starts is None or part.position >= starts[stage] else held).append(index)
        return lacking, held
