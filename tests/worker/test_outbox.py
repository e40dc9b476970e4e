"""Fast tokens reach the daemon in batches, in order, and with the times at which they were sampled."""

import os
import select
import threading

import pytest

from mesh.common.codec import encode
from mesh.daemon.serving.timeline import Timeline
from mesh.protocol.serialization import Decoder
from mesh.protocol.worker import CommandReply, TokenEvent
from mesh.worker.outbox import FIRST_HELD, HOLD_S, EventQueue


def token(index, finish_reason=""):
    """Token 0 is the last of an answer's first ones."""
    return TokenEvent((1, "a"), "r", FIRST_HELD - 1 + index, 7, finish_reason, {})


class Pipe:
    def __init__(self):
        self.now, self.ends = 0.0, os.pipe()
        self.outbox = EventQueue(self.ends[1], pytest.fail, lambda: self.now)

    def put(self, event, after_s=0.002):
        self.now += after_s
        self.outbox.put(event)
        return self.read()

    def read(self, timeout_s=0):
        is_ready = select.select(self.ends[:1], (), (), timeout_s)[0]
        return Decoder.events().feed(os.read(self.ends[0], 1 << 16)) if is_ready else []


@pytest.fixture
def pipe():
    yield (made := Pipe())
    for end in made.ends:
        os.close(end)


@pytest.mark.parametrize("urgent", [token(3, "stop"), token(0), CommandReply(1)])
def test_fast_tokens_wait_but_nothing_else_does_or_overtakes_them(pipe, urgent):
    assert [pipe.put(token(index)) for index in range(3)] == [[token(0)], [], []]
    *held, last = pipe.put(urgent)
    assert [each.timings["held_s"] for each in held] == pytest.approx([0.004, 0.002])
    assert last == urgent


def test_among_many_streams_only_first_and_last_tokens_leave_at_once_with_their_own_request(pipe):
    def step(index, *more):
        pipe.now += 2 * HOLD_S
        pipe.outbox.put(*(TokenEvent((1, "a"), str(each), index, 7, "", {}) for each in range(1, 40)), *more)
        return [(each.request, each.index) for each in pipe.read()]

    assert len(step(0)) == 39
    assert step(1, TokenEvent((1, "a"), "new", 0, 7, "", {}), TokenEvent((1, "a"), "old", 8, 7, "", {})) == [("new", 0)]
    assert step(2, TokenEvent((1, "a"), "old", 9, 7, "stop", {})) == [("old", 8), ("old", 9)]
    assert [each.index for each in pipe.put(CommandReply(1))[:-1]] == [1] * 39 + [2] * 39


def test_slow_tokens_do_not_wait(pipe):
    assert all(pipe.put(token(index), 1.1 * HOLD_S) == [token(index)] for index in range(3))


def test_a_token_leaves_although_no_other_follows(pipe):
    assert pipe.put(token(0)) and not pipe.put(token(1))
    threading.Thread(target=pipe.outbox.run, daemon=True).start()
    assert [each.index for each in pipe.read(60)] == [FIRST_HELD]


@pytest.mark.parametrize(("held_s", "gap_s"), [(0.75, 0.25), (5.0, 0.0), (-1.0, 1.0), ("long", 1.0)])
def test_the_owner_counts_a_gap_without_the_wait(held_s, gap_s):
    timeline = Timeline(started=0.0)
    timeline.token(1.0)
    timeline.add(encode({"held_s": held_s}))
    assert timeline.token(2.0) == 1.0 + gap_s and timeline.longest_gap_s == gap_s
