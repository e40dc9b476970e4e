"""What is told of a recovery: what failed, who noticed, what moved, how long it took, and whether it is exact."""

import json
import math
from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.recovery import Detection, Recovery, RecoveryLog
from mesh.daemon.serving import numeric_class
from tests.support.owner.coordinators import expected, request, running, tokens_of
from tests.support.owner.plans import MODEL, plan, shard
from topology.plan import Stage

THREE = plan((0, 2, shard("a")), (2, 4, shard("b")), (4, 6, shard("c")))


def difference(*plans):
    return numeric_class.difference(*map(numeric_class.numerics, plans))


def test_an_account_tells_what_was_kept_and_moved_and_how_long_each_step_took():
    recoveries = RecoveryLog()
    recoveries.begin(THREE, Recovery(2, "b fell silent", ("b",), Detection("late token", "a", 1.0)), 10.0)
    recoveries.planned(plan((0, 3, shard("a")), (3, 6, shard("c"))), 10.1)
    for step, now in (("released", 10.2), ("loaded", 10.5), ("connected", 10.6)):
        recoveries.step(step, now)
    recoveries.replays([40, 7], 30)
    assert recoveries.finished is None
    recoveries.first_token(10.8, 0.15)
    told = json.loads(recoveries.to_json())[0]
    assert told["ms"] == {
        "noticed": 1000, "planned": 100, "released": 100, "loaded": 300, "connected": 100, "first_token": 200,
    }  # fmt: skip
    assert told["lost"] == ["b"]
    assert told["kept"] == {"a/cpu0": [0, 2], "c/cpu0": [4, 6]}
    assert told["moved"] == {"a/cpu0": [2, 3], "c/cpu0": [3, 4]}
    assert (told["requests"], told["replayed"], told["cached"], told["exact"]) == (2, 17, 30, True)
    recoveries.first_token(99.0, 0.0)  # of no recovery
    assert sum(recoveries.step_s.values()) == pytest.approx(1.8)


def test_a_token_that_the_former_ring_had_under_way_does_not_end_a_move():
    recoveries = RecoveryLog()
    recoveries.begin(THREE, Recovery(2, "b is drained", (), Detection("drain", "a")), 10.0)
    recoveries.first_token(10.0, 0.15)
    assert recoveries.finished is None


def test_without_requests_a_recovery_is_over_when_the_ring_is_connected():
    recoveries = RecoveryLog()
    recoveries.begin(THREE, Recovery(2, "b died", (), Detection("worker", "b/cpu0")), 0.0)
    recoveries.replays([], 0)
    recoveries.served()
    assert recoveries.finished is not None


def test_tokens_are_exact_where_each_layer_is_computed_as_before():
    assert difference(THREE, plan((0, 5, shard("a")), (5, 6, shard("c")))) == ""
    halves = [shard("c", "cpu0", (0, 1)), shard("c", "cpu1", (1, 2))]
    assert difference(THREE, plan((0, 4, shard("a")), (4, 6, *halves))) == (
        "layers 4-5 are computed in float32 on 2 devices now, and were in float32"
    )
    ggml = shard("c", backend="ggml", format="q8_0")
    assert "layers 3-5 are computed in ggml q8_0 now" in difference(THREE, plan((0, 3, shard("a")), (3, 6, ggml)))
    narrow = plan((0, 6, shard("a")), model=replace(MODEL, dtype="bfloat16"))
    assert "computed again in bfloat16" in difference(narrow, narrow)


def test_tokens_are_not_exact_on_another_kind_of_device_or_with_a_lossy_code_elsewhere():
    cpu, gpu = (plan((0, 6, shard("a", kind=kind))) for kind in ("cpu", "cuda"))
    assert difference(cpu, gpu) == "layers 0-5 are computed in float32 (cuda) now, and were in float32 (cpu)"

    def coded(cut):
        return replace(THREE, stages=(Stage(0, cut, (shard("a"),), "int8"), Stage(cut, 6, (shard("b"),))))

    assert difference(coded(2), coded(2)) == ""
    assert "lossy codes" in difference(coded(2), coded(3))


async def test_a_silence_counts_from_the_epoch_if_the_owner_has_seen_no_token(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        job = world.coordinator.job
        await job.wait_ready()
        inherited = SimpleNamespace(decoding=True, last_token_s=-math.inf, tokens_total=0)
        live = LiveEpoch(job.lead, job.plan, world, inherited, {})
        await trio.sleep(3)
        assert live.detection().quiet_s == pytest.approx(3)


async def test_a_recovery_is_told_with_the_job_and_with_the_request(tmp_path, autojump_clock):
    async with running(tmp_path) as world:

        def lose(count):
            if count == 12:
                world.peers["b"].silent = True

        tokens, _, last = await tokens_of(world, request(20), lose)
        assert tokens == expected(20)
        timings = json.loads(last.timings_json)
        assert (timings["recoveries"], timings["exact"]) == (1, True)
        (told,) = json.loads(world.coordinator.job.status().recoveries_json)
        assert told["noticed"] == {"how": "late token", "by": "a"}
        assert told["lost"] == ["b"]
        assert told["requests"] == 1
        assert list(told["ms"]) == ["noticed", "planned", "released", "loaded", "connected", "first_token"]
        assert told["ms"]["noticed"] < 2000
