"""A long prompt lets others' tokens pass, and whatever overtakes whatever, every request gets its own tokens."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh.protocol.worker import FailureEvent, StopGeneration
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.ring.frames import Fork, FrameKind, SamplingSetup, StepFrame
from mesh.worker.ring.group import TimedGroup
from mesh.worker.ring.links import RingChannels
from mesh.worker.ring.scheduling.chunks import PrefillChunker
from mesh.worker.ring.scheduling.priorities import DECODING_S, LONG_S, BulkClassifier
from tests.support.tiers import examples
from tests.support.worker.ring_fakes import EPOCH, Cast, FakeBackend, expected

LONG = [token % 50 for token in range(1100)]  # several chunks, of which one a stage is in the ring beside others
SHORT = [5, 17, 3]
#: A link, and what takes it just long enough.
RATE, LARGE = 12.5e6, 1_250_000


def step(number, position, length, last=False):
    return StepFrame([BatchSlice(number, position, length, int(last))])


def decoding(bytes_per_s=RATE):
    """What rank 0 has sent on of request 1, which decodes."""
    found = BulkClassifier(bytes_per_s)
    assert not found.bulk(step(1, 0, 3, last=True), 100)
    assert not found.bulk(step(1, 3, 1, last=True), 100)
    return found


def test_a_prompt_is_bulk_to_its_short_last_chunk_and_its_tokens_are_not():
    found = decoding()
    assert found.bulk(step(2, 0, 512), LARGE)
    assert not found.bulk(step(1, 4, 1, last=True), 100)
    assert found.bulk(step(2, 512, 1, last=True), 100)
    assert not found.bulk(step(2, 513, 1, last=True), 100)
    assert not found.end(2)


def test_where_nobody_else_decodes_a_prompt_goes_the_fastest_way():
    found = BulkClassifier(RATE)
    assert not found.bulk(step(1, 0, 512), LARGE)
    assert not found.bulk(step(2, 0, 512), LARGE)
    assert not found.bulk(step(1, 512, 3, last=True), 100)
    assert not found.bulk(step(1, 515, 1, last=True), 100)
    # It began in order and stays so, although somebody decodes by now.
    assert not found.bulk(step(2, 512, 512), LARGE)
    found.end(1)
    assert not found.bulk(step(3, 0, 512), LARGE)


def test_a_request_that_finished_into_the_prefix_cache_makes_no_later_prompt_bulk():
    found = decoding()
    assert found.bulk(step(2, 0, 512)._replace(sent_s=DECODING_S / 2), LARGE)
    assert not found.bulk(step(3, 0, 512)._replace(sent_s=DECODING_S), LARGE)


def test_a_prompt_turns_bulk_although_its_chunks_held_a_stream_up_for_long():
    assert decoding().bulk(step(2, 512, 512)._replace(confirmed=512, sent_s=2 * DECODING_S), LARGE)


def test_a_cached_sequence_that_another_takes_over_has_ended():
    found = decoding()
    assert not found.bulk(step(2, 4, 8)._replace(forks=[Fork(2, 1, 4, True)]), 100)
    assert not found.bulk(step(3, 0, 512), LARGE)


@pytest.mark.parametrize(("rate", "size"), [(0.0, 1 << 30), (RATE, LARGE - 1), (10 * RATE, LARGE)])
def test_within_a_site_and_where_a_chunk_is_soon_through_nothing_is_bulk(rate, size):
    assert not decoding(rate).bulk(step(2, 0, 512), size)


def test_a_prompt_is_judged_by_its_longest_chunk_and_not_by_the_first_short_one():
    found, short = decoding(), SamplingSetup(3, "r", 0, 5, b"", [], 100)
    long = short._replace(seq_id=2, prompt_tokens=1100)
    assert found.bulk(step(2, 0, 128)._replace(sampling=[long]), LARGE // 4)
    assert not found.bulk(step(3, 0, 100)._replace(sampling=[short]), LARGE // 4)
    assert found.bulk(step(2, 128, 512), LARGE)


def test_what_begins_as_another_did_is_never_bulk_for_the_end_of_that_one_could_overtake_it():
    found = decoding()
    assert not found.bulk(step(2, 0, 512)._replace(forks=[Fork(2, 9, 64, False)]), LARGE)
    assert not found.bulk(step(2, 512, 512), LARGE)


def test_an_end_tells_whether_bulk_may_come_after_it():
    found = decoding()
    found.bulk(step(2, 0, 512), LARGE)
    found.bulk(step(3, 0, 512), LARGE - 1)
    assert [found.end(number) for number in (1, 2, 3, 2)] == [False, True, False, False]


# ------------------------------------------------------------------------------------------------ rings


class Overtaken:
    """A channel on which bulk stays until it is let go, in order, while everything else passes."""

    def __init__(self, channel):
        self._inner = channel
        self.held = []
        self.sent = []

    def send(self, meta, payload=b"", *, kind=0, bulk=False):
        self.sent.append((kind, bulk))
        if bulk:
            self.held.append((meta, bytes(payload), kind))
            return None
        return self._inner.send(meta, payload, kind=kind)

    def let_go(self, count=1 << 30):
        for meta, payload, kind in self.held[:count]:
            self._inner.send(meta, payload, kind=kind)
        del self.held[:count]

    def __getattr__(self, name):
        return getattr(self._inner, name)


#: The fake model's hidden states are eight bytes a position: over such a link a whole chunk takes long, and no other.
SLOW = 512 * 8 / LONG_S


class Ring(Cast):
    """A ring over slow links, whose first stage has time for a prompt beside what decodes: it waits for the others."""

    def __init__(self, stages, backend="memory", link_row_s=0.0):
        super().__init__([1] * stages, backend=backend)
        for seat in self.seats:
            seat.a = seat.a.changed(onward_bytes_per_s=SLOW, link_row_s=link_row_s)
        self.connect()

    def until(self, done, within_s=60.0):
        def turned():
            self.first.loop.tick()
            return done()

        super().until(turned, within_s)


def overtaking(ring):
    """Put bulk on hold between all stages; the channels."""
    found = []
    for rank0 in ring.rank0s[:-1]:
        rank0.loop.links.next = Overtaken(rank0.loop.links.next)
        found.append(rank0.loop.links.next)
    return found


def broken(ring):
    return [event for seat in ring.seats for event in seat.of(FailureEvent)]


def rest(ring):
    """What is left behind anywhere."""
    rings = [seat.loop._ring for seat in ring.seats]
    return [left for left in ring.left() if left] + [r._ended for r in rings if r._ended]


@pytest.fixture
def cast():
    made = []

    def make(stages, **options):
        made.append(Ring(stages, **options))
        return made[-1]

    yield make
    for each in made:
        each.close()


@pytest.mark.parametrize("stages", [2, 3])
def test_others_decode_while_a_prompt_waits_and_its_own_tokens_are_right(cast, stages):
    ring = cast(stages)
    ways = overtaking(ring)
    ring.start(SHORT, 400, request="other").check()
    ring.until(lambda: len(ring.last.tokens("other")) > 2)
    ring.start(LONG, 5).check()
    ring.until(lambda: len(ways[0].held) == stages)
    before = len(ring.last.tokens("other"))
    ring.until(lambda: len(ring.last.tokens("other")) > before + 20)
    assert not ring.last.tokens()

    def let_go():
        for way in ways:
            way.let_go(1)
        return ring.last.tokens() and ring.last.tokens()[-1].finish_reason

    ring.until(let_go)
    assert ring.finish() == expected(LONG, 5)
    assert ring.finish("other") == expected(SHORT, 400)
    ring.settle()
    assert (rest(ring), broken(ring)) == ([], [])


def test_a_long_turn_after_a_cached_one_lets_tokens_pass_too(cast):
    ring = cast(2, link_row_s=0.002)
    ring.start(LONG[:200], 2, request="before").check()
    ring.finish("before")
    (way,) = overtaking(ring)
    ring.start(SHORT, 400, request="other").check()
    ring.until(lambda: len(ring.last.tokens("other")) > 2)
    ring.start(LONG, 5).check()
    ring.until(lambda: way.held)
    assert StepFrame.decode(way.held[0][0]).parts[0].position == 205
    ring.until(lambda: way.let_go() or ring.last.tokens())
    assert (ring.finish(), broken(ring)) == (expected(LONG, 5), [])


def test_a_prompt_that_began_alone_lets_the_tokens_of_a_later_request_pass(cast):
    ring = cast(2, link_row_s=0.004)
    (way,) = overtaking(ring)
    ring.start(2 * LONG, 5).check()
    ring.until(lambda: way.sent)
    ring.start(SHORT, 400, request="other").check()
    ring.until(lambda: way.held)
    assert ring.finish("other") == expected(SHORT, 400)
    assert not ring.last.tokens()
    ring.until(lambda: way.let_go() or ring.last.tokens())
    assert (ring.finish(), broken(ring)) == (expected(2 * LONG, 5), [])


@pytest.mark.parametrize(("row_s", "rows"), [(0.001, 64), (0.0035, 512)])
def test_chunks_are_short_only_where_the_line_is_the_limit(row_s, rows):
    chunker = PrefillChunker(beside=2, link_row_s=0.0033)
    chunker.took(512, 512 * row_s)
    assert chunker.size_alone(0.0, 15000, 15000) == rows


@pytest.mark.parametrize(("rows", "polls"), [(1, 0), (64, 1)])
def test_shards_keep_a_line_moving_at_each_sum_of_a_chunk(rows, polls):
    fabric = Mock(**{"progress.return_value": False})
    fabric.name = "tcp"
    links = RingChannels(fabrics=lambda name: fabric, usable=lambda: ["tcp"])
    links.listen(["tcp"], None)
    links.next, links.shards = Mock(channel=Mock(is_wide=True, fabric=fabric)), {1: Mock(is_wide=False)}
    with links.overlapping(rows):
        TimedGroup(Mock(), lambda: 0.0, before_sum=links.keep_moving).all_reduce_(None, None)
    assert fabric.progress.call_count == polls


def test_over_tcp_a_prompt_and_what_decodes_beside_it_get_their_tokens(cast):
    ring = cast(3, backend="tcp")
    ring.start(SHORT, 200, request="other").check()
    ring.until(lambda: len(ring.last.tokens("other")) > 2)
    ring.start(LONG, 5).check()
    ring.until(lambda: len(ring.last.tokens()) == 5)
    assert ring.first.loop.links.next.channel._out.bulk_bytes == len(LONG) * 8
    assert ring.finish() == expected(LONG, 5)
    assert ring.finish("other") == expected(SHORT, 200)
    ring.settle()
    assert (rest(ring), broken(ring)) == ([], [])


def test_alone_a_prompt_is_not_bulk(cast):
    ring = cast(2)
    (way,) = overtaking(ring)
    ring.start(LONG, 5).check()
    assert ring.finish() == expected(LONG, 5)
    assert not any(bulk for _, bulk in way.sent)


@pytest.mark.parametrize("arrived", [0, 1, 2])
def test_a_prompt_that_is_stopped_leaves_nothing_behind_whatever_of_it_had_arrived(cast, arrived):
    ring = cast(3)
    ways = overtaking(ring)
    ring.start(SHORT, 2000, request="other").check()
    ring.until(lambda: len(ring.last.tokens("other")) > 2)
    ring.start(LONG, 5).check()
    ring.until(lambda: len(ways[0].held) == 3)
    ways[0].let_go(arrived)
    ring.until(lambda: len(ways[1].held) == arrived)
    ring.told(ring.first, ring.first.tell(StopGeneration, EPOCH, "r")).check()
    ring.until(lambda: len(ring.seats[1].model.held) == 1)  # its cache is gone at once, not behind its chunks
    steps = len(ring.seats[1].model.chunks)
    for way in ways:
        way.let_go()
    ring.until(lambda: not any(seat.loop._ring._ended for seat in ring.seats))
    assert set(ring.seats[1].model.chunks[steps:]) <= {1}  # and nothing was computed for nobody
    ring.start(LONG, 5, request="r").check()
    ring.until(lambda: ways[0].held)

    def let_go():
        for way in ways:
            way.let_go()
        return ring.last.tokens() and ring.last.tokens()[-1].finish_reason

    ring.until(let_go)
    assert ring.finish() == expected(LONG, 5)
    ring.told(ring.first, ring.first.tell(StopGeneration, EPOCH, "other")).check()
    ring.settle()
    assert (rest(ring), broken(ring)) == ([], [])


def test_a_prompt_whose_first_token_is_its_last_leaves_nothing_behind(cast, monkeypatch):
    monkeypatch.setattr(FakeBackend, "can_rewind", False)  # so that it is not kept for its beginning
    ring = cast(2)
    (way,) = overtaking(ring)
    ring.start(SHORT, 50, request="other").check()
    ring.until(lambda: len(ring.last.tokens("other")) > 2)
    ring.start(LONG, 1).check()

    def all_but_the_end():
        way.let_go(sum(kind != FrameKind.END for _, _, kind in way.held))
        return ring.last.tokens()

    ring.until(all_but_the_end)
    assert ring.finish() == expected(LONG, 1)
    ring.until(lambda: [kind for _, _, kind in way.held] == [FrameKind.END])
    way.let_go()
    assert ring.finish("other") == expected(SHORT, 50)
    ring.settle()
    assert (rest(ring), broken(ring)) == ([], [])


def test_what_waits_as_bulk_ends_with_its_epoch(cast):
    ring = cast(2)
    (way,) = overtaking(ring)
    ring.start(SHORT, 2000, request="other").check()
    ring.until(lambda: len(ring.last.tokens("other")) > 2)
    ring.start(LONG, 5).check()
    ring.until(lambda: len(way.held) == 2)
    ring.epoch = (2, "owner")
    for seat in ring.seats:
        seat.a = replace(seat.a, epoch=ring.epoch)
        seat.events.clear()
    ring.connect()
    ring.start(LONG, 5).check()
    assert ring.finish() == expected(LONG, 5)
    ring.settle()
    assert (rest(ring), broken(ring)) == ([], [])


@settings(max_examples=examples(in_ci=10, thorough=25), deadline=None)
@given(data=st.data())
def test_whatever_overtakes_whatever_every_request_gets_its_tokens(data):
    ring = Ring(3)
    ways = overtaking(ring)
    ring.start(SHORT, 200, request="steady").check()
    prompts, stopped = {}, set()
    for number in range(data.draw(st.integers(1, 4))):
        for _ in range(data.draw(st.integers(0, 12))):
            for seat in ring.seats:
                seat.loop.tick()
            data.draw(st.sampled_from(ways)).let_go(data.draw(st.integers(0, 2)))
        name, prompt = f"r{number}", [(token + number) % 50 for token in range(data.draw(st.integers(1, 1300)))]
        prompts[name] = prompt
        ring.start(prompt, 4, request=name).check()
        if data.draw(st.booleans()):
            victim = data.draw(st.sampled_from(sorted(prompts)))
            stopped.add(victim)
            ring.told(ring.first, ring.first.tell(StopGeneration, EPOCH, victim)).check()

    def done():
        for way in ways:
            way.let_go()
        wanted = [name for name in ("steady", *prompts) if name not in stopped]
        told = [ring.last.tokens(name) for name in wanted]
        return broken(ring) or all(events and events[-1].finish_reason for events in told)

    ring.until(done)
    ring.until(lambda: done() and not any(way.held for way in ways))
    ring.settle()
    assert broken(ring) == []
    for name, prompt in prompts.items():
        if name not in stopped:
            assert [event.token for event in ring.last.tokens(name)] == expected(prompt, 4)
    assert rest(ring) == []
    ring.close()
