"""A device's slowdown: its steps against their usual times, and its tests while it has no work."""

import itertools
import random
from dataclasses import replace

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from mesh.app.datadir import USUAL_TIMES_FILE, DataDir
from mesh.daemon.host.activity import Activity
from mesh.daemon.host.hosted import HostedJob
from mesh.daemon.host.probation import COOLING_S, REST_S, Probation
from mesh.daemon.host.site_load import SiteLoad
from mesh.daemon.host.slowdown import MAX_SLOWDOWN, NOISE, DeviceSpeed
from mesh.devices.device import LocalDevice
from mesh.protocol.work import ShardWork, StepShape, TimedSteps
from mesh.worker.backends.synthetic import middle_stage
from topology.snapshot import Decoding, Device

LONE, BATCH, LONG = StepShape(1, 1, 1, 256), StepShape(3, 3, 3, 256), StepShape(1, 1, 1, 4096)
DRAFTED, PREFILL = StepShape(1, 5, 5, 256), StepShape(1, 256, 0, 256)
FIGURES = Decoding(layer_s=1e-3, row_s=1e-6, bandwidth=1e9, together=1.5, flops=2e9)
#: It takes a second by those figures, and half a second for each further row.
SECOND = ShardWork("ggml q4_k", layers=400, rows=200_000, weights=5e8, size_bytes=4e8)


def after(speed, shape, seconds, reports=20, part="model"):
    for _ in range(reports):
        speed.observe(part, [TimedSteps(shape, 1, seconds)])
    return speed.slowdown


@pytest.mark.parametrize("shape", [LONE, BATCH, DRAFTED, PREFILL])
def test_every_kind_of_step_shows_a_slowdown_and_its_end(shape):
    speed = DeviceSpeed()
    assert [after(speed, shape, seconds) for seconds in (1, 1.4, 1.8, 1.85, 5, 1.4, 1)] == [1, 1, 1.8, 1.8, 5, 1.4, 1]


@pytest.mark.parametrize(("seconds", "slowdown"), [(1.2, 1), (1.3, 1.3), (1.4, 1.4)])
def test_a_small_slowdown_counts_once_it_has_lasted_if_it_exceeds_a_fifth(seconds, slowdown):
    speed = DeviceSpeed()
    after(speed, LONE, 1)
    assert after(speed, LONE, seconds, reports=60) == slowdown
    assert after(speed, BATCH, 2 * seconds, reports=600) == slowdown
    assert after(speed, BATCH, 2) == 1


def test_a_device_that_heats_up_over_an_hour_does_not_get_used_to_it():
    speed = DeviceSpeed()
    for minute in range(61):
        after(speed, LONE, 1 + minute / 30, reports=50)
    assert 3 / NOISE <= speed.slowdown <= 3


def test_a_lucky_spell_does_not_make_the_usual_speed_slow():
    speed = DeviceSpeed()
    after(speed, LONE, 1, reports=60)
    after(speed, LONE, 0.7)
    assert after(speed, LONE, 1, reports=60) == 1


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


def test_streams_that_bunch_up_behind_a_slow_stage_do_not_hide_it():
    speed = DeviceSpeed()
    after(speed, StepShape(2, 2, 2, 256), 1)
    assert after(speed, BATCH, 2.7) == 1.8


def test_a_time_that_was_inferred_from_a_slow_start_is_kept_once_steps_confirm_it():
    speed = DeviceSpeed()
    after(speed, LONE, 1)
    after(speed, BATCH, 9, reports=3)
    after(speed, BATCH, 2.8)
    assert speed.usual_times == {"model": [(LONE, 1), (BATCH, 2.8)]}


def test_noise_of_a_fifth_and_single_pauses_are_no_slowdown():
    speed, chance = DeviceSpeed(), random.Random(0)
    times_s = (chance.uniform(0.8, 1.2) if index % 50 else 30 for index in range(5000))
    assert {after(speed, LONE, seconds, reports=1) for seconds in times_s} == {1}


def test_shapes_that_never_return_leave_room_for_new_ones():
    speed = DeviceSpeed()
    after(speed, LONE, 1)
    for rows in range(2, 3000):
        after(speed, StepShape(1, rows, 0, 256), 1, reports=1)
    assert speed.usual_times == {"model": [(LONE, 1)]}
    assert [after(speed, LONG, 2), after(speed, LONG, 10)] == [1, 5]


def cpu(threads=1, **changes):
    device = Device("cpu0", "cpu", "intel", 2**30, 2**30, {}, 1e9, decoding={"ggml q4_k": FIGURES})
    return LocalDevice(replace(device, **changes), "cpu", threads)


def published(activity, now):
    activity.update(now)
    return activity.slowdowns.get("cpu0", 1)


