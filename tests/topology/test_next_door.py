"""The default takes the machine next door, and the cost model counts what then happens."""

from dataclasses import replace

import pytest

from benchmarks.planning.laws import breaches
from mesh.scenarios.models import find_model
from tests.support.topology.rooms import room
from topology import Snapshot, TypicalRequest, partition
from topology.explain.plan_reasons import USES_RESERVE
from topology.model import DraftHeadSpec
from topology.snapshot import Disk
from topology.step_cost import stage_cost

AGENT = TypicalRequest(6550, 520)
LONG = {"context": 34816}
PC = ["RTX 5090", "Ryzen 9 7950X 64 GB"]
LLAMA, MINIMAX = find_model("llama3.3:70b:Q4_K_M"), find_model("minimax-m2.5:Q3_K_S")


def planned(snapshot, model, typical=AGENT, **asked):
    return partition(snapshot, model, LONG | asked, origin=snapshot.sites[0].name, typical=typical)


def test_the_default_takes_a_pc_beside_a_mac_but_not_one_in_another_town():
    near, far = (room(rtt, mac=["M3 Ultra 256 GB"], pc=PC) for rtt in ("0.5 ms", "2 ms"))
    plan, alone = planned(near, LLAMA), planned(far, LLAMA)
    assert (set(plan.sites), alone.sites) == ({"mac", "pc"}, ("mac",))
    assert plan.predicted.request_ms < 0.6 * alone.predicted.request_ms


@pytest.mark.parametrize("gpu", ["RTX 3060 12GB", "RTX 4060 Ti 16GB", "RTX 3090", "RTX 4090"])
def test_the_default_takes_a_second_site_exactly_if_that_saves_a_fifth(gpu):
    snapshot = room(mac=["M3 Ultra 256 GB"], pc=[gpu])
    alone, both = (planned(snapshot, LLAMA, stages=count, prefiller=False).predicted.request_ms for count in (1, 2))
    assert len(planned(snapshot, LLAMA, prefiller=False).sites) == (2 if both <= 0.8 * alone else 1)


@pytest.mark.parametrize("asked", [{"private": True, "max_sites": 1}, {"trusted_sites": ["mac"], "trusted_layers": 79}])
def test_the_machine_next_door_gets_no_layer_that_is_kept_from_it(asked):
    assert planned(room(mac=["M3 Ultra 256 GB"], pc=PC), LLAMA, **asked).sites == ("mac",)


@pytest.mark.parametrize("reserve", [0.0, 0.2])
def test_no_constraint_beats_the_least_latency_where_a_gpu_may_keep_experts_in_its_host(reserve):
    snapshot = room(reserve=reserve, halo=["Strix Halo"], pc=PC)
    plan = planned(snapshot, MINIMAX, min_latency="low")
    for more in {"stages": 2}, {"host_experts": False}, {"max_sites": 1}:
        assert plan.predicted.token_ms <= planned(snapshot, MINIMAX, min_latency="low", **more).predicted.token_ms
    assert (USES_RESERVE in plan.why) == bool(reserve)


def test_a_gpu_s_stage_keeps_experts_in_its_host_although_a_slow_device_holds_the_model():
    snapshot = room(halo=["Strix Halo"], pc=PC)
    plan = planned(snapshot, MINIMAX)
    assert len(plan.stages) == 2 and any(shard.host_experts for shard in plan.shards)
    assert plan.predicted.request_ms < planned(snapshot, MINIMAX, host_experts=False).predicted.request_ms / 1.1


