"""Serves the blocks of one model over one channel, in the order in which the other end requests them.

Blocks are sent as bulk traffic at full speed, on a wide-area link over separate streams. While either site serves a
job, it sends THROTTLE messages. The transport then paces blocks to the link's rate and keeps the router's queue short
(`transport.tcp.pacing`), so that tokens on other channels between the two sites are not delayed. A spare copy is
always paced like that, and waits while the site sends blocks that a ring needs.
"""

from __future__ import annotations

import copy
import functools
import math
import os
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import trio

from mesh.errors import MeshError, ModelError, RequestError
from mesh.models.blocks.former import former_manifest
from mesh.models.blocks.have import BlockMap
from mesh.models.blocks.manifest import BLOCK_BYTES, Manifest
from mesh.models.files import file_in
from mesh.weights.scan import stat_of, stats
from mesh.weights.transfer.messages import (
    BLOCK,
    CANCEL,
    CHUNK_BYTES,
    GONE,
    HAS_UCX,
    HAVE,
    IS_PACED,
    MANIFEST,
    THROTTLE,
    THROTTLE_S,
    UPGRADE,
    WAIT,
    WANT,
    numbers,
    read_numbers,
)
from transport import Channel, TransportError, TransportTimeout
from transport.channels.trio_shell import Driver
from transport.tcp.line_pacing import cautious
from transport.token_bucket import TokenBucket

#: A fetching site that neither requests nor takes anything for this long is gone or has all it needs.
IDLE_S = 120.0
#: How long a full queue may stand still.
SEND_S = 30.0
#: The most bytes queued in the channel. A link of 1 Gbit/s has a tenth of a second's worth in flight on 32 streams.
AHEAD_BYTES = 16 << 20
#: How often an idle sender checks how much of its queue has been sent.
LOOK_S = 0.02
#: The most queued requests. Larger than any fetcher's window.
MAX_WAITING = 256
#: A rate is measured over at least this many bytes in a row, more than buffers hold, and reported after this many.
MIN_BYTES, MAX_BYTES = 16 << 20, 128 << 20
#: A slow line's rate is reported after this time and a block, except the first time, when buffers fill. The time
#: doubles up to the second figure.
EARLY_S, LATE_S = 2.0, 32.0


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
        except OSError, ModelError:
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
        self._span_s = EARLY_S

    def began(self, now: float) -> None:
        """Start a bandwidth measurement before a block is sent. No effect if one is running."""
        if self._began_s is None:
            self._began_s, self._bytes, self._span_s = now, 0, EARLY_S

    def sent(self, count: int, now: float, *, more: bool) -> tuple[int, float] | None:
        """Record that `count` bytes were sent; `more` says whether data is still queued.

        Returns (bytes, seconds) when a sufficiently long measurement ends, else None.
        """
        if self._began_s is None:
            return None
        self._bytes += count
        seconds = now - self._began_s
        is_due = more and count > 0 and seconds >= self._span_s and self._bytes >= BLOCK_BYTES
        if not more or self._bytes >= MAX_BYTES or is_due:
            is_steady = is_due and self._span_s > EARLY_S
            self._began_s, self._span_s = now if more else None, min(2 * self._span_s, LATE_S)
            found, self._bytes = self._bytes, 0
            if (found >= MIN_BYTES or is_steady) and seconds > 0:
                return found, seconds
        return None


@dataclass(frozen=True)
class Terms:
    """The conditions of one upload, and whom it reports to."""

    #: Receives samples of the bandwidth, as bytes and seconds.
    report: Callable[[int, float], None] = lambda count, seconds: None
    #: Is called at any progress, with the bytes that have left since.
    moved: Callable[[int], None] = lambda count: None
    #: Returns whether this site is serving tokens.
    busy: Callable[[], bool] = lambda: False
    #: The link's measured rate, or 0.
    line_bytes_per_s: float = 0.0
    #: For a spare copy: returns the time until which it must wait for other uploads.
    waits_until: Callable[[], float] | None = None
    #: Returns a running total of the bytes that were read from the hub for this upload.
    relayed_bytes: Callable[[], int] = lambda: 0
    #: Serves the same blocks over UCX, if that is offered.
    upgrade: Callable[[], Awaitable[None]] | None = None


async def serve(
    driver: Driver, channel: Channel, held: BlockHolder, bucket: TokenBucket | None = None, terms: Terms | None = None
) -> int:
    """Serve block requests until the other end disconnects or goes idle. Returns the bytes of blocks sent.

    Closes the channel, and does not raise. `bucket` limits the rate.
    """
    upload = _Upload(driver, channel, held, bucket, terms or Terms())
    try:
        await upload.run()
    except TransportError:
        pass
    finally:
        if upload.is_spare:
            channel.abort()  # after a clean close the queued blocks would still travel
        channel.close()
    return upload.left_bytes


