"""Feeds a `mesh.client.aio.batch.Batch` from an iterable, and yields its outcomes in order."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import closing
from typing import TYPE_CHECKING, Any, Final

from mesh.client.aio import runtime
from mesh.errors import MeshError, RequestError

if TYPE_CHECKING:
    from mesh.client.aio.batch import Batch
    from mesh.client.progress_bar import ProgressBar
    from mesh.protocol.values import Collected
    from mesh.wire.v1 import mesh_pb2 as pb

#: For how long a slow iterable is read while a result is ready.
READ_S: Final = 0.02

_END: Final = object()


async def outcomes(
    batch: Batch, items: runtime.Many[Any], request_for: Callable[[Any], pb.GenerateRequest], bar: ProgressBar
) -> AsyncGenerator[Collected | MeshError]:
    """Yield the outcome of each item's request. If the iterable raises, that comes after the outcomes before it."""
    read = runtime.reader(items, _END)
    is_read = False
    failure: Exception | None = None
    with closing(batch), bar.shown(lambda: batch.ended):
        while batch or not is_read:
            ended = batch.ended
            until = runtime.now() + READ_S
            while not is_read and batch.has_room and runtime.now() <= until:
                try:
                    item = await read()
                except Exception as error:
                    item, failure = _END, error
                if not (is_read := item is _END):
                    batch.add(_request_or_error(request_for, item))
            if batch.has_outcome:
                yield batch.take()
            elif batch and (is_read or not batch.has_room):
                await runtime.wait_for(batch.next_end(ended))
            else:
                await runtime.sleep(0)  # other tasks get their turn while a long list is read
    if failure is not None:
        raise failure


def _request_or_error(request_for: Callable[[Any], pb.GenerateRequest], item: Any) -> pb.GenerateRequest | MeshError:
    try:
        return request_for(item)
    except RequestError as error:
        return error
