"""Serves the blocks of one model over one channel, in the order in which the other end requests them.

Blocks are sent as bulk traffic at full speed, on a wide-area link over separate streams. While either site serves a
job, it sends THROTTLE messages. The transport then paces blocks to the link's rate and keeps the router's queue short
(`transport.tcp.pacing`), so that tokens on other channels between the two sites are not delayed.
"""

from __future__ import annotations

import copy
import functools
import math
import os
from collections import OrderedDict
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

import trio

from mesh.compat import former_manifest
from mesh.errors import MeshError, ModelError, RequestError
from mesh.models.blocks.have import BlockMap
from mesh.models.blocks.manifest import Manifest
from mesh.models.files import file_in
from mesh.weights.scan import stat_of, stats
from mesh.weights.transfer.messages import (
    BLOCK,
    CANCEL,
    CHUNK_BYTES,
    GONE,
    HAVE,
    MANIFEST,
    THROTTLE,
    THROTTLE_S,
    WANT,
    numbers,
    read_numbers,
)
from transport import Channel, TransportError
from transport.channels.trio_shell import Driver
from transport.tcp.line_pacing import cautious
from transport.token_bucket import TokenBucket

#: A fetching site that requests nothing for this long is gone or has all it needs.
IDLE_S = 120.0
#: The timeout for sending a block: 1 MiB at 35 kB/s.
SEND_S = 30.0
#: The most bytes queued in the channel. A link of 1 Gbit/s has a tenth of a second's worth in flight on 32 streams.
AHEAD_BYTES = 16 << 20
#: How often an idle sender checks how much of its queue has been sent.
LOOK_S = 0.02
#: The most queued requests. Larger than any fetcher's window.
MAX_WAITING = 256
#: A rate is measured over at least this many bytes in a row, more than buffers hold, and reported after this many.
MIN_BYTES, MAX_BYTES = 16 << 20, 128 << 20


class BlockLayout(Protocol):
    """Describes how data is split into blocks: a `Manifest`, or `mesh.weights.transfer.files.FileLayout`."""

    @property
    def blocks(self) -> int: ...
    @property
    def encoded(self) -> bytes: ...
    def size_of(self, block: int) -> int: ...


class BlockHolder(Protocol):
    """A local model or file, possibly partial, that can serve blocks: `CachedModel`, `LocalModel` or `SentFile`."""

    @property
    def manifest(self) -> BlockLayout: ...
    @property
    def have(self) -> BlockMap | None: ...
    def read(self, block: int) -> bytes | None: ...


class LocalModel:
    """A complete, hashed model in one of this site's folders. `content` is its `content_id`."""

    have = None

    def __init__(self, folder: Path, manifest: Manifest, content: str = "") -> None:
        self.folder = folder
        self.manifest = manifest
        self.content = content
        self._stats = stats(folder)
        #: The same files under their `former_manifest`, if they have one.
        self.former: LocalModel | None = None
        if (former := former_manifest(manifest)) is not None:
            self.former = copy.copy(self)
            self.former.manifest = former

    @property
    def unchanged(self) -> bool:
        """Whether the folder's files are still those that were hashed. Reads the disk."""
        try:
            return stats(self.folder) == self._stats
        except (OSError, ModelError):
            return False

    def read(self, block: int) -> bytes | None:
        """Read one block from the model's files; None if its file is unreadable or has changed since it was hashed."""
        file, offset, length = self.manifest.place(block)
        try:
            descriptor = os.open(file_in(self.folder, self.manifest.files[file].name), os.O_RDONLY | os.O_CLOEXEC)
            try:
                data = os.pread(descriptor, length, offset)
                if stat_of(self.manifest.files[file].name, os.fstat(descriptor)) not in self._stats:
                    return None  # changed since hashing: a corrupt block would get this site banned
            finally:
                os.close(descriptor)
        except OSError:
            return None
        return data if len(data) == length else None


class Stretch:
    """Estimates a link's bandwidth from stretches of sending during which more data was always queued. Pure.

    Data in the kernel's buffers counts as sent, so short stretches are ignored. Call `began` to start one.
    """

    def __init__(self) -> None:
        self._began_s: float | None = None
        self._bytes = 0

    def began(self, now: float) -> None:
        """Start a bandwidth measurement before a block is sent. No effect if one is running."""
        if self._began_s is None:
            self._began_s, self._bytes = now, 0

    def sent(self, count: int, now: float, *, more: bool) -> tuple[int, float] | None:
        """Record that `count` bytes were sent; `more` says whether data is still queued.

        Returns (bytes, seconds) when a sufficiently long measurement ends, else None.
        """
        if self._began_s is None:
            return None
        self._bytes += count
        seconds = now - self._began_s
        if not more or self._bytes >= MAX_BYTES:
            self._began_s = now if more else None
            found, self._bytes = self._bytes, 0
            if found >= MIN_BYTES and seconds > 0:
                return found, seconds
        return None


