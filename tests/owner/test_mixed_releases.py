"""What a job says of a site that shares no protocol with its owner."""

import pytest

from mesh.errors import MeshError
from tests.support.owner.coordinators import request, running, tokens_of


async def test_a_plan_says_which_site_is_left_out_for_its_release(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        world.left_out = {"d": "both versions"}
        await tokens_of(world, request(1))
        assert "d is left out: both versions" in world.coordinator.job.plan.why


async def test_a_refusal_says_which_site_is_left_out_for_its_release(tmp_path, autojump_clock):
    async with running(tmp_path, names=("a",), memory_bytes=1000) as world:
        world.left_out = {"d": "both versions"}
        with pytest.raises(MeshError, match=r"no feasible plan.*; d is left out: both versions"):
            await tokens_of(world, request(1))