def served(activity, seconds, shape=LONE, now=0, **changes):
    """The published slowdown after some steps of so many seconds."""
    shard = replace(middle_stage(1, "cpu", 1), **{"backend": "ggml", "work": SECOND} | changes)
    for _ in range(20):
        activity.note(HostedJob("a/j", shards={"cpu0": shard}), "cpu0", 1, [TimedSteps(shape, 1, seconds)], now)
    return published(activity, now)


@pytest.mark.parametrize(
    ("shape", "preliminary", "seconds", "slowdown"),
    [
        (LONE, False, 1.8, 1),
        (LONE, False, 2.1, 2.1),
        (BATCH, False, 4, 1),
        (BATCH, False, 6, 3),
        (LONG, False, 9, 1),
        (LONE, True, 4, 1),
        (LONE, True, 9, 9),
    ],
)
def test_calibration_finds_a_device_that_was_slow_from_the_start(shape, preliminary, seconds, slowdown):
    assert served(Activity([cpu(preliminary=preliminary)]), seconds, shape) == slowdown


def test_a_worker_with_the_former_kernels_is_not_held_to_the_new_calibration():
    activity = Activity([cpu()])
    activity.note_new_kernels([replace(middle_stage(1, "cpu", 1), backend="ggml")])
    assert [served(activity, 6, BATCH), served(activity, 3, model="loaded later")] == [1, 3]


def test_a_test_clears_a_device_for_good_whose_model_is_slower_than_forecast():
    activity = Activity([cpu()])
    assert served(activity, 3) == 3 and not activity.would_spoil_calibration(0)
    activity.note_test("cpu0", 1.0, REST_S)
    assert served(activity, 3, now=30) == 1


@pytest.mark.parametrize(("seconds", "slowdown"), [(1, 1), (5, 5)])
def test_another_model_shows_whether_a_device_has_recovered_meanwhile(seconds, slowdown):
    activity = Activity([cpu()])
    assert [served(activity, 1), served(activity, 5), served(activity, seconds, model="other")] == [1, 5, slowdown]


def test_an_uncalibrated_device_is_tested_against_its_healthy_steps_and_calibrated_only_afterwards():
    activity = Activity([cpu(preliminary=True)])
    assert [served(activity, 3), served(activity, 9)] == [1, 3]
    activity.note_test("cpu0", 9.0, 1000)
    assert published(activity, 1000) == 3 and activity.would_spoil_calibration(1000)
    activity.note_test("cpu0", 3.3, 1100)
    assert published(activity, 1100) == 1 and not activity.would_spoil_calibration(1100)


def test_a_brief_and_mild_slowdown_ends_without_a_test():
    activity = Activity([cpu()])
    assert [served(activity, 1), served(activity, 1.7)] == [1, 1.7]
    assert not activity.to_test(REST_S) and published(activity, REST_S) == 1


@pytest.mark.parametrize(("between", "slowdown"), [([], 1.7), ([1], 1)])
def test_slow_answers_are_one_slowdown_unless_a_healthy_answer_lies_between_them(between, slowdown):
    activity = Activity([cpu()])
    assert [served(activity, 1), served(activity, 1.7), published(activity, REST_S)] == [1, 1.7, 1]
    for seconds in between:
        served(activity, seconds, now=30)
    assert served(activity, 1.7, now=60) == 1.7
    assert published(activity, 60 + REST_S) == slowdown
    assert bool(activity.to_test(60 + REST_S)) == (slowdown > 1)


@pytest.mark.parametrize(("ratio", "slowdown"), [(15.0, 5), (3.0, 1)])
def test_an_uncalibrated_device_without_forecasts_fails_a_test_that_no_estimate_explains(ratio, slowdown):
    activity = Activity([cpu(preliminary=True)])
    assert [served(activity, 1, LONG), served(activity, 5, LONG)] == [1, 5]
    activity.note_test("cpu0", ratio, 1000)
    assert published(activity, 1000) == slowdown


@pytest.mark.parametrize(("device", "slowdown"), [(cpu(), 5), (cpu(threads=2), 1), (cpu(name="cpu1"), 1)])
def test_a_slow_device_stays_slow_when_its_site_gains_a_device(device, slowdown):
    load = SiteLoad("a", [cpu()], lambda: None)
    assert [served(load.activity, 1), served(load.activity, 5)] == [1, 5]
    load.use([device, cpu(name="cpu2")])
    assert published(load.activity, 1000) == slowdown
    assert load.activity.to_test(1000) == (["cpu0"] if slowdown > 1 else [])


