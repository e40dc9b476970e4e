"""Plans count the layers that each stage really holds, where a model's layers differ."""

from __future__ import annotations

import itertools
import json
import random
from dataclasses import replace

import pytest

from mesh.names.shapes import catalog_shape, known_shapes
from topology import Device, Link, ModelSpec, NoFeasiblePlan, Plan, Site, Snapshot, partition
from topology.cache_size import CacheSize, resized
from topology.cost import whole_stage
from topology.hardware.devices import named_device
from topology.layer_sizes import LayerWeights
from topology.model import Format
from topology.shapes.quantisations import mix_named
from topology.shapes.specs import file_bytes
from topology.snapshot import Decoding

MIB = 1 << 20
#: A little more than a stage of `file_of` needs beside its layers.
WORKING_BYTES = 950_000


def box(name: str, count: int) -> Snapshot:
    devices = tuple(named_device(name, f"gpu{number}") for number in range(count))
    return Snapshot((Site("box", "", devices),), ())


@pytest.mark.parametrize(
    ("name", "card", "count"),
    [("deepseek-r1:671b", "H200", 3), ("qwen3:235b", "RTX 3090", 6), ("llama4:maverick", "H200", 2)],
)
def test_a_file_runs_on_cards_that_hold_little_more_than_it(name, card, count):
    plan = partition(box(card, count), catalog_shape(f"{name}:Q4_K_M"))
    size_bytes = file_bytes(known_shapes()[name].architecture, mix_named("Q4_K_M"))
    assert size_bytes < sum(plan.memory_bytes.values()) < 1.03 * size_bytes


def file_of(sizes: list[int]) -> ModelSpec:
    form = Format("q4_k", True, max(sizes), 64, 64, 0, layer_weights=LayerWeights.if_unequal(sizes))
    return ModelSpec("m", len(sizes), 32, 1, 1, 32, 32, 32, False, "float32", 8, formats=(form,), no_pytorch="no")


def mesh_of(memories: list[int]) -> Snapshot:
    decoding = {"ggml q4_k": Decoding(0, 0, 1e10)}
    sites = tuple(
        Site(f"s{number}", "", (Device("cpu0", "cpu", "", size, size, {}, 1e9, decoding=decoding, reserve=0.0),))
        for number, size in enumerate(memories)
    )
    return Snapshot(sites, tuple(Link(a.name, b.name, 0.01) for a, b in itertools.combinations(sites, 2)))


def fits_somehow(sizes: list[int], memories: list[int]) -> bool:
    """Fill the devices one after the other, in every order."""
    for order in itertools.permutations(memories):
        left = list(sizes)
        for memory in order:
            del left[: sum(total <= memory for total in itertools.accumulate(left))]
        if not left:
            return True
    return False


