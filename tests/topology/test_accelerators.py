"""Plans for real models in real formats on the GPUs that people have. The devices' speeds are assumptions."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from tests.support.topology.accelerators import (
    GIB,
    MXFP4,
    Q4_K,
    Q6_K,
    Q8_0,
    QWEN_8B,
    QWEN_32B,
    card,
    dense,
    desktop,
    device,
    joined,
    places,
    planned,
    says,
)
from tests.support.topology.meshes import site
from topology import ConstraintError, ModelSpec, NoFeasiblePlan, Plan, partition
from topology.files.cluster import cluster_document, read_cluster
from topology.model import Format, Sharding, active_share, uncut_extras


def sparse(name, layers, hidden, vocab, *, kv, attention, experts, used, expert_bytes, attention_bytes):
    """A mixture of experts that only llama.cpp computes. `attention` and `experts` are the weights of a layer."""
    columns, head_dim = 2 * hidden, kv
    extras = uncut_extras(attention + experts, hidden, head_dim, columns, end=hidden)
    active = active_share(
        [attention + experts], [experts * (1 - used)], columns * (extras.mlp_matrices * hidden + extras.by_column)
    )
    size, end = int(experts * expert_bytes), int(vocab * hidden * Q8_0)
    form = Format("q4_k", True, size + int(attention * attention_bytes), end, end, 4 * hidden, expert_bytes=size)
    shape = (layers, hidden, 1, 1, head_dim, columns, vocab, False, "float32", 40960)
    return ModelSpec(name, *shape, extras=extras, active=active, formats=(form,), no_pytorch="only llama.cpp knows it")


LLAMA_70B = dense("Llama-3.3-70B", 80, 8192, 64, 28672, 128256)
QWEN_30B_A3B = sparse(
    "Qwen3-30B-A3B", 48, 2048, 151936, kv=512, attention=2048 * 9216, experts=128 * 3 * 2048 * 768, used=8 / 128,
    expert_bytes=(2 * Q4_K + Q6_K) / 3, attention_bytes=Q4_K,
)  # fmt: skip
GPT_OSS_120B = sparse(
    "gpt-oss-120b", 36, 2880, 201088, kv=512, attention=2880 * 9216, experts=128 * 3 * 2880 * 2880, used=4 / 128,
    expert_bytes=MXFP4, attention_bytes=Q8_0,
)  # fmt: skip
IN_BFLOAT16 = replace(QWEN_8B, dtype="bfloat16", formats=())


def mac(name, gpu_gib=14.4, cpu_gib=7.2):
    """By default of 24 GB, as discovery shares them out."""
    return site(
        name,
        device("mps0", "mps", gpu_gib, 130e9, 4e12, shared_memory=True),
        device("cpu0", "cpu", cpu_gib, 90e9, 5e11),
    )


@pytest.mark.parametrize("model", [QWEN_8B, QWEN_32B, QWEN_30B_A3B], ids=lambda model: model.name)
@pytest.mark.parametrize("gpu", [card(), card("vulkan0", kind="vulkan", pytorch=False)], ids=lambda gpu: gpu.kind)
def test_a_quantised_model_that_fits_lies_wholly_on_one_card(model, gpu):
    plan = planned(joined(desktop("a", gpu)), model)
    assert places(plan) == [(f"a/{gpu.name}", "ggml q4_k")]
    assert not plan.shards[0].host_experts and not plan.model.kv_cache
    assert plan.predicted.tokens_per_s > 35 and plan.context > 2048


@pytest.mark.parametrize(("model", "names"), [(LLAMA_70B, "ab"), (GPT_OSS_120B, "abc")], ids=["70B", "gpt-oss-120b"])
def test_cards_at_several_sites_go_before_the_cpu_of_one(model, names):
    snapshot = joined(*map(desktop, names), rtt_ms=5.0)
    plan = planned(snapshot, model)
    assert places(plan) == [(f"{name}/cuda0", "ggml q4_k") for name in names]
    assert not any(shard.host_experts for shard in plan.shards)
    assert says(plan, "with more work on CPUs")
    again = partition(snapshot, model, previous=partition(snapshot, model))
    assert again.index == plan.index


def shardable(model):
    (form,) = model.formats
    attention = form.layer_bytes // 6
    sharding = Sharding(8, 1, model.intermediate, 256, attention, form.layer_bytes - attention - 8 * model.hidden)
    return replace(model, formats=(replace(form, sharding=sharding),))


TWO_CARDS = joined(desktop("a", card(), card("cuda1")))


@pytest.mark.parametrize(
    ("snapshot", "model", "asked"),
    [
        *((TWO_CARDS, shardable(LLAMA_70B), each) for each in ({"shards": 2}, {"stages": 2}, {"shards": [1, 1]})),
        (TWO_CARDS, QWEN_32B, {"replicas": 2}),
        (TWO_CARDS, QWEN_32B, {"stages": 1}),
        (joined(desktop("a"), desktop("b")), QWEN_8B, {"stages": 2}),
    ],
)
def test_a_forced_shape_puts_no_layer_on_a_cpu_that_free_cards_could_hold(snapshot, model, asked):
    plan = planned(snapshot, model, asked)
    rings = (plan, *plan.replicas, partition(snapshot, model, asked, previous=plan))
    assert {shard.kind for ring in rings for stage in ring.stages for shard in stage.shards} == {"cuda"}


def test_a_shape_with_more_stages_than_cards_gives_the_cpu_one_layer_and_keeps_it():
    plan = planned(TWO_CARDS, LLAMA_70B, {"stages": 3})
    for each in (plan, partition(TWO_CARDS, LLAMA_70B, {"stages": 3}, previous=plan)):
        assert [stage.end - stage.start for stage in each.stages if stage.rank0.kind == "cpu"] == [1]


SLIM = site("slim", *(device(name, "cpu", 40, 60e9, 1e12, pytorch=False) for name in ("cpu0", "cpu1")))


def test_a_float32_gguf_file_goes_to_llama_cpp_where_pytorch_is_missing_and_stays_there():
    model = replace(QWEN_8B, formats=(replace(QWEN_8B.formats[0], name="f32", layer_bytes=QWEN_8B.layer_bytes),))
    mixed, plan = joined(SLIM, desktop("full")), planned(joined(SLIM), model)
    private = partition(mixed, model, {"private": True}, origin="slim")
    for each in (plan, private, partition(mixed, model, previous=plan)):
        assert {shard.held for shard in each.shards} == {"ggml f32"}
    assert not any(shard.backend for shard in partition(mixed, model).shards)


@pytest.mark.parametrize(
    ("at", "model", "asked", "reason"),
    [
        (SLIM, IN_BFLOAT16, {"sites": "slim"}, "backend: .* lacks PyTorch, which Qwen3-8B needs"),
        (SLIM, QWEN_8B, {"dtype": "bfloat16"}, "lacks PyTorch, which the constraint dtype needs"),
        (SLIM, QWEN_8B, {"backend": "pytorch"}, "lacks PyTorch, which the constraint backend needs"),
        (SLIM, QWEN_8B, {"shards": 2}, "shards: needs 2 devices, 0"),
        (replace(SLIM, drained=True), QWEN_8B, {}, "slim left out: it is drained or paused"),
        (replace(SLIM, devices=()), QWEN_8B, {}, "no site offers a device"),
    ],
)
def test_a_refusal_says_why_the_sites_that_are_there_cannot_help(at, model, asked, reason):
    with pytest.raises(NoFeasiblePlan, match=reason):
        partition(joined(at), model, asked)


def test_a_limit_of_sites_still_holds_beside_idle_cards():
    plan = planned(joined(desktop("a"), desktop("b")), LLAMA_70B, {"max_sites": 1})
    assert [key for key, _ in places(plan)] == ["a/cpu0", "a/cuda0"]


def test_two_macs_compute_a_32b_model_on_metal():
    assert places(planned(joined(mac("a"), mac("b")), QWEN_32B)) == [("a/mps0", "ggml q4_k"), ("b/mps0", "ggml q4_k")]


def test_a_mac_s_cpu_and_gpu_are_not_sharded_together():
    plan = planned(joined(mac("a", 12, 12)), IN_BFLOAT16, {"objective": "latency"})
    assert [len(stage.shards) for stage in plan.stages] == [1, 1]


@pytest.mark.parametrize("model", [QWEN_8B, IN_BFLOAT16], ids=["Q4_K_M", "bfloat16"])
@pytest.mark.parametrize("count", [2, 4])
def test_a_model_that_fits_one_gpu_is_not_slowed_by_others(model, count):
    alone = planned(joined(desktop("a")), model)
    plan = planned(joined(desktop("a", *(card(f"cuda{index}") for index in range(count)))), model)
    assert places(plan) == places(alone)


def test_shards_are_priced_with_the_launches_that_graphs_would_save():
    snapshot = joined(desktop("a", card(), card("cuda1")))
    assert 36 * 0.47 < partition(snapshot, IN_BFLOAT16, {"shards": 2}).predicted.compute_ms < 36 * (0.47 + 0.05)
    without_nccl = joined(desktop("a", card(), replace(card("rocm0"), kind="rocm")))
    assert partition(without_nccl, IN_BFLOAT16, {"shards": 2}).predicted.token_ms > 36 * (0.47 + 0.21)
    small = replace(IN_BFLOAT16, intermediate=1024, graphs=False)
    assert partition(snapshot, small).predicted.token_ms > 36 * 0.47


def test_experts_lie_in_host_memory_beside_attention_on_the_gpu():
    snapshot = joined(desktop("a"))
    plan = planned(snapshot, GPT_OSS_120B)
    (shard,), (form,) = plan.shards, GPT_OSS_120B.formats
    assert (shard.key, shard.host, shard.host_bytes) == ("a/cuda0", "cpu0", shard.host_experts * form.expert_bytes)
    assert 23 <= shard.host_experts <= 26 and plan.memory_bytes["a/cpu0"] == shard.host_bytes
    assert shard.memory_bytes + shard.host_bytes > 36 * form.layer_bytes
    assert says(plan, "keeps the experts of", "cpu0")
    assert Plan.from_dict(json.loads(json.dumps(plan.to_dict()))) == plan
    without = planned(snapshot, GPT_OSS_120B, {"host_experts": False})
    assert len(without.stages) == 2 and without.predicted.token_ms > 1.1 * plan.predicted.token_ms
    assert partition(snapshot, GPT_OSS_120B, previous=partition(snapshot, GPT_OSS_120B)).index == plan.index


def test_two_cards_of_a_machine_share_its_memory_for_experts():
    plan = planned(joined(desktop("a", card(), card("cuda1"))), GPT_OSS_120B)
    assert [key for key, _ in places(plan)] == ["a/cuda0", "a/cuda1"]
    assert 10 <= sum(shard.host_experts for shard in plan.shards) <= 16


def test_a_standby_keeps_experts_in_the_memory_of_its_own_host():
    plan = planned(joined(desktop("a"), desktop("b"), rtt_ms=200.0), GPT_OSS_120B, {"standbys": 1})
    assert plan.memory_bytes["a/cpu0"] == plan.memory_bytes["b/cpu0"] > 30 * GIB


def test_the_kv_cache_is_quantised_only_where_that_keeps_the_model_on_the_gpu():
    snapshot, long = joined(desktop("a")), {"context": 18432}
    plan = planned(snapshot, QWEN_32B, long)
    assert (places(plan), plan.model.kv_cache) == ([("a/cuda0", "ggml q4_k")], "q8_0")
    assert says(plan, "warning: the KV cache is in q8_0", "kv_cache=float16")
    assert partition(snapshot, QWEN_32B, long, previous=plan).model.kv_cache == "q8_0"
    exact = planned(snapshot, QWEN_32B, {**long, "kv_cache": "float16"})
    assert (len(exact.stages), exact.model.kv_cache) == (2, "")
    assert partition(snapshot, QWEN_32B, long, previous=exact).model.kv_cache == ""


def test_a_quantised_kv_cache_takes_34_bytes_for_32_elements():
    snapshot = joined(desktop("a"))
    wide, narrow = (partition(snapshot, QWEN_8B, {"kv_cache": each}).shards[0] for each in ("float16", "q8_0"))
    saved_bytes = 2048 * 2048 * (36 * (2 - Q8_0) - 2)  # less the GPU's float16 copy of one layer
    assert wide.memory_bytes - narrow.memory_bytes == pytest.approx(saved_bytes, rel=1e-4)
    with pytest.raises(ConstraintError, match="cannot be in q8_0"):
        partition(snapshot, GPT_OSS_120B, {"kv_cache": "q8_0"})
    with pytest.raises(ConstraintError, match=r"no device has a llama\.cpp for that"):
        partition(joined(site("old", replace(card(), quantised_cache=False))), QWEN_8B, {"kv_cache": "q8_0"})


def test_a_gpu_without_llama_cpp_widens_the_weights_and_the_plan_names_the_alternative():
    snapshot = joined(desktop("a", card(ggml=False)))
    assert says(planned(snapshot, QWEN_8B), "warning: on a/cuda0", "widened to float32", "`mesh kernels`")
    mixed = planned(snapshot, QWEN_32B, {"dtype": "bfloat16", "formats": "lossless"})
    assert places(mixed) == [("a/cpu0", "ggml q4_k"), ("a/cuda0", "")] and mixed.model.dtype == "bfloat16"
    checkpoint = replace(IN_BFLOAT16, file_bytes_per_weight=0.52)
    assert says(planned(snapshot, checkpoint), "widened to bfloat16, 3.8 times", "a GGUF file")
    assert not says(planned(snapshot, IN_BFLOAT16), "widened")


def test_a_cpu_that_widens_the_weights_is_not_told_to_install_kernels():
    plan = planned(joined(site("a", device("cpu0", "cpu", 64, 50e9, 1e12, ggml=False))), QWEN_8B)
    assert says(plan, "widened", "backend=ggml") and not says(plan, "`mesh kernels`")


def test_a_refusal_speaks_of_memory_in_the_format_that_the_devices_have():
    with pytest.raises(NoFeasiblePlan, match=r"needs 1\d\d.\d GiB, 22.5 GiB available.*`mesh kernels`") as refused:
        partition(joined(site("a", card(ggml=False))), QWEN_32B)
    assert [each.constraint for each in refused.value.shortfalls] == ["memory"]
    with pytest.raises(NoFeasiblePlan, match=r"memory: needs 4\d(\.\d)? GiB, 22.5 GiB available"):
        partition(joined(site("a", card())), LLAMA_70B)


def test_a_tpu_chip_is_all_free_for_the_job_that_has_it():
    chip = replace(card("tpu0", kind="tpu"), free_bytes=0)
    (freed,) = joined(site("a", chip)).with_freed({"a/tpu0": GIB}).sites[0].devices
    assert freed.free_bytes == chip.memory_bytes


def test_formats_travel_in_documents():
    document = GPT_OSS_120B.to_dict()
    assert ModelSpec.from_dict(json.loads(json.dumps(document))) == GPT_OSS_120B


def test_a_cluster_file_keeps_what_the_planner_knows_of_accelerators():
    snapshot = joined(desktop("a", card("vulkan0", kind="vulkan", pytorch=False)), mac("b"))
    assert read_cluster(cluster_document(snapshot))[0].sites == snapshot.sites
