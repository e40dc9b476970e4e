"""Takes the workers' events in batches. A turn of the event loop, or a gRPC message, costs more than a token."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import suppress
from itertools import groupby
from typing import Final

import trio

from mesh.wire.v1 import peer_pb2

#: The most events in a batch, after which other tasks get their turn.
MAX_EVENTS: Final = 256
#: A larger event, such as one with a prompt's log probabilities, travels alone.
MAX_JOINED_BYTES: Final = 4096


async def next_batch[T](channel: trio.MemoryReceiveChannel[T]) -> list[T]:
    """Wait for an item, and return it with those that are queued behind it. Empty at the channel's end."""
    batch = []
    with suppress(trio.WouldBlock, trio.EndOfChannel):
        batch.append(await channel.receive())
        while len(batch) < MAX_EVENTS:
            batch.append(channel.receive_nowait())
    return batch


async def with_joined_tokens(
    channel: trio.MemoryReceiveChannel[peer_pb2.WorkerEvent],
) -> AsyncGenerator[peer_pb2.WorkerEvent]:
    """Yield a channel's events in order. Adjacent tokens of a worker become one event with `more_tokens`."""
    while batch := await next_batch(channel):
        for event in batch if len(batch) == 1 else _joined(batch):
            yield event


def _joined(events: Iterable[peer_pb2.WorkerEvent]) -> Iterator[peer_pb2.WorkerEvent]:
    for source, (first, *others) in groupby(events, _token_source):
        if source is None:
            yield from (first, *others)
        else:  # a new event, because other readers have the same ones
            more = [each.token for each in others]
            yield peer_pb2.WorkerEvent(device=first.device, epoch=first.epoch, token=first.token, more_tokens=more)


def _token_source(event: peer_pb2.WorkerEvent) -> tuple[str, peer_pb2.Epoch] | None:
    return (event.device, event.epoch) if event.HasField("token") and event.ByteSize() <= MAX_JOINED_BYTES else None
