"""Noise and cost decide whether a ring moves, and its pace whether it stays."""

from dataclasses import replace

import pytest

from mesh.daemon.owner.decision.move_rules import SHUNNED_S, TRIAL_S, has_lost, pays
from mesh.daemon.owner.proposals.trials import Trials
from mesh.daemon.owner.state.speed import RingSpeed, move_in_words
from mesh.daemon.serving.pace import Pace, PaceLog
from tests.support.topology.meshes import MIB, SMOL, cpu, mesh, site
from topology import partition

AMS, FRA = (partition(mesh([site(name, cpu("cpu", 2048 * MIB, 10e9))], {}), SMOL) for name in ("ams", "fra"))
BEFORE = Pace(0.1, 1, 0.06)


def test_a_pace_is_measured_under_several_streams_and_ignores_a_pause():
    log = PaceLog()
    for index in range(700):
        log.add(index / 30, 9.0 if index == 500 else 0.1, {}, tokens=1, streams=3)
    assert log.pace(24)[:3] == pytest.approx((0.1, 3, 0))


def test_a_few_rare_and_quick_answers_give_a_pace_whose_noise_outlasts_a_move():
    log = PaceLog()
    for index in range(160):
        log.add(index // 40 * 360 + index * 0.005, 0.005, {}, tokens=1, streams=1)
    last_pace = log.pace(1100)
    assert last_pace.token_s == pytest.approx(0.005)
    log.restart()
    assert log.pace(1100) is None and pays(0.2, last_pace, pause_s=20)


def test_a_long_pause_pays_once_the_change_has_lasted_long():
    assert not pays(0.3, BEFORE, pause_s=200) and pays(0.3, BEFORE, pause_s=200, stayed_s=1200)


@pytest.mark.parametrize(
    ("objective", "streams", "price", "is_lost"),
    [("throughput", 4, 1, True), ("throughput", 1, 1, False), ("cost", 4, 0.9, True), ("cost", 4, 0.5, False)],
)
def test_a_trial_judges_the_objective_of_the_job(objective, streams, price, is_lost):
    former = replace(AMS, predicted=replace(AMS.predicted, price_per_hour=1))
    predicted = replace(FRA.predicted, price_per_hour=price)
    plan = replace(FRA, objective=objective, stages=2 * FRA.stages, predicted=predicted)
    assert has_lost(plan, Pace(0.15, streams, 0), former, Pace(0.1, streams, 0)) == is_lost


@pytest.mark.parametrize(
    ("pace", "pause_s", "least"), [(BEFORE, 12, 0.14), (Pace(0.1, 1, 0.2), 0, 0.4), (None, 0, 0.25)]
)
def test_a_gain_has_to_exceed_the_noise_and_the_pause(pace, pause_s, least):
    assert pays(least + 0.01, pace, pause_s) and not pays(least - 0.01, pace, pause_s)


@pytest.mark.parametrize(
    ("pace", "plan"),
    [(Pace(0.11, 1, 0), FRA), (Pace(0.2, 2, 0), FRA), (Pace(0.2, 1, 0), AMS)],
    ids=["noise", "load", "loss"],
)
def test_a_move_stands_if_something_else_explains_a_slower_pace(pace, plan):
    trials = Trials()
    trials.begin(AMS, BEFORE, FRA)
    assert trials.way_back(plan, pace, 0) is None


def test_a_move_that_loses_is_undone_and_not_soon_repeated():
    trials = Trials()
    trials.begin(AMS, BEFORE, FRA)
    assert trials.way_back(FRA, Pace(0.13, 1, 0), 0) is AMS
    assert trials.shunned(BEFORE, SHUNNED_S - 1) == [{"fra/cpu"}]
    assert not trials.shunned(Pace(0.5, 1, 0), 60) and not trials.shunned(BEFORE, SHUNNED_S)
    trials.begin(AMS, BEFORE, FRA)
    assert trials.way_back(FRA, Pace(0.13, 1, 0), SHUNNED_S) is AMS
    assert trials.shunned(BEFORE, 3 * SHUNNED_S - 1)


@pytest.mark.parametrize(("known", "way_back"), [({}, None), ({"ams/cpu": 4.0}, AMS)], ids=["since", "before"])
def test_a_ring_does_not_move_back_to_a_device_that_has_slowed_since(known, way_back):
    trials = Trials()
    trials.begin(AMS, BEFORE, FRA, known)
    trials.watch(mesh([site("ams", replace(cpu("cpu", 1 << 30, 1e9), slowdown=4.0))], {}))
    assert trials.way_back(FRA, Pace(0.2, 1, 0), 0) is way_back


def test_a_trial_with_few_answers_is_judged_at_its_end():
    trials = Trials()
    trials.begin(AMS, BEFORE, FRA)
    assert [trials.way_back(FRA, Pace(0.2, 1, 0, windows=3), now) for now in (0, TRIAL_S)] == [None, AMS]


def test_one_line_names_the_cause_and_the_move():
    speed = RingSpeed({"ams/gpu0": 5.2}, remedy=move_in_words(AMS, FRA))
    assert speed.line == "gpu0 at ams computes 5 times slower than usual; moving 30 layers to fra"
