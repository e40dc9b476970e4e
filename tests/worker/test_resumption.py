"""A ring that loses stages goes on from what the others hold, and nobody can tell from the tokens."""

from __future__ import annotations

import gc
import weakref
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh.daemon.serving.resumption import begin, resume
from mesh.protocol.worker import FailureEvent, ResumeRequest, StartGeneration, StopGeneration, WorkerRequest
from mesh.wire.v1 import peer_pb2
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.inbox import Interrupted
from mesh.worker.ring.cache.caches import SequenceTable
from mesh.worker.ring.cache.spill import Spill
from mesh.worker.ring.frames import EndFrame, Fork, FrameKind, ResultFrame, SampledTokens, SamplingSetup, StepFrame
from mesh.worker.ring.links import RingChannels
from mesh.worker.ring.migration import MAX_PIECE_ROWS, LayerMigration
from mesh.worker.ring.mirror import Mirror, TokenInputs
from mesh.worker.ring.scheduling.chunks import CHUNK
from tests.support.tiers import examples
from tests.support.worker.resuming_ring import PROMPT, Ring
from tests.support.worker.ring_fakes import VOCAB, FakeBackend, assignment, expected
from transport import Message


@pytest.mark.parametrize("lost", [0, 1, 2])
def test_only_the_stage_that_was_replaced_computes_the_text_again(lost):
    ring = Ring([1, 1, 1], {"r": PROMPT}, 30)
    ring.cast.until(lambda: len(ring.cast.last.tokens()) > 10)
    ring.hear()
    ring.recover([lost])
    so_far = len(ring.tokens["r"])
    ring.finish()
    for stage, seat in enumerate(ring.cast.seats):
        rows = sum(seat.model.chunks)
        assert rows >= len(PROMPT) + 29 if stage == lost else rows <= 30 - so_far + 16


def test_a_new_owner_that_repeats_the_counter_of_the_last_epoch_gets_no_frame_of_that_epoch():
    ring = Ring([1, 1], {}, 30)
    ring.cast.first.tell(StartGeneration, ring.cast.epoch, WorkerRequest("s", (1, 2, 3), 3, 5))
    ring.cast.first.loop.tick()
    assert ring.cast.first.loop.steps  # its prompt is on its way, and the last stage has not taken it
    ring.recover([], epoch=(ring.cast.epoch[0], "successor"))
    ring.cast.settle()
    assert not ring.cast.last.tokens("s") and not any(ring.cast.left())
    ring.cast.close()


def test_a_new_owner_that_repeats_the_counter_of_the_last_epoch_gives_no_sequence_id_twice():
    ring = Ring([1, 1], {"r": PROMPT}, 30)
    ring.cast.until(lambda: len(ring.cast.last.tokens()) > 10)
    ring.hear()
    ring.recover([], gone="r", epoch=(ring.cast.epoch[0], "successor"))
    ring.prompts, ring.tokens["s"] = {"s": PROMPT[::-1], "r": PROMPT}, []
    ring.start()
    assert len(ring.cast.first.loop._ring._scheduler._running) == 2
    ring.finish()


@pytest.mark.parametrize(("lost", "heir"), [(0, 1), (1, 0), (1, 2), (2, 1)])
def test_a_stage_that_takes_over_a_lost_one_computes_only_its_layers_again(lost, heir):
    ring = Ring([1, 1, 1], {"r": PROMPT, "s": PROMPT[::-1]}, 60)
    ring.cast.until(lambda: all(len(ring.cast.last.tokens(name)) > 10 for name in ring.prompts))
    ring.hear()
    taker = ring.cast.seats[heir]
    had = taker.model
    ring.cast.share_out(lost, heir)
    had.chunks.clear()
    ring.recover([])
    assert any(each.partial[taker.a.stage] for each in ring.resumed)
    so_far = sum(map(len, ring.tokens.values()))
    ring.finish()
    assert sum(taker.model.chunks) >= 2 * len(PROMPT)
    assert sum(had.chunks) <= 2 * 60 - so_far + 2 * 20


