"""Shares the inputs of one request for embeddings or scores among rings at several sites.

A server can only take or redirect a whole request. So the entry peer sends parts, and each goes to the ring that would
answer it soonest.
"""

from __future__ import annotations

import hashlib
import logging
import math
from collections.abc import Callable
from contextlib import aclosing
from functools import partial
from typing import Final

import trio

from mesh.common.concurrency import run_all
from mesh.daemon.serving.router import MAX_CONCURRENT_INPUTS
from mesh.daemon.serving.streams import Events
from mesh.errors import MeshError
from mesh.protocol.pooling import MAX_INPUTS, renumbered
from mesh.wire.v1 import mesh_pb2

logger = logging.getLogger(__name__)

#: The inputs of a part. A ring batches several parts together.
PART_INPUTS: Final = 16


def is_worth_sharing(request: mesh_pb2.GenerateRequest, sites: int) -> bool:
    """Whether to send a request in parts to a job whose rings begin at so many `sites`."""
    return sites > 1 and PART_INPUTS < len(request.inputs.items) <= MAX_INPUTS


async def in_parts(
    request: mesh_pb2.GenerateRequest,
    request_id: str,
    sites: int,
    generate: Callable[[mesh_pb2.GenerateRequest], Events],
    spawn: Callable[..., None],
) -> Events:
    """Yield a request's events, for which `generate` answers its parts. Raises the first error of a part.

    The parts run in a task of `spawn`, because a generator cannot hold a nursery.
    """
    send, receive = trio.open_memory_channel[mesh_pb2.GenerateEvent | MeshError](math.inf)
    scope, options = trio.CancelScope(), mesh_pb2.GenerateRequest()
    options.CopyFrom(request)
    options.inputs.ClearField("items")

    async def answer(first: int) -> None:
        part = mesh_pb2.GenerateRequest()
        part.CopyFrom(options)
        part.request = hashlib.blake2b(f"{request_id} {first}".encode(), digest_size=12).hexdigest()
        part.inputs.items.extend(request.inputs.items[first : first + PART_INPUTS])
        try:
            async with aclosing(generate(part)) as events:
                async for event in events:
                    if not event.finish_reason:
                        send.send_nowait(_shifted(event, first) if event.HasField("output") else event)
        except MeshError as error:
            raise renumbered(error, first) from None

    async def answer_all() -> None:
        parts = (partial(answer, first) for first in range(0, len(request.inputs.items), PART_INPUTS))
        with send, scope:
            try:
                await run_all(parts, sites * MAX_CONCURRENT_INPUTS // PART_INPUTS)
                send.send_nowait(mesh_pb2.GenerateEvent(finish_reason="stop"))
            except MeshError as error:
                send.send_nowait(error)
            except Exception as error:
                logger.exception("request %s failed", request_id)  # it must not end the daemon
                send.send_nowait(MeshError(f"the peer failed: {type(error).__name__}: {error}"))

    spawn(answer_all)
    try:
        async for item in receive:
            if isinstance(item, MeshError):
                raise item
            yield item
    finally:
        scope.cancel()


def _shifted(event: mesh_pb2.GenerateEvent, first: int) -> mesh_pb2.GenerateEvent:
    """A copy of a part's result, numbered within the whole request. The server here may still buffer the original."""
    shifted = mesh_pb2.GenerateEvent()
    shifted.CopyFrom(event)
    shifted.output.index += first
    return shifted
