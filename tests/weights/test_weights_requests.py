"""What becomes of requests that nobody waits for any more."""

from unittest.mock import Mock

import trio
import trio.testing

from mesh.weights.calls import FetchModel, ReleaseFetch
from mesh.weights.requests import RequestHandler


async def test_a_result_that_came_as_its_request_was_cancelled_is_given_back():
    pinned, arrived = set(), trio.Event()

    async def fetch(number, request):
        with trio.CancelScope(shield=True):  # as where the last block is there already
            await arrived.wait()
        pinned.add(number)

    def release(number):
        pinned.discard(number)

    store = Mock(fetch=fetch, release=release)
    handler = RequestHandler(lambda message: None)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(handler.take, store, {"id": 1, **FetchModel(b"", "m", None, True).message()})
        await trio.testing.wait_all_tasks_blocked()
        await handler.take(store, {"id": 2, **ReleaseFetch(1).message()})
        arrived.set()
    assert not pinned
