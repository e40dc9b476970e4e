"""The planner counts on the workers that sites report, and gives each stage to the device that has its layers."""

from dataclasses import replace
from functools import partial
from itertools import combinations

import pytest

from mesh.daemon.owner.planning.inventory import reusable_workers
from mesh.protocol.assignment import assignments
from mesh.scenarios.models import find_model
from tests.support.topology import meshes
from topology import Site, Snapshot, partition
from topology.files.cluster import read_cluster
from topology.replan.inventory import loaded_parts, loaded_stages, workers_of
from topology.snapshot import Disk, ModelCopy
from topology.weights.disks import Disks
from topology.weights.estimate import time_to_serve
from topology.workers import Worker, WorkerState

LARGE, QUANTISED = find_model("llama-3.3-70b"), find_model("llama-2-70b:Q4_0")


def mesh(*machines, **site):
    sites = [{"name": f"s{number}", "devices": [devices], **site} for number, devices in enumerate(machines)]
    pairs = ((a, b) for a in range(len(sites)) for b in range(a))
    links = [{"from": f"s{a}", "to": f"s{b}", "rtt": "2 ms", "bandwidth": "10 Gbit/s"} for a, b in pairs]
    return with_disks(read_cluster({"sites": sites, "links": links})[0], LARGE, QUANTISED)


def with_disks(snapshot, *models):
    disk = Disk(tuple(ModelCopy(model.name, ((0, model.layers),)) for model in models))
    return replace(snapshot, sites=tuple(replace(each, disk=disk) for each in snapshot.sites))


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


@pytest.mark.parametrize(("groups", "share"), [(False, 0.5), (True, 1.0)], ids=["two workers", "a GPU group"])
def test_a_stage_that_has_lost_a_worker_reads_only_its_weights_and_prefills_all_layers(groups, share):
    snapshot = mesh("2 x L40S", gpu_groups=groups)
    plan = partition(snapshot, QUANTISED, {"stages": 1, "shards": 2})
    estimate = partial(time_to_serve, Disks(snapshot, plan.model), plan.stages, layer_prefill_s=lambda stage: 1.0)
    cold, warm = estimate(), estimate(loaded=loaded_parts(plan.model, plan.stages, {"s0": workers_of(plan)["s0"][1:]}))
    assert warm.loaded_bytes == pytest.approx(share * cold.loaded_bytes, rel=0.05)
    assert warm.prefill_s == cold.prefill_s == plan.model.layers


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


def needs(plan):
    """Each worker of a plan, with all that it has loaded."""
    return {(site, each) for site, own in workers_of(plan).items() for each in own}


def keys(stage):
    return {shard.key for shard in stage.shards}


def turned(plan):
    """A plan with its stages on each other's devices, which no search would choose."""
    pairs = zip(plan.stages, (*plan.stages[1:], plan.stages[0]), strict=True)
    stages = (
        replace(
            own,
            shards=tuple(
                replace(a, site=b.site, device=b.device) for a, b in zip(own.shards, other.shards, strict=True)
            ),
        )
        for own, other in pairs
    )
    return replace(plan, stages=tuple(stages))


