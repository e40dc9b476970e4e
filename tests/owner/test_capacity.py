"""A job without a plan after a loss waits, says for what, and goes on by itself."""

from contextlib import aclosing
from itertools import pairwise

import pytest
import trio

from mesh.daemon.owner.planning.capacity import PATHS_S, RECOVERY_TIMEOUT_S, missing
from mesh.daemon.serving.manager import HEARTBEAT_S
from mesh.errors import PlanError
from tests.support.owner.coordinators import expected, request, running, tokens_of
from tests.support.owner.job_fakes import generate
from topology import TopologyError


def test_what_is_missing_is_told_in_words():
    error = TopologyError("no feasible plan")
    assert missing(error, {}) == "a site that it can use"
    error.missing_bytes = 312 << 20
    told = missing(error, {"frankfurt": 47.3, "rome": 300.0})
    assert told == "312 MiB on any site; frankfurt was lost 40 s ago; rome was lost 5 min ago"


@pytest.mark.parametrize(("cut_s", "state"), [(PATHS_S / 2, "ready"), (2 * PATHS_S, "failed")])
async def test_a_new_job_waits_some_seconds_for_a_path_between_its_sites(tmp_path, autojump_clock, cut_s, state):
    async with running(tmp_path, names=("a", "b"), constraints={"stages": 2}) as world:
        world.split.add(frozenset("ab"))
        await trio.sleep(cut_s)
        world.split.clear()
        await trio.sleep(PATHS_S)
        assert world.coordinator.job.state == state


async def test_a_job_goes_on_by_itself_when_a_lost_site_is_back(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        told = []

        def lose(count):
            if count == 3:
                for name in "bc":
                    world.peers[name].kill()
                world.nursery.start_soon(come_back)

        async def come_back():
            await trio.sleep(45)
            job = world.coordinator.job
            assert (job.state, job.status().waiting_for) == ("recovering", told[-1])
            assert job.status().loaded_bytes == 0
            assert len(world.peers["a"].released) == 1  # a further release would restart the idle worker's timer
            world.peers["b"].dead = False

        tokens = []
        async for event in generate(world, request(20)):
            tokens += event.token_ids
            if event.waiting_for:
                told.append(event.waiting_for)
            if event.token_ids:
                lose(len(tokens))
        assert tokens == expected(20)
        assert "on any site; b was lost 0 s ago; c was lost 0 s ago" in told[0]
        assert "b was lost 40 s ago" in told[-1]
        assert world.coordinator.job.status().waiting_for == ""


async def test_a_site_that_is_back_frees_the_memory_that_the_next_plan_needs(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        planning, back = world.coordinator.rings.lead.planning, world.peers["b"]
        following = planning.following

        async def once_freed(model):
            if not any(kept == () for _, kept in back.released):
                raise TopologyError("no feasible plan")
            return await following(model)

        planning.following = once_freed
        back.kill()
        await trio.sleep(10)
        assert world.coordinator.job.waiting
        back.dead = False
        with trio.fail_after(60):
            await world.coordinator.job.wait_ready()


async def test_whoever_waits_for_a_job_without_room_hears_often_that_it_still_waits(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        heard = []

        def lose():
            for name in "bc":
                world.peers[name].kill()
            heard.append(trio.current_time())

        async with aclosing(generate(world, request(20))) as events:
            async for event in events:
                if event.waiting_for:
                    heard.append(trio.current_time())
                    if heard[-1] > heard[0] + 400:
                        break
                elif event.token_ids:
                    lose()
        assert max(later - earlier for earlier, later in pairwise(heard)) < 2 * HEARTBEAT_S


async def test_a_request_that_comes_while_the_job_waits_fails_with_the_others(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        for name in "bc":
            world.peers[name].kill()
        await trio.sleep(30)
        with trio.fail_after(RECOVERY_TIMEOUT_S), pytest.raises(PlanError, match="try again later"):
            await tokens_of(world, request(20))
        assert not world.coordinator.job.ended


async def test_a_job_that_loses_the_race_for_memory_waits_for_some(tmp_path, autojump_clock):
    """Other jobs lost the same site, and are faster. It has served, so it does not fail for that."""
    async with running(tmp_path, constraints={"stages": 2}) as world:
        await world.coordinator.job.wait_ready()
        job, told = world.coordinator.job, []

        async def race():
            await trio.sleep(0.2)
            for peer in world.peers.values():
                peer.prepare_error = PlanError(f"{peer.site}/cpu0 has 1 MiB left, the shard needs 9 MiB")
            world.peers[job.plan.sites[-1]].kill()
            await trio.sleep(60)
            told.append((job.state, job.status().waiting_for))
            for peer in world.peers.values():
                peer.prepare_error = None

        world.nursery.start_soon(race)
        tokens = []
        async for event in generate(world, request(20)):
            tokens += event.token_ids
        assert tokens == expected(20)
        [(state, waiting)] = told
        assert state == "recovering" and "has 1 MiB left, the shard needs 9 MiB" in waiting
