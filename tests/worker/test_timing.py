"""Every second of a turn is told once: at the stage or on the link where it went, whatever the clocks say."""

from __future__ import annotations

import numpy as np
import pytest

from mesh.worker.backends.contract import BatchSlice
from mesh.worker.ring.frames import SamplingSetup, StepFrame
from mesh.worker.ring.sampler import Sampler
from mesh.worker.ring.timing import FrameArrivals, PassTimes, StageTimes

#: The sender's clock is so far ahead.
AHEAD_S = 5000.0


def test_a_frame_that_is_late_was_held_up_on_the_link_or_by_the_work_of_the_stage():
    arrivals = FrameArrivals()
    assert arrivals.add([StageTimes()], AHEAD_S, 0.04, 0.0) == [StageTimes(), StageTimes()]
    on_the_link = arrivals.add([StageTimes(onward_s=0.04)], AHEAD_S + 1, 1.24, 0.0)
    assert on_the_link[0].onward_s == pytest.approx(0.24) and on_the_link[1].waited_s == 0.0
    both = arrivals.add([StageTimes(onward_s=0.04)], AHEAD_S + 2, 2.24, 0.15)
    assert (both[0].onward_s, both[1].waited_s) == (pytest.approx(0.09), pytest.approx(0.15))


def test_a_link_that_stays_slower_becomes_the_measure_and_so_does_a_clock_that_drifts():
    arrivals = FrameArrivals()
    arrivals.add([StageTimes()], AHEAD_S, 0.04, 0.0)
    late = [arrivals.add([StageTimes()], AHEAD_S + at, at + 0.1, 0.0)[0].onward_s for at in range(1, 200)]
    assert late[0] == pytest.approx(0.06) and late[-1] == pytest.approx(0.0)


def test_the_parts_of_a_turn_add_up_to_its_time():
    turn = PassTimes(10.0)
    turn.add([StageTimes(0.0, 0.5, 0.0, 0.01), StageTimes(0.0, 0.4, 0.0, 0.01)], 0.2)
    turn.add([StageTimes(0.0, 0.3, 0.0, 0.02), StageTimes(0.1, 0.4, 0.0, 0.01)], 0.0)
    prompt = turn.end(12.0, 0.0)
    assert prompt == {"stages": [[0.2, 0.8, 0.0], [0.1, 0.8, 0.0]], "links": [0.02, 0.0]}
    turn.add([StageTimes(0.0, 0.02, 0.01, 0.01), StageTimes(0.0, 0.03, 0.0, 0.03)], 0.05)
    found = turn.end(12.2, 0.01)
    assert found["stages"] == [[0.05, 0.02, 0.01], [0.0, pytest.approx(0.04), 0.0]]
    assert found["links"] == [pytest.approx(0.02), pytest.approx(0.06)]
    assert sum(map(sum, found["stages"])) + sum(found["links"]) == pytest.approx(0.2)


def test_a_link_that_nobody_measured_gets_an_equal_share():
    turn = PassTimes(0.0)
    turn.add([StageTimes(), StageTimes()], 0.0)
    turn.end(1.0, 0.0)
    turn.add([StageTimes(), StageTimes()], 0.0)
    assert turn.end(2.0, 0.0)["links"] == [0.5, 0.5]


def test_a_result_leaves_before_its_timings_are_added_up(monkeypatch):
    order = []
    add = PassTimes.add
    monkeypatch.setattr(PassTimes, "add", lambda *arguments: order.append("timings") or add(*arguments))
    sampler = Sampler(lambda *_: 3, 16, clock=lambda: 0.0)
    step = StepFrame([BatchSlice(1, 0, 1, 1)], [SamplingSetup(1, "r", 0, 9, b"", [], 1)], spent=[StageTimes(0.0, 0.5)])
    sampler.begin(step)
    _, (token,), _ = sampler.take(step, np.zeros((1, 8)), on_sampled=lambda sampled: order.append(sampled[0].tokens))
    assert order == [[3], "timings"]
    assert token.timings["stages"] == [[0.0, 0.5, 0.0]]
