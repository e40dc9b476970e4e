"""Jobs over sites of several releases."""

import pytest

from mesh.errors import MeshError
from mesh.sampling import SamplingParams
from mesh.version import PROTOCOL, Release
from tests.support.owner.coordinators import ALL_NEEDED, expected, request, running, tokens_of


@pytest.mark.parametrize(("releases", "protocol"), [({}, PROTOCOL), ({"c": Release("0.3.0", 2, 3)}, 3)])
async def test_a_ring_is_formed_in_the_newest_protocol_of_all_its_sites(tmp_path, autojump_clock, releases, protocol):
    async with running(tmp_path, memory_bytes=ALL_NEEDED) as world:
        world.releases = releases
        assert (await tokens_of(world, request(4)))[0] == expected(4)
    assert [peer.protocols for peer in world.peers.values()] == [[protocol]] * 3


async def test_a_plan_says_which_site_is_left_out_for_its_release(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        world.left_out = {"d": "both versions"}
        await tokens_of(world, request(1))
        assert "d is left out: both versions" in world.coordinator.job.plan.why


async def test_a_private_file_is_not_planned_at_a_site_that_would_share_it(tmp_path, autojump_clock):
    async with running(tmp_path, memory_bytes=ALL_NEEDED) as world:
        world.releases, world.is_private = {"c": Release("0.6.0", 3, 5)}, True
        with pytest.raises(MeshError, match=r"no feasible plan.*; c is left out: its release cannot keep the file"):
            await tokens_of(world, request(1))


async def test_a_refusal_says_which_site_is_left_out_for_its_release(tmp_path, autojump_clock):
    async with running(tmp_path, names=("a",), memory_bytes=1000) as world:
        world.left_out = {"d": "both versions"}
        with pytest.raises(MeshError, match=r"no feasible plan.*; d is left out: both versions"):
            await tokens_of(world, request(1))


@pytest.mark.parametrize(
    ("releases", "window", "sent"),
    [
        ({}, 64, (1.5, 64)),
        ({"c": Release("0.3.0", 2, 3)}, 64, (1.5, -1)),
        ({"c": Release("0.3.0", 2, 3)}, 0, (1.0, -1)),
    ],
)
async def test_only_workers_that_know_a_window_of_penalties_get_one(tmp_path, autojump_clock, releases, window, sent):
    message = request(1)
    message.sampling, message.penalty_window = SamplingParams(repetition_penalty=1.5).pack(), window
    async with running(tmp_path, memory_bytes=ALL_NEEDED) as world:
        world.releases = releases
        await tokens_of(world, message)
    started = [SamplingParams.unpack(each.sampling) for peer in world.peers.values() for each in peer.started]
    assert {(each.repetition_penalty, each.penalty_window) for each in started} == {sent}
