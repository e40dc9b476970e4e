"""A running job on fake peers, requests to it, and the tokens that they must get."""

from contextlib import asynccontextmanager

import msgpack
import trio

from mesh.daemon.owner.job import OwnedJob
from mesh.wire.v1 import mesh_pb2
from tests.support.owner.job_fakes import World, coordinator, generate, token_at, write_tokenizer

#: Three sites hold the toy model with its caches, two hold it with the reserve, one does not.
MEMORY = 2_250_000
#: Three sites hold it with the reserve, two do not.
ALL_NEEDED = 1_500_000


@asynccontextmanager
async def running(tmp_path, names=("a", "b", "c"), memory_bytes=MEMORY, constraints=None):
    async with trio.open_nursery() as nursery:
        world = World(names, nursery, write_tokenizer(tmp_path), memory_bytes)
        job = OwnedJob("j", "toy", "auto", constraints or {}, owner="a")
        world.coordinator = coordinator(job, world)
        nursery.start_soon(world.coordinator.run)
        yield world
        nursery.cancel_scope.cancel()


def request(max_tokens=20, text="w1 w2 w3", stop=(), **sampling):
    return mesh_pb2.GenerateRequest(
        job="j", text=text, max_tokens=max_tokens, stop=stop, sampling=msgpack.packb(sampling)
    )


async def tokens_of(world, message, on_token=lambda count: None, **how):
    tokens, text, last = [], "", None
    async for event in generate(world, message, **how):
        tokens += event.token_ids
        text += event.text
        last = event
        if event.token_ids:
            on_token(len(tokens))
    return tokens, text, last


def expected(count, prompt=3):
    return [token_at(prompt + i) for i in range(count)]
