"""What a stage sent on is held in memory and on disk, each within its bound, and comes back as it was."""

import errno
import os
import random

from hypothesis import given
from hypothesis import strategies as st

from mesh.worker.backends.contract import BatchSlice
from mesh.worker.ring.cache.outputs import ActivationStore
from mesh.worker.ring.cache.spill import Spill

ROW = 6
number = st.integers(0, 3)
#: Rows that take the place of the last few, a sequence that begins as another one does, or the end of one.
change = st.one_of(
    st.tuples(st.just("add"), number, st.integers(0, 9), st.integers(1, 12)),
    st.tuples(st.sampled_from(["fork", "take"]), number, number, st.integers(0, 9)),
    st.tuples(st.just("drop"), number, st.just(0), st.just(0)),
)


@given(st.lists(change, max_size=40), st.sampled_from([0, 100, 1 << 20]), st.integers())
def test_rows_come_back_as_they_were_and_are_dropped_only_where_the_disk_is_full_too(changes, disk_bytes, seed):
    outputs, true, chance = ActivationStore(80, Spill(disk_bytes, block_bytes=16)), {}, random.Random(seed)
    for what, one, other, count in changes:
        if what == "add":
            position, rows = max(0, len(true.get(one, b"")) // ROW - other), chance.randbytes(count * ROW)
            outputs.add([BatchSlice(one, position, count)], rows)
            true[one] = true.get(one, b"")[: position * ROW] + rows
            assert outputs.nbytes <= 80
        elif what == "drop":
            outputs.drop(one)
            true.pop(one, None)
        elif one not in true and count * ROW <= len(true.get(other, b"")):
            outputs.fork(one, other, count, move=what == "take")
            true[one] = true.get(other, b"")[: count * ROW]
            if what == "take" and one != other:
                outputs.drop(other)
                true.pop(other, None)
        for each, rows in true.items():
            held = outputs.positions(each)
            assert held == len(rows) // ROW or (held == 0 and disk_bytes <= 100)
            for start in range(held):
                assert outputs.of(BatchSlice(each, start, min(4, held - start))) == rows[start * ROW :][: 4 * ROW]
    outputs.clear()
    assert (outputs.nbytes, outputs._spill._file) == (0, None)


def test_a_full_disk_costs_the_oldest_rows_and_nothing_else(monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "pwrite", full)
    outputs = ActivationStore(100, Spill(1 << 20, block_bytes=16))
    outputs.add([BatchSlice(1, 0, 10), BatchSlice(2, 0, 10)], bytes(20 * ROW))
    assert (outputs.positions(1), outputs.positions(2), outputs._spill._file) == (0, 10, None)


def test_hidden_states_reach_the_disk_only_encrypted():
    spill, states = Spill(1 << 20, block_bytes=64), b"hidden states..." * 4
    blocks = [spill.write(states), spill.write(states)]
    stored = os.pread(spill._file.fileno(), 128, 0)
    assert len(stored) == 128 and b"hidden" not in stored and stored[:64] != stored[64:]
    assert list(map(spill.read, blocks)) == [states, states]
    spill.free(blocks)
