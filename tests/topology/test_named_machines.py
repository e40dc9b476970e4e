"""People can name a CPU with its memory beside their GPUs, and a cloud's instance type."""

from __future__ import annotations

import pytest

from mesh.names.shapes import catalog_shape
from mesh.protocol.assignment import assignments
from topology import NoFeasiblePlan, Snapshot, TypicalRequest, partition
from topology.files.cluster import ClusterFile, cluster_of
from topology.files.document import FormatError, check
from topology.hardware.data_sheets import data_sheet
from topology.hardware.instances import instances
from topology.hardware.processors import named_processor, processors
from topology.step_cost import stage_cost

BY_FIGURES = {"name": "cpu0", "kind": "cpu", "memory": "64 GiB", "memory_bandwidth": "80 GB/s"}
BY_FIGURES |= {"flops": {"bfloat16": 2e12}}


def cluster(*machines, rtt="0.3 ms"):
    sites = [{"name": f"s{number}", "devices": devices} for number, devices in enumerate(machines)]
    pairs = ((a, b) for a in range(len(sites)) for b in range(a))
    links = [{"from": f"s{a}", "to": f"s{b}", "rtt": rtt, "bandwidth": "1 Gbit/s"} for a, b in pairs]
    return cluster_of(check(ClusterFile, {"sites": sites, "links": links}))


def mesh(*machines) -> Snapshot:
    return cluster(*machines).snapshot


@pytest.mark.parametrize(
    ("text", "counts_as"),
    [
        ("AMD Ryzen 9 7950X 16-Core Processor", "Ryzen 9 7950X"),
        ("Ryzen 7 9800X3D", "Ryzen 7 7700X"),
        ("Ryzen 5 5600X", "Ryzen 7 3800X"),
        ("Threadripper 5975WX", "Threadripper PRO 5975WX"),
        ("13th Gen Intel(R) Core(TM) i7-13700K", "Core i9-13900K"),
        ("i5-12400F", "Core i9-12900K"),
        ("Intel(R) Xeon(R) CPU E5-2680 v4 @ 2.40GHz", "Xeon E5-2699 v4"),
        ("EPYC 4th Generation Zen 4 (Genoa)", "EPYC 9654"),
        ("AMD EPYC 7R13", "EPYC 7763"),
        ("CPU with 64 GB RAM", "Core i9-12900K"),
        *((cpu.name, cpu.name) for cpu in processors()),
    ],
)
def test_a_cpu_counts_as_its_generation(text, counts_as):
    assert named_processor(text).name == counts_as


def test_a_cpu_has_the_memory_that_is_stated_and_says_what_it_counts_as():
    read = cluster(["Ryzen 5 7600 96 GB", {"type": "CPU", "memory": "20 GiB"}, "Ryzen AI Max+ 395"])
    devices = read.snapshot.sites[0].devices
    assert [(device.name, device.kind) for device in devices] == [("cpu0", "cpu"), ("cpu1", "cpu"), ("gpu0", "rocm")]
    assert [round(device.memory_bytes / 2**30) for device in devices[:2]] == [86, 20]
    assert "'Ryzen 5 7600 96 GB' counts as the Ryzen 7 7700X, with 83.2 GB/s of memory bandwidth" in read.assumptions
    with pytest.raises(FormatError, match="a CPU needs its memory, as in 'EPYC 9654 64 GB'"):
        cluster(["EPYC 9654"])


@pytest.mark.parametrize("cpu", ["Threadripper 5975WX 128 GB", BY_FIGURES])
def test_a_gpu_keeps_experts_in_the_memory_of_the_cpu_beside_it(cpu):
    (shard,) = partition(mesh(["RTX 4080", cpu]), catalog_shape("gpt-oss:120b")).shards
    assert (shard.device, shard.host) == ("gpu0", "cpu0") and shard.host_experts > 20


def test_experts_in_host_memory_prefill_long_prompts_in_large_chunks_and_short_ones_on_the_cpu():
    snapshot, model = mesh(["RTX 4080", "Threadripper 5975WX 128 GB"]), catalog_shape("gpt-oss:120b")
    plan = partition(snapshot, model, {"context": 8192}, typical=TypicalRequest(4096, 128))
    (shard,), (assignment,) = plan.shards, assignments(plan, job="j", epoch=(1, "a"), model="m").values()
    assert (assignment.prefill_rows, assignment.offload_rows) == (4096, shard.offload_rows)
    assert 512 < shard.offload_rows < 4096
    step_s = sum(stage_cost(snapshot, plan.model, plan.stages[0]).step([(4096, 0)], 1))
    assert plan.predicted.prefill_ms == pytest.approx(1e3 * step_s, rel=0.1)
    assert 4096 / step_s == pytest.approx(1049, rel=0.3), "as published for ik_llama.cpp"


@pytest.mark.parametrize(("context", "rows"), [(512, 0), (32768, 4096), (131072, 0)])
def test_large_chunks_are_no_longer_than_the_context_and_leave_the_gpu_to_the_model(context, rows):
    snapshot = mesh(["RTX 4080", "Threadripper 5975WX 128 GB"])
    asked = {"context": context, "objective": "fewest_sites"}
    (shard,) = partition(snapshot, catalog_shape("gpt-oss:120b"), asked).shards
    assert shard.host_experts and shard.prefill_rows == rows
    assert shard.memory_bytes <= snapshot.sites[0].devices[0].free_bytes


def test_an_entry_can_refuse_the_host_and_llama_cpp():
    plan = partition(mesh([{"type": "RTX 4080", "host": ""}, "CPU 128 GB"]), catalog_shape("gpt-oss:120b"))
    assert not any(shard.host_experts for shard in plan.shards)
    with pytest.raises(NoFeasiblePlan, match=r"lacks llama\.cpp"):
        partition(mesh(["RTX 4080", BY_FIGURES | {"decoding": {}}]), catalog_shape("gpt-oss:120b"))


def test_small_machines_share_a_model_with_their_cpus():
    boards = mesh(*[["Raspberry Pi 5 16 GB"]] * 4)
    assert len(partition(boards, catalog_shape("qwen3:30b:Q4_0"), {"shards": 4}).shards) == 4
    home = mesh(["RTX 3070 Laptop", "i7-11800H 4 GB"], ["RTX 2080 Ti", "i9-10900K 8 GB"])
    assert {shard.kind for shard in partition(home, catalog_shape("qwq:32b:Q4_K_M")).shards} == {"cuda", "cpu"}


@pytest.mark.parametrize(
    ("text", "count", "gib"),
    [
        ("p5.48xlarge", 8, 78),
        ("g5.xlarge", 1, 22),
        ("2 x g6e.12xlarge", 8, 44),
        ("a2-highgpu-4g", 4, 39),
        ("Standard_NC48ads_A100_v4", 2, 78),
    ],
)
def test_an_instance_type_stands_for_its_gpus(text, count, gib):
    assert [round(device.memory_bytes / 2**30) for device in mesh([text]).sites[0].devices] == [gib] * count


def test_every_instance_type_has_a_known_gpu():
    assert {data_sheet(instance.gpu).kind for instance in instances().values()} == {"cuda"}
