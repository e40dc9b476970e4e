"""Two weight stores in one process."""

from contextlib import asynccontextmanager

import trio
import trio.testing

from mesh.common.codec import decode, encode
from mesh.weights.calls import (
    Admission,
    BlockSource,
    FetchModel,
    FetchReady,
    ReleaseFetch,
)
from mesh.weights.requests import RequestHandler
from mesh.weights.store import Store
from tests.support.weights.weight_models import assignment, write_folder
from transport import Acceptor, open_fabric
from transport.channels.trio_shell import open_driver

KEY = bytes(32)


def piped(message):
    return decode(encode(message))


class Shop:
    """A store that fetches, and one that has the models, in one process."""

    def __init__(self, here, there, nursery, said, said_there):
        self.here, self.there, self.nursery = here, there, nursery
        self.said, self.said_there = said, said_there
        self.handler = RequestHandler(said.append)
        self.roots = {}
        self.number = 0

    async def has(self, folder, name):
        self.roots[name] = (await self.there.scan(0, str(folder), name)).root

    def begin(self, name, **more):
        """Ask for a whole model; the request's number."""
        self.number += 1
        order = {"root": self.roots[name], "name": name, "assignment": assignment(0, 4), "cut": False, **more}
        request = {"id": self.number, **FetchModel(**order).message()}
        self.nursery.start_soon(self.handler.take, self.here, request)
        return self.number

    async def sourced(self, number, name, *, connects=False, spare=False, ucx=(False, False)):
        """Once the fetch is ready for it, the other store is its source, and may be who connects.

        `ucx` says whether this end wants UCX, and whether that one offers it.
        """
        await self.until(lambda: piped(FetchReady(number)) in self.said)
        self.said.remove(piped(FetchReady(number)))
        hello = f"{name}-{number}".encode()
        address = self.here.channels.address if connects else b""
        address = self.there.admit(Admission("here", KEY, hello, address, spare=spare, ucx=ucx[1]), self.roots[name])
        assert bool(address) != connects
        self.here.source(number, BlockSource("there", address, KEY, hello, ucx=ucx[0]))

    async def answer(self, number):
        def found():
            return [each for each in self.said if each.get("id") == number and ("ok" in each or "error" in each)]

        await self.until(found)
        return found()[0]

    async def get(self, name, start, end, **more):
        """Fetch layers, and release them. Returns the reply."""
        number = self.begin(name, assignment=assignment(start, end), **more)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: self.sourced(number, name, spare=more.get("spare", False)))
            answer = await self.answer(number)
            nursery.cancel_scope.cancel()
        await self.tell(ReleaseFetch(number))
        return answer

    def layers(self):
        """The runs of layers that the fetching store has last announced, by the model's name."""
        last = next(each for each in reversed(self.said) if "models" in each)
        return {row["name"]: row["layers"] for row in last["models"]}

    async def until(self, true):
        while not true():
            await trio.sleep(0.005)

    async def tell(self, request):
        self.number += 1
        await self.handler.take(self.here, piped({"id": self.number, **request.message()}))


@asynccontextmanager
async def shop(tmp_path, limit_bytes, bucket=None):
    fabric = open_fabric("tcp")
    acceptor = Acceptor(fabric, fabric.listen())
    said, said_there = [], []
    async with open_driver(fabric) as driver, trio.open_nursery() as nursery:
        own = Acceptor(fabric, fabric.listen())
        here = Store(
            tmp_path / "here", driver, own, nursery, lambda event: said.append(piped(event)), limit_bytes=limit_bytes
        )
        there = Store(tmp_path / "there", driver, acceptor, nursery, said_there.append, bucket=bucket)
        nursery.start_soon(here.channels.accept)
        nursery.start_soon(there.channels.accept)
        made = Shop(here, there, nursery, said, said_there)
        for seed, name in enumerate(("one", "two")):
            await made.has(write_folder(tmp_path / name, seed=seed), name)  # 8 MiB of weights each
        with trio.fail_after(30):
            yield made
        nursery.cancel_scope.cancel()
        here.close()
    acceptor.close()
    fabric.close()