@pytest.mark.parametrize("typical", [AGENT, TypicalRequest(100, 2000), TypicalRequest(30000, 10)], ids=str)
@pytest.mark.parametrize("cpu", ["Ryzen 9 7950X 64 GB", "CPU 128 GB"])
def test_a_stage_pays_only_for_the_experts_that_its_own_layers_leave_in_the_host(cpu, typical):
    snapshot = room(halo=["Strix Halo"], pc=["RTX 5090", cpu])
    plan = planned(snapshot, MINIMAX, typical)
    positions = max(17408, typical.text_tokens - typical.answer_tokens // 2)
    steps_s = sum(sum(stage_cost(snapshot, plan.model, each).step([(1, positions)], 1)) for each in plan.stages)
    assert plan.predicted.compute_ms == pytest.approx(1e3 * steps_s + 2 * (len(plan.stages) > 1), rel=0.01)


def test_a_cpu_does_not_compute_a_stage_and_a_gpu_s_experts_at_the_same_time():
    snapshot, model = room(box=["RTX 4090", "EPYC 9654 768 GB"]), find_model("deepseek-v3.1:Q4_K_M")
    asked, typical = {"context": 16384, "objective": "latency"}, TypicalRequest(8000, 500)
    assert [shard.device for shard in planned(snapshot, model, typical, **asked).shards] == ["gpu0"]
    split = planned(snapshot, model, typical, context=16384, stages=2)
    cpu, gpu = sorted(split.stages, key=lambda stage: stage.rank0.device)
    own, experts = stage_cost(snapshot, split.model, cpu), stage_cost(snapshot, split.model, gpu).offload
    work_s = sum(own.step([(8000, 0)], 0)) + experts.prompt_s(8000, gpu.rank0.prefill_rows)
    assert split.predicted.prefill_ms >= 0.99e3 * work_s


@pytest.mark.parametrize("asked", [{}, {"min_latency": "low"}, {"objective": "throughput"}], ids=str)
def test_two_sites_on_the_same_hardware_are_no_faster_than_one(asked):
    apart = room("0.05 ms", "10 Gbit/s", a=["CPU 32 GB"], b=["CPU 32 GB"])
    twins = replace(apart, sites=tuple(replace(site, hardware="one laptop") for site in apart.sites))
    model = find_model("llama-3.1-8b:Q4_K_M")
    assert [len(partition(snapshot, model, asked).sites) for snapshot in (apart, twins)] == [2, 1]
    assert len(partition(twins, model, {"shards": 2}).sites) == 2
    assert Snapshot.from_dict(twins.to_dict()) == twins


@pytest.mark.parametrize("name", ["qwen3.5:27b:Q4_K_M", "llama-3.1-8b:Q4_K_M", "gemma-3-27b:Q4_K_M", "llama-3.1-8b"])
@pytest.mark.parametrize("cached", [0, 60_000])
def test_a_request_costs_what_it_does_behind_its_cached_tokens(name, cached):
    snapshot = room(mac=["M3 Ultra 256 GB"])
    plan = partition(snapshot, find_model(name), typical=TypicalRequest(4096, 500, cached))
    cost = stage_cost(snapshot, plan.model, plan.stages[0])
    prompt_s = sum(sum(cost.step([(512, cached + start)], 0)) for start in range(0, 4096, 512))
    assert plan.predicted.prefill_ms == pytest.approx(1e3 * prompt_s, rel=0.03)
    assert plan.predicted.token_ms == pytest.approx(1e3 * sum(cost.step([(1, cached + 4346)], 1)), rel=0.01)


def test_the_first_token_is_not_delayed_for_good_to_download_from_two_sites():
    snapshot = room("0.1 ms", "8 Gbit/s", mac=["M3 Ultra 256 GB"], spark=["DGX Spark"])
    snapshot = replace(snapshot, sites=tuple(replace(site, disk=Disk()) for site in snapshot.sites))
    plan = partition(snapshot, find_model("llama3.1:8b:F16"), {"objective": "first_token"}, origin="mac")
    assert plan.sites == ("spark",)


def test_low_latency_keeps_one_machine_s_pace_where_the_default_only_prefills_sooner():
    snapshot = room("1.9 ms", "1 Gbit/s", a=["CPU 32 GB"], b=["CPU 32 GB"])
    model = find_model("llama-3.2-3b:Q4_K_M")
    default, low, alone = (
        partition(snapshot, model, asked, typical=TypicalRequest(1500, 128))
        for asked in ({}, {"min_latency": "low"}, {"max_sites": 1})
    )
    assert default.predicted.token_ms > alone.predicted.token_ms >= low.predicted.token_ms


def test_drafts_gain_less_with_experts_because_each_reads_its_own():
    head = DraftHeadSpec(weight_bytes=1 << 27, read_bytes=1 << 27, cache_width=1024, reads_embedding=True)
    plans = (
        partition(room(pc=["RTX 5090"]), replace(find_model(name), head=head))
        for name in ("qwen3-32b:Q4_K_M", "qwen3-30b-a3b:Q4_K_M")
    )
    dense, experts = (plan.planned_tokens_per_s / plan.predicted.tokens_per_s for plan in plans)
    assert experts < 0.75 * dense


@pytest.mark.parametrize(("seed", "goal"), list(enumerate(["default", "latency", "throughput", "first_token"] * 2)))
def test_plans_keep_the_laws_with_experts_cpus_beside_gpus_and_long_requests(seed, goal):
    assert list(breaches(seed, is_mixed=True, goals=[goal])) == []
