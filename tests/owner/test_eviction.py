"""A job of higher priority takes the place of lower ones, and only of those."""

import pytest
import trio

from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.registry import Registry
from mesh.errors import JobFailed, RequestError
from mesh.wire.v1 import peer_pb2
from tests.support.owner.job_fakes import World, coordinator, helpers_here, write_tokenizer
from topology.explain.eviction import RunningJob

MEMORY = 12_000_000


def holding(priority, owner="a"):
    return {"old": (owner, RunningJob("old", priority, {f"{site}/cpu0": MEMORY for site in "abc"}))}


async def outcome(tmp_path, world_held, constraints):
    """The state of a job that `a` submitted after 5 s, its error, and whom it displaced."""
    async with trio.open_nursery() as nursery:
        world = World(("a", "b", "c"), nursery, write_tokenizer(tmp_path), MEMORY)
        world.held = world_held
        job = OwnedJob("new", "toy", "auto", constraints, owner="a")
        world.coordinator = coordinator(job, world)
        nursery.start_soon(world.coordinator.run)
        await trio.sleep(5)
        nursery.cancel_scope.cancel()
        return job.state, str(job.error or ""), [each for peer in world.peers.values() for each in peer.displaced]


async def test_a_lower_job_is_displaced_by_its_owner_before_the_shards_load(tmp_path, autojump_clock):
    state, _, displaced = await outcome(tmp_path, holding(0), {"priority": 5})
    assert state == "ready"
    assert displaced == [("old", "new", 5)]


async def test_a_job_of_another_site_is_displaced_where_it_was_submitted_to_give_way(tmp_path, autojump_clock):
    state, _, displaced = await outcome(tmp_path, holding(-1, owner="b"), {"priority": 5})
    assert state == "ready"
    assert displaced == [("old", "new", 5)]


@pytest.mark.parametrize(("priority", "owner"), [(5, "a"), (6, "a"), (0, "b"), (4, "b")])
async def test_a_job_of_the_same_or_a_higher_priority_stays_and_so_do_those_of_others(
    tmp_path, autojump_clock, priority, owner
):
    state, error, displaced = await outcome(tmp_path, holding(priority, owner), {"priority": 5})
    assert state == "failed"
    assert "memory" in error
    assert displaced == []


async def test_the_owner_ends_a_lower_job_in_words_and_refuses_for_others(tmp_path, autojump_clock):
    async with trio.open_nursery() as nursery:
        world = World(("a", "b", "c"), nursery, write_tokenizer(tmp_path), MEMORY)
        registry = Registry("a", world, world.inspector, nursery, lambda: None, helpers=helpers_here(), serves=None)
        job = registry.submit(User("ops", administrator=True), "toy", "auto", {"priority": 3, "recovery_timeout": 60})
        world.coordinator = registry.get(job.id)
        await job.wait_ready()
        for priority, owner in ((3, "a"), (100, "b")):
            with pytest.raises(RequestError, match="has priority 3"):
                await registry.evict(peer_pb2.DisplaceRequest(job=job.id, by="x", priority=priority, owner=owner))
        assert job.state == "ready"
        with trio.fail_after(5):
            await registry.evict(peer_pb2.DisplaceRequest(job=job.id, by="x", priority=4, owner="a"))
        with pytest.raises(JobFailed, match="displaced by job x of priority 4"):
            job.raise_if_ended()
        assert any(peer.released for peer in world.peers.values())
        nursery.cancel_scope.cancel()


async def test_a_served_model_that_is_evicted_waits_and_returns_with_the_memory(tmp_path, autojump_clock):
    async with trio.open_nursery() as nursery:
        world = World(("a", "b", "c"), nursery, write_tokenizer(tmp_path), MEMORY)
        registry = Registry("a", world, world.inspector, nursery, lambda: None, helpers=helpers_here(), serves=None)
        job = registry.submit(User("ada"), "toy", "auto", {})
        world.coordinator = registry.get(job.id)
        await job.wait_ready()
        for _ in range(2):
            with trio.fail_after(5):
                await registry.evict(peer_pb2.DisplaceRequest(job=job.id, by="x", priority=4, owner="a"))
            assert all(world.peers[site].released for site in job.sites)
            await trio.sleep(5)  # the other job has not taken the memory yet
            assert "displaced by job x of priority 4" in job.lacking
            world.held = holding(4)
            await trio.sleep(100)
            assert job.lacking
            world.held = {}
            await trio.sleep(10)
            assert job.is_ready
        nursery.cancel_scope.cancel()


async def test_a_job_waits_for_the_memory_of_one_that_has_just_been_cancelled(tmp_path, autojump_clock):
    async with trio.open_nursery() as nursery:
        world = World(("a", "b", "c"), nursery, write_tokenizer(tmp_path), MEMORY)
        registry = Registry("a", world, world.inspector, nursery, lambda: None, helpers=helpers_here(), serves=None)
        former = registry.submit(User("ada"), "toy", "auto", {})
        await former.wait_ready()
        registry.cancel(User("ada"), former.id)
        world.held = holding(0)
        following = registry.submit(User("ada"), "toy", "auto", {}, alone=True)
        await trio.sleep(1)
        assert following.plan is None and not following.ended
        world.held = {}
        with trio.fail_after(5):
            await following.wait_ready()
        nursery.cancel_scope.cancel()
