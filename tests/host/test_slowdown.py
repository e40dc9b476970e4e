"""A device's slowdown: its steps against their usual times, and its tests while it has no work."""

import random
from functools import partial
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.daemon.host.probation import FORGET_S, REST_S, Probation
from mesh.daemon.host.slowdown import MAX_SLOWDOWN, MIN_PUBLISHED, DeviceSpeed, calibrated_limit_s
from mesh.protocol.work import DecodingWork, StepShape, TimedSteps
from topology.snapshot import Decoding

LONE, BATCH, LONG = StepShape(1, 1, 1, 256), StepShape(3, 3, 3, 256), StepShape(1, 1, 1, 4096)
DRAFTED, PREFILL = StepShape(1, 5, 5, 256), StepShape(1, 256, 0, 256)
FIGURES = Decoding(layer_s=1e-3, row_s=1e-6, bandwidth=1e9, together=1.5)
#: It takes a second by those figures.
SECOND = DecodingWork(400, 200_000, 4e8)


def after(speed, shape, seconds, reports=20, part="model"):
    for _ in range(reports):
        speed.observe(part, [TimedSteps(shape, 1, seconds)])
    return speed.slowdown


@pytest.mark.parametrize("shape", [LONE, BATCH, DRAFTED, PREFILL])
def test_every_kind_of_step_shows_a_slowdown_and_its_end(shape):
    speed = DeviceSpeed()
    assert [after(speed, shape, seconds) for seconds in (1, 1.4, 1.8, 1.85, 5, 1.4, 1)] == [1, 1, 1.8, 1.8, 5, 1.5, 1]


@pytest.mark.parametrize(("shape", "part"), [(LONE, "model"), (BATCH, "model"), (LONG, "model"), (LONE, "other")])
def test_slow_never_becomes_normal(shape, part):
    speed = DeviceSpeed()
    after(speed, LONE, 1)
    after(speed, LONE, 5)
    assert after(speed, shape, 5.2, reports=1000, part=part) == 5
    assert after(speed, shape, 1.1, part=part) == 1


@pytest.mark.parametrize(
    ("shape", "seconds", "slowdown"), [(BATCH, 3, 1), (LONG, 3, 1), (PREFILL, 99, 1), (BATCH, 12, 4)]
)
def test_more_work_is_a_slowdown_only_beyond_what_it_explains(shape, seconds, slowdown):
    speed = DeviceSpeed()
    after(speed, LONE, 1)
    assert after(speed, shape, seconds) == slowdown


def test_batches_that_began_with_the_slowdown_are_corrected_by_the_next_lone_steps():
    speed = DeviceSpeed()
    after(speed, LONE, 1)
    assert after(speed, BATCH, 3.3) == 1
    after(speed, LONE, 3, reports=2)
    assert after(speed, BATCH, 3.3) == 3


def test_noise_of_a_fifth_and_single_pauses_are_no_slowdown():
    speed, chance = DeviceSpeed(), random.Random(0)
    times_s = (chance.uniform(0.8, 1.2) if index % 50 else 30 for index in range(5000))
    assert {after(speed, LONE, seconds, reports=1) for seconds in times_s} == {1}


@pytest.mark.parametrize(
    ("backend", "held", "together", "seconds", "slowdown"),
    [
        ("", "float32", False, 1.4, 1),
        ("", "float32", False, 1.8, 1.8),
        ("", "float32", True, 1.8, 1),
        ("", "bfloat16", False, 9, 1),
        ("ggml", "ggml q4_k", False, 2.5, 1),
        ("ggml", "ggml q4_k", False, 5, 5),
    ],
)
def test_calibration_finds_a_device_that_was_slow_from_the_start(backend, held, together, seconds, slowdown):
    shard = SimpleNamespace(backend=backend, dtype="float32", host_experts=0, size=1)
    limit_s = partial(calibrated_limit_s, shard=shard, decoding={held: FIGURES}, together=together)
    speed = DeviceSpeed()
    for _ in range(20):
        speed.observe("model", [TimedSteps(LONE, 1, seconds, SECOND)], limit_s)
    assert speed.slowdown == slowdown


@given(st.lists(st.tuples(st.sampled_from([LONE, BATCH, StepShape(0, 0, 0, 0)]), st.floats()), max_size=9))
def test_whatever_a_worker_reports_the_slowdown_stays_within_bounds(reports):
    speed = DeviceSpeed()
    for shape, seconds in reports:
        assert after(speed, shape, seconds) == 1 or MIN_PUBLISHED <= speed.slowdown <= MAX_SLOWDOWN


def cleared_at(probation, passes):
    return next(now for now in range(10_000) if probation.is_due(now) and probation.ends_with(passes(now), now))


def test_a_device_without_work_stays_slow_until_it_passes_a_test():
    assert 3600 < cleared_at(Probation(-70, 0), lambda now: now > 3600) <= 3900


@pytest.mark.parametrize("result", [True, None])
def test_a_test_that_cannot_see_the_cause_does_not_shorten_the_rest(result):
    assert cleared_at(Probation(-70, 0), lambda now: result) == FORGET_S


def test_a_brief_slowdown_ends_with_the_first_test_unless_it_keeps_returning():
    assert cleared_at(Probation(-10, 0), lambda now: True) == REST_S
    assert cleared_at(Probation(-10, 0), lambda now: None) == REST_S
    assert cleared_at(Probation(-10, 0, cleared_s=-30), lambda now: True) == FORGET_S
