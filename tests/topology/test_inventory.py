"""The planner counts on the workers that sites report, and gives each stage to the device that has its layers."""

from dataclasses import replace

import pytest

from mesh.daemon.owner.planning.inventory import reusable_workers
from mesh.protocol.assignment import assignments
from mesh.scenarios.models import find_model
from topology import Site, Snapshot, partition
from topology.files.cluster import read_cluster
from topology.replan.inventory import loaded_stages, workers_of
from topology.workers import Worker, WorkerState

LARGE, QUANTISED = find_model("llama-3.3-70b"), find_model("llama-2-70b:Q4_0")


def mesh(*machines, **site):
    sites = [{"name": f"s{number}", "devices": [devices], **site} for number, devices in enumerate(machines)]
    pairs = ((a, b) for a in range(len(sites)) for b in range(a))
    links = [{"from": f"s{a}", "to": f"s{b}", "rtt": "2 ms", "bandwidth": "10 Gbit/s"} for a, b in pairs]
    return read_cluster({"sites": sites, "links": links})[0]


def changed(workers, **values):
    return {site: [replace(each, **values) for each in own] for site, own in workers.items()}


@pytest.mark.parametrize(
    ("snapshot", "model"),
    [(mesh("4 x L40S"), LARGE), (mesh("4 x L4"), QUANTISED), (mesh("4 x L4", gpu_groups=False), QUANTISED)],
    ids=["PyTorch", "GPU groups", "llama.cpp"],
)
def test_the_inventory_of_a_plan_is_what_hosts_are_told_to_load(snapshot, model):
    plan = partition(snapshot, model, {"stages": 2, "shards": 2})
    told = [
        (a.device, a.start, a.end, a.held, a.members, a.shard.kv_heads, a.shard.columns, a.shard.heads)
        for a in assignments(plan, job="j", epoch=(1, "s0"), model="m").values()
    ]
    workers = workers_of(plan)
    assert [
        (w.device, w.start, w.end, w.held, w.members, w.kv_heads, w.columns, w.heads) for w in workers["s0"]
    ] == told
    assert loaded_stages(plan.model, plan.stages, workers) == list(plan.stages)
    assert loaded_stages(plan.model, plan.stages, {"s0": workers["s0"][1:]}) == [plan.stages[1]]
    assert loaded_stages(plan.model, plan.stages, changed(workers, held="float32")) == []


def test_of_a_device_s_workers_the_one_with_the_most_layers_counts_as_the_files_number_them():
    plan = partition(mesh("4 x L40S"), LARGE, strategy="pipeline")
    model, stage = replace(plan.model, group_starts=tuple(range(0, 162, 2))), plan.stages[0]
    own = workers_of(plan)["s0"][0]
    workers = {"s0": [replace(own, start=0, end=4), replace(own, device=f"{own.device}#1", start=2, end=12)]}
    assert loaded_stages(model, [stage], workers) == [replace(stage, start=1, end=6)]


def test_a_ring_may_reuse_its_own_workers_and_the_idle_ones_of_its_job():
    workers = tuple(Worker(ring, "gpu0", state) for ring in ("j", "j-r1", "other") for state in WorkerState)
    (found,) = reusable_workers(Snapshot((Site("a", "", (), workers=workers),), ()), "j-r1").values()
    assert [(each.ring, each.state) for each in found] == [
        ("j", "idle"),
        ("j-r1", "loading"),
        ("j-r1", "ready"),
        ("j-r1", "idle"),
    ]