def test_a_stage_that_moves_on_keeps_the_caches_of_the_layers_that_stay():
    ring = Ring([1, 1, 1], {"r": PROMPT, "s": PROMPT[::-1]}, 60, layers=2)
    ring.cast.until(lambda: all(len(ring.cast.last.tokens(name)) > 10 for name in ring.prompts))
    ring.hear()
    moved = ring.cast.seats[1]
    had = moved.model
    ring.cast.share_out(2, 1)  # 0:2, 2:6
    for seat, span in zip(ring.cast.seats, [(0, 3), (3, 6)], strict=True):
        seat.a = replace(seat.a, start=span[0], end=span[1])
    had.chunks.clear()
    ring.recover([])
    so_far = sum(map(len, ring.tokens.values()))
    ring.finish()
    assert [(each.start, each.end) for each in moved.loaded[1:]] == [(4, 6)]
    assert sum(moved.model.chunks) >= 2 * len(PROMPT)
    assert sum(had.chunks) <= 2 * 60 - so_far + 2 * 20


@pytest.mark.parametrize("interrupted", [False, True])
def test_stages_that_took_in_layers_while_they_served_begin_the_next_epoch_with_their_caches(interrupted, monkeypatch):
    ring = Ring([1, 1, 1], {"r": PROMPT, "s": PROMPT[::-1]}, 1000, layers=2)
    ring.cast.until(lambda: all(len(ring.cast.last.tokens(name)) > 10 for name in ring.prompts))
    ring.cast.grow(1, at=3)
    ring.cast.until(lambda: len(ring.cast.last.tokens()) > 40)
    ring.hear()
    if interrupted:  # by a command of the next epoch, in the middle of a piece
        monkeypatch.setattr(LayerMigration, "tick", Mock(side_effect=Interrupted))
        ring.cast.settle()
    loaded = [len(seat.loaded) for seat in ring.cast.seats]
    ring.cast.share_out(1, 0)  # 0:4, 4:6
    for seat, span in zip(ring.cast.seats, [(0, 3), (3, 6)], strict=True):
        seat.a = replace(seat.a, start=span[0], end=span[1])
    ring.recover([])
    assert [len(seat.loaded) for seat in ring.cast.seats] == [loaded[0], loaded[2]]
    assert not any(any(each.partial) for each in ring.resumed)
    texts = {name: len(ring.prompts[name]) + len(tokens) for name, tokens in ring.tokens.items()}
    assert all(texts[each.request] - start < len(PROMPT) for each in ring.resumed for start in each.starts)
    assert {each.request for each in ring.resumed} == {"r", "s"}
    ring.finish()


@pytest.mark.parametrize("giver", [0, 1])
def test_a_stage_gives_its_last_layers_away_and_nobody_computes_the_text_again_after_the_move(giver, monkeypatch):
    monkeypatch.setattr("mesh.worker.ring.migration.STARVATION_S", -1.0)  # whatever the clock says
    ring = Ring([1, 1, 1], {"r": PROMPT, "s": PROMPT[::-1]}, 1000, layers=2)
    ring.cast.until(lambda: all(len(ring.cast.last.tokens(name)) > 10 for name in ring.prompts))
    gives, move = ring.cast.seats[giver : giver + 2]
    at, former = gives.a.end - 1, weakref.ref(gives.model)
    if giver:
        ring.cast.feed(ring.cast.seats[giver - 1], "shadow", gives)
    ring.cast.move_boundary(gives, move, at)
    ring.hear()
    loaded = [len(seat.loaded) for seat in ring.cast.seats]
    gives.a, move.a = replace(gives.a, end=at), replace(move.a, start=at)
    assert all(len(tokens) < 500 for tokens in ring.tokens.values())
    gc.disable()
    try:
        ring.recover([])
        assert former() is None  # its peer counts that memory as free now
    finally:
        gc.enable()
    assert [len(seat.loaded) for seat in ring.cast.seats] == loaded
    texts = {name: len(ring.prompts[name]) + len(tokens) for name, tokens in ring.tokens.items()}
    assert {each.request for each in ring.resumed} == {"r", "s"}
    assert all(texts[each.request] - start < len(PROMPT) for each in ring.resumed for start in each.starts)
    ring.finish()


