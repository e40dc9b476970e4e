"""Tokens that are queued together reach an owner that asks for it as one event, and nothing changes its place."""

import math

import pytest
import trio

from mesh.daemon.host.event_batches import MAX_EVENTS, MAX_JOINED_BYTES, with_joined_tokens
from mesh.wire.v1 import peer_pb2
from tests.support.host.services import epoch, serving


def token(index, device="cpu0", counter=1, **fields):
    return peer_pb2.WorkerEvent(device=device, epoch=epoch(counter), token={"index": index, **fields})


def joined(first, end):
    event = token(first)
    event.more_tokens.extend(token(index).token for index in range(first + 1, end))
    return event


async def received(events):
    send, receive = trio.open_memory_channel(math.inf)
    with send:
        for event in events:
            send.send_nowait(event)
    return [event async for event in with_joined_tokens(receive)]


OTHERS = {
    "kind": peer_pb2.WorkerEvent(device="cpu0", epoch=epoch(1), failure={"reason": "no"}),
    "worker": token(9, device="cpu1"),
    "epoch": token(9, counter=2),
    "size": token(9, output=bytes(MAX_JOINED_BYTES)),
}


@pytest.mark.parametrize("other", OTHERS.values(), ids=OTHERS)
async def test_another_event_keeps_its_place_between_tokens(other):
    events = [token(0), token(1), other, token(2), token(3)]
    assert await received(events) == [joined(0, 2), other, joined(2, 4)]
    assert events[0] == token(0)


async def test_an_event_has_a_bounded_number_of_tokens():
    assert await received(map(token, range(MAX_EVENTS + 1))) == [joined(0, MAX_EVENTS), token(MAX_EVENTS)]


@pytest.mark.parametrize("joins", [False, True])
async def test_only_an_owner_that_asks_gets_joined_tokens(joins):
    request = peer_pb2.EventsRequest(job="j", epoch=epoch(1), joins_tokens=joins)
    async with serving() as (service, _), service.events(request) as events:
        for index in range(2):
            service.load.jobs.find(request).emit(token(index))
        assert await anext(events) == (joined(0, 2) if joins else token(0))
