"""The time of a batch on a stage is that of the planner's cost model."""

from __future__ import annotations

from dataclasses import replace

import pytest

from mesh.names.shapes import catalog_shape
from topology.cost.stage import HOP_OVERHEAD_S
from topology.hardware.devices import named_device
from topology.plan import Plan
from topology.planner import partition
from topology.snapshot import Decoding, Device, Site, Snapshot
from topology.step_cost import StageCost, stage_cost
from topology.text_length import speeds_after

CPU = Device("cpu", "cpu", "amd", 2**37, 2**37, {}, 4e10, decoding={"ggml q4_k": Decoding(1e-4, 0, 4e10, flops=5e11)})


def planned(model: str, *names: str, **constraints: int) -> tuple[Snapshot, Plan]:
    devices = tuple(
        CPU if text == "cpu" else replace(named_device(text, f"gpu{index}"), host="cpu" if "cpu" in names else "")
        for index, text in enumerate(names)
    )
    snapshot = Snapshot((Site("a", "", devices),), ())
    return snapshot, partition(snapshot, catalog_shape(model), {"context": 4096, **constraints})


def cost_of(model: str, *names: str) -> StageCost:
    snapshot, plan = planned(model, *names)
    return stage_cost(snapshot, plan.model, plan.stages[0])


@pytest.mark.parametrize(
    ("model", "devices"),
    [
        ("llama-3-8b:Q4_K_M", ["cpu"]),
        ("qwen3-30b:Q4_K_M", ["cpu"]),
        ("gpt-oss-120b", ["DGX Spark"]),
        ("llama-3-8b", ["TPU v6e"]),
        ("llama-3-70b", ["A100", "A100"]),
        ("glm-4.5-air", ["H200", "B200"]),
        ("llama-3-70b:Q4_K_M", ["RTX 4090", "RTX 3090", "RX 7900 XTX"]),
        ("qwen3-30b:Q8_0", ["L4", "L4"]),
    ],
)
def test_a_token_and_a_prompt_take_what_the_plan_predicts(model, devices):
    snapshot, plan = planned(model, *devices, stages=1, shards=len(devices))
    cost = stage_cost(snapshot, plan.model, plan.stages[0])
    token = cost.step([(1, 2048)], 1)
    assert token.compute_s * 1e3 == pytest.approx(plan.predicted.compute_ms, rel=1e-3)
    assert token.all_reduce_s * 1e3 == pytest.approx(plan.predicted.network_ms, rel=1e-3)
    assert sum(cost.step([(512, 0)], 1)) * 1e3 == pytest.approx(plan.predicted.first_token_ms, rel=1e-3)


def test_the_stages_of_a_pipeline_add_up_even_when_no_memory_is_free():
    snapshot, plan = planned("llama-3-70b:Q4_K_M", "RTX 3090", "RTX 3090", stages=2)
    site = snapshot.sites[0]
    full = Snapshot((replace(site, drained=True, devices=tuple(replace(d, free_bytes=0) for d in site.devices)),), ())
    steps = [stage_cost(full, plan.model, stage).step([(1, 2048)], 1) for stage in plan.stages]
    compute_s = sum(step.compute_s + HOP_OVERHEAD_S for step in steps)
    assert compute_s * 1e3 == pytest.approx(plan.predicted.compute_ms, rel=1e-3)


def test_experts_in_host_memory_cost_what_the_plan_predicts():
    snapshot, plan = planned("gpt-oss-120b", "RTX 4090", "cpu")
    (stage,) = plan.stages
    assert stage.rank0.host_experts
    cost = stage_cost(snapshot, plan.model, stage)
    assert sum(cost.step([(1, 2048)], 1)) * 1e3 == pytest.approx(plan.predicted.token_ms, rel=1e-3)
    assert sum(cost.step([(512, 0)], 1)) * 1e3 == pytest.approx(plan.predicted.first_token_ms, rel=1e-3)


def test_a_batch_shares_dense_weights_but_reads_more_experts():
    def four_against_one(model: str) -> float:
        cost = cost_of(model, "cpu")
        return cost.step([(1, 100)] * 4, 4).compute_s / cost.step([(1, 100)], 1).compute_s

    assert 1.2 < four_against_one("llama-3-8b:Q4_K_M") < 2 < four_against_one("qwen3-30b:Q4_K_M") < 4


def test_a_long_text_slows_a_model_with_sliding_windows_less():
    def slowdown(model: str) -> float:
        cost = cost_of(model, "RTX 4090")
        return cost.step([(512, 32768)], 0).compute_s / cost.step([(512, 0)], 0).compute_s

    assert 1.1 < slowdown("gemma3:12b-q4_0") < 1.6 < slowdown("mistral-nemo:12b-q4_0")


def test_the_speed_after_half_of_the_context_is_the_predicted_one():
    snapshot, plan = planned("llama-3-70b:Q4_K_M", "RTX 3090", "RTX 3090", stages=2)
    empty, half = speeds_after(snapshot, plan, [0, 2048])
    assert half.tokens_per_s == pytest.approx(plan.predicted.tokens_per_s)
    assert empty.tokens_per_s > half.tokens_per_s and empty.prefill_tokens_per_s > half.prefill_tokens_per_s


def test_stages_of_experts_gain_little_from_chunks_because_each_reads_them_all():
    def gain(model: str) -> float:
        snapshot, plan = planned(model, "Strix Halo", "Strix Halo", stages=2)
        return 512e3 / plan.predicted.first_token_ms / speeds_after(snapshot, plan, [0])[0].prefill_tokens_per_s

    assert gain("glm-4.6:Q4_K_S") == pytest.approx(1, abs=0.02)
    assert gain("llama-3.1-405b:Q3_K_M") > 1.3