def test_a_standby_goes_on_following_a_stage_that_gets_ready_to_give_layers_away():
    ring = Ring([1, 1, 1], {"r": PROMPT}, 1000, layers=2)
    standby = ring.cast.stand_by(1)
    first, gives, move = ring.cast.seats
    ring.cast.feed(first, "shadow", gives)
    ring.cast.move_boundary(gives, move, 3)
    ring.cast.until(lambda: len(ring.cast.last.tokens()) > 500)
    assert sum(map(len, standby.model.held.values())) > len(PROMPT) + 400


def test_a_stage_that_got_ready_to_give_layers_away_goes_on_as_it_is_if_the_plan_stays():
    ring = Ring([1, 1], {"r": PROMPT}, 1000, layers=2)
    ring.cast.until(lambda: len(ring.cast.last.tokens()) > 10)
    ring.cast.move_boundary(*ring.cast.seats, 1)
    ring.hear()
    ring.recover([])
    assert all(start >= len(PROMPT) for start in ring.resumed[0].starts)
    ring.cast.until(lambda: ring.hear() or len(ring.tokens["r"]) > 200)
    assert ring.tokens["r"] == expected(PROMPT, len(ring.tokens["r"]))


@pytest.mark.parametrize(("new_rows", "caught_up"), [(0, True), (MAX_PIECE_ROWS, False)])
def test_a_move_waits_for_new_layers_for_as_long_as_they_gain_on_the_ring(new_rows, caught_up, capsys):
    now, caches, a = [0.0], SequenceTable(), assignment(0, 2)
    first = StepFrame([BatchSlice(1, 0, 3000, max_len=4096)], [SamplingSetup(1, "r", 0, 9, b"", [])])
    caches.enter(first)
    caches.computed(first)
    growth = LayerMigration(
        replace(a, end=2),
        a,
        FakeBackend(a),
        caches,
        RingChannels(),
        tokens=TokenInputs(lambda number: [1] * 4096),
        load=lambda part, *_: FakeBackend(part),
        progress=lambda *_: None,
        clock=lambda: now[0],
    )
    growth.stop()  # waits until it has loaded
    while not (growth.tick() and growth.ready()):
        assert not growth.is_starved
        now[0] += 1 / 64
        assert growth.is_starved  # pieces that take no time hold nothing up
        now[0] += 4 - 1 / 64
        if caught_up:
            assert not growth.ready()  # nothing for seconds, but more is to come
        caches.computed(StepFrame([BatchSlice(1, caches.filled(1), new_rows)]))
    assert now[0] > 300 if caught_up else now[0] == 60
    assert ("do not catch up" in capsys.readouterr().err) != caught_up


def test_a_change_of_epoch_without_a_loss_computes_next_to_nothing_again():
    ring = Ring([1, 1], {"r": PROMPT}, 30)
    ring.cast.until(lambda: len(ring.cast.last.tokens()) > 10)
    ring.hear()
    for seat in ring.cast.seats:  # what lies around a shard is not its own
        seat.a = seat.a.changed(onward_s=0.1, onward_bytes_per_s=1e6, memory_bytes=1 << 30)
    ring.recover([])
    ring.finish()
    assert all(sum(seat.model.chunks) < len(PROMPT) / 2 for seat in ring.cast.seats)


