"""A second machine nearby makes one stream faster by drafts, and is taken only then."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.topology.meshes import MIB, assert_sound, cpu, mesh, site
from topology import ModelSpec, partition
from topology.explain.plan_reasons import main_reason
from topology.model import DraftHeadSpec, Drafting

#: SmolLM2-1.7B. On these devices a token takes about 90 ms, and a further row 55.
PLAIN = ModelSpec("smol", 24, 2048, 32, 32, 64, 8192, 49152, True, "float16", 512)
DRAFTED = replace(PLAIN, drafting=Drafting("small", 200 * MIB, 30, 0.6), beside_bytes=300 * MIB)
WITH_HEAD = replace(PLAIN, head=DraftHeadSpec(60 * MIB, 60 * MIB, 64, True, MIB))
LOW = {"min_latency": "low"}


def pair(rtt_ms=2, speed=40e9, **second):
    sites = [site("x", cpu("cpu", 2**33, speed), **second), site("y", cpu("cpu", 2**33, 40e9))]
    return mesh(sites, {"x-y": rtt_ms}, bandwidth=125e6)


def planned(model, snapshot=None, previous=None, **more):
    return partition(snapshot or pair(), model, LOW | more, strategy="pipeline", origin="y", previous=previous)


def accepted(chance):
    return replace(DRAFTED, drafting=replace(DRAFTED.drafting, chance=chance))


@pytest.mark.parametrize(("model", "rtt_ms"), [(DRAFTED, 2), (DRAFTED, 10), (WITH_HEAD, 2)])
def test_a_drafter_gets_a_second_stage_and_the_plan_says_why(model, rtt_ms):
    plan, alone = planned(model, pair(rtt_ms)), planned(model, max_sites=1)
    assert_sound(plan, pair(rtt_ms))
    assert plan.ring == ("y", "x") and plan.planned_tokens_per_s > 1.1 * alone.planned_tokens_per_s
    assert main_reason(plan, "auto").startswith("its stages verify several windows of drafts at once")


def test_the_stage_that_drafts_gets_fewer_layers():
    assert planned(DRAFTED).stages[0].end < planned(PLAIN, stages=2).stages[0].end


@pytest.mark.parametrize(
    ("model", "snapshot", "more"),
    [
        (PLAIN, pair(), {}),
        (accepted(0.15), pair(), {}),
        (DRAFTED, pair(60), {}),
        (DRAFTED, pair(speed=10e9), {}),
        (DRAFTED, pair(price_per_hour=1.0), {"max_price_per_hour": 0.5}),
        (DRAFTED, pair(), {"min_latency": "medium"}),
        (DRAFTED, pair(), {"stages": 1}),
        (DRAFTED, pair(), {"private": True}),
        (DRAFTED, pair(), {"standbys": 1}),
        (WITH_HEAD, pair(), {"draft": "off"}),
    ],
)
def test_no_second_stage_without_a_clear_gain_or_against_a_constraint(model, snapshot, more):
    assert len(planned(model, snapshot, **more).sites) == 1


def test_a_running_job_takes_the_stage_with_its_draft_model_and_keeps_it():
    alone = planned(PLAIN, sites=["y"])
    split = planned(DRAFTED, previous=alone)
    assert split.ring == ("y", "x") and planned(accepted(0.45), previous=split).stages == split.stages
    assert planned(DRAFTED, previous=alone, rebalance=False).ring == ("y",)


@pytest.mark.parametrize(("rtt_ms", "more", "shards"), [(0.2, {}, [2]), (1, {}, [1, 1]), (1, {"shards": 2}, [2])])
def test_a_draft_model_that_arrives_late_gives_the_shape_that_it_gives_at_the_start(rtt_ms, more, shards):
    def after(previous, model=DRAFTED):
        return partition(pair(rtt_ms), model, LOW | more, origin="y", previous=previous)

    late = after(after(None, PLAIN))
    for plan in (after(None), late, after(late)):
        assert [len(stage.shards) for stage in plan.stages] == shards


@pytest.mark.parametrize(("model", "rtt_ms"), [(PLAIN, 2), (accepted(0.05), 2), (DRAFTED, 60)])
def test_a_running_job_gives_the_stage_up_when_it_no_longer_pays(model, rtt_ms):
    assert planned(model, pair(rtt_ms), previous=planned(DRAFTED)).ring == ("y",)
