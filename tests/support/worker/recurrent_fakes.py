"""A fake backend that refuses whatever a recurrent one would, and rings that draft whatever the clock says."""

from __future__ import annotations

import threading
from contextlib import contextmanager

from mesh.errors import RequestError
from mesh.protocol.worker import Shutdown
from mesh.worker.ring.scheduling.chains import ChainSpeculation
from mesh.worker.ring.scheduling.micro_batches import MicroBatches
from tests.support.worker.ring_fakes import Cast, FakeBackend
from topology.cost.drafts import DraftCosts
from topology.model import state_slots


class RecurrentFake(FakeBackend):
    """Continues a sequence only at its start, its end or a snapshot, and has a limited number of slots."""

    can_rewind = False
    takes_snapshots = True

    def __init__(self, assignment):
        super().__init__(assignment)
        self.snapshots = {}

    def _held(self, parts, hidden):
        for part in parts:
            self.snapshots[part.seq_id] = self._up_to(part.seq_id, part.position)
        self._count()
        return super()._held(parts, hidden)

    def fork(self, number, source, position, *, max_len, move):
        kept = self._up_to(source, position)
        super().fork(number, source, position, max_len=max_len, move=move)
        self.snapshots[number] = kept if move else set()
        if move:
            del self.snapshots[source]
        self._count()

    def keep_snapshots(self, seq_id, positions):
        if seq_id in self.held:
            self.snapshots[seq_id] = {*self.snapshots[seq_id], len(self.held[seq_id])} & set(positions)
            self._count()

    def drop(self, number):
        super().drop(number)
        self.snapshots.pop(number, None)

    def drop_all(self):
        super().drop_all()
        self.snapshots.clear()

    def _up_to(self, seq_id, position):
        snapshots = self.snapshots.get(seq_id, set())
        if position not in (0, len(self.held.get(seq_id, ())), *snapshots):
            raise RequestError(f"no state at position {position}")
        return {at for at in snapshots if at <= position}

    def _count(self):
        assert sum(1 + len(each) for each in self.snapshots.values()) <= state_slots(self.a.requests)


def always_draft(monkeypatch):
    """Make every pass of a ring seem so long that all drafts pay, with several windows in flight."""
    costs = DraftCosts(pass_s=1.0, step_s=0.001, row_s=0.0001)
    monkeypatch.setattr(ChainSpeculation, "_costs", lambda self, seq, streams: costs if self._allowed else None)
    monkeypatch.setattr(MicroBatches, "_fits", 8)


def connected(sizes, **changes):
    """A ring whose assignments have `changes`."""
    cast = Cast(sizes)
    for seat in cast.seats:
        seat.a = seat.a.changed(**changes)
    cast.connect()
    return cast


@contextmanager
def threaded(cast):
    """Connect a ring with shards: their collectives wait for each other, so every step loop has a thread."""
    cast.threaded = True
    threads = [threading.Thread(target=seat.loop.run, daemon=True) for seat in cast.seats]
    for thread in threads:
        thread.start()
    try:
        cast.connect()
        yield cast
    finally:
        for seat in cast.seats:
            seat.tell(Shutdown, (99, ""))
        for thread in threads:
            thread.join(5)


def total(cast, name, request="r"):
    """The sum of a figure in the timings of a request's tokens."""
    return sum(event.timings.get(name, 0) for event in cast.last.tokens(request))