def test_where_outputs_are_gone_the_stages_before_compute_them_again():
    ring = Ring([1, 1, 1], {"r": PROMPT}, 30)
    ring.cast.until(lambda: len(ring.cast.last.tokens()) > 10)
    ring.hear()
    ring.cast.seats[0].loop._caches.outputs.drop(ring.cast.seats[0].model.held.copy().popitem()[0])
    ring.recover([1])
    ring.finish()
    assert [sum(seat.model.chunks) > len(PROMPT) for seat in ring.cast.seats] == [True, True, False]


def test_a_beginning_that_requests_share_is_computed_again_once():
    ring = Ring([1, 1], {"r": [*PROMPT, 1], "s": [*PROMPT, 2], "t": [*PROMPT, 3]}, 30)
    ring.cast.until(lambda: all(len(ring.cast.last.tokens(name)) > 10 for name in ring.prompts))
    ring.hear()
    ring.recover([1])
    ring.finish()
    assert sum(ring.cast.last.model.chunks) < 2 * len(PROMPT) + 90


def test_what_nobody_asks_for_again_goes_when_its_room_is_needed():
    ring = Ring([1, 1], {"r": PROMPT, "s": PROMPT[::-1]}, 60)
    ring.cast.until(lambda: all(len(ring.cast.last.tokens(name)) > 3 for name in ring.prompts))
    ring.hear()
    ring.recover([], gone="s")
    assert {each.request for each in ring.resumed} == {"r", "s"}
    long = [1] * 3900
    ring.cast.start(long, 5, request="long").check()
    assert ring.cast.finish("long") == expected(long, 5)
    (number,) = (each.seq_id for each in ring.resumed if each.request == "s")
    assert all(number not in seat.model.held for seat in ring.cast.seats)
    ring.cast.close()


@pytest.mark.parametrize("stage", [0, 1, 2])
def test_a_standby_that_follows_lacks_only_the_last_positions(stage):
    ring = Ring([1, 1, 1], {"r": PROMPT, "s": PROMPT[::-1]}, 300)
    ring.cast.until(lambda: len(ring.cast.last.tokens()) > 3)
    standby = ring.cast.stand_by(stage)
    ring.cast.until(lambda: len(ring.cast.last.tokens()) > 60)
    ring.hear()
    held = sum(map(len, standby.model.held.values()))
    assert held > 2 * len(PROMPT)
    ring.cast.lose(stage, standby)
    ring.cast.standbys.remove(standby)
    standby.name = f"site{stage}/0"
    ring.recover([])
    so_far = sum(map(len, ring.tokens.values()))
    ring.finish()
    assert sum(standby.model.chunks) <= 2 * 300 - so_far + 2 * 70


def test_a_stage_that_gains_layers_twice_before_it_resumes_offers_nothing_of_its_caches():
    caches = SequenceTable()
    caches.fork(Fork(1, 0, 32, False))
    caches.resume([ResumeRequest("request", 1, (32,))], 0, 1)
    caches.extend()
    assert [(each.positions, each.partial) for each in caches.held()] == [(32, True)]
    caches.forget_partial()
    caches.extend()
    assert not caches.held() and caches.resume([], 0, 3) == [1]


def test_drafts_that_are_right_one_step_after_the_other_become_certain():
    caches = SequenceTable()
    caches.computed(StepFrame([BatchSlice(1, 0, 12)], drafts=[[10, 11]]))
    num_confirmed = []
    for position, confirmed in (12, 9), (14, 11), (16, 16):
        caches.computed(StepFrame([BatchSlice(1, position, 2)], drafts=[[position, position + 1]], confirmed=confirmed))
        num_confirmed.append(caches.num_confirmed(1))
    assert num_confirmed == [10, 11, 16]


