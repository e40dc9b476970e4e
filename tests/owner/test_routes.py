"""What a ring is told of its links."""

from contextlib import asynccontextmanager

import pytest
import trio

from mesh.daemon.owner.job import OwnedJob
from mesh.errors import JobFailed
from tests.support.owner.job_fakes import World, coordinator, write_tokenizer
from topology.network.paths import carries
from topology.snapshot import Link, Snapshot

#: Two sites, each with half of the toy model.
TWO = {"sites": ["a", "b"], "stages": 2}


@asynccontextmanager
async def running(tmp_path, names=("a", "b", "c"), constraints=None):
    async with trio.open_nursery() as nursery:
        world = World(names, nursery, write_tokenizer(tmp_path), 2_250_000)
        world.coordinator = coordinator(OwnedJob("j", "toy", "auto", constraints, owner="a"), world)
        nursery.start_soon(world.coordinator.run)
        yield world
        nursery.cancel_scope.cancel()


def both(one, other, bandwidth, via=""):
    return [Link(a, b, 0.01, bandwidth=bandwidth, via=via) for a, b in ((one, other), (other, one))]


def test_a_way_carries_what_its_narrowest_link_does_and_what_is_not_known_counts_as_nothing():
    snapshot = Snapshot((), (*both("a", "b", 5e6, via="c"), *both("a", "c", 9e6), *both("b", "c", 7e6)))
    assert carries(snapshot, "a", "c") == (9e6, 0.005)
    assert carries(snapshot, "a", "b") == carries(snapshot, "b", "a") == (7e6, 0.01)
    assert carries(snapshot, "a", "a") == carries(snapshot, "a", "z") == (0.0, 0.0)


async def test_the_site_that_can_connects_whatever_its_place_in_the_ring(tmp_path, autojump_clock):
    async with running(tmp_path, constraints=TWO) as world:
        world.closed = {("a", "b")}
        with trio.fail_after(30):
            await world.coordinator.job.wait_ready()
        assert world.peers["a"].dialled == []
        assert world.peers["b"].dialled == ["a", "a"]  # both channels of the ring
        assert world.coordinator.job.counter == 1


async def test_who_connects_is_tried_once_and_kept_for_the_next_deployment(tmp_path, autojump_clock):
    async with running(tmp_path, constraints=TWO) as world:
        await world.coordinator.job.wait_ready()
        tried = sum(len(peer.tried) for peer in world.peers.values())
        assert tried == 1
        world.fail("a", "its channel broke")
        await trio.sleep(10)
        assert world.coordinator.job.counter == 2
        assert sum(len(peer.tried) for peer in world.peers.values()) == tried


async def test_sites_that_cannot_connect_either_way_fail_the_job_within_seconds_by_name(tmp_path, autojump_clock):
    async with running(tmp_path, names=("a", "b"), constraints=TWO) as world:
        world.closed = {("a", "b"), ("b", "a")}
        began = trio.current_time()
        with pytest.raises(JobFailed, match="cannot connect to each other") as failure:
            await world.coordinator.job.wait_ready()
        assert "a is closed to b" in str(failure.value) and "b is closed to a" in str(failure.value)
        assert trio.current_time() - began < 10


async def test_a_plan_goes_round_two_sites_that_cannot_connect(tmp_path, autojump_clock):
    async with running(tmp_path, constraints={"stages": 2}) as world:
        world.closed = {(one, other) for one in "abc" for other in "abc" if {one, other} != {"a", "c"}}
        with trio.fail_after(30):
            await world.coordinator.job.wait_ready()
        assert set(world.coordinator.job.plan.sites) == {"a", "c"}


async def test_sites_with_only_the_ports_of_their_peers_open_connect_through_their_switches(tmp_path, autojump_clock):
    async with running(tmp_path, names=("a", "b"), constraints=TWO) as world:
        world.closed, world.bridgeable = {("a", "b"), ("b", "a")}, {frozenset("ab")}
        with trio.fail_after(30):
            await world.coordinator.job.wait_ready()
        assert world.switched_pairs == {frozenset("ab")}
        assert world.coordinator.job.counter == 1


async def test_a_switched_pair_is_told_its_relay_and_nobody_is_asked_for_a_port(tmp_path, autojump_clock):
    async with running(tmp_path, constraints=TWO) as world:
        world.switched_pairs, world.relays = {frozenset("ab")}, {frozenset("ab"): "c"}
        with trio.fail_after(30):
            await world.coordinator.job.wait_ready()
        assert {via for _, _, via in world.peers["a"].neighbours} == {"c"}
        assert not any(peer.tried or peer.relayed for peer in world.peers.values())


async def test_a_call_to_a_relay_ends_once_the_relay_is_known_to_be_dead(tmp_path, autojump_clock):
    async def unanswered(request):
        world.peers["c"].dead, world.relays = True, {}
        await trio.sleep_forever()

    async with running(tmp_path, constraints=TWO) as world:
        world.relays, world.peers["c"].relay = {frozenset("ab"): "c"}, unanswered
        with trio.fail_after(5):
            await world.coordinator.job.wait_ready()
        assert world.peers["c"].dead
