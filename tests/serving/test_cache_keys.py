"""What the owner tells a ring about the prefix cache on disk."""

from dataclasses import replace

import pytest
import trio

from mesh.daemon.host.weights.contents import WeightsOffer
from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.deployment import deploy
from mesh.daemon.owner.planning.former import former_if_alike
from mesh.daemon.serving import cache_keys
from mesh.errors import ModelError
from tests.support.owner.coordinators import ALL_NEEDED, request, running, tokens_of
from topology.cache_size import smallest


async def keys_of(tmp_path, *, roots=(b"r",), salt=b"salt", user="", caller="local@a", **world_options):
    """The cache keys of a request for each of `roots`, where None is a failure to hash the model."""
    left = [*roots]

    async def offer(model, content, progress):
        await trio.sleep(1)
        if (root := left.pop(0)) is None:
            raise ModelError("the disk does not answer")
        return WeightsOffer(root * 32, "toy", "a", ()).packed()

    async with running(tmp_path, **world_options) as world:
        world.offer = offer
        for _ in roots:
            message = request(2)
            message.cache_salt, message.user = salt, user
            await tokens_of(world, message, user=User(caller, administrator=True))
    return [each.cache_key for peer in world.peers.values() for each in peer.started]


@pytest.fixture(autouse=True)
def every_prompt_is_long(monkeypatch):
    monkeypatch.setattr(cache_keys, "MIN_DISK_TOKENS", 1)


async def test_a_key_depends_on_weights_salt_user_and_codes_but_not_on_split_or_owner(tmp_path, autojump_clock):
    (key,) = await keys_of(tmp_path)
    assert key and await keys_of(tmp_path, memory_bytes=ALL_NEEDED, caller="local@b") == [key]
    assert await keys_of(tmp_path, caller="kim") != [key]
    for change in ({"roots": [b"s"]}, {"salt": b"other"}, {"user": "sam"}, {"constraints": {"codes": "int8"}}):
        assert (await keys_of(tmp_path, **change))[0] not in (key, b"")


async def test_a_model_is_hashed_again_after_a_failure(tmp_path, autojump_clock):
    assert [*map(bool, await keys_of(tmp_path, roots=[None, b"r"]))] == [False, True]


@pytest.mark.parametrize(
    ("constraints", "sites"),
    [
        ({}, "abc"),
        ({"disk_cache": False}, ""),
        ({"trusted_sites": ["a"]}, "a"),
        ({"private": True}, "a"),
        ({"private": True, "trusted_sites": ["a", "b", "c"]}, "a"),
    ],
)
async def test_only_the_sites_that_a_job_trusts_write_entries(
    tmp_path, autojump_clock, monkeypatch, constraints, sites
):
    parts, build = {}, deploy._ring_assignments
    monkeypatch.setattr(deploy, "_ring_assignments", lambda *args: parts.update(build(*args)) or parts)
    await keys_of(tmp_path, constraints={"context": 128, **constraints}, memory_bytes=ALL_NEEDED)
    assert len({key[0] for key in parts}) > 1
    assert {key[0] for key, part in parts.items() if part.cache.disk_tier} == set(sites) & {key[0] for key in parts}


@pytest.mark.parametrize(("slower", "is_gone", "returns"), [(1.1, False, True), (3, False, False), (1.1, True, False)])
async def test_a_model_returns_to_its_former_split_unless_the_mesh_has_changed(
    tmp_path, autojump_clock, slower, is_gone, returns
):
    async with running(tmp_path, memory_bytes=ALL_NEEDED) as world:
        snapshot = world.snapshot()
        await tokens_of(world, request(1))
        former = smallest(world.coordinator.job.plan)
    predicted = replace(former.predicted, token_ms=former.predicted.token_ms * slower)
    found = replace(former, stages=former.stages[::-1], predicted=predicted)
    chosen = former_if_alike(former, found, snapshot.without({"b"} if is_gone else set()))
    assert chosen.stages == (former if returns else found).stages
