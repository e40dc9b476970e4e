"""A stream goes on at another ring of its job while its own does not serve, and a ring that is down comes back."""

import json

import pytest
import trio

from mesh.daemon.jobs.memory import LOWEST, Claim, Purpose
from mesh.daemon.owner.planning.capacity import RECOVERY_TIMEOUT_S
from mesh.daemon.serving.affinity import PrefixIndex
from mesh.errors import RequestError, WorkerError
from mesh.protocol.pooling import pooling_request, vector_of
from mesh.protocol.prefixes import MIN_STEP, prefix_hashes
from tests.support.owner.coordinators import expected, generate, request, tokens_of
from tests.support.owner.job_fakes import reported
from tests.support.owner.replicas import two_rings
from topology.explain.eviction import RunningJob


@pytest.mark.parametrize("broken", ["own", "replica"])
async def test_streams_of_a_ring_that_recovers_go_on_at_the_other(tmp_path, autojump_clock, broken):
    async with two_rings(tmp_path) as (world, replica):
        first, _ = world.coordinator.rings
        runner, other = (first, replica) if broken == "own" else (replica, first)
        (site,) = runner.ring.plan.sites
        said = []

        async def one():
            tokens, _, _ = await tokens_of(world, request(60))
            said.append(tokens)

        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(one)
            await trio.sleep(1)
            assert len(runner.serving.live) == len(other.serving.live) == 2
            world.peers[site].prepare_error = WorkerError("the device is busy")
            world.fail(site, "the worker died", world.epoch(runner.ring))
            await trio.sleep(0.1)
            assert runner.ring.state == "recovering"
            assert not runner.serving.live
            assert len(other.serving.live) == 4
            nursery.start_soon(one)
            await trio.sleep(0.1)
            assert len(other.serving.live) == 5
        assert said == [expected(60)] * 5


async def test_the_inputs_of_one_request_spread_over_the_rings_and_keep_their_numbers(tmp_path, autojump_clock):
    async with two_rings(tmp_path) as (world, _):
        inputs = [[1] * (1 + at % 9) for at in range(128)]
        events = [event async for event in generate(world, pooling_request("j", inputs, {}))]
        outputs = [(each.output.index, vector_of(each.output)) for each in events if each.HasField("output")]
        assert sorted(outputs) == [(at, [len(each)]) for at, each in enumerate(inputs)]
        assert [each.finish_reason for each in events if each.finish_reason] == [events[-1].finish_reason] == ["stop"]
        await reported()
        assert all(runner.serving.recoveries.total() >= 32 for runner in world.coordinator.rings)

        inputs[100] = [1] * 10**6
        with pytest.raises(RequestError, match=r"^input 100: "):
            _ = [event async for event in generate(world, pooling_request("j", inputs, {"truncate": False}))]


@pytest.mark.parametrize("lost", [0, 1])
async def test_a_ring_without_a_place_waits_while_the_job_serves_on_the_other(tmp_path, autojump_clock, lost):
    async with two_rings(tmp_path, "abc", sites="b,c") as (world, _):
        job, runners = world.coordinator.job, list(world.coordinator.rings)
        replica, other = runners[lost], runners[1 - lost]
        (site,) = replica.ring.plan.sites
        said = []

        async def one():
            said.append((await tokens_of(world, request(100)))[0])

        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(one)
            await trio.sleep(1)
            assert len(replica.serving.live) == 1
            tokens_before = world.coordinator.requests.tokens_total
            world.peers[site].kill()
        assert said == [expected(100)] * 2
        assert world.coordinator.requests.tokens_total > tokens_before
        await trio.sleep(2 * RECOVERY_TIMEOUT_S)
        assert (job.state, job.overdue, job.plan.stages, job.plan.replicas) == (
            "ready",
            None,
            other.ring.plan.stages,
            (),
        )
        assert f"{site} was lost" in job.status().waiting_for and "replicas=2 was asked, 1 is left" in job.plan.why[-1]
        assert job.held_bytes == other.ring.plan.needed_bytes
        world.peers[site].dead = False
        await trio.sleep(60)
        assert (replica.ring.state, replica.ring.plan.sites, other.ring.counter) == ("ready", (site,), 1)
        assert job.plan.stages == runners[0].ring.plan.stages and not any("dropped" in line for line in job.plan.why)


async def test_a_job_that_comes_back_from_an_eviction_gets_its_replica_again(tmp_path, autojump_clock):
    async with two_rings(tmp_path) as (world, _):
        job = world.coordinator.job
        await world.coordinator.evict("displaced")
        assert [(ring.state, ring.is_placed) for ring in job.rings] == [("recovering", False)] * 2
        await trio.sleep(120)
        assert [each.state for each in job.rings] == ["ready", "ready"]
        assert len(job.held_bytes) == 2 and not any("dropped" in line for line in job.plan.why)


async def test_a_replica_evicts_no_more_than_its_job_may_and_never_that_job(tmp_path, autojump_clock):
    async with two_rings(tmp_path) as (world, replica):
        idle = {"j": True, "idle": True, "busy": False}
        world.held |= {name: ("a", RunningJob(name, LOWEST, {})) for name in idle}
        world.claims = lambda: [Claim(name, "a", LOWEST, is_idle=is_idle) for name, is_idle in idle.items()]

        def victims():
            return [each.id for each in replica.planning.victims(replica.ring.claimant(Purpose.START))]

        assert victims() == ["idle", "busy"]
        world.coordinator.job.set_keep_alive(60)
        assert victims() == ["idle"]


