"""Which rings get a prefiller, with which layers, and what the plan says of it."""

from dataclasses import replace

import pytest

from mesh.scenarios.models import find_model
from tests.support.topology.rooms import room
from topology import Plan, TypicalRequest, partition
from topology.cost.prefiller import PrefillTimes, chunk_rows, saved_s
from topology.snapshot import Disk
from topology.whatif import PlacedJob, aftermath, worst

CODER = find_model("qwen2.5-coder:32b:Q8_0")
DOCUMENT = TypicalRequest(20_000, 500)
MAC, SPARK = ["M3 Ultra 256 GB"], ["DGX Spark"]


def mesh(rtt="0.1 ms", bandwidth="10 Gbit/s", spark=SPARK, **changes):
    snapshot = room(rtt, bandwidth, mac=MAC, spark=spark)
    return replace(snapshot, sites=(snapshot.sites[0], replace(snapshot.sites[1], **changes)))


def planned(snapshot, model=CODER, typical=DOCUMENT, previous=None, **asked):
    return partition(snapshot, model, {"context": 32768} | asked, origin="mac", typical=typical, previous=previous)


def test_a_spark_beside_a_mac_prefills_by_default_and_beats_every_plain_plan():
    plan = planned(mesh())
    assert (plan.sites, plan.prefiller.shard.key) == (("mac",), "spark/gpu0")
    assert CODER.layers / 2 < plan.prefiller.end < CODER.layers
    plain = [planned(mesh(), prefiller=False, **shape) for shape in ({}, {"stages": 2}, {"sites": "spark"})]
    assert not any(each.prefiller for each in plain)
    assert plan.predicted.request_ms < min(each.predicted.request_ms for each in plain)
    assert plan.predicted.token_ms == plain[0].predicted.token_ms
    assert plan.with_prefiller(None).predicted.request_ms == pytest.approx(plain[0].predicted.request_ms)
    assert "the prefiller spark/gpu0 computes layers 0-" in str(plan.why)
    assert Plan.from_dict(plan.to_dict()) == plan


@pytest.mark.parametrize(
    ("asked", "has_one"),
    [
        ({}, False),
        ({"min_latency": "low"}, True),
        ({"objective": "first_token"}, True),
        ({"objective": "fewest_sites"}, False),
    ],
)
def test_a_far_prefiller_has_to_be_asked_for(asked, has_one):
    plan = planned(mesh("40 ms"), stages=1, **asked)
    assert (plan.prefiller is not None) == has_one


@pytest.mark.parametrize(
    "asked",
    [{"private": True}, {"trusted_sites": "mac"}, {"exclude_sites": "spark"}, {"max_sites": 1}, {"prefiller": False}],
    ids=str,
)
def test_a_site_that_may_not_be_the_first_stage_is_no_prefiller(asked):
    assert planned(mesh(), min_latency="low", **asked).prefiller is None


@pytest.mark.parametrize("changes", [{"price_per_hour": 0.1}, {"drained": True}], ids=str)
def test_a_prefiller_takes_no_site_that_costs_money_or_is_drained(changes):
    assert planned(mesh(**changes), min_latency="low").prefiller is None


def test_chats_and_slow_lines_get_no_prefiller():
    assert planned(mesh(), typical=TypicalRequest(100, 500), min_latency="low").prefiller is None
    assert planned(mesh("40 ms", "20 Mbit/s"), min_latency="low").prefiller is None


def test_memory_disk_and_link_limit_the_layers():
    whole = planned(mesh()).prefiller.end
    small = planned(mesh(spark=["RTX 4070"]), stages=1, min_latency="low").prefiller
    assert small.shard.memory_bytes == small.shard.spare_bytes <= 12 << 30 and small.end < whole
    assert planned(mesh(disk=Disk(room_bytes=12 << 30)), min_latency="low").prefiller.end < whole
    assert planned(mesh(bandwidth="500 Mbit/s"), stages=1, min_latency="low").prefiller.end < whole


def test_a_pipeline_stays_where_it_is_as_good():
    plan = planned(mesh(spark=["RTX 5090"]), find_model("llama3.3:70b:Q4_K_M"), TypicalRequest(6550, 520))
    assert (len(plan.stages), plan.prefiller) == (2, None)


def test_a_running_ring_does_not_leave_its_prefiller_for_a_plan_that_beats_only_the_ring():
    typical = TypicalRequest(20_000, 200)
    plan, plain = planned(mesh(), typical=typical), planned(mesh(), typical=typical, prefiller=False)
    assert plain.stages != plan.stages and plan.prefiller
    assert planned(mesh(), typical=typical, previous=plan).stages == plan.stages


def test_a_plan_says_why_its_ring_can_have_no_prefiller():
    plan = planned(mesh(), find_model("llama-3.1-8b"), backend="pytorch", stages=1)
    assert plan.prefiller is None and "no prefiller: only llama.cpp" in str(plan.why)


def test_a_ring_with_experts_in_host_memory_keeps_its_large_chunks():
    snapshot = room("0.1 ms", "10 Gbit/s", mac=["RTX 5090", "Ryzen 9 7950X 128 GB"], spark=["RTX 4090"])
    plan = planned(snapshot, find_model("gpt-oss:120b"), stages=1, min_latency="low")
    assert plan.shards[0].prefill_rows and "no prefiller: experts in host memory" in str(plan.why)


def test_the_objective_first_token_counts_the_typical_prompt():
    far = mesh("150 ms", "1 Gbit/s")
    model, asked = find_model("llama3.1:8b:Q4_K_M"), {"objective": "first_token", "prefiller": False}
    assert planned(far, model, TypicalRequest(32, 100), **asked).sites == ("mac",)
    assert "spark" in planned(far, model, DOCUMENT, **asked).sites


def test_the_loss_of_a_prefiller_stops_nothing_and_slows_prompts():
    jobs = [PlacedJob("job", plan := planned(mesh()), "mac")]
    (fate,) = aftermath(mesh(), jobs, ["spark"]).fates
    assert fate.stall_s == 0 and fate.plan.stages == plan.stages
    assert fate.to_dict()["prefill_ms"] == [plan.predicted.prefill_ms, plan.with_prefiller(None).predicted.prefill_ms]
    assert ("spark",) in [each.lost for each in worst(mesh(), jobs)]


def test_a_request_counts_what_the_prefiller_lacks_and_what_waits_at_both_ends():
    times = PrefillTimes(prefiller_s=0.01, link_s=0.001, ring_s=0.01, alone_s=0.02, rtt_s=0.04)
    chunk = chunk_rows(times, 2000)
    assert 17 < saved_s(times, 2000, chunk) < 20
    assert saved_s(times, 2000, chunk, behind_s=30) < 0 < saved_s(times, 2000, chunk, behind_s=30, ring_queue_s=30)
    assert chunk_rows(times, 2000, within_s=0.7) == 32