def test_a_standby_rests_between_small_pieces_and_gets_large_ones_at_once():
    now, sent, answers = [0.0], [], []
    caches = SequenceTable()
    caches.enter(StepFrame([BatchSlice(1, 0, 20)], [SamplingSetup(1, "r", 0, 9, b"", [], 20)]))
    wire = SimpleNamespace(
        send=lambda meta, payload, **_: sent.append(StepFrame.decode(meta)),
        poll=lambda: answers.pop() if answers else None,
    )
    mirror = Mirror(wire, caches, TokenInputs(lambda number: [0] * 100), max_rows=32, clock=lambda: now[0])

    answer = Message(FrameKind.RESULT, ResultFrame([SampledTokens(1)], 0.1).encode(), memoryview(b""))
    assert not mirror.tick()
    caches.computed(StepFrame([BatchSlice(1, 0, 40)]))
    assert mirror.tick()
    assert not mirror.tick()  # one is under way
    answers.append(answer)
    assert mirror.tick()  # a prompt must not leave it behind for long
    answers.append(answer)
    caches.computed(StepFrame([BatchSlice(1, 40, 2)]))
    assert not mirror.tick()  # after eight rows it rests for three times as long as it computed
    now[0] = 0.31
    assert mirror.tick()
    pieces = [(each.parts[0].position, each.parts[0].num_tokens, each.lag_rows) for each in sent]
    assert pieces == [(0, 32, 8), (32, 8, 0), (40, 2, 0)]


def mirrored(streams, rows):
    """A mirror of so many sequences with so many rows each, the steps that it sent, and the standby's answer."""
    sent, answers, caches = [], [], SequenceTable()
    step = StepFrame(
        [BatchSlice(n, 0, rows) for n in range(streams)],
        [SamplingSetup(n, f"r{n}", 0, 9, b"", []) for n in range(streams)],
    )
    caches.enter(step)
    caches.computed(step)
    wire = SimpleNamespace(
        send=lambda meta, payload=b"", *, kind, bulk: sent.append(
            (StepFrame if kind == FrameKind.STEP else EndFrame).decode(meta)
        ),
        poll=lambda: answers.pop() if answers else None,
    )
    answer = Message(FrameKind.RESULT, ResultFrame([SampledTokens(0)], 0.0).encode(), memoryview(b""))
    return (
        Mirror(wire, caches, TokenInputs(lambda number: [0] * 4000), clock=lambda: 0.0),
        caches,
        sent,
        lambda: answers.append(answer),
    )


def test_a_standby_keeps_up_with_many_streams_although_a_piece_takes_as_long_as_a_turn():
    mirror, caches, sent, answer = mirrored(40, 16)
    for position in range(16, 80):
        caches.computed(StepFrame([BatchSlice(number, position, 1) for number in range(40)]))
        assert mirror.tick()
        answer()
    assert sent[-1].lag_rows == 0
    assert len(sent[-1].parts) == 40


def test_a_standby_keeps_up_with_a_prompt_although_its_source_looks_only_between_chunks():
    mirror, caches, sent, answer = mirrored(1, CHUNK)
    assert mirror.tick()
    for position in range(CHUNK, 6 * CHUNK, CHUNK):
        answered = len(sent)
        caches.computed(StepFrame([BatchSlice(0, position, CHUNK)]))
        assert mirror.tick()
        assert sent[-1].lag_rows == 0
        for _ in range(len(sent) - answered):  # for the chunk before
            answer()


def test_a_far_standby_catches_up_with_many_streams_that_each_lag_by_less_than_a_piece():
    mirror, _, sent, _ = mirrored(16, 64)
    assert mirror.tick()
    assert [each.rows for each in sent] == [128] * 8 and sent[-1].lag_rows == 0


def test_a_standby_that_does_not_answer_is_sent_no_more_than_two_chunks():
    mirror, _, sent, _ = mirrored(1, 6 * CHUNK)
    assert mirror.tick()
    assert not mirror.tick()
    assert sum(step.rows for step in sent) == 2 * CHUNK