SHARDED = {"stages": 2, "shards": 2}
SHAPES = {
    "5 GPUs": (mesh("5 x L40S"), LARGE, {"shards": 1}),
    "8 GPUs": (mesh("8 x L40S"), LARGE, {"shards": 1}),
    "two sites": (mesh("3 x L40S", "3 x L40S"), LARGE, {"shards": 1}),
    "six sites": (mesh(*["L40S"] * 6), LARGE, {"shards": 1}),
    "shards": (mesh("6 x L40S"), LARGE, SHARDED),
    "shards at two sites": (mesh("3 x L40S", "3 x L40S"), LARGE, SHARDED),
    "llama.cpp": (mesh("6 x L4", gpu_groups=False), QUANTISED, SHARDED),
    "GPU groups": (mesh("6 x L4"), QUANTISED, SHARDED),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_only_the_workers_of_dead_gpus_are_loaded_again(shape):
    snapshot, model, asked = SHAPES[shape]
    plan = partition(snapshot, model, asked)
    pairs = [] if shape in ("5 GPUs", "shards at two sites") else combinations(plan.shards, 2)
    for dead in ({each.key for each in shards} for shards in (*combinations(plan.shards, 1), *pairs)):
        again = partition(snapshot.without_devices(dead), model, asked, previous=plan)
        healthy = {(site, w) for site, w in needs(plan) if not dead & {f"{site}/{d}" for d in (w.device, *w.members)}}
        assert healthy <= needs(again), dead


@pytest.mark.parametrize("shape", SHAPES)
def test_a_first_plan_takes_the_workers_that_are_loaded(shape):
    snapshot, model, asked = SHAPES[shape]
    former = turned(partition(snapshot, model, asked))
    plan = partition(snapshot, model, asked, workers=changed(workers_of(former), state=WorkerState.IDLE))
    assert needs(plan) == needs(former)
    assert "workers have loaded 100% of the layer weights already" in plan.why


@pytest.mark.parametrize("shape", SHAPES)
def test_a_first_plan_takes_what_is_left_of_a_ring(shape):
    snapshot, model, asked = SHAPES[shape]
    former = turned(partition(snapshot, model, asked))
    left = replace(former, stages=former.stages[1:])
    assert needs(left) <= needs(partition(snapshot, model, asked, workers=workers_of(left)))


def test_a_ring_whose_workers_are_gone_takes_idle_ones_and_one_that_serves_does_not():
    snapshot, model, asked = SHAPES["8 GPUs"]
    best = partition(snapshot, model, asked)
    other = partition(snapshot.without_devices({each.key for each in best.shards}), model, asked)
    for own, idle in ((best, other), (other, best)):
        again = partial(partition, snapshot, model, asked, previous=own)
        assert again(workers=workers_of(idle), down=True).stages == idle.stages
        assert again(workers={"s0": [*workers_of(idle)["s0"], *workers_of(own)["s0"]]}).stages == own.stages
        unloaded = again(workers={})
        assert unloaded.stages == own.stages and "0% of the layer weights stay where they are" in " ".join(unloaded.why)


def test_a_slower_place_is_kept_only_for_workers_that_are_there():
    plan = partition(meshes.mesh([meshes.site("a", meshes.cpu(memory=2**30))], {}), meshes.SMOL)
    sites = [meshes.site(name, meshes.cpu(memory=2**30, speed=speed)) for name, speed in (("a", 15e9), ("b", 18e9))]
    snapshot = with_disks(meshes.mesh(sites, {"a-b": 1}), meshes.SMOL)
    again = partial(partition, snapshot, meshes.SMOL, previous=plan, down=True)
    assert (again().ring, again(workers={}).ring) == (("a",), ("b",))


def test_healthy_workers_do_not_load_for_longer_than_the_transfer_that_this_would_save():
    snapshot, model, asked = SHAPES["two sites"]
    snapshot = replace(snapshot, sites=tuple(replace(each, disk=None) for each in snapshot.sites))
    plan = partition(snapshot, model, asked)
    again = partition(snapshot.without_devices(keys(plan.stages[0])), model, asked, previous=plan)
    assert again.stages[1:] == plan.stages[1:]


def test_a_standby_stays_with_its_worker_when_another_stage_loses_its_gpu():
    snapshot, model, asked = SHAPES["8 GPUs"]
    asked = asked | {"standbys": 2}
    plan = partition(snapshot, model, asked)
    bare = next(stage for index, stage in enumerate(plan.stages) if index not in {s.stage for s in plan.standbys})
    plan = replace(
        plan, standbys=tuple(replace(s, device=d) for s, d in zip(plan.standbys, ("gpu7", "gpu4"), strict=True))
    )
    again = partition(snapshot.without_devices(keys(bare)), model, asked, previous=plan)
    assert again.standbys == plan.standbys
