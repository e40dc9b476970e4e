"""A registry of jobs on fake peers."""

from contextlib import asynccontextmanager

import trio

from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.registry import Registry
from tests.support.owner.job_fakes import World, helpers_here, write_tokenizer

MEMORY = 20_000_000
ADA = User("ada")


@asynccontextmanager
async def registry(tmp_path):
    """A registry for whose models the first letter is the content."""

    async def serves(model, job):
        await trio.lowlevel.checkpoint()
        return model[0] == job.model[0]

    async with trio.open_nursery() as nursery:
        world = World(("a", "b"), nursery, write_tokenizer(tmp_path), MEMORY)
        made = Registry("a", world, world.inspector, nursery, lambda: None, helpers=helpers_here(), serves=serves)
        world.registries["a"] = made
        world.coordinator = made.get(made.submit(ADA, "heartbeats", "auto", {"context": 32}).id)
        yield made
        nursery.cancel_scope.cancel()
