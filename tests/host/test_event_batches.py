"""Tokens that are queued together reach the ring's server as one event, and nothing changes its place."""

import math

import pytest
import trio

from mesh.daemon.host.event_batches import MAX_EVENTS, MAX_JOINED_BYTES, with_joined_tokens
from mesh.errors import NotAllowed, WorkerError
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


async def test_the_rings_server_gets_joined_tokens_and_the_owner_gets_none():
    request = peer_pb2.EventsRequest(job="j", epoch=epoch(1), server="first")
    asked = peer_pb2.ResultsRequest(job="j", counter=1, holder=request.epoch.owner)
    refused = peer_pb2.WorkerEvent(device="cpu0", epoch=epoch(1), failure={"request": "r", "reason": "no"})
    async with serving() as (service, _), service.events(request) as events:
        for event in (token(9, counter=0), token(0), token(1), refused, OTHERS["kind"]):
            service.load.jobs.find(request).emit(event)
        async with service.results(asked, "first") as results:
            assert [await anext(results) for _ in range(3)] == [joined(0, 2), refused, OTHERS["kind"]]
        assert await anext(events) == OTHERS["kind"]


@pytest.mark.parametrize(
    ("caller", "change", "error"),
    [
        ("other", {}, NotAllowed),
        ("owner", {}, NotAllowed),
        ("", {}, NotAllowed),
        ("first", {"counter": 1}, WorkerError),
        ("first", {"counter": 3}, WorkerError),
        ("first", {"holder": "first"}, WorkerError),
        ("first", {"job": "k"}, WorkerError),
    ],
)
async def test_only_the_rings_server_reads_results_and_only_of_its_epoch(autojump_clock, caller, change, error):
    request = peer_pb2.EventsRequest(job="j", epoch=epoch(2), server="first")
    asked = {"job": "j", "counter": 2, "holder": request.epoch.owner}
    async with serving() as (service, _), service.events(request):
        service.load.jobs.find(request).emit(token(0, counter=2))
        with pytest.raises(error):
            async with service.results(peer_pb2.ResultsRequest(**asked | change), caller):
                pass
        async with service.results(peer_pb2.ResultsRequest(**asked), "first") as results:
            assert await anext(results) == token(0, counter=2)
