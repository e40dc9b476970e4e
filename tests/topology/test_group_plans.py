"""A machine's like GPUs are one stage that llama.cpp splits and sums, and other devices keep a worker each."""

from dataclasses import replace

import pytest

from mesh.cli.tables import show_layout
from mesh.protocol.assignment import assignments
from mesh.scenarios.models import find_model
from topology import NoFeasiblePlan, Plan, Snapshot, partition
from topology.cache_size import CacheSize, resized, with_defaults
from topology.files.cluster import cluster_document, read_cluster
from topology.model import DraftHeadSpec
from topology.step_cost import stage_cost

LARGE = find_model("llama-2-70b:Q4_0")


def mesh(*machines, **site):
    sites = [{"name": f"s{number}", "devices": devices, **site} for number, devices in enumerate(machines)]
    pairs = ((a, b) for a in range(len(sites)) for b in range(a))
    links = [{"from": f"s{a}", "to": f"s{b}", "rtt": "20 ms", "bandwidth": "1 Gbit/s"} for a, b in pairs]
    return read_cluster({"sites": sites, "links": links})[0]


def changed(snapshot, change):
    sites = (replace(site, devices=tuple(map(change, site.devices))) for site in snapshot.sites)
    return replace(snapshot, sites=tuple(sites))


def with_nccl(snapshot):
    """Any number of GPUs sum as fast as two."""

    def change(device):
        if not (device.group and device.group.smaller):
            return device
        sum_s, bandwidth = device.group.smaller[0]
        return replace(device, group=replace(device.group, sum_s=sum_s, bandwidth=bandwidth, smaller=()))

    return changed(snapshot, change)


def groups(plan):
    return [[shard.device for shard in stage.shards] for stage in plan.stages if stage.is_group]


def test_four_like_gpus_are_shards_to_users_and_one_worker_to_peers():
    snapshot = mesh(["4 x A10G"])
    plan = with_defaults(partition(snapshot, LARGE), None, snapshot)
    assert (plan.strategy, groups(plan)) == ("tensor_parallelism", [["gpu0", "gpu1", "gpu2", "gpu3"]])
    assert Plan.from_dict(plan.to_dict()) == plan and any("GPU group" in line for line in plan.why)
    ((worker, own),) = assignments(plan, job="j", epoch=(1, "s0"), model="m").items()
    assert (worker, own.size, own.members) == ("s0/gpu0", 1, ("gpu1", "gpu2", "gpu3"))
    assert {(each.memory_bytes, each.spare_bytes) for each in plan.shards[1:]} == {
        (own.member_bytes, own.member_spare_bytes)
    }
    whole = partition(mesh(["H200"]), LARGE).shards[0].memory_bytes
    assert whole < sum(plan.needed_bytes.values()) < 1.05 * whole


@pytest.mark.parametrize(
    ("gpus", "model", "cached", "decoding", "prefill"),
    [
        # llama.cpp's pull requests 19378 and 22299, with `-sm tensor`. Prefill of experts is too fast on one GPU too.
        ("4 x RTX 4090", "gpt-oss:120b", 0, 179.8, None),
        ("4 x RTX 4090", "gpt-oss:120b", 65536, 147.9, None),
        ("2 x RTX 5090", "llama-3.3-70b:Q4_K_M", 0, None, 1831),
    ],
)
def test_a_group_in_a_file_is_as_fast_as_llama_cpp_was_measured(gpus, model, cached, decoding, prefill):
    snapshot = with_nccl(mesh([gpus]))  # as llama.cpp's own builds for Linux have it
    plan = partition(snapshot, find_model(model), {"context": max(cached, 2048)})
    cost = stage_cost(snapshot, plan.model, plan.stages[0])
    assert len(plan.stages) == 1 and plan.stages[0].is_group
    rate = 1 / sum(cost.step([(1, cached)], 1)) if decoding else 512 / sum(cost.step([(512, cached)], 1))
    assert rate == pytest.approx(decoding or prefill, rel=0.1)


def step_s(snapshot, model, asked, tokens):
    plan = partition(snapshot, find_model(model), asked)
    return sum(sum(stage_cost(snapshot, plan.model, stage).step([(tokens, 0)], 1)) for stage in plan.stages)