class _Upload:
    """The state of `serve`."""

    def __init__(
        self, driver: Driver, channel: Channel, held: BlockHolder, bucket: TokenBucket | None, terms: Terms
    ) -> None:
        self._driver, self._channel, self._held, self._bucket, self._terms = driver, channel, held, bucket, terms
        self.is_spare = terms.waits_until is not None
        self.left_bytes = self._queued_bytes = 0
        self._stretch = Stretch()
        self._waiting: OrderedDict[int, None] = OrderedDict()
        self._requested, self._upgraded = trio.Event(), trio.Event()
        self._holds_back = False
        self._active_at = trio.current_time()

    async def run(self) -> None:
        """Greet the other end, and serve it. Raises TransportError."""

        async def until_over(step: Callable[[], Awaitable[None]]) -> None:
            try:
                await step()
            except TransportError, MeshError:
                pass  # disconnected, timed out or sent an invalid request: stop serving
            nursery.cancel_scope.cancel()

        with trio.move_on_after(SEND_S):
            while not self._channel.established:  # the round trip, which decides about pacing, is not known before
                self._channel.check()
                await trio.sleep(LOOK_S)
        flags = IS_PACED * self._channel.is_wide | HAS_UCX * (self._terms.upgrade is not None)
        await self._send(HAVE, numbers(flags), b"" if self._held.have is None else self._held.have.bits)
        throttling = functools.partial(throttle, self._driver, self._channel, self._yields)
        async with trio.open_nursery() as nursery:
            for step in (self._listen, self._answer, self._watch, self._upgrade, throttling):
                nursery.start_soon(until_over, step)

    def _yields(self) -> bool:
        return not self._upgraded.is_set() and (self.is_spare or self._terms.busy())

    def _account(self) -> None:
        count = max(0, self._queued_bytes - self._channel.bulk_pending_bytes - self.left_bytes)
        self.left_bytes += count
        if count:
            self._terms.moved(count)
        more = bool(self._waiting) or self.left_bytes < self._queued_bytes
        seen = self._stretch.sent(count, trio.current_time(), more=more)
        if seen is not None and self._bucket is None and not self.is_spare and not self._terms.relayed_bytes():
            self._terms.report(*seen)

    async def _send(self, kind: int, meta: bytes, payload: bytes = b"") -> None:
        channel = self._channel
        channel.spare_line(cautious(self._terms.line_bytes_per_s))
        channel.send(meta, payload, kind=kind, bulk=True)
        self._driver.fabric.wake()
        while True:
            before = channel.bulk_pending_bytes
            try:
                return await self._driver.room(channel, BLOCK_BYTES if self.is_spare else AHEAD_BYTES, SEND_S)
            except TransportTimeout:
                if channel.bulk_pending_bytes >= before:
                    raise

    async def _listen(self) -> None:
        while True:
            try:
                message = await self._driver.receive(self._channel, IDLE_S)
            except TransportTimeout:
                if self._upgraded.is_set() or trio.current_time() < self._active_at + IDLE_S:
                    continue
                raise
            first, _ = read_numbers(message.meta)
            if message.kind == MANIFEST:
                await self._send_manifest(first)
            elif message.kind == CANCEL:
                self._waiting.pop(first, None)
            elif message.kind == WANT and first < self._held.manifest.blocks and len(self._waiting) < MAX_WAITING:
                self._waiting[first] = None
                self._requested.set()
            elif message.kind == UPGRADE and self._terms.upgrade is not None:
                self._upgraded.set()
            elif message.kind != THROTTLE:
                raise RequestError(f"kind {message.kind} about block {first} is not a valid request")

    async def _answer(self) -> None:
        while True:
            while not self._waiting:
                self._requested = trio.Event()
                with trio.move_on_after(LOOK_S if self.left_bytes < self._queued_bytes else math.inf):
                    await self._requested.wait()
                self._account()
            block, _ = self._waiting.popitem(last=False)
            data = await trio.to_thread.run_sync(self._held.read, block, abandon_on_cancel=True)
            if data is None:
                await self._send(GONE, numbers(block))
                continue
            self._holds_back = True
            while self._terms.waits_until is not None:
                if (until := self._terms.waits_until()) <= trio.current_time():
                    break
                await trio.sleep_until(min(until, trio.current_time() + THROTTLE_S))
                await self._send(WAIT, numbers(0))  # the fetcher times the block from the last of these
            if self._bucket is not None:
                await trio.sleep(self._bucket.wait_s(len(data), trio.current_time()))
            self._holds_back = False
            self._stretch.began(trio.current_time())
            self._queued_bytes += len(data)
            await self._send(BLOCK, numbers(block), data)
            self._account()

    async def _watch(self) -> None:
        """Note progress, and tell the other end of progress that it cannot see."""
        while True:
            pending, relayed = self._channel.bulk_pending_bytes, self._terms.relayed_bytes()
            await trio.sleep(THROTTLE_S)
            is_coming = self._holds_back or self._terms.relayed_bytes() != relayed
            if is_coming or self._channel.bulk_pending_bytes != pending:
                self._active_at = trio.current_time()
                self._terms.moved(0)
            if is_coming and not self._channel.bulk_pending_bytes:
                await self._send(WAIT, numbers(0))

    async def _upgrade(self) -> None:
        await self._upgraded.wait()
        assert self._terms.upgrade is not None
        await self._terms.upgrade()

    async def _send_manifest(self, chunk: int) -> None:
        encoded = self._held.manifest.encoded
        chunks = -(-len(encoded) // CHUNK_BYTES)
        if chunk >= chunks:
            raise ModelError(f"the manifest has {chunks} pieces, not {chunk}")
        await self._send(MANIFEST, numbers(chunk, chunks), encoded[chunk * CHUNK_BYTES : (chunk + 1) * CHUNK_BYTES])


async def throttle(driver: Driver, channel: Channel, busy: Callable[[], bool]) -> None:
    """Send THROTTLE periodically while `busy()`, so that both ends pace bulk traffic.

    Raises TransportError when the channel closes.
    """
    while True:
        if busy():
            channel.send(numbers(0), kind=THROTTLE)
            driver.fabric.wake()
        await trio.sleep(THROTTLE_S)
