"""Tensor parallelism on a GGUF file: where the planner chooses shards of llama.cpp, and how it cuts them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from mesh.common.codec import decode, encode
from mesh.daemon.jobs.progress import weight_sizes
from mesh.daemon.owner.proposals.changes import Changes
from mesh.daemon.owner.timing import STEADY_S
from mesh.daemon.serving.pass_log import PassLog
from mesh.protocol.assignment import assignments
from tests.support.topology.ggml_shards import GBIT, MODEL, Q4, SHARDING, near, peer
from tests.support.topology.meshes import MIB, assert_covers, mesh, site
from topology import ModelSpec, NoFeasiblePlan, Plan, Snapshot, TypicalRequest, partition
from topology.cache_size import CacheSize, resized
from topology.model import AdapterSpec, DraftHeadSpec, uncut_extras
from topology.replan.alike import levelled
from topology.replan.keep import STAY
from topology.replan.measured import MeasuredRing, StageStep, corrected, slower
from topology.snapshot import Decoding

#: The same as a model that only llama.cpp runs.
UNCUT = replace(
    MODEL,
    heads=1,
    kv_heads=1,
    head_dim=2048,
    intermediate=4096,
    extras=uncut_extras(MODEL.layer_parameters, 2048, 2048, 4096),
    no_pytorch="it is unknown",
)


TWO, THREE = near(*map(peer, "ab")), near(*map(peer, "abc"))


def planned(snapshot: Snapshot, model: ModelSpec = MODEL, previous: Plan | None = None, **asked: Any) -> Plan:
    """Plan for low latency, and check all that workers require of shards."""
    plan = partition(snapshot, model, {"min_latency": "low", **asked}, strategy="tensor_parallelism", previous=previous)
    sharding = model.formats[0].sharding
    memory = {f"{each.name}/{device.name}": device.free_bytes for each in snapshot.sites for device in each.devices}
    assert all(shard.held == Q4.held for shard in plan.shards)
    assert all(size <= memory[key] for key, size in plan.memory_bytes.items())
    for stage in (each for each in plan.stages if len(each.shards) > 1):
        shards = stage.shards
        assert_covers([each.columns for each in shards], sharding.columns)
        if {each.kv_heads for each in shards} != {(0, sharding.kv_heads)}:
            assert_covers([each.kv_heads for each in shards], sharding.kv_heads)
        if stage in (plan.stages[0], plan.stages[-1]):
            assert_covers([each.vocabulary for each in shards], model.vocab)
        else:
            assert {each.vocabulary for each in shards} == {(0, 0)}
        for each in shards:
            assert each.kv_heads[0] % sharding.kv_head_unit == each.columns[0] % sharding.column_unit == 0
            assert (each.vocabulary[0] % 32, each.heads) == (0, None)
    assert Plan.from_dict(plan.to_dict()) == plan
    return plan


def cut_in(**changes: Any) -> ModelSpec:
    return replace(MODEL, formats=(replace(Q4, sharding=replace(SHARDING, **changes)),))


def widths(plan: Plan) -> list[int]:
    return [len(stage.shards) for stage in plan.stages]


@pytest.mark.parametrize("model", [MODEL, UNCUT])
def test_two_near_sites_each_hold_half_of_the_file_and_gain_what_real_shards_gain(model: ModelSpec) -> None:
    plan, alone = planned(TWO, model), planned(near(peer("a")), model)
    assert [(each.kv_heads, each.columns) for each in plan.shards] == [((0, 16), (0, 4096)), ((16, 32), (4096, 8192))]
    assert plan.predicted.tokens_per_s / alone.predicted.tokens_per_s == pytest.approx(214 / 130, rel=0.05)  # ms
    assert weight_sizes(plan)["b/cpu"] == pytest.approx(weight_sizes(alone)["a/cpu"] / 2, rel=0.001)
    assert plan.memory_bytes["a/cpu"] < 1.15 * alone.memory_bytes["a/cpu"] / 2
    assert "16 + 16 KV heads, 4096 + 4096 MLP columns" in str(plan.why)


@pytest.mark.parametrize("memory", [1000 * MIB, 16384 * MIB])
@pytest.mark.parametrize("gbits", [1, 10])
@pytest.mark.parametrize(("rtt_ms", "pays"), [(0.1, True), (0.5, True), (2.0, True), (10.0, False)])
def test_shards_are_chosen_only_on_links_where_they_pay(rtt_ms: float, pays: bool, gbits: int, memory: int) -> None:
    snapshot = near(peer("a", memory=memory), peer("b", memory=memory), rtt_ms=rtt_ms, bandwidth=gbits * GBIT)
    plan, plain = planned(snapshot), partition(snapshot, MODEL, {"min_latency": "low"}, strategy="pipeline")
    assert plan.has_ggml_shards == pays
    assert plan.predicted.token_ms <= plain.predicted.token_ms
    assert plan.predicted.first_token_ms <= 1.05 * plain.predicted.first_token_ms
    assert pays or "no tensor parallelism over" in str(plan.why)


def test_shards_that_slow_prompts_down_are_taken_only_if_a_typical_request_gains() -> None:
    snapshot = near(peer("a", flops=2e12), peer("b", flops=2e12), bandwidth=GBIT)
    chat = planned(snapshot)
    assert widths(chat) == [2]
    summaries = partition(snapshot, chat.model, {"min_latency": "low"}, typical=TypicalRequest(2000, 20))
    assert widths(summaries) == [1, 1], "two stages prefill at the same time"
    assert summaries.predicted.first_token_ms < chat.predicted.first_token_ms
    assert "a prompt would take" in str(summaries.why)


def test_jitter_rules_out_a_wireless_link_but_not_a_cable_between_busy_peers() -> None:
    assert widths(planned(near(*TWO.sites, rtt_ms=0.4, jitter_s=0.008))) == [2]
    assert widths(planned(near(*TWO.sites, rtt_ms=2.0, jitter_s=0.008))) == [1]


def test_a_job_planned_before_its_link_was_known_to_be_short_is_planned_again_once() -> None:
    plan, changes = planned(near(*TWO.sites, rtt_ms=10.0)), Changes()
    assert [bool(changes.look(TWO, plan, (), n * STEADY_S)) for n in range(4)] == [False, True, False, False]
    following = planned(TWO, previous=plan)
    assert widths(following) == [2]
    assert following.predicted.gain > STAY


def test_shares_follow_speed_in_whole_blocks() -> None:
    plan = planned(near(peer("a"), peer("b", 0.5), peer("c", 0.5)), cut_in(kv_head_unit=4, column_unit=256))
    assert {each.site: each.fractions(plan.model) for each in plan.shards} == {
        "a": (0.5,) * 3,
        "b": (0.25,) * 3,
        "c": (0.25,) * 3,
    }


@pytest.mark.parametrize("asked", [{}, {"shards": 2}])
def test_a_device_with_little_memory_takes_what_it_can_hold(asked: dict[str, int]) -> None:
    plan = planned(near(peer("a"), peer("b", memory=500 * MIB)), **asked)
    assert widths(plan) == [2]
    assert plan.memory_bytes["b/cpu"] > 450 * MIB


@pytest.mark.parametrize(
    ("model", "why"),
    [(cut_in(kv_head_unit=16), "at most 2 shards"), (cut_in(kv_head_unit=32, why_replicated="it is latent"), "latent")],
)
def test_attention_that_cannot_be_split_is_replicated_and_the_plan_says_why(model: ModelSpec, why: str) -> None:
    plan = planned(THREE, model, shards=3)
    assert [each.kv_heads for each in plan.shards] == [(0, 32)] * 3
    assert any("replicated" in line and why in line for line in plan.why)
    farther = near(*map(peer, "abc"), rtt_ms=1.1)
    added_ms = planned(farther, model, shards=3).predicted.network_ms - plan.predicted.network_ms
    assert added_ms == pytest.approx(0.5 * (model.layers + 3))  # one all-reduce a layer, and three around them


def test_a_file_that_cannot_be_split_is_not_widened_and_the_plan_says_why() -> None:
    plan = planned(TWO, replace(MODEL, formats=(replace(Q4, sharding=None, no_sharding="a norm spans the MLP"),)))
    assert widths(plan) == [1]
    assert "without tensor parallelism: a norm spans the MLP" in str(plan.why)


def test_a_forced_shape_has_groups_within_a_site_and_across_others() -> None:
    (device,) = peer("c").devices
    double = replace(peer("c"), devices=(device, replace(device, name="other")))
    assert widths(planned(near(*TWO.sites, double), shards=[2, 2])) == [2, 2]


def test_more_shards_than_blocks_are_refused() -> None:
    with pytest.raises(NoFeasiblePlan, match="shards"):
        planned(THREE, replace(UNCUT, formats=cut_in(column_unit=4096).formats), shards=3)


def test_devices_of_different_makes_share_the_stages_of_a_pipeline_over_far_sites() -> None:
    (device,) = peer("a", memory=420 * MIB).devices
    cards = tuple(replace(device, name=kind, kind=kind) for kind in ("cuda", "rocm"))
    plan = planned(near(*(replace(peer(name), devices=cards) for name in "abc"), rtt_ms=30.0))
    assert widths(plan) == [2, 2, 2]
    assert not any(each.all_on_gpus for each in assignments(plan, job="j", epoch=(1, "a"), model="m").values())


@pytest.mark.parametrize("model", [MODEL, UNCUT])
def test_a_mesh_too_large_to_solve_exactly_gets_shards_too(model: ModelSpec) -> None:
    assert widths(planned(near(*map(peer, "abcdefgh")), model)) == [8]


@pytest.mark.parametrize("model", [MODEL, UNCUT])
@pytest.mark.parametrize("asked", [{}, {"shards": 3}])
def test_the_survivors_of_a_lost_rank_go_on_in_the_same_format(model: ModelSpec, asked: dict[str, int]) -> None:
    first = planned(THREE, model, **asked)
    again = planned(THREE, model, first, **asked)
    assert again.stages == first.stages
    assert "100% of the layer weights stay" in str(again.why)
    second = planned(THREE.without({"a"}), model, first, **asked)
    assert widths(second) == [2]
    assert widths(planned(THREE.without({"a", "b"}), model, second, **asked)) == [1]


@pytest.mark.parametrize(("mirror", "expected"), [(False, [2]), (True, [1])])
def test_a_standby_copies_a_shard_and_a_mirror_holds_the_whole_stage(mirror: bool, expected: list[int]) -> None:
    plan = planned(THREE, standbys=1, mirror=mirror)
    assert widths(plan) == [2]
    assert widths(plan.promoted({plan.ring[0]})) == expected


@pytest.mark.parametrize("model", [MODEL, UNCUT, cut_in(kv_head_unit=32)])
def test_a_larger_kv_cache_costs_each_shard_what_a_plan_for_it_counts(model: ModelSpec) -> None:
    larger = resized(planned(TWO, model), CacheSize(4096, 2))
    assert larger.memory_bytes == pytest.approx(planned(TWO, model, context=4096, concurrency=2).memory_bytes, abs=100)


@pytest.mark.parametrize("now", [near(peer("a"), peer("b", 0.25)), near(*map(peer, "ab"), rtt_ms=20, bandwidth=1e6)])
def test_running_shards_move_when_a_device_or_their_link_slows_down(now: Snapshot) -> None:
    assert planned(now, previous=planned(TWO)).predicted.gain > STAY
    assert planned(TWO, previous=planned(TWO)).predicted.gain == pytest.approx(0)


@pytest.mark.parametrize("speed", [0.9, 1.001, 1.1])
@pytest.mark.parametrize("third", ["c", "spare"])
def test_healthy_shards_keep_their_ranks_and_shares_when_speeds_have_drifted(speed: float, third: str) -> None:
    """The job is planned again because `c` has lost its worker, or is lost itself."""
    before = planned(near(peer("a"), peer("b"), peer("c", 0.5)), shards=[2, 1])
    after = planned(near(peer("a"), peer("b", speed), peer(third, 0.5)), previous=before, shards=[2, 1])
    assert after.stages[0] == before.stages[0]


@pytest.mark.parametrize("model", [MODEL, UNCUT])
def test_shards_that_an_adapter_rules_out_are_refused_for_that_and_with_no_false_remedy(model: ModelSpec) -> None:
    with pytest.raises(NoFeasiblePlan, match="LoRA adapters need") as refusal:
        planned(TWO, model.with_adapters([]), shards=2)
    assert [each.constraint for each in refusal.value.shortfalls] == ["shards"]
    assert "dtype" not in str(refusal.value)


def test_a_job_with_adapters_avoids_a_llama_cpp_that_loads_none():
    fast = peer("old", speed=4)
    old = replace(fast, devices=(replace(fast.devices[0], no_adapters=True),))
    adapted, snapshot = MODEL.with_adapters([AdapterSpec("pirate", 1024)]), near(old, peer("new"))
    assert Snapshot.from_dict(snapshot.to_dict()) == snapshot
    assert set(partition(snapshot, MODEL, {"shards": [1]}).sites) == {"old"}
    assert set(partition(snapshot, adapted).sites) == {"new"}
    with pytest.raises(NoFeasiblePlan, match=r"old/cpu left out: its llama\.cpp loads no LoRA adapters"):
        partition(near(old), adapted)


def test_a_far_standby_holds_the_whole_stage_and_covers_either_shard() -> None:
    plan = planned(mesh(list(map(peer, "abc")), {"a-b": 0.1, "a-c": 40, "b-c": 40}, bandwidth=10 * GBIT), standbys=1)
    assert widths(plan) == [2]
    assert [[shard.site for shard in plan.promoted({lost}).shards] for lost in "ab"] == [["c"], ["c"]]


def test_replicas_share_near_sites_evenly_for_their_shards() -> None:
    plan = partition(
        near(*map(peer, "abcd")), MODEL, {"min_latency": "low", "replicas": 2}, strategy="tensor_parallelism"
    )
    assert [widths(each) for each in (plan, *plan.replicas)] == [[2], [2]]


def test_a_step_as_predicted_corrects_nothing_where_memory_set_the_shares() -> None:
    plan = planned(tight := near(peer("a", 0.5), peer("b", memory=400 * MIB)))
    again = planned(corrected(tight, MeasuredRing(plan, [StageStep(plan.predicted.compute_ms / 1e3)])))
    assert again.predicted.tokens_per_s == pytest.approx(plan.predicted.tokens_per_s, rel=0.02)


def test_measured_steps_correct_the_speed_of_every_shard() -> None:
    plan = planned(TWO)
    slower = corrected(TWO, MeasuredRing(plan, [StageStep(2 * plan.predicted.compute_ms / 1e3)]))
    assert planned(slower).predicted.compute_ms == pytest.approx(2 * plan.predicted.compute_ms, rel=0.01)


def test_all_reduces_that_were_measured_to_be_slow_count_in_the_next_plan() -> None:
    plan = planned(TWO)

    def after(network_s: float) -> Plan:
        passes, stage = PassLog(1), {"compute_s": plan.predicted.compute_ms / 1e3, "network_s": network_s}
        for _ in range(300):
            passes.add(sum(stage.values()), 1, {"stages": [stage]}, may_draft=False)
        measured = decode(encode(MeasuredRing(plan, passes.steps)), MeasuredRing)
        return planned(corrected(TWO, measured), previous=plan)

    assert after(0.03).predicted.network_ms == pytest.approx(30)
    assert widths(after(0.2)) == [1]


@pytest.mark.parametrize(("chance", "expected"), [(0.95, [1]), (0.2, [2])])
def test_a_draft_head_on_one_device_is_weighed_against_shards_without_it(chance: float, expected: list[int]) -> None:
    head = DraftHeadSpec(Q4.layer_bytes, Q4.layer_bytes, 4096, True, chance=chance)
    plan = planned(near(peer("a", flops=5e11), peer("b", flops=5e11)), replace(MODEL, head=head))
    assert widths(plan) == expected
    assert (plan.model.head is None) == plan.has_ggml_shards


@pytest.mark.parametrize(("launch_s", "shards"), [(0.0, 2), (2e-4, 2), (4e-3, 1)])
def test_gpus_get_no_shards_if_their_measured_stops_take_the_gain(launch_s: float, shards: int) -> None:
    decoding = {"ggml q4_k": Decoding(5e-5, 0.0, 7e9, flops=60e9, launch_s=launch_s)}
    gpu = replace(peer("a").devices[0], name="mps0", kind="mps", decoding=decoding)
    assert len(planned(near(*(site(name, gpu) for name in "ab"))).shards) == shards


@pytest.mark.parametrize(("rtt_ms", "bandwidth", "measured_ms"), [(0.1, 10 * GBIT, 22), (2, GBIT, 75)])
def test_all_reduces_are_predicted_as_two_real_shards_took_them(rtt_ms, bandwidth, measured_ms):
    cores = near(peer("a", 0.7), peer("b", 0.7), rtt_ms=rtt_ms, bandwidth=bandwidth)
    assert planned(cores, shards=1, stages=1, context=512).predicted.token_ms == pytest.approx(214, rel=0.05)
    assert planned(cores, shards=2, context=512).predicted.network_ms == pytest.approx(measured_ms, rel=0.15)


@pytest.mark.parametrize(
    ("factor", "preliminary", "is_even"),
    [(1.19, False, True), (1.35, True, True), (1.35, False, False), (1.5, True, False)],
)
def test_like_devices_get_like_shares_until_they_differ_by_more_than_noise(factor, preliminary, is_even) -> None:
    sites = (
        replace(each, devices=(replace(slower(each.devices[0], by), preliminary=preliminary),))
        for each, by in zip(TWO.sites, (1, factor), strict=True)
    )
    plan = planned(levelled(replace(TWO, sites=tuple(sites))))
    shares = [[(shard.kv_heads, shard.columns) for shard in each.shards] for each in (plan, planned(TWO))]
    assert (shares[0] == shares[1]) == is_even
