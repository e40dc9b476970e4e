"""Fetches the blocks of one model from several sources at once, verifying and storing each block as it arrives.

Threads hash and write blocks while others arrive. The number of pending writes is limited, so that a slow disk does not
fill the memory. `mesh.weights.transfer.pull` decides which block to request from which source; this module runs the
channels. A source that fails, stalls or sends a corrupt block is dropped and reported, and the caller may add it again,
or add another. The fetch ends when every block is present, or when no source has sent a byte for `STALL_TIMEOUT_S`.
Fetches of one model run side by side, and leave each other the blocks that they have requested.

The hub is one more source (`Origin`), with a share of the blocks in proportion to its speed. While the hub works, peers
send only the blocks that they hold. If it fails, the peers are added again and relay the rest from the hub.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Protocol

import trio

from mesh.errors import NO_SOURCE, MeshError, ModelError
from mesh.models.blocks.have import BlockMap
from mesh.models.blocks.manifest import BLOCK_BYTES, MAX_MANIFEST_BYTES, Manifest
from mesh.weights.calls import BlockSource
from mesh.weights.disk import disk_full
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
    WAIT,
    WANT,
    numbers,
    read_numbers,
)
from mesh.weights.transfer.pull import Puller
from mesh.weights.transfer.serving import BlockLayout, throttle
from mesh.weights.transfer.ucx import connect_ucx
from transport import Channel, Message, TransportError, TransportTimeout
from transport.channels.trio_shell import Driver
from transport.place import LOOPBACK, BindAddress

logger = logging.getLogger("mesh.weights")

#: How long a source may be silent before its first message, which lists its blocks, and within its manifest.
HELLO_S = 15.0
#: A fetch without any data for this long has failed. The sources are tried again meanwhile.
STALL_TIMEOUT_S = 30.0
#: The most blocks being hashed and written at once. At the limit, reading pauses and the sources wait.
WRITES = 8
#: How often an idle source checks for blocks that other sources have released.
TURN_S = 0.25
#: The source name of the `Origin`. It is not a valid site name.
HUB = "the hub"
#: The number of parallel requests (lanes) to the origin. Each request covers a run of blocks that takes about `RUN_S`,
#: between `MIN_RUN` and `MAX_RUN` blocks long.
LANES, RUN_S, MIN_RUN, MAX_RUN = 4, 2.0, 2, 256
#: The origin is not contacted for blocks that peers deliver within this time.
HEAD_START_S = 3.0
#: The origin is dropped after this many corrupt blocks. Some are tolerated, because a proxy may damage one.
MAX_WRONG = 3
#: Signs of life count for this long after a source's last block, so that it cannot hold a fetch for ever: 10 kbit/s.
MAX_BLOCK_S = 900.0
#: A spare copy takes this share of a line that nobody paces, by resting after each block, but no longer than this.
SPARE_SHARE, MAX_REST_S = 1 / 8, 120.0
#: How often progress is reported while no whole block arrives.
TRICKLE_S = 1.0


class PresentBlocks(Protocol):
    """The set of block numbers that the destination of a download already has."""

    def __contains__(self, block: int) -> bool: ...


class Target(Protocol):
    """The destination to which a fetch writes its blocks: a cached model (`CachedModel`) or a single file
    (`FetchedFile`).
    """

    @property
    def manifest(self) -> BlockLayout: ...
    @property
    def have(self) -> PresentBlocks: ...
    def put(self, block: int, data: bytes | memoryview) -> bool: ...
    def mark(self, block: int) -> None: ...


class Origin(Protocol):
    """A block source that is read with range requests and has its own timeouts: `mesh.weights.hub.origin.HubBlocks`."""

    @property
    def has_ranges(self) -> bool: ...
    @property
    def received_bytes(self) -> int: ...
    def has(self, block: int) -> bool: ...
    def read(self, lane: int, block: int, last: int) -> bytes: ...
    def close(self) -> None: ...


class Fetch:
    """One download of a model's blocks from several sources.

    `meet(source)` opens the channel to a source, and `lost(site, reason)` reports a dropped source. `progress(done,
    total)` counts the bytes of the missing blocks. `busy()` returns whether this site is serving tokens, which take
    priority. A `spare` fetch always yields. `others` are the store's fetches, and `place` is where UCX may listen.
    """

    def __init__(
        self,
        driver: Driver,
        meet: Callable[[BlockSource], Awaitable[Channel]],
        *,
        lost: Callable[[str, str], None],
        progress: Callable[[int, int], None] = lambda done, total: None,
        busy: Callable[[], bool] = lambda: False,
        spare: bool = False,
        others: Collection[Fetch] = (),
        place: BindAddress = LOOPBACK,
    ) -> None:
        self.is_spare = spare
        self._others = others
        self._place = place
        self._driver = driver
        self._meet = meet
        self._busy = busy
        self._lost = lost
        self._progress = progress
        self._connections: dict[str, _Connection] = {}
        self._changed = trio.Event()
        self._moved_at = self._reported_at = self._rests_until = trio.current_time()
        self._why = "no site that has them answers"
        self._nursery: trio.Nursery | None = None
        self._model: Target | None = None
        self._puller: Puller | None = None
        self._failure: MeshError | None = None
        self._done_bytes = self._total_bytes = self._reported_bytes = 0
        self._writing: set[int] = set()
        self._lanes: trio.CancelScope | None = None
        self._hub_failure = ""
        self._wrong = 0
        self._capacity = trio.Semaphore(WRITES)
        self.fetched: dict[str, int] = {}
        #: Sources that sent corrupt data or were banned by `drop`. They are not used again.
        self.liars: set[str] = set()

    def add(self, source: BlockSource) -> None:
        """Add a site to download blocks from, unless it is already connected. Call it only inside `run`."""
        if source.held_only and self._hub_failure:
            self._lost(source.site, "it has to relay from the hub")
        elif self._nursery is not None and source.site not in self._connections and source.site not in self.liars:
            connection = self._connections[source.site] = _Connection(source, self._driver)
            self._nursery.start_soon(self._serve, connection)

    def drop(self, site: str, why: str) -> None:
        """Disconnect a site and ban it for the rest of this fetch."""
        self.liars.add(site)
        self.disconnect(site, why)

    def disconnect(self, site: str, why: str) -> None:
        """Stop reading from a site, which may be added again."""
        if site in self._connections:
            self._give_up(self._connections[site], why)

    async def manifest(self, root: bytes, name: str) -> Manifest:
        """Fetch the manifest with the hash `root` from the first source that sends it, and give it the name `name`.

        Call it only inside `run`. Raises ModelError.
        """
        while True:
            for connection in list(self._connections.values()):
                if connection.ready:
                    try:
                        encoded = await self._manifest_of(connection)
                    except (TransportError, MeshError) as error:
                        self._give_up(connection, str(error))
                        continue
                    try:
                        return Manifest.decode(encoded, root, name)
                    except ModelError as error:
                        self.liars.add(connection.source.site)
                        self._give_up(connection, str(error))
            await self._wait("manifest")

    async def blocks(self, model: Target, wanted: list[int], origin: Origin | None = None) -> None:
        """Download the blocks in `wanted` that are still missing, from peers and from the hub source `origin`.

        Closes `origin` afterwards. Raises ModelError, also for a full disk.
        """
        missing = [block for block in wanted if block not in model.have]
        puller = Puller(missing, model.manifest.size_of, self._is_taken)
        self._model, self._puller = model, puller
        self._total_bytes = sum(model.manifest.size_of(block) for block in missing)
        self._done_bytes = self._reported_bytes = from_hub = 0
        self._progress(0, self._total_bytes)
        self._moved_at = trio.current_time()
        for connection in self._connections.values():
            self._enlist(connection)
        if origin is not None and missing and self._nursery is not None:
            self._lanes = trio.CancelScope()
            self._nursery.start_soon(self._pull_origin, self._lanes, origin, model, puller)
        try:
            while not puller.done or self._writing:
                if self._failure is not None:
                    raise self._failure
                now = trio.current_time()
                if not self._capacity.value:
                    puller.excuse(now)
                for site in puller.stalled(now):
                    if site in self._connections:
                        self._give_up(self._connections[site], "it stopped sending")
                if origin is not None and origin.received_bytes != from_hub:
                    from_hub = origin.received_bytes
                    self._trickle()
                if now < self._rests_until or self._is_helped(puller):
                    self._trickle()
                if self._lanes is not None and origin is not None and puller.lacks(origin.has):
                    self._moved_at = now
                await self._wait(f"{self._total_bytes - self._done_bytes} bytes")
            if self._failure is not None:
                raise self._failure
        finally:
            if self._lanes is not None:
                self._lanes.cancel()
            if origin is not None:
                origin.close()
            for site in puller.sources:
                puller.remove(site)
            self._model = self._puller = None

    async def run(self, body: Callable[[Fetch], object]) -> None:
        """Run the download steps in `body` while the channels to the source sites are open, then close the channels.

        Raises what `body` raises.
        """
        failure: BaseException | None = None
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                await body(self)  # type: ignore[misc]
            except (MeshError, OSError) as error:
                failure = error  # raising through the nursery would wrap it in an ExceptionGroup
            finally:
                self._nursery = None  # a ticket may still arrive while the nursery closes
            nursery.cancel_scope.cancel()
        if isinstance(failure, OSError):
            raise ModelError(f"the cache of weights cannot be written: {failure.strerror}") from failure
        if failure is not None:
            raise failure

    async def _wait(self, what: str) -> None:
        if trio.current_time() - self._moved_at > STALL_TIMEOUT_S:
            why = self._hub_failure or self._why
            raise ModelError(f"no data came for {STALL_TIMEOUT_S:.0f} s, of {what} of weights: {why}", reason=NO_SOURCE)
        with trio.move_on_after(TURN_S):
            await self._changed.wait()

    def _siblings(self, model: Target | None) -> list[tuple[Fetch, Puller]]:
        """The other fetches of a model, with their pullers."""
        same = (other for other in self._others if other is not self and other._model is model)
        return [(other, other._puller) for other in same if other._puller is not None]

    def _is_taken(self, block: int) -> bool:
        return any(
            block in other._writing or block in puller.requested for other, puller in self._siblings(self._model)
        )

    def _is_helped(self, own: Puller) -> bool:
        """Whether another fetch makes progress, and awaits a block that this one wants."""
        return any(
            other._reported_at > self._reported_at + TRICKLE_S and any(map(own.wants, puller.requested))
            for other, puller in self._siblings(self._model)
        )

    def _trickle(self) -> None:
        """Note progress of less than a block."""
        self._moved_at = trio.current_time()
        if self._moved_at > self._reported_at + TRICKLE_S:
            missing = [each.missing_bytes for each in self._connections.values() if each.missing_bytes]
            self._report(min(self._total_bytes - 1, self._done_bytes + sum(BLOCK_BYTES - each for each in missing)))

    def _stored(self, size: int) -> None:
        self._moved_at = trio.current_time()
        self._done_bytes += size
        self._report(self._done_bytes)

    def _report(self, done_bytes: int) -> None:
        self._reported_at, self._reported_bytes = trio.current_time(), max(self._reported_bytes, done_bytes)
        self._progress(self._reported_bytes, self._total_bytes)

    def _rest(self, asked_at: float) -> None:
        """Keep a spare copy to its share of the line, after a block that was requested at `asked_at`."""
        now = trio.current_time()
        self._rests_until = min(
            max(now, self._rests_until) + (now - asked_at) * (1 / SPARE_SHARE - 1), now + MAX_REST_S
        )

    def _change(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def _give_up(self, connection: _Connection, reason: str) -> None:
        if self._connections.get(connection.source.site) is not connection:
            return
        del self._connections[connection.source.site]
        if self._puller is not None:
            self._puller.remove(connection.source.site)
        self._why = f"{connection.source.site}: {reason}"
        connection.scope.cancel()
        self._lost(connection.source.site, reason)
        self._change()

    def _enlist(self, connection: _Connection) -> None:
        if self._puller is None or self._model is None or not connection.ready:
            return
        if connection.bits:
            have = BlockMap(self._model.manifest.blocks, connection.bits)
            self._puller.add(connection.source.site, have.__contains__, trio.current_time())
        else:
            self._puller.add(connection.source.site, lambda block: True, trio.current_time())

    # -- the origin

    async def _pull_origin(self, scope: trio.CancelScope, origin: Origin, model: Target, puller: Puller) -> None:
        names = [f"{HUB} {lane}" for lane in range(LANES)]
        begun = trio.Event()

        async def run(lane: int) -> None:
            if lane:  # the first block shows whether the origin supports range requests
                await begun.wait()
            if lane and not origin.has_ranges:
                return
            name, maximum = names[lane], MIN_RUN
            puller.add(name, origin.has, trio.current_time())
            while not scope.cancel_called:  # a lane that has woken up is not interrupted
                await trio.sleep_until(self._rests_until)
                began = trio.current_time()
                blocks = puller.next_run(name, began, maximum)
                for block in blocks:
                    if puller.owes(name, block):
                        try:
                            data = await trio.to_thread.run_sync(
                                origin.read, lane, block, blocks[-1], abandon_on_cancel=True
                            )
                        except ModelError as error:
                            if not scope.cancel_called:
                                self.lose_origin(str(error))
                            return
                        begun.set()
                        await self._take(model, puller, name, block, memoryview(data))
                if not blocks:
                    await trio.sleep(TURN_S)
                elif self.is_spare:
                    self._rest(began)
                elif len(blocks) == maximum:
                    pace = RUN_S / max(trio.current_time() - began, RUN_S / 4)
                    maximum = max(MIN_RUN, min(MAX_RUN, int(maximum * pace)))

        with scope:
            with trio.move_on_after(HEAD_START_S):
                await trio.sleep(0.0 if self._connections else 2 * TURN_S)  # the first tickets are on their way
                while puller.is_covered() or not all(each.ready for each in self._connections.values()):
                    await self._changed.wait()
            async with trio.open_nursery() as nursery:
                for lane in range(1 if self.is_spare else LANES):
                    nursery.start_soon(run, lane)
        for name in names:
            puller.remove(name)

    def lose_origin(self, reason: str) -> None:
        """Continue the download without the Hugging Face hub as a source.

        Peers that serve only the blocks they hold (`held_only`) are dropped, so that they can be added again as relays
        for the hub.
        """
        if self._hub_failure:
            return
        if self._lanes is not None:
            self._lanes.cancel()
        self._lanes, self._hub_failure = None, reason
        self._lost(HUB, reason)
        for connection in [each for each in self._connections.values() if each.source.held_only]:
            if connection.bits or not connection.ready:  # otherwise it has all blocks
                self._give_up(connection, "it has to relay from the hub")

    # -- one source

    async def _serve(self, connection: _Connection) -> None:
        source = connection.source
        channel: Channel | None = None
        try:
            with connection.scope:
                channel = connection.channel = await self._meet(source)
                await self._greet(connection, channel)
                if source.ucx and connection.flags & HAS_UCX:
                    async with connect_ucx(self._place, self._driver, channel) as (connection.driver, faster):
                        connection.channel = faster
                        await self._greet(connection, faster)
                        logger.info("weights come from %s over UCX", source.site)
                        await self._pull(connection, faster)
                if self._nursery is not None:
                    self._nursery.start_soon(self._throttle, connection, channel)
                await self._pull(connection, channel)
        except (TransportError, MeshError) as error:
            self._give_up(connection, str(error))
        finally:
            connection.throttling.cancel()
            if channel is not None and self.is_spare:
                channel.abort()  # after a clean close the queued blocks would still travel
            elif channel is not None:
                channel.close()

    async def _throttle(self, connection: _Connection, channel: Channel) -> None:
        with connection.throttling:
            try:
                await throttle(self._driver, channel, lambda: self.is_spare or self._busy())
            except TransportError:
                pass  # the receiving task reports the failure

    async def _greet(self, connection: _Connection, channel: Channel) -> None:
        """Wait for a source's HAVE. THROTTLE overtakes bulk messages, so it may come first."""
        connection.expect()
        while (first := await self._receive(connection, channel, TURN_S)) is None or first.kind == THROTTLE:
            if trio.current_time() > connection.heard_at + HELLO_S:
                raise ModelError(f"nothing arrived within {HELLO_S:g} s; it is overloaded or gone")
        if first.kind != HAVE:
            raise ModelError(f"it began with a message of kind {first.kind}")
        connection.bits, connection.flags = bytes(first.payload), read_numbers(first.meta)[0]

    async def _receive(self, connection: _Connection, channel: Channel, timeout_s: float) -> Message | None:
        """Return a source's next message, or None after `timeout_s`. A part of an awaited one renews the deadlines."""
        try:
            message = await connection.driver.receive(channel, timeout_s)
        except TransportTimeout:
            message = None
        site, now = connection.source.site, trio.current_time()
        before, connection.missing_bytes = connection.missing_bytes, channel.missing_bytes
        is_alive = before != connection.missing_bytes or (message is not None and message.kind == WAIT)
        if is_alive and now < connection.asked_at + MAX_BLOCK_S:
            connection.heard_at = now
            if self._puller is not None and self._puller.is_asked(site):
                self._puller.heard(site, now)
                self._trickle()
            elif connection.awaited >= 0:
                self._trickle()
        return message

    async def _pull(self, connection: _Connection, channel: Channel) -> None:
        site, rests = connection.source.site, self.is_spare and not connection.flags & IS_PACED
        connection.ready, held_until = True, trio.current_time()
        self._enlist(connection)
        self._change()
        while True:
            puller, rest_s = self._puller, self._rests_until - trio.current_time() if rests else 0.0
            if puller is not None and rest_s <= 0:
                self._ask(puller, connection, channel, singly=rests)
            message = await self._receive(connection, channel, rest_s if 0 < rest_s < TURN_S else TURN_S)
            if message is None:
                continue
            first, second = read_numbers(message.meta)
            if message.kind == MANIFEST and first == connection.awaited:
                connection.awaited, connection.chunk = -1, (bytes(message.payload), second)
                self._trickle()
                self._change()
            elif message.kind == WAIT:
                held_until = trio.current_time()
            elif message.kind == GONE and puller is not None:
                puller.refuse(site, first)
            elif message.kind == BLOCK and self._puller is not None and self._model is not None:
                if self._puller.owes(site, first):
                    if rests:
                        self._rest(max(connection.asked_at, held_until))
                    connection.expect()
                await self._take(self._model, self._puller, site, first, message.payload)

    def _ask(self, puller: Puller, connection: _Connection, channel: Channel, *, singly: bool) -> None:
        site, now = connection.source.site, trio.current_time()
        while not (singly and puller.is_asked(site)) and (block := puller.next(site, now)) is not None:
            connection.expect()
            channel.send(numbers(block), kind=WANT, bulk=True)
        connection.driver.fabric.wake()

    async def _take(self, model: Target, puller: Puller, site: str, block: int, data: memoryview) -> None:
        counted = HUB if site.startswith(HUB) else site
        self.fetched[counted] = self.fetched.get(counted, 0) + len(data)
        await self._capacity.acquire()
        useful, others = puller.arrived(site, block, trio.current_time())
        for other in others:
            taken = self._connections.get(other)
            if taken is not None and taken.channel is not None:
                try:
                    taken.channel.send(numbers(block), kind=CANCEL, bulk=True)
                except TransportError:
                    pass  # that connection's own task reports the failure
        if useful and self._nursery is not None:
            self._writing.add(block)
            self._nursery.start_soon(self._keep, model, puller, counted, block, data)
        else:
            self._capacity.release()

    async def _keep(self, model: Target, puller: Puller, site: str, block: int, data: memoryview) -> None:
        """Check and write one block in a thread, then mark it as present."""
        try:
            with trio.CancelScope(shield=True):  # a block that has arrived is kept, even by a cancelled fetch
                is_good = await trio.to_thread.run_sync(model.put, block, data)
            if is_good:
                model.mark(block)
                self._stored(len(data))
                for other, theirs in self._siblings(model):
                    if theirs.wants(block):
                        theirs.obtained(block)
                        other._stored(len(data))
            else:
                puller.spoilt(block)
                if site != HUB:
                    self.drop(site, f"it sent a block {block} that is not of the model")
                    return
                self._wrong += 1
                if self._wrong >= MAX_WRONG:
                    self.lose_origin(f"{HUB} sent a block {block} that is not of the model")
        except OSError as error:
            text = "the disk is full" if disk_full(error) else str(error.strerror)
            self._failure = ModelError(f"the cache of weights cannot be written: {text}")
        finally:
            self._writing.discard(block)
            self._capacity.release()
            if self._failure is not None or (puller.done and not self._writing):
                self._change()

    async def _manifest_of(self, connection: _Connection) -> bytes:
        channel = connection.channel
        assert channel is not None
        chunks: list[bytes] = []
        total = 1
        while len(chunks) < total:
            connection.awaited, connection.chunk = len(chunks), None
            channel.send(numbers(len(chunks)), kind=MANIFEST, bulk=True)
            connection.driver.fabric.wake()
            connection.expect()
            while connection.chunk is None and trio.current_time() < connection.heard_at + HELLO_S:
                if self._connections.get(connection.source.site) is not connection:
                    raise ModelError("it went away")
                with trio.move_on_at(connection.heard_at + HELLO_S):
                    await self._changed.wait()
            if connection.chunk is None:
                raise ModelError(f"its manifest did not come within {HELLO_S:.0f} s")
            chunk, total = connection.chunk
            if not 0 < len(chunk) <= CHUNK_BYTES or total > MAX_MANIFEST_BYTES // CHUNK_BYTES:
                raise ModelError(f"it sends a manifest of {total} pieces, one of them of {len(chunk)} bytes")
            chunks.append(chunk)
        return b"".join(chunks)


class _Connection:
    """The state of a fetch's channel to one site that sends blocks."""

    def __init__(self, source: BlockSource, driver: Driver) -> None:
        self.source = source
        self.driver = driver
        self.scope = trio.CancelScope()
        self.throttling = trio.CancelScope()
        self.channel: Channel | None = None
        self.ready = False
        self.bits = b""
        #: The index of the requested manifest chunk; then the received chunk and the total number of chunks.
        self.awaited = -1
        self.chunk: tuple[bytes, int] | None = None
        #: The flags of the source's HAVE, and the channel's `missing_bytes` at the last look.
        self.flags = self.missing_bytes = 0
        #: When the wait for the next message began, and when a part of it last arrived.
        self.asked_at = self.heard_at = trio.current_time()

    def expect(self) -> None:
        """Begin the wait for another message."""
        self.asked_at = self.heard_at = trio.current_time()
