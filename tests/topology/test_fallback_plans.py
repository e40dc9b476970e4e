"""The suspects of a crash that repeats, and the plans without them."""

from dataclasses import replace

import pytest

from mesh.daemon.owner.crashes import MAX_DEVICES, Crash, CrashRecord
from tests.support.topology.accelerators import QWEN_8B, QWEN_32B, desktop, joined
from tests.support.topology.ggml_shards import MODEL, near, peer
from topology import Constraints, partition

ABORT = Crash.read("a/cuda0", "cuda0: the worker was killed by SIGABRT: fatal error")
ONE_CARD = joined(desktop("a"))


def suspects(record, crash, plan, **asked):
    return [str(each.taken[-1][0]) for each in record.candidates(crash, plan, Constraints(**asked))]


def test_a_quantised_cache_that_the_planner_chose_goes_first():
    record, asked = CrashRecord(), Constraints(context=18432)
    plan = partition(ONE_CARD, QWEN_32B, asked)
    assert suspects(record, ABORT, plan) == ["kv_cache=q8_0", "backend=ggml", "device=a/cuda0"]
    without = next(record.candidates(ABORT, plan, asked))
    assert partition(ONE_CARD, QWEN_32B, without.constraints(asked), previous=plan).model.kv_cache == ""


@pytest.mark.parametrize("strategy", ["auto", "tensor_parallelism"])
def test_shards_that_the_planner_chose_give_way_to_whole_layers(strategy):
    snapshot, asked = near(peer("a"), peer("b")), Constraints(min_latency="low")
    plan = partition(snapshot, MODEL, asked, strategy=strategy)
    crash = ABORT._replace(worker=plan.stages[0].shards[1].key)
    without = next(CrashRecord().candidates(crash, plan, asked))
    after = partition(snapshot, MODEL, without.constraints(asked), strategy=without.strategy(strategy), previous=plan)
    assert [len(stage.shards) for stage in after.stages] == [1] * len(after.stages)
    assert suspects(CrashRecord(), crash, plan, shards=2) == []
    assert CrashRecord().dead_end(crash, plan, Constraints(shards=(2, 1))).startswith("shards=2,1 ")


def test_a_kill_from_outside_and_a_shard_that_has_answered_leave_only_the_device_to_suspect():
    record, plan = CrashRecord(), partition(ONE_CARD, QWEN_8B)
    killed = Crash.read("a/cuda0", "the worker was killed by SIGKILL")
    assert [record.repeats("job", each) for each in (ABORT, killed, ABORT)] == [False, False, True]
    assert [record.counts(each, plan, is_loading=False) for each in (ABORT, killed)] == [True, False]
    assert suspects(record, killed, plan) == ["device=a/cuda0"]
    record.note_answer("job", plan)
    assert not record.counts(ABORT, plan, is_loading=False) and not record.repeats("job", ABORT)
    assert suspects(record, ABORT, plan) == ["device=a/cuda0"]


def test_an_option_returns_if_the_crash_stays_without_it_and_the_search_ends():
    record, asked, snapshot = CrashRecord(), Constraints(), joined(*map(desktop, "abcde"))
    model, tried = replace(QWEN_8B, layers=4), []
    for _ in range(10):
        left = snapshot.without_devices(frozenset(record.fallbacks.of("device")))
        plan = partition(left, model, record.fallbacks.constraints(asked))
        if (without := next(record.candidates(ABORT._replace(worker=plan.shards[0].key), plan, asked), None)) is None:
            break
        record.adopt("job", without)
        tried.append(without.taken[-1][0].kind)
    assert tried == ["backend", *["device"] * MAX_DEVICES] and plan.shards[0].backend == "ggml"
