"""A job with two rings on fake peers."""

from contextlib import asynccontextmanager

import trio

from mesh.daemon.owner.job import OwnedJob
from tests.support.owner.job_fakes import World, coordinator, write_tokenizer

#: One site holds the model with its caches.
MEMORY = 20_000_000


@asynccontextmanager
async def two_rings(tmp_path, names="abc"):
    async with trio.open_nursery() as nursery:
        world = World(tuple(names), nursery, write_tokenizer(tmp_path), MEMORY)
        job = OwnedJob("j", "toy", "auto", {"replicas": 2, "concurrency": 6}, owner="a")
        world.coordinator = coordinator(job, world)
        nursery.start_soon(world.coordinator.run)
        await job.wait_ready()
        (replica,) = world.coordinator.replicas
        await replica.ring.wait_ready()
        yield world, replica
        world.coordinator.cancel()
        nursery.cancel_scope.cancel()
