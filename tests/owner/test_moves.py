"""A job that serves moves when that pays, and only then."""

import pytest
import trio

from mesh.daemon.owner.figures import slowness
from mesh.daemon.owner.timing import AGAIN_S, RETRY_S, STEADY_S
from mesh.errors import ModelError, PlanError
from tests.support.owner.coordinators import ALL_NEEDED, MEMORY, expected, request, running, tokens_of
from topology.explain.eviction import RunningJob

#: By then a job has moved, if it does.
SOON_S = STEADY_S + 10


async def settled(world):
    await world.coordinator.job.wait_ready()
    await trio.sleep(3)
    return world.coordinator.job


async def test_a_stream_leaves_a_device_that_has_become_slow(tmp_path, autojump_clock):
    async with running(tmp_path, memory_bytes=2 * MEMORY) as world:
        job = await settled(world)
        world.slowdowns["a"] = 3.0
        await trio.sleep(STEADY_S - 3)
        assert slowness(job) == "cpu0 at a computes 3 times slower than usual"
        assert job.plan.sites == ("a",)
        assert (await tokens_of(world, request(200)))[0] == expected(200)
        assert (job.plan.sites, job.counter, job.recovery_log.losses) == (("b",), 2, 0)
        assert job.plan.predicted.gain > 0.85  # the fixed costs of a step stay
        told = job.recovery_log.last[-1]
        assert (told.failed, told.noticed.how, told.requests) == ("a/cpu0 has become slower", "rebalancing", 1)
        assert 1 in world.peers["b"].prepared  # loaded beside the ring that still served


async def test_a_ring_leaves_a_site_whose_paths_have_become_slow(tmp_path, autojump_clock):
    async with running(tmp_path, "abcd") as world:
        job = await settled(world)
        far = job.plan.sites[-1]
        world.rtts_s |= {frozenset((far, other)): 0.2 for other in "abcd"}
        await trio.sleep(SOON_S)
        assert far not in job.plan.sites and job.counter == 2


@pytest.mark.parametrize("absence", ["drained", "lost"])
@pytest.mark.parametrize(("bandwidth", "home"), [(1e10, "b"), (1.2e9, "a")], ids=["much faster", "a little faster"])
async def test_a_job_moves_back_only_to_a_clearly_better_site(tmp_path, autojump_clock, absence, bandwidth, home):
    async with running(tmp_path, memory_bytes=2 * MEMORY) as world:
        world.bandwidths["b"] = bandwidth
        world.rtts_s[frozenset("ab")] = 0.001  # or the trip from the owner would outweigh a little speed
        job = await settled(world)
        assert job.plan.sites == ("b",)
        world.drained.add("b") if absence == "drained" else world.peers["b"].kill()
        await trio.sleep(10)
        assert job.plan.sites == ("a",)
        world.drained.clear()
        world.peers["b"].dead = False
        await trio.sleep(AGAIN_S + SOON_S)
        assert job.plan.sites == (home,)


async def drained_after_a_restart(world):
    """Loses a site of the ring, brings it back, and drains another within its quarantine. Returns both sites."""
    job = await settled(world)
    restarted = next(site for site in job.plan.sites if site != "a")
    world.peers[restarted].kill()
    await trio.sleep(AGAIN_S / 3)
    assert job.is_ready and restarted not in job.plan.sites
    world.peers[restarted].dead = False
    drained = next(site for site in job.plan.sites if site != "a")
    world.drained.add(drained)
    await trio.sleep(AGAIN_S / 3)
    return restarted, drained


@pytest.mark.parametrize(
    ("memory_bytes", "constraints"), [(4 * MEMORY, {"stages": 3}), (ALL_NEEDED, {})], ids=["its shape", "its memory"]
)
async def test_a_drain_takes_a_restarted_site_that_the_job_needs(tmp_path, autojump_clock, memory_bytes, constraints):
    async with running(tmp_path, "abcd", memory_bytes, constraints) as world:
        _, drained = await drained_after_a_restart(world)
        assert set(world.coordinator.job.plan.sites) == set("abcd") - {drained}


async def test_a_recovery_takes_a_restarted_site_rather_than_give_up_a_constraint(tmp_path, autojump_clock):
    async with running(tmp_path, "abcd", 4 * MEMORY, {"stages": 3}) as world:
        job = await settled(world)
        for _ in range(2):
            lost = next(site for site in job.plan.sites if site != "a")
            world.peers[lost].kill()
            await trio.sleep(AGAIN_S / 3)
            assert job.is_ready and set(job.plan.sites) == set("abcd") - {lost}
            world.peers[lost].dead = False


async def test_a_drain_avoids_a_restarted_site_that_the_job_can_do_without(tmp_path, autojump_clock):
    async with running(tmp_path, "abcde", 4 * MEMORY, {"stages": 3}) as world:
        avoided = await drained_after_a_restart(world)
        assert set(world.coordinator.job.plan.sites) == set("abcde").difference(avoided)


async def test_a_job_does_not_get_slower_to_free_the_reserve(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        job = await settled(world)
        world.peers["b"].kill()
        await trio.sleep(10)
        world.peers["b"].dead = False
        await trio.sleep(AGAIN_S + SOON_S)
        assert (job.plan.sites, job.counter) == (("a", "c"), 2)


@pytest.mark.parametrize(("constraints", "for_s"), [({}, STEADY_S - 5), ({"rebalance": False}, SOON_S)])
async def test_a_job_stays_if_a_change_passes_or_if_its_user_says_so(tmp_path, autojump_clock, constraints, for_s):
    async with running(tmp_path, memory_bytes=2 * MEMORY, constraints=constraints) as world:
        job = await settled(world)
        for slowdown in (3.0, 1.0, 3.0):
            world.slowdowns["a"] = slowdown
            await trio.sleep(for_s)
        assert job.counter == 1


async def test_a_job_that_is_slow_wherever_it_runs_moves_more_and_more_rarely(tmp_path, autojump_clock):
    async with running(tmp_path, memory_bytes=2 * MEMORY) as world:
        job = await settled(world)
        for _ in range(int(8 * STEADY_S)):
            world.slowdowns = {job.plan.sites[0]: 3.0}
            await trio.sleep(1)
        assert job.counter == 4  # after one, two and four times STEADY_S


async def test_a_job_stays_if_the_better_site_cannot_load_its_model(tmp_path, autojump_clock):
    async with running(tmp_path, "ab", memory_bytes=2 * MEMORY) as world:
        job = await settled(world)
        world.slowdowns["a"], world.peers["b"].prepare_error = 3.0, ModelError("its file is damaged")
        await trio.sleep(SOON_S)
        assert (job.state, job.plan.sites, job.recovery_log.losses) == ("ready", ("a",), 0)
        assert "moving" not in slowness(job)


@pytest.mark.parametrize("why", ["lost", "full"])
async def test_a_standby_that_stays_away_is_replaced(tmp_path, autojump_clock, why):
    async with running(tmp_path, "abcdef", constraints={"standbys": 1}) as world:
        job = await settled(world)
        before = job.plan
        peer = world.peers[before.standbys[0].site]
        peer.kill()
        if why == "full":  # it is back at once, and another job has its memory
            peer.dead, peer.prepare_error = False, PlanError("no room")
            world.held["other"] = "a", RunningJob("other", 0, {before.standbys[0].key: MEMORY})
        await trio.sleep(RETRY_S + SOON_S)
        assert job.plan.stages == before.stages
        assert job.lead.standbys.ready == {job.plan.standbys[0].key} != {before.standbys[0].key}