def test_a_standby_that_catches_up_computes_a_shared_beginning_once():
    mirror, caches, sent, answer = mirrored(1, 300)
    for number in (1, 2, 3):
        step = StepFrame([BatchSlice(number, 290, 20)], [SamplingSetup(number, f"r{number}", 0, 9, b"", [])])
        caches.fork(Fork(number, 0, 290, move=False))
        caches.enter(step)
        caches.computed(step)
    for _ in range(10):
        mirror.tick()
        answer()
    assert sum(step.rows for step in sent) == 300 + 3 * 20


def test_a_standby_drops_what_ended_before_it_gets_what_takes_the_room():
    mirror, caches, sent, answer = mirrored(2, 16)
    assert mirror.tick()
    answer()
    caches.drop(0)
    caches.computed(StepFrame([BatchSlice(1, 16, 100)]))
    assert mirror.tick()
    assert [type(each) for each in sent] == [StepFrame, EndFrame, StepFrame]


def test_a_standby_that_may_take_over_is_not_kept_busy_with_a_few_rows():
    mirror, caches, _, answer = mirrored(1, 16)
    assert mirror.tick(urgent=True)
    answer()
    caches.computed(StepFrame([BatchSlice(0, 16, 3)]))
    assert not mirror.tick(urgent=True)
    assert mirror.tick()


def test_a_standby_follows_texts_whose_inputs_do_not_fit_in_memory():
    ring = Ring([1, 1], {"r": PROMPT, "s": PROMPT[::-1]}, 1000)
    outputs = ring.cast.first.loop._caches.outputs
    outputs._max_bytes, outputs._spill = 200, Spill(1 << 20, block_bytes=50)
    standby = ring.cast.stand_by(1)
    ring.cast.until(lambda: all(len(ring.cast.last.tokens(name)) > 200 for name in ring.prompts))
    assert outputs.nbytes <= 200
    assert [len(each) > 250 for each in standby.model.held.values()] == [True, True]
    ring.cast.close()
    outputs.clear()


def test_stages_that_stay_keep_the_channel_between_them():
    ring = Ring([1, 1, 1], {"r": PROMPT}, 60)
    ring.cast.until(lambda: len(ring.cast.last.tokens()) > 10)
    ring.hear()
    links = [seat.loop.links for seat in ring.cast.seats]
    kept, lost = links[0].next.channel, links[1].next.channel
    ring.recover([2])
    assert (links[0].next.channel, links[1].previous.channel.established) == (kept, True)
    assert links[1].next.channel is not lost
    ring.finish()


@pytest.mark.parametrize(("stages", "stage"), [(2, 0), (2, 1), (3, 0), (3, 1), (3, 2)])
def test_where_a_standby_takes_over_no_channel_has_to_be_opened(stages, stage):
    ring = Ring([1] * stages, {"r": PROMPT}, 200)
    standby = ring.cast.stand_by(stage)
    ring.cast.until(lambda: len(ring.cast.last.tokens()) > 40)
    ring.hear()
    ring.cast.lose(stage, standby)
    ring.cast.standbys.remove(standby)
    standby.name = f"site{stage}/0"
    ring.recover([])
    for seat in ring.cast.seats:
        assert {seat.loop.links.next.hello[:2], seat.loop.links.previous.hello[:2]} == {b"1/"}
    ring.finish()


def test_a_standby_that_missed_an_epoch_counts_for_nothing():
    ring = Ring([1, 1], {"r": PROMPT}, 90)
    standby = ring.cast.stand_by(1)
    ring.cast.until(lambda: len(ring.cast.last.tokens()) > 40)
    ring.hear()
    assert standby.model.held
    ring.cast.standbys.remove(standby)
    ring.recover([])
    ring.cast.until(ring.cast.last.tokens)
    ring.hear()
    ring.cast.lose(1, standby)
    standby.name = "site1/0"
    ring.recover([])
    assert [each.starts[1] for each in ring.resumed] == [0]
    ring.finish()


