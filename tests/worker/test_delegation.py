"""When a ring waits for its prefiller, on a clock that only the test advances."""

from mesh.protocol.worker import WorkerRequest
from mesh.worker.backends.contract import BatchSlice, Prefilled
from mesh.worker.ring.scheduling.delegation import Delegation
from mesh.worker.ring.scheduling.sequence import SequenceState
from tests.support.worker.prefiller_rings import HALVING

ROWS = Prefilled(b"", [b""], [])


class Ends:
    """A delegation, and what its prefiller has been sent."""

    def __init__(self):
        self.now, self.sent, self.prompts = 0.0, {}, []
        self.delegation = Delegation(HALVING, lambda seq_id: self.sent.get(seq_id, 0), lambda: self.now)

    def enter(self, tokens, cached=0, reach=None):
        seq = SequenceState(WorkerRequest("r", (1,) * tokens, tokens, 1), len(self.prompts), 1 << 20)
        seq.run(len(self.prompts) + 1)
        seq.position = seq.prefill_start = cached
        seq.position += self.delegation.take(seq, 128, is_new=True)[0]
        seq.entered, self.sent[seq.seq_id] = True, seq.position if reach is None else reach
        self.prompts.append(seq)
        return seq

    def waits(self, seq):
        is_waiting = self.delegation.holds_back(seq, self.prompts, float("inf"))
        while (chunk := self.delegation.next_chunk(self.sent)) is not None:
            self.sent[chunk[0]] += chunk[2]
            self.delegation.sent([BatchSlice(*chunk)], is_prefilled=True)
        return is_waiting

    def answer(self, after_s, computed_s):
        self.now += after_s
        self.delegation.looked()
        self.delegation.answered(computed_s, ROWS)


def test_the_ring_asks_for_a_few_chunks_ahead_and_takes_each_as_it_comes():
    ends = Ends()
    seq = ends.enter(4000)
    assert ends.waits(seq) and ends.sent == {1: 1 + 4 * 128}
    ends.answer(1.28, 1.28)
    assert not ends.waits(seq) and ends.delegation.take(seq, 512, is_new=False) == (128, ROWS)


def test_the_ring_waits_for_a_silent_prefiller_once_and_not_for_each_chunk():
    ends = Ends()
    seq = ends.enter(4000)
    assert ends.waits(seq)
    ends.now = 4.2
    for _ in range(6):
        assert not ends.waits(seq)
        rows, prefilled = ends.delegation.take(seq, 512, is_new=False)
        seq.position += rows
        assert prefilled is None


def test_a_prefiller_that_lacks_a_long_prefix_gets_only_a_prompt_that_is_worth_catching_up():
    short, long = Ends(), Ends()
    assert not short.waits(short.enter(11_000, cached=10_000, reach=0))
    assert long.waits(long.enter(40_000, cached=10_000, reach=0))


def test_a_link_that_was_slower_than_planned_gets_no_prompt_for_ten_minutes():
    ends = Ends()
    seq = ends.enter(4000)
    assert ends.waits(seq)
    for _ in range(4):
        ends.answer(10.0, 1.28)
    ends.delegation.forget(ends.prompts.pop())
    assert not ends.waits(ends.enter(4000))
    ends.now += 601
    ends.prompts[0].position = 4000
    assert ends.waits(ends.enter(4000))


def test_one_slow_chunk_does_not_count_against_the_link():
    ends = Ends()
    seq = ends.enter(4000)
    assert ends.waits(seq)
    for after_s in (10.0, 1.28, 1.28, 1.28):
        ends.answer(after_s, 1.28)
    ends.delegation.forget(ends.prompts.pop())
    assert ends.waits(ends.enter(4000))


def test_a_prefiller_that_has_caught_up_gets_more_while_the_ring_uses_what_has_arrived():
    ends = Ends()
    seq = ends.enter(4000)
    assert ends.waits(seq)
    ends.now = 4.2
    assert not ends.waits(seq)
    seq.position += ends.delegation.take(seq, 512, is_new=False)[0]
    for _ in range(2):
        ends.answer(0.0, 1.28)
    assert not ends.waits(seq) and ends.sent[1] > 1 + 4 * 128


def test_the_ring_does_not_wait_for_a_prompt_of_which_the_prefiller_could_be_sent_nothing():
    ends = Ends()
    seq = ends.enter(4000, reach=0)
    assert ends.waits(seq) and ends.delegation.check_fed()
    assert not ends.waits(seq)