@pytest.mark.parametrize(("restarted", "slowdown"), [(cpu(), 1.6), (cpu(threads=2), 1), (cpu(memory_bandwidth=2e9), 1)])
async def test_usual_times_survive_a_restart_of_the_same_device(tmp_path, restarted, slowdown):
    load = SiteLoad("a", [cpu()], lambda: None)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(load.keep_usual_times, DataDir(tmp_path).keep_usual_times)
        await trio.testing.wait_all_tasks_blocked()
        served(load.activity, 1)
        nursery.cancel_scope.cancel()
    activity = Activity([restarted])
    activity.restore(DataDir(tmp_path).usual_times())
    assert served(activity, 1.6) == slowdown


@pytest.mark.parametrize("text", ["{", '{"cpu0": ["", 1, 0, {"part": [[[0, 0, 0, 0], -1]]}]}'])
def test_damaged_usual_times_are_ignored(tmp_path, text):
    (tmp_path / USUAL_TIMES_FILE).write_text(text)
    activity = Activity([cpu()])
    activity.restore(DataDir(tmp_path).usual_times())
    assert activity.kept_times() == {}


@given(st.lists(st.tuples(st.sampled_from([LONE, BATCH, StepShape(0, 0, 0, 0)]), st.floats()), max_size=9))
def test_whatever_a_worker_reports_the_slowdown_stays_within_bounds(reports):
    speed = DeviceSpeed()
    for shape, seconds in reports:
        assert after(speed, shape, seconds) == 1 or NOISE < speed.slowdown <= MAX_SLOWDOWN


def cleared_at(probation, passes):
    return next(now for now in range(10_000) if probation.is_due(now) and probation.ends_with(passes(now), now))


def test_a_device_without_work_stays_slow_until_it_passes_a_test():
    assert 3600 < cleared_at(Probation(-70, 0), lambda now: now > 3600) <= 3900


@pytest.mark.parametrize("result", [True, None])
def test_a_test_that_cannot_see_the_cause_does_not_shorten_the_rest(result):
    assert cleared_at(Probation(-70, 0), lambda now: result) == COOLING_S


def test_a_brief_slowdown_ends_with_the_first_test_unless_it_keeps_returning():
    assert cleared_at(Probation(-10, 0), lambda now: True) == REST_S
    assert cleared_at(Probation(-10, 0), lambda now: None) == REST_S
    assert cleared_at(Probation(-10, 0, relapses=1), lambda now: True) == 2 * COOLING_S


AFTER_PAUSE = LONE._replace(pause_ms=64)


@pytest.mark.parametrize("order", [(AFTER_PAUSE, LONE), (LONE, AFTER_PAUSE)])
def test_a_gpu_that_has_to_wake_is_not_slow_whichever_steps_came_first(order):
    speed, usual_s = DeviceSpeed(), {LONE: 0.005, AFTER_PAUSE: 0.0116}
    assert [after(speed, shape, usual_s[shape], reports=60) for shape in (*order, *order)] == [1] * 4
    assert after(DeviceSpeed(speed.usual_times), AFTER_PAUSE, 0.0116, reports=60) == 1
    assert after(speed, AFTER_PAUSE, 0.0232) == 2


@pytest.mark.parametrize(("factor", "reports"), [(1.3, 41), (1.55, 9)])
def test_short_steps_show_a_slowdown_as_soon_as_long_ones(factor, reports):
    speed = DeviceSpeed()
    after(speed, AFTER_PAUSE, 0.005, reports=60)
    assert after(speed, AFTER_PAUSE, 0.005 * factor, reports=reports) == pytest.approx(factor, abs=0.06)


def together(activity, clock, steps_s):
    """The highest slowdown while each job's worker computes without a pause, with steps of so many seconds."""
    highest = 1
    for _ in range(60):
        now = next(clock)
        for name, step_s in steps_s.items():
            shard, steps = replace(middle_stage(1, "cpu", 1), model=name), round(0.5 / step_s)
            job = HostedJob(name, shards={"cpu0": shard})
            activity.note(job, "cpu0", 1, [TimedSteps(LONE, steps, steps * step_s)], now)
        highest = max(highest, published(activity, now))
    return highest


@pytest.mark.parametrize("shared_s", [{"a": 0.01, "b": 0.1}, {"a": 0.055, "b": 0.055}], ids=["slices", "turns"])
def test_a_second_job_does_not_make_a_device_slow_and_does_not_hide_a_slowdown(shared_s):
    activity, clock = Activity([cpu()]), itertools.count(0, 0.5)
    phases = {"a": 0.005}, shared_s, {"b": 0.05}, shared_s, {"a": 0.005}, shared_s
    assert [together(activity, clock, steps_s) for steps_s in phases] == [1] * 6
    assert together(activity, clock, {name: 2 * step_s for name, step_s in shared_s.items()}) == pytest.approx(
        2, abs=0.2
    )