def test_a_standby_begins_as_the_stage_does_where_texts_begin_alike():
    ring = Ring([1, 1], {"r": PROMPT}, 60)
    standby = ring.cast.stand_by(1)
    ring.cast.until(lambda: len(ring.cast.last.tokens()) == 60)
    again = [*PROMPT, *expected(PROMPT, 40), 9, 9]
    ring.cast.start(again, 80, request="again").check()
    ring.cast.finish("again")
    ring.cast.settle()
    ((_, _, position, move),) = standby.model.forks
    assert position >= len(PROMPT)
    assert move
    (held,) = standby.model.held.values()
    assert held == [*again, *expected(again, 80)][: len(held)]
    assert len(held) > len(again) + 30
    ring.cast.close()


def test_a_standby_that_is_gone_is_no_loss_to_the_ring():
    ring = Ring([1, 1], {"r": PROMPT}, 100)
    standby = ring.cast.stand_by(1)
    ring.cast.until(lambda: standby.model.held)
    ring.cast.standbys.remove(standby)
    standby.loop.links.close()
    ring.finish()
    assert not any(seat.of(FailureEvent) for seat in ring.cast.seats)


def test_a_standby_forgets_what_ended():
    ring = Ring([1, 1], {"r": PROMPT}, 3000)
    standby = ring.cast.stand_by(1)
    ring.cast.until(lambda: standby.model.held)
    ring.cast.told(ring.cast.first, ring.cast.first.tell(StopGeneration, ring.cast.epoch, "r")).check()
    ring.cast.settle()
    assert not standby.model.held
    ring.cast.close()


token = st.integers(0, VOCAB - 1)


@settings(max_examples=examples(in_ci=30, thorough=60), deadline=None)
@given(
    stages=st.integers(1, 4),
    shared=st.integers(0, 60),
    prompts=st.lists(st.lists(token, min_size=1, max_size=60), min_size=1, max_size=4),
    losses=st.lists(
        st.tuples(st.integers(0, 60), st.sets(st.integers(0, 3), max_size=2), st.integers(0, 3)), max_size=3
    ),
    max_bytes=st.sampled_from([200, 2000, 1 << 20]),
)
def test_no_loss_at_any_time_changes_a_token(stages, shared, prompts, losses, max_bytes):
    ring = Ring([1] * stages, {f"r{place}": PROMPT[:shared] + prompt for place, prompt in enumerate(prompts)}, 25)
    for turns, lost, unheard in losses:
        for seat in ring.cast.seats:
            seat.loop._caches.outputs._max_bytes = max_bytes
        ring.tick(turns)
        for tokens in ring.tokens.values():  # the last ones never reached the owner
            del tokens[len(tokens) - min(unheard, len(tokens)) :]
        ring.recover({stage for stage in lost if stage < stages})
    ring.finish()


@pytest.mark.parametrize(
    ("positions", "outputs", "starts"),
    [
        ([53, 53, 48], [53, 53, 0], [53, 53, 48]),  # a standby took over last: those before it go on at once
        ([48, 53, 53], [48, 53, 0], [48, 48, 48]),  # it took over first: all begin where it does, in one chunk
        ([0, 53, 53], [0, 53, 0], [0, 53, 53]),  # it holds nothing: the others need no row of that
        ([53, 53, 0], [53, 20, 0], [53, 20, 0]),  # the stage before has forgotten what it sent on
    ],
)
def test_each_stage_begins_where_the_next_token_comes_soonest(positions, outputs, starts):
    assert begin(positions, outputs) == starts


@pytest.mark.parametrize(("answered_in", "starts"), [(3, [[59]]), (4, [])])
def test_a_worker_that_was_idle_while_an_answer_went_on_resumes_none_of_it(answered_in, starts):
    plan = SimpleNamespace(stages=[SimpleNamespace(workers=[SimpleNamespace(key="a/gpu0")])])
    cached = {"a/gpu0": [peer_pb2.Held(request="r", number=1, positions=70, epoch=3)]}
    assert [each.starts for each in resume(plan, cached, {"r": [5] * 60}, answered_in=answered_in)] == starts