def test_cards_without_an_all_reduce_of_their_own_sum_as_slowly_as_llama_cpp_s_fallback_was_measured():
    def before_volta(device):
        (old, _) = mesh([{"type": "P40", "count": 2}], interconnect="PCIe 5").sites[0].devices
        return replace(device, group=old.group)

    snapshot = changed(mesh(["2 x RTX 5090"]), before_volta)
    assert 512 / step_s(snapshot, "llama-3.3-70b:Q4_K_M", {"shards": 2}, 512) == pytest.approx(1109, rel=0.1)


def test_only_two_cards_get_the_fastest_sums_and_three_are_no_quicker_than_four():
    group = mesh(["8 x RTX 3090"]).sites[0].devices[0].group
    two, three, four, eight = (group.all_reduce_s(gpus, 32768) for gpus in (2, 3, 4, 8))
    assert 2 * two < four < three == eight
    assert mesh(["2 x RTX 3090"]).sites[0].devices[0].group.all_reduce_s(2, 32768) == two


@pytest.mark.parametrize("gpus", ["2 x Arc B580", "2 x RX 7900 XTX Vulkan"])
def test_gpus_that_sum_through_their_host_are_no_faster_as_a_group_and_get_none(gpus):
    snapshot, model = mesh([gpus]), "qwen3-14b:Q4_K_M"
    grouped_s, piped_s = (step_s(snapshot, model, {key: 2}, 1) for key in ("shards", "stages"))
    assert piped_s < grouped_s / 2
    assert not groups(partition(snapshot, find_model(model), {"min_latency": "low"}))


def test_each_gpu_of_a_group_reserves_the_scratch_memory_of_the_whole_quantised_cache():
    model, snapshot = find_model("llama-3.1-8b:Q4_K_M"), mesh(["2 x H100"])
    short, long = (
        partition(snapshot, model, {"shards": 2, "kv_cache": "q8_0", "context": context}) for context in (2048, 131072)
    )
    positions = 131072 - 2048
    scratch = long.shards[1].memory_bytes - short.shards[1].memory_bytes - 32 * positions * 2048 * 34 / 32 / 2
    assert scratch / positions == pytest.approx((2572 - 652) * 2**20 / (524288 - 131072), rel=0.01), "as measured"
    assert resized(short, CacheSize(131072, 1)).memory_bytes == pytest.approx(long.memory_bytes, rel=1e-5)


def test_a_context_whose_scratch_memory_would_not_fit_a_group_gets_no_group():
    asked = {"context": 262144, "concurrency": 2, "shards": 2}
    with pytest.raises(NoFeasiblePlan):
        partition(mesh(["2 x RTX 3090"]), find_model("qwen3.5:27b:Q8_0"), asked)


def test_the_index_and_the_printed_layout_tell_a_group_from_the_same_shards_in_two_workers(capsys):
    snapshot = mesh(["2 x RTX 3090"])
    plans = [partition(each, LARGE, {"shards": 2, "context": 4096}) for each in (snapshot, snapshot.without_groups())]
    assert plans[0].index != plans[1].index
    for plan, is_group in zip(plans, (True, False), strict=True):
        show_layout(plan)
        assert ("GPU group: stage 0" in capsys.readouterr().out) == is_group


def test_a_site_s_key_turns_off_the_groups_that_a_saved_file_states():
    saved = cluster_document(mesh(["2 x RTX 3090"]))
    assert groups(partition(read_cluster(saved)[0], LARGE))
    saved["sites"][0]["gpu_groups"] = False
    assert not groups(partition(read_cluster(saved)[0], LARGE))


def test_a_group_leaves_the_faster_odd_gpu_and_the_cpu_of_its_machine_out():
    snapshot = with_nccl(mesh(["RTX 5080", "4 x RTX 3090", "Ryzen 9 7950X 128 GB"]))
    for strategy in ("auto", "tensor_parallelism"):
        assert groups(partition(snapshot, LARGE, strategy=strategy)) == [["gpu1", "gpu2", "gpu3", "gpu4"]]


@pytest.mark.parametrize(
    ("snapshot", "model"),
    [
        (mesh(["RTX 4090", "RTX 3090"]), LARGE),
        (mesh(["2 x RTX 4090"], gpu_groups=False), LARGE),
        (mesh(["2 x RTX 4090"], interconnect="100 GbE RDMA"), LARGE),
        (mesh(["2 x RTX 4090"]).without_groups(), LARGE),
        (mesh(["2 x M3 Ultra 256GB"]), LARGE),
        (mesh(["2 x B200"]), find_model("deepseek-r1:671b-q2_K")),
    ],
    ids=["unlike", "turned off", "two machines", "failed", "Macs", "latent attention"],
)
def test_other_shards_keep_a_worker_each(snapshot, model):
    plan = partition(snapshot, model, {"shards": 2})
    assert not groups(plan) and len(assignments(plan, job="j", epoch=(1, "s0"), model="m")) == 2


