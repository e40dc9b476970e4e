"""KV caches follow the model and the free memory, on the plan that the least caches would get."""

from dataclasses import replace

import pytest

from tests.support.topology.meshes import MIB, SMOL, cpu, mesh, site
from topology import Plan, Snapshot, partition
from topology.cache_size import CacheSize, resized, smallest, with_defaults
from topology.model import Format
from topology.snapshot import Decoding

LONG = replace(SMOL, context=131_072)


def planned(snapshot, model=SMOL, **constraints):
    return with_defaults(partition(snapshot, model, constraints), constraints, snapshot)


def alone(memory_bytes, **other):
    return Snapshot((site("x", cpu("cpu", memory=memory_bytes, **other)),), ())


@pytest.mark.parametrize(
    ("constraints", "size"),
    [
        ({}, (8192, 8)),
        ({"concurrency": 3}, (8192, 3)),
        ({"context": 4096}, (4096, 8)),
        ({"context": 256}, (256, 1)),
        ({"context": 4096, "concurrency": 1}, (4096, 1)),
    ],
)
def test_only_what_was_left_open_is_chosen(constraints, size):
    assert CacheSize.of(planned(alone(16 << 30), **constraints)) == size


@pytest.mark.parametrize("memory_mib", [340, 400, 560, 900, 2048, 8192])
def test_defaults_change_neither_sites_nor_speed_and_leave_the_reserve(memory_mib):
    sites = [site(name, cpu("cpu", memory=memory_mib * MIB, reserve=0.2)) for name in "abc"]
    snapshot = mesh(sites, {"a-b": 20, "a-c": 20, "b-c": 20})
    least, plan = partition(snapshot, LONG), planned(snapshot, LONG)
    assert (smallest(plan).stages, plan.predicted) == (least.stages, least.predicted)
    assert (plan.needed_bytes, plan.index) == (least.memory_bytes, least.index)
    assert all(size <= 0.8 * memory_mib * MIB for size in plan.memory_bytes.values())
    assert Plan.from_dict(plan.to_dict()) == plan


@pytest.mark.parametrize("constraints", [{}, {"dtype": "bfloat16"}])
def test_a_resized_shard_takes_what_the_planner_would_count(constraints):
    snapshot = alone(16 << 30)
    asked = partition(snapshot, SMOL, {**constraints, "context": 6144, "concurrency": 4})
    assert resized(partition(snapshot, SMOL, constraints), CacheSize(6144, 4)).memory_bytes == asked.memory_bytes


@pytest.mark.parametrize(("layer_bytes", "context"), [(2 * MIB, 12_288), (200 * MIB, 32_768)])
def test_a_cache_that_is_allocated_ahead_stays_small_beside_the_weights(layer_bytes, context):
    model = replace(LONG, formats=(Format("q4_1", True, layer_bytes, 30 * MIB, 30 * MIB, 76032),), no_pytorch="a GGUF")
    snapshot = alone(64 << 30, decoding={"ggml q4_k": Decoding(5e-5, 0.0, 15e9, flops=60e9)})
    plan = planned(snapshot, model)
    assert CacheSize.of(plan) == (context, 1)
    assert plan.memory_bytes == pytest.approx(partition(snapshot, model, {"context": context}).memory_bytes, rel=0.01)