async def test_a_request_that_breaks_its_ring_breaks_no_other(tmp_path, autojump_clock):
    async with two_rings(tmp_path) as (world, _):
        world.poison[9, 8] = 0
        with pytest.raises(RequestError, match="broke 3 times"):
            await tokens_of(world, request(text="w9 w8"))
        assert sorted(ring.recovery_log.losses for ring in world.coordinator.job.rings) == [0, 3]


async def test_two_broken_rings_make_one_whole_ring_from_what_is_left(tmp_path, autojump_clock):
    async with two_rings(tmp_path, "abcde", memory_bytes=2_250_000, sites="b,c,d,e", concurrency=2) as (world, _):
        job = world.coordinator.job
        lost, left = zip(*(ring.plan.sites for ring in job.rings), strict=True)
        for site in lost:
            world.peers[site].kill()
        await trio.sleep(10)
        assert (job.state, job.plan.sites) == ("ready", tuple(sorted(left)))
        assert sorted(ring.is_stuck for ring in job.rings) == [False, True]
        assert (await tokens_of(world, request()))[0] == expected(20)


async def test_two_rings_that_are_lost_together_do_not_count_on_the_same_device(tmp_path, autojump_clock):
    async with two_rings(tmp_path, "abcde", sites="b,c,d,e") as (world, _):
        job = world.coordinator.job
        for site in job.sites:
            world.peers[site].kill()
        await trio.sleep(10)
        assert [ring.is_ready for ring in job.rings] == [True, True] and len(job.sites) == 2
        assert job.counter == 3 and len(json.loads(job.status().recoveries_json)) == 2


@pytest.mark.parametrize("moved", ["own", "replica"])
async def test_the_plan_of_a_job_has_all_its_rings_where_they_are_after_a_move(tmp_path, autojump_clock, moved):
    async with two_rings(tmp_path, "abcd") as (world, replica):
        job = world.coordinator.job
        before = job.plan
        world.drained.update((job.lead if moved == "own" else replica.ring).plan.sites)
        await trio.sleep(10)
        assert [each.stages for each in job.plan.replicas] == [replica.ring.plan.stages]
        assert len(job.held_bytes) == 2
        assert {key.partition("/")[0] for key in job.held_bytes}.isdisjoint(world.drained)
        main_rate = before.predicted.saturated_tokens_per_s - before.replicas[0].tokens_per_s
        rate = main_rate + job.plan.replicas[0].tokens_per_s
        assert job.plan.predicted.saturated_tokens_per_s == pytest.approx(rate)


def _turn(first, length, tokens=2, user=""):
    message = request(tokens, " ".join(f"w{(first + at) % 100}" for at in range(length)))
    message.user = user
    return message


async def test_a_second_turn_goes_to_the_ring_that_has_its_prefix_for_the_same_user(tmp_path, autojump_clock):
    async with two_rings(tmp_path, sites="b,c") as (world, replica):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(tokens_of, world, request(60))
            await trio.sleep(0.5)
            await tokens_of(world, _turn(0, 70))
        await reported()
        assert replica.serving.tokens_total == 2
        await tokens_of(world, _turn(0, 90))
        await reported()
        assert replica.serving.tokens_total == 4
        await tokens_of(world, _turn(0, 90, user="another"))
        await tokens_of(world, _turn(1, 90))
        await reported()
        assert replica.serving.tokens_total == 4
        world.fail(replica.ring.plan.sites[0], "the worker died", world.epoch(replica.ring))
        await trio.sleep(30)
        assert replica.serving.ready
        await tokens_of(world, _turn(0, 100))
        await reported()
        assert replica.serving.tokens_total == 4


async def test_requests_with_one_prefix_do_not_all_go_to_one_ring(tmp_path, autojump_clock):
    async with two_rings(tmp_path) as (world, _), trio.open_nursery() as nursery:
        for _ in range(8):
            nursery.start_soon(tokens_of, world, _turn(0, 40, tokens=60))
            await trio.sleep(0.1)
        assert [len(each.serving.live) for each in world.coordinator.rings] == [5, 3]
        assert not world.coordinator.requests.waiting


@pytest.mark.parametrize(("shared", "added"), [(40, 1), (6000, 20), (6000, 3000), (100_000, 500), (5000, 1_000_000)])
def test_few_hashes_find_most_of_a_common_prefix(shared, added):
    index, second = PrefixIndex(), prefix_hashes(range(shared + added))
    index.add("ring", "user", prefix_hashes([*range(shared), 0, 0]))
    assert len(second) < 100
    assert shared - max(MIN_STEP, added / 3) < index.cached("ring", "user", second) <= shared


@pytest.mark.parametrize("sites", ["a,b,c,d,e,f", "b,c,d,e,f"])
async def test_a_request_that_crashes_new_workers_costs_one_device_and_spares_the_other_ring(
    tmp_path, autojump_clock, sites
):
    async with two_rings(tmp_path, "abcdef", sites=sites) as (world, _):
        job, fail = world.coordinator.job, world.fail
        world.poison[9, 8] = 0
        world.fail = lambda site, _, epoch: fail(site, "the worker was killed by SIGSEGV", epoch, fatal=True)
        with pytest.raises(RequestError, match="broke 3 times"):
            await tokens_of(world, request(text="w9 w8"))
        assert len(job.crashes.fallbacks.of("device")) == 1 and min(ring.counter for ring in job.rings) == 1