async def serve(
    driver: Driver,
    channel: Channel,
    held: BlockHolder,
    bucket: TokenBucket | None = None,
    *,
    report: Callable[[int, float], None] = lambda count, seconds: None,
    busy: Callable[[], bool] = lambda: False,
    line_bytes_per_s: float = 0.0,
) -> int:
    """Serve block requests until the other end disconnects or goes idle. Returns the bytes of blocks sent.

    Closes the channel, and does not raise. `report(bytes, seconds)` receives bandwidth samples, unless a `bucket`
    limits the rate. `busy()` returns whether this site is serving tokens. `line_bytes_per_s` is the link's measured
    rate, or 0.
    """
    stretch = Stretch()
    waiting: OrderedDict[int, None] = OrderedDict()
    requested = trio.Event()
    queued = left = 0

    def account() -> None:
        nonlocal left
        before, left = left, queued - channel.bulk_pending_bytes
        seen = stretch.sent(left - before, trio.current_time(), more=bool(waiting) or left < queued)
        if seen is not None and bucket is None:
            report(*seen)

    async def send(kind: int, meta: bytes, payload: bytes = b"") -> None:
        channel.spare_line(cautious(line_bytes_per_s))
        channel.send(meta, payload, kind=kind, bulk=True)
        driver.fabric.wake()
        await driver.room(channel, AHEAD_BYTES, SEND_S)

    async def listen() -> None:
        while True:
            message = await driver.receive(channel, IDLE_S)
            first, _ = read_numbers(message.meta)
            if message.kind == MANIFEST:
                await _send_manifest(held.manifest, first, send)
            elif message.kind == CANCEL:
                waiting.pop(first, None)
            elif message.kind == WANT and first < held.manifest.blocks and len(waiting) < MAX_WAITING:
                waiting[first] = None
                requested.set()
            elif message.kind != THROTTLE:
                raise RequestError(f"kind {message.kind} about block {first} is not a valid request")

    async def answer() -> None:
        nonlocal requested, queued
        while True:
            while not waiting:
                requested = trio.Event()
                with trio.move_on_after(LOOK_S if left < queued else math.inf):
                    await requested.wait()
                account()
            block, _ = waiting.popitem(last=False)
            data = await trio.to_thread.run_sync(held.read, block, abandon_on_cancel=True)
            if data is None:
                await send(GONE, numbers(block))
                continue
            if bucket is not None:
                await trio.sleep(bucket.wait_s(len(data), trio.current_time()))
            stretch.began(trio.current_time())
            queued += len(data)
            await send(BLOCK, numbers(block), data)
            account()

    async def until_over(step: object, scope: trio.CancelScope) -> None:
        try:
            await step()  # type: ignore[operator]
        except (TransportError, MeshError):
            pass  # disconnected, timed out or sent an invalid request: stop serving
        scope.cancel()

    try:
        await send(HAVE, numbers(0), b"" if held.have is None else held.have.bits)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(until_over, listen, nursery.cancel_scope)
            nursery.start_soon(until_over, answer, nursery.cancel_scope)
            nursery.start_soon(until_over, functools.partial(throttle, driver, channel, busy), nursery.cancel_scope)
    except TransportError:
        pass
    finally:
        channel.close()
    return left


async def throttle(driver: Driver, channel: Channel, busy: Callable[[], bool]) -> None:
    """Send THROTTLE periodically while `busy()`, so that both ends pace bulk traffic.

    Raises TransportError when the channel closes.
    """
    while True:
        if busy():
            channel.send(numbers(0), kind=THROTTLE)
            driver.fabric.wake()
        await trio.sleep(THROTTLE_S)


async def _send_manifest(manifest: BlockLayout, chunk: int, send: object) -> None:
    encoded = manifest.encoded
    chunks = -(-len(encoded) // CHUNK_BYTES)
    if chunk >= chunks:
        raise ModelError(f"the manifest has {chunks} pieces, not {chunk}")
    part = encoded[chunk * CHUNK_BYTES : (chunk + 1) * CHUNK_BYTES]
    await send(MANIFEST, numbers(chunk, chunks), part)  # type: ignore[operator]
