"""A new server waits for the former one's requests only while their KV caches are worth it."""

from types import SimpleNamespace

import pytest
import trio

from mesh.daemon.serving.manager import MAX_WAIT_S, MIN_WAIT_S, RequestManager


@pytest.mark.parametrize(
    ("come", "saved_s", "waited_s"), [(4, 100.0, 0.1), (3, 100.0, MAX_WAIT_S), (3, 2.0, 0.5), (0, 0.0, MIN_WAIT_S)]
)
async def test_the_wait_follows_the_requests_that_are_missing(autojump_clock, come, saved_s, waited_s):
    manager = SimpleNamespace(_requests={})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(RequestManager.wait_admitted, manager, 4, saved_s)
        await trio.sleep(0.1)
        manager._requests = dict.fromkeys(range(come))
        manager._admitted.set()
    assert trio.current_time() == pytest.approx(waited_s)
