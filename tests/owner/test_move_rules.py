"""Noise and cost decide whether a ring moves, and its pace whether it stays."""

import pytest

from mesh.daemon.owner.planning.move_rules import SHUNNED_S, pays
from mesh.daemon.owner.planning.trials import Trials
from mesh.daemon.owner.requests.pace import Pace, PaceLog
from mesh.daemon.owner.state.speed import RingSpeed, move_in_words
from tests.support.topology.meshes import MIB, SMOL, cpu, mesh, site
from topology import partition

AMS, FRA = (partition(mesh([site(name, cpu("cpu", 2048 * MIB, 10e9))], {}), SMOL) for name in ("ams", "fra"))
BEFORE = Pace(0.1, 1, 0.06)


def test_a_pace_is_measured_under_several_streams_and_ignores_a_pause():
    log = PaceLog()
    for index in range(700):
        log.add(9.0 if index == 500 else 0.1, 1, 3, [0.02, 0.01])
    assert (*log.pace[:3], *log.pace.links_s) == pytest.approx((0.1, 3, 0, 0.02, 0.01))


@pytest.mark.parametrize(
    ("pace", "pause_s", "least"), [(BEFORE, 12, 0.14), (Pace(0.1, 1, 0.2), 0, 0.4), (None, 0, 0.25)]
)
def test_a_gain_has_to_exceed_the_noise_and_the_pause(pace, pause_s, least):
    assert pays(least + 0.01, pace, pause_s) and not pays(least - 0.01, pace, pause_s)


@pytest.mark.parametrize(
    ("pace", "counter"),
    [(Pace(0.11, 1, 0), 2), (Pace(0.2, 2, 0), 2), (Pace(0.2, 1, 0), 3)],
    ids=["noise", "load", "loss"],
)
def test_a_move_stands_if_something_else_explains_a_slower_pace(pace, counter):
    trials = Trials()
    trials.begin(AMS, BEFORE, 2)
    assert trials.way_back(FRA, pace, counter, 0) is None


def test_a_move_that_loses_is_undone_and_not_soon_repeated():
    trials = Trials()
    trials.begin(AMS, BEFORE, 2)
    assert trials.way_back(FRA, Pace(0.13, 1, 0), 2, 0) is AMS
    assert trials.shunned_until(FRA, BEFORE, 60) == SHUNNED_S
    assert trials.shunned_until(FRA, Pace(0.5, 1, 0), 60) is None
    assert trials.shunned_until(FRA, BEFORE, SHUNNED_S) is None


def test_one_line_names_the_cause_and_the_move():
    speed = RingSpeed({"ams/gpu0": 5.2}, remedy=move_in_words(AMS, FRA))
    assert speed.line == "gpu0 at ams computes 5 times slower than usual; moving 30 layers to fra"
