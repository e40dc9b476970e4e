"""A user's prompt stays where the user says: the first layers and the last stage, also in what a recovery plans."""

from dataclasses import replace

import pytest

from tests.support.topology.meshes import MIB, SMOL, assert_sound, cpu, mesh, site
from topology import ConstraintError, NoFeasiblePlan, partition
from topology.slots import SLOT

#: Two small trusted sites, and large fast ones that would be taken for everything.
HOME = [site(name, cpu(memory=400 * MIB)) for name in ("home", "lab")]
AWAY = [site(name, cpu(memory=900 * MIB, speed=90e9)) for name in ("x", "y")]
RTTS = {"home-lab": 4, "home-x": 20, "home-y": 25, "lab-x": 20, "lab-y": 25, "x-y": 5}
MESH = mesh([*HOME, *AWAY], RTTS)
TRUSTED = {"home", "lab"}


def sites(stage):
    return {shard.site for shard in stage.shards}


def seen_early(plan, layers):
    """Sites that hold one of the first so many layers, or the last stage."""
    early = [stage for stage in plan.stages if stage.start < max(layers, 1)]
    return set().union(*map(sites, early), sites(plan.stages[-1]))


@pytest.mark.parametrize("layers", [None, 1, 5, 12])
@pytest.mark.parametrize("objective", ["latency", "throughput", "first_token"])
@pytest.mark.in_ci(rows=4)
def test_the_first_layers_and_the_last_stage_stay_at_trusted_sites(layers, objective):
    unbound = partition(MESH, SMOL, {"objective": objective, "concurrency": 1})
    assert not seen_early(unbound, layers or 1) <= TRUSTED
    asked = {"trusted_sites": ["lab", "home"], "trusted_layers": layers, "objective": objective}
    plan = partition(MESH, SMOL, asked)
    assert seen_early(plan, layers or 1) <= TRUSTED
    if not any(SLOT in shard.device for shard in plan.shards):
        assert_sound(plan, MESH, reserve=False)
    assert any("the last stage are at home, lab, as was asked" in line for line in plan.why)


def test_with_private_the_first_layers_are_at_the_submitting_site_or_trusted_ones():
    here = site("here", cpu("a", 260 * MIB), cpu("b", 260 * MIB))
    snapshot = mesh([here, *AWAY], {"here-x": 20, "here-y": 25, "x-y": 5})
    plan = partition(snapshot, SMOL, {"private": True, "trusted_layers": 4}, origin="here")
    assert seen_early(plan, 4) == {"here"} and "x" in plan.sites


def test_one_trusted_device_serves_both_ends():
    snapshot = mesh([HOME[0], *AWAY], {"home-x": 20, "home-y": 25, "x-y": 5})
    plan = partition(snapshot, SMOL, {"trusted_sites": "home", "trusted_layers": 2})
    assert plan.ring[0] == plan.ring[-1] == "home" and seen_early(plan, 2) == {"home"}


def test_a_loss_never_drops_it():
    asked = {"trusted_sites": ["home", "lab"], "trusted_layers": 5}
    plan = partition(MESH, SMOL, asked)
    for lost in ("x", "y", "home", "lab"):
        left = MESH.with_freed(plan.memory_bytes).without({lost})
        again = partition(left, SMOL, asked, previous=plan)
        assert seen_early(again, 5) <= TRUSTED - {lost}
    gone = MESH.with_freed(plan.memory_bytes).without(TRUSTED)
    with pytest.raises(NoFeasiblePlan, match="trusted_sites"):
        partition(gone, SMOL, asked, previous=plan)


def test_standbys_are_where_they_may_take_over():
    more = mesh([*HOME, site("den", cpu(memory=330 * MIB)), *AWAY], {**RTTS, "den-home": 4, "den-lab": 4, "den-x": 20})
    asked = {"trusted_sites": ["home", "lab", "den"], "trusted_layers": 5, "standbys": 2}
    plan = partition(more, SMOL, asked)
    for standby in plan.standbys:
        stage = plan.stages[standby.stage]
        if stage.start < 5 or standby.stage == len(plan.stages) - 1:
            assert standby.site in {"home", "lab", "den"}


def test_a_refusal_says_how_many_layers_the_trusted_sites_hold():
    with pytest.raises(NoFeasiblePlan) as caught:
        partition(MESH, SMOL, {"trusted_sites": "home", "trusted_layers": 29})
    (fewer,) = [r for r in caught.value.relaxations if r.changes[0][0] == "trusted_layers"]
    assert f"trusted_layers: needs 29 layers, {fewer.changes[0][1]} layers available" in str(caught.value)
    assert partition(MESH, SMOL, {"trusted_sites": "home", **fewer.constraints})
    with pytest.raises(ConstraintError, match="trusted_sites names 'hom', which is unknown: did you mean 'home'"):
        partition(MESH, SMOL, {"trusted_sites": "hom"})


def test_a_long_ring_begins_and_ends_at_trusted_sites():
    names = "abcdefgh"
    rtts = {f"{a}-{b}": 5 + 3 * abs(i - j) for i, a in enumerate(names) for j, b in enumerate(names) if i < j}
    small = mesh([site(name, cpu(memory=190 * MIB)) for name in names], rtts)
    wide = replace(SMOL, layers=60)
    asked = {"trusted_sites": ["b", "f"], "trusted_layers": 2}
    plan = partition(small, wide, asked)
    assert len(plan.stages) > 5 and seen_early(plan, 2) <= {"b", "f"}
