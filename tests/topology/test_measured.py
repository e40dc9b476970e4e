"""A model's plans learn from the times that its stages really took."""

from dataclasses import replace

import pytest

from mesh.common.codec import decode, encode
from tests.support.topology.meshes import MIB, SMOL, cpu, mesh, site
from topology import partition
from topology.replan.measured import MeasuredRing, StageStep, corrected

SNAPSHOT = mesh([site(name, cpu("cpu", 600 * MIB, 10e9)) for name in "xyz"], {"x-y": 20, "x-z": 20, "y-z": 20})
PLAN = partition(SNAPSHOT, SMOL, {"sites": ["x", "y"]})


def ring(**seconds):
    return decode(encode(MeasuredRing(PLAN, [StageStep(seconds[name]) for name in PLAN.ring])), MeasuredRing)


def speeds(snapshot):
    return {each.name: each.devices[0].memory_bandwidth for each in snapshot.sites}


@pytest.mark.parametrize("factor", [0.5, 3.0])
def test_the_same_device_is_then_predicted_as_it_was_measured(factor):
    alone = mesh([site("x", cpu("cpu", 2048 * MIB, 10e9))], {})
    plan = partition(alone, SMOL)
    took_s = factor * plan.predicted.compute_ms / 1e3
    again = partition(corrected(alone, MeasuredRing(plan, [StageStep(took_s)])), SMOL)
    assert again.predicted.compute_ms == pytest.approx(1e3 * took_s, rel=0.1)


def test_a_device_that_was_not_tried_is_corrected_like_the_others():
    found = speeds(corrected(SNAPSHOT, ring(x=0.2, y=0.2)))
    assert min(found["x"], found["y"]) <= found["z"] <= max(found["x"], found["y"]) < 5e9


def test_the_error_of_a_preliminary_speed_is_not_held_against_a_calibrated_device():
    sites = [replace(s, devices=(replace(s.devices[0], preliminary=s.name != "z"),)) for s in SNAPSHOT.sites]
    found = speeds(corrected(replace(SNAPSHOT, sites=tuple(sites)), ring(x=0.2, y=0.2)))
    assert found["x"] < 5e9 and found["z"] == 10e9


def test_a_device_that_was_much_slower_is_left():
    assert "x" not in partition(corrected(SNAPSHOT, ring(x=0.5, y=0.03)), SMOL, previous=PLAN).sites


def test_a_lost_site_does_not_keep_the_others_from_being_corrected():
    found = speeds(corrected(SNAPSHOT.without(frozenset("x")), ring(x=0.0, y=0.2)))
    assert found["y"] == found["z"] < 5e9
    assert speeds(corrected(SNAPSHOT.without(frozenset("xy")), ring(x=0.0, y=0.0))) == {"z": 10e9}


def test_earlier_steps_do_not_cancel_a_slowdown():
    sites = [replace(s, devices=(replace(s.devices[0], slowdown=5 if s.name == "y" else 1),)) for s in SNAPSHOT.sites]
    slowed = corrected(replace(SNAPSHOT, sites=tuple(sites)), ring(x=0.03, y=0.03))
    assert speeds(slowed) == speeds(corrected(SNAPSHOT, ring(x=0.03, y=0.03)))
    assert "y" not in partition(slowed, SMOL, previous=PLAN).sites