def test_a_group_is_a_stage_of_a_pipeline_only_with_a_build_that_can_cut_it():
    snapshot = mesh(["2 x RTX 4060 Ti 16GB"], ["RTX 4060 Ti 16GB"])
    assert groups(partition(snapshot, LARGE, strategy="tensor_parallelism")) == [["gpu0", "gpu1"]]
    uncut = changed(snapshot, lambda each: replace(each, group=each.group and replace(each.group, takes_stages=False)))
    assert not groups(partition(uncut, LARGE, strategy="tensor_parallelism"))


def test_gpus_too_unequally_free_for_even_shares_still_hold_the_model_as_shards():
    def busy(device):
        return replace(device, free_bytes=device.free_bytes // 3) if device.name == "gpu1" else device

    plan = partition(changed(mesh(["2 x RTX 5090"]), busy), LARGE, {"shards": 2})
    assert len(plan.shards) == 2 and not groups(plan)


def test_a_running_stage_keeps_its_workers_when_it_is_planned_again():
    snapshot = mesh(["4 x A10G"])
    plan = partition(snapshot, LARGE)
    slower = changed(snapshot, lambda each: replace(each, slowdown=1.05) if each.name == "gpu0" else each)
    assert partition(slower, LARGE, previous=plan).stages == plan.stages
    assert not groups(partition(snapshot.without_groups(), LARGE, previous=plan))


def test_a_group_s_standby_holds_the_whole_stage():
    plan = partition(mesh(["2 x A100 80GB"], ["A100 80GB"]), LARGE, {"standbys": 1})
    (standby,) = plan.standbys
    assert groups(plan) and standby.whole and not groups(plan.promoted(["s0/gpu1"]))


def test_a_group_keeps_the_model_s_draft_head():
    head = DraftHeadSpec(weight_bytes=1 << 29, read_bytes=1 << 29, cache_width=2048, reads_embedding=True)
    plan = partition(mesh(["4 x A10G"]), replace(LARGE, head=head))
    assert plan.model.head and groups(plan) == [["gpu0", "gpu1", "gpu2", "gpu3"]]


ABORTING = DraftHeadSpec(1 << 29, 1 << 29, 2048, True, name="dspark", taps=(2, 40, 77), runs_in_group=False)


@pytest.mark.parametrize("constraints", [{}, {"draft": "dspark"}, {"shards": 2}, {"replicas": 2}, {"standbys": 1}])
@pytest.mark.parametrize("machines", [[["2 x A100 80GB"]] * 2, [["2 x RTX 3090"]] * 3], ids=["one", "spread"])
def test_no_last_stage_is_a_group_with_a_head_that_would_abort_it(machines, constraints):
    snapshot = mesh(*machines)
    plain = partition(snapshot, LARGE, constraints)
    running = replace(plain, model=replace(plain.model, head=ABORTING))
    for previous in (None, running):
        plan = partition(snapshot, running.model, constraints, previous=previous)
        rings = (plan.stages, *(each.stages for each in plan.replicas))
        assert plan.model.head is None or not any(stages[-1].is_group for stages in rings)
        assert any("draft head" in line for line in plan.why)


def test_a_group_stays_if_it_is_faster_than_its_gpus_with_such_a_head():
    plan = partition(mesh(["4 x A10G"]), replace(LARGE, head=replace(ABORTING, chance=0.3)))
    assert plan.model.head is None and groups(plan) == [["gpu0", "gpu1", "gpu2", "gpu3"]]


def test_a_saved_mesh_keeps_its_groups():
    snapshot = mesh(["2 x RTX 4090", "L4"])
    assert [device.group is not None for device in snapshot.sites[0].devices] == [True, True, False]
    assert Snapshot.from_dict(snapshot.to_dict()) == snapshot == read_cluster(cluster_document(snapshot))[0]


def test_the_gpus_of_a_failed_group_do_not_count_as_loaded_shards():
    snapshot = mesh(["4 x H100"])
    group = partition(snapshot, LARGE)
    best = partition(snapshot.without_groups(), LARGE)
    after = partition(snapshot.without_groups(), LARGE, previous=group, down=True)
    assert groups(group) and after.predicted.request_ms < 1.25 * best.predicted.request_ms