@pytest.mark.parametrize("seed", range(30))
def test_a_model_is_refused_only_if_no_cuts_fit(seed):
    draw = random.Random(seed)
    sizes = [draw.choice((2, 4, 14)) * MIB for _ in range(14)]
    memories = [sum(sizes) // 4 // MIB * MIB + draw.randint(-4, 9) * MIB + WORKING_BYTES for _ in range(4)]
    model = file_of(sizes)
    if not fits_somehow(sizes, memories):
        with pytest.raises(NoFeasiblePlan):
            partition(mesh_of(memories), model)
        return
    for stage in partition(mesh_of(memories), model).stages:
        held_bytes = sum(sizes[stage.start : stage.end])
        assert held_bytes < stage.rank0.memory_bytes <= min(held_bytes + MIB, memories[int(stage.rank0.site[1:])])


def test_a_mesh_too_large_for_the_exact_search_is_filled_layer_by_layer():
    sizes = [2 * MIB] * 8 + [8 * MIB, 2 * MIB] * 28
    memories = [20 * MIB + WORKING_BYTES + 1000 * number for number in range(16)]
    plan = partition(mesh_of(memories), file_of(sizes))
    assert all(sum(sizes[stage.start : stage.end]) < stage.rank0.memory_bytes < 21 * MIB for stage in plan.stages)


def test_a_running_plan_and_its_standby_keep_the_small_layers_that_just_fit():
    sizes = [14 * MIB] + [MIB] * 12 + [14 * MIB] * 2
    model = file_of(sizes)
    plan = partition(mesh_of([14 * MIB + WORKING_BYTES] * 5), model, {"standbys": 1})
    assert [stage.end - stage.start for stage in plan.stages] == [1, 12, 1, 1]
    again = partition(mesh_of([14 * MIB + WORKING_BYTES] * 5), model, {"standbys": 1}, previous=plan)
    assert again.stages == plan.stages


@pytest.mark.parametrize("name", ["deepseek-r1:671b", "llama4:maverick", "qwen3:235b"])
def test_experts_in_host_memory_are_those_of_the_layers_that_leave(name):
    model, gpu = catalog_shape(f"{name}:Q4_K_M"), named_device("RTX 5090", "gpu0")
    size_bytes = file_bytes(known_shapes()[name].architecture, mix_named("Q4_K_M"))
    host = replace(gpu, name="cpu0", kind="cpu", memory_bytes=size_bytes, free_bytes=size_bytes, reserve=0.0)
    host = replace(host, decoding={"ggml q4_k": Decoding(0, 0, 1e11, flops=1e12)}, flops={})
    plan = partition(Snapshot((Site("pc", "", (replace(gpu, host="cpu0"), host)),), ()), model)
    (shard,) = plan.shards
    experts = whole_stage.experts_by_layer(model.formats[0], model.layers)
    assert shard.host_bytes == sum(experts[: shard.host_experts]) <= size_bytes
    assert shard.memory_bytes <= gpu.free_bytes
    size_bytes += whole_stage.large_chunk_bytes(model, model.formats[0], shard.prefill_rows, plan.context)
    assert size_bytes < shard.memory_bytes + shard.host_bytes < size_bytes + max(experts)


def test_sizes_by_layer_travel_in_documents_and_save_memory():
    model = catalog_shape("qwen3.5:35b:Q4_K_M")
    document = json.loads(json.dumps(model.to_dict()))
    assert ModelSpec.from_dict(document) == model and document == model.to_dict()
    del document["layer_weights"], document["layer_caches"], document["formats"][0]["layer_weights"]
    exact, earlier = (
        partition(box("RTX 4090", 2), spec, {"stages": 2}) for spec in (model, ModelSpec.from_dict(document))
    )
    assert sum(exact.memory_bytes.values()) < sum(earlier.memory_bytes.values())


def test_a_copy_with_fewer_layers_counts_each_as_the_largest():
    plan = partition(mesh_of([100 * MIB]), replace(file_of([MIB, 8 * MIB, MIB]), layers=2))
    assert plan.shards[0].memory_bytes // MIB == 16


GEMMA, LONG = catalog_shape("gemma3:27b:Q4_K_M"), {"context": 32768}


def test_sliding_layers_keep_only_their_windows_where_whole_caches_do_not_fit():
    short, whole = (partition(box(card, 1), GEMMA, LONG) for card in ("RTX 4090", "H100"))
    assert (short.model.windows.window, short.model.kv_cache, whole.model.windows) == (1024, "", None)
    assert short.shards[0].memory_bytes / 2**30 == pytest.approx(19.4, rel=0.02)
    assert Plan.from_dict(json.loads(json.dumps(short.to_dict()))) == short


def test_windows_come_before_a_cpu_and_before_a_second_site():
    gpu, cpu = named_device("RTX 4090", "gpu0"), named_device("CPU 64 GB", "cpu0")
    two = Snapshot((Site("a", "", (gpu,)), Site("b", "", (gpu,))), (Link("a", "b", 0.02),))
    for snapshot in (Snapshot((Site("a", "", (gpu, cpu)),), ()), two):
        assert [shard.key for shard in partition(snapshot, GEMMA, LONG).shards] == ["a/gpu0"]


def test_a_running_job_keeps_its_windows_and_they_do_not_grow_with_its_context():
    short = partition(box("RTX 4090", 1), GEMMA, LONG)
    assert partition(box("H100", 1), short.model, LONG, previous=short).model.windows == short.model.windows
    longer = resized(short, CacheSize(65536, 1))
    # The layers that attend to the whole text, and their mask.
    assert longer.shards[0].spare_bytes == 32768 * (10 * 2 * 16 * 128 + 512) * 2
