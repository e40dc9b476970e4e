"""Fetches the blocks of one model from several sources at once, verifying and storing each block as it arrives.

Threads hash and write blocks while others arrive. The number of pending writes is limited, so that a slow disk does not
fill the memory. `mesh.weights.transfer.pull` decides which block to request from which source; this module runs the
channels. A source that fails, stalls or sends a corrupt block is dropped and reported, and the caller may add it again,
or add another. The fetch ends when every block is present, or when no source has sent any for `STALL_TIMEOUT_S`.

The hub is one more source (`Origin`), with a share of the blocks in proportion to its speed. While the hub works, peers
send only the blocks that they hold. If it fails, the peers are added again and relay the rest from the hub.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

import trio

from mesh.errors import NO_SOURCE, MeshError, ModelError
from mesh.models.blocks.have import BlockMap
from mesh.models.blocks.manifest import MAX_MANIFEST_BYTES, Manifest
from mesh.weights.cache import disk_full
from mesh.weights.calls import BlockSource
from mesh.weights.transfer.messages import (
    BLOCK,
    CANCEL,
    CHUNK_BYTES,
    GONE,
    HAVE,
    MANIFEST,
    THROTTLE,
    WANT,
    numbers,
    read_numbers,
)
from mesh.weights.transfer.pull import Puller
from mesh.weights.transfer.serving import BlockLayout, throttle
from transport import Channel, TransportError, TransportTimeout
from transport.channels.trio_shell import Driver

#: The timeout for a source's first message, which lists its blocks.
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
    def has(self, block: int) -> bool: ...
    def read(self, lane: int, block: int, last: int) -> bytes: ...
    def close(self) -> None: ...


class Fetch:
    """One download of a model's blocks from several sources.

    `meet(source)` opens the channel to a source, and `lost(site, reason)` reports a dropped source. `progress(done,
    total)` counts the bytes of the missing blocks. `busy()` returns whether this site is serving tokens, which take
    priority.
    """

    def __init__(
        self,
        driver: Driver,
        meet: Callable[[BlockSource], Awaitable[Channel]],
        *,
        lost: Callable[[str, str], None],
        progress: Callable[[int, int], None] = lambda done, total: None,
        busy: Callable[[], bool] = lambda: False,
    ) -> None:
        self._driver = driver
        self._meet = meet
        self._busy = busy
        self._lost = lost
        self._progress = progress
        self._connections: dict[str, _Connection] = {}
        self._changed = trio.Event()
        self._moved_at = trio.current_time()
        self._why = "no site that has them answers"
        self._nursery: trio.Nursery | None = None
        self._model: Target | None = None
        self._puller: Puller | None = None
        self._failure: MeshError | None = None
        self._done_bytes = self._total_bytes = 0
        self._writing = 0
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
            connection = self._connections[source.site] = _Connection(source)
            self._nursery.start_soon(self._serve, connection)

    def drop(self, site: str, why: str) -> None:
        """Disconnect a site and ban it for the rest of this fetch."""
        self.liars.add(site)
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
        puller = Puller(missing, model.manifest.size_of)
        self._model, self._puller = model, puller
        self._total_bytes = sum(model.manifest.size_of(block) for block in missing)
        self._done_bytes = 0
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
                if self._lanes is not None and origin is not None and puller.lacks(origin.has):
                    self._moved_at = now
                await self._wait(f"{self._total_bytes - self._done_bytes} bytes")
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
                elif len(blocks) == maximum:
                    pace = RUN_S / max(trio.current_time() - began, RUN_S / 4)
                    maximum = max(MIN_RUN, min(MAX_RUN, int(maximum * pace)))

        with scope:
            with trio.move_on_after(HEAD_START_S):
                await trio.sleep(0.0 if self._connections else 2 * TURN_S)  # the first tickets are on their way
                while puller.is_covered() or not all(each.ready for each in self._connections.values()):
                    await self._changed.wait()
            async with trio.open_nursery() as nursery:
                for lane in range(LANES):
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
                until = trio.current_time() + HELLO_S
                first = await self._driver.receive(channel, HELLO_S)
                while first.kind == THROTTLE:  # THROTTLE overtakes bulk messages, including the initial HAVE
                    first = await self._driver.receive(channel, max(0.0, until - trio.current_time()))
                if first.kind != HAVE:
                    raise ModelError(f"it began with a message of kind {first.kind}")
                connection.bits = bytes(first.payload)
                connection.ready = True
                self._enlist(connection)
                self._change()
                if self._nursery is not None:
                    self._nursery.start_soon(self._throttle, connection, channel)
                await self._pull(connection, channel)
        except (TransportError, MeshError) as error:
            self._give_up(connection, str(error))
        finally:
            connection.throttling.cancel()
            if channel is not None:
                channel.close()

    async def _throttle(self, connection: _Connection, channel: Channel) -> None:
        with connection.throttling:
            try:
                await throttle(self._driver, channel, self._busy)
            except TransportError:
                pass  # the receiving task reports the failure

    async def _pull(self, connection: _Connection, channel: Channel) -> None:
        site = connection.source.site
        while True:
            puller = self._puller
            if puller is not None:
                self._ask(puller, site, channel)
            try:
                message = await self._driver.receive(channel, TURN_S)
            except TransportTimeout:
                continue
            first, second = read_numbers(message.meta)
            if message.kind == MANIFEST and first == connection.awaited:
                connection.awaited, connection.chunk = -1, (bytes(message.payload), second)
                self._moved_at = trio.current_time()
                self._change()
            elif message.kind == GONE and puller is not None:
                puller.refuse(site, first)
            elif message.kind == BLOCK and self._puller is not None and self._model is not None:
                await self._take(self._model, self._puller, site, first, message.payload)

    def _ask(self, puller: Puller, site: str, channel: Channel) -> None:
        now = trio.current_time()
        while (block := puller.next(site, now)) is not None:
            channel.send(numbers(block), kind=WANT, bulk=True)
        self._driver.fabric.wake()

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
            self._writing += 1
            self._nursery.start_soon(self._keep, model, puller, counted, block, data)
        else:
            self._capacity.release()

    async def _keep(self, model: Target, puller: Puller, site: str, block: int, data: memoryview) -> None:
        """Check and write one block in a thread, then mark it as present."""
        try:
            if await trio.to_thread.run_sync(model.put, block, data):
                model.mark(block)
                self._moved_at = trio.current_time()
                self._done_bytes += len(data)
                self._progress(self._done_bytes, self._total_bytes)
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
            self._writing -= 1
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
            self._driver.fabric.wake()
            with trio.move_on_after(HELLO_S):
                while connection.chunk is None:
                    if self._connections.get(connection.source.site) is not connection:
                        raise ModelError("it went away")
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

    def __init__(self, source: BlockSource) -> None:
        self.source = source
        self.scope = trio.CancelScope()
        self.throttling = trio.CancelScope()
        self.channel: Channel | None = None
        self.ready = False
        self.bits = b""
        #: The index of the requested manifest chunk; then the received chunk and the total number of chunks.
        self.awaited = -1
        self.chunk: tuple[bytes, int] | None = None
