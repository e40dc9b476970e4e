"""Sets up the channels that carry blocks between sites. Either end may be the one that connects."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

import trio

from mesh.errors import MeshError, ModelError
from mesh.weights.calls import Admission, BlockSource, BytesSent, Emit
from mesh.weights.hub.origin import RelayedModel
from mesh.weights.transfer.fetching import HELLO_S
from mesh.weights.transfer.serving import BlockHolder, serve
from transport import Acceptor, Channel, TransportError, connect_channel
from transport.channels.trio_shell import Driver
from transport.token_bucket import TokenBucket

#: An unused ticket expires after this long.
TICKET_S: Final = 60.0
#: The timeout of one accept call, which is then repeated.
ACCEPT_S: Final = 3600.0


class _Ticket(NamedTuple):
    """A pending permission for `site` to read the blocks that `find` returns, until `ends_at`."""

    find: Callable[[], BlockHolder]
    site: str
    ends_at: float
    bytes_per_s: float


class Channels:
    """Opens and accepts transfer channels, and serves blocks on them. Start `accept` in a nursery.

    `emit` receives the bytes sent to each site, and the rate. `busy()` returns whether this site is serving tokens.
    `bucket` limits the upload rate.
    """

    def __init__(
        self,
        driver: Driver,
        acceptor: Acceptor,
        nursery: trio.Nursery,
        emit: Emit,
        *,
        busy: Callable[[], bool],
        bucket: TokenBucket | None = None,
    ) -> None:
        self._driver = driver
        self._acceptor = acceptor
        self._nursery = nursery
        self._emit = emit
        self._busy = busy
        self._bucket = bucket
        self._sources: dict[bytes, trio.MemorySendChannel[Channel]] = {}
        self._tickets: dict[bytes, _Ticket] = {}
        self._giving: dict[trio.CancelScope, str] = {}

    @property
    def address(self) -> bytes:
        """The address at which other sites can connect."""
        return self._acceptor.address

    def admit(self, find: Callable[[], BlockHolder], admission: Admission) -> bytes:
        """Register a ticket, and return the address that its site should connect to; empty if this one connects.

        Raises ModelError, or what `find` raises.
        """
        site, key, hello, address, delay_s, bytes_per_s = admission
        held = find()
        if address:
            try:
                channel = connect_channel(
                    self._driver.fabric, address, name=site, key=key, hello=hello, delay_s=delay_s
                )
            except TransportError as error:
                raise ModelError(f"cannot connect to {site}: {error}") from error
            self._nursery.start_soon(self._give, channel, held, site, bytes_per_s)
            return b""
        now = trio.current_time()
        self._forget(lambda ticket: ticket.ends_at < now)
        self._tickets[hello] = _Ticket(find, site, now + TICKET_S, bytes_per_s)
        self._acceptor.expect(hello, name=site, key=key, delay_s=delay_s)
        return self.address

    async def meet(self, source: BlockSource) -> Channel:
        """Open the channel to a source: connect to its address or, if it has none, wait for the source to connect.

        Raises TransportError or ModelError.
        """
        if source.address:
            return connect_channel(
                self._driver.fabric,
                source.address,
                name=source.site,
                key=source.key,
                hello=source.hello,
                delay_s=source.delay_s,
            )
        self._sources[source.hello], arrived = trio.open_memory_channel[Channel](1)
        self._acceptor.expect(source.hello, name=source.site, key=source.key, delay_s=source.delay_s)
        try:
            with trio.fail_after(HELLO_S):
                return await arrived.receive()
        except trio.TooSlowError:
            raise ModelError(f"it did not connect to here within {HELLO_S:g} s") from None
        finally:
            del self._sources[source.hello]
            self._acceptor.forget(source.hello)

    async def accept(self) -> None:
        """Accept connections from other sites, and serve blocks to those that have a ticket. Runs until cancelled."""
        while True:
            try:
                made = await self._driver.accept(self._acceptor, ACCEPT_S)
            except TransportError:
                continue
            for hello, channel in made:
                if hello in self._sources:
                    self._sources[hello].send_nowait(channel)
                    continue
                ticket = self._tickets.pop(hello, None)
                try:
                    held = None if ticket is None else ticket.find()
                except MeshError:
                    held = None  # removed since the ticket was issued
                if ticket is None or held is None:
                    channel.close()
                else:
                    self._nursery.start_soon(self._give, channel, held, ticket.site, ticket.bytes_per_s)

    async def _give(self, channel: Channel, held: BlockHolder, site: str, bytes_per_s: float) -> None:
        def report(count: int, seconds: float) -> None:
            self._emit(BytesSent(site, count, seconds))

        scope = trio.CancelScope()
        self._giving[scope] = site
        try:
            with scope:
                gave = await serve(
                    self._driver,
                    channel,
                    held,
                    self._bucket,
                    report=report,
                    busy=self._busy,
                    line_bytes_per_s=bytes_per_s,
                )
                self._emit(BytesSent(site, gave))
        finally:
            del self._giving[scope]
            if isinstance(held, RelayedModel):
                held.close()

    def drop(self, site: str) -> None:
        """Cancel a site's tickets and all uploads to it."""
        self._forget(lambda ticket: ticket.site == site)
        for scope, other in list(self._giving.items()):
            if other == site:
                scope.cancel()

    def _forget(self, which: Callable[[_Ticket], bool]) -> None:
        for hello in [hello for hello, ticket in self._tickets.items() if which(ticket)]:
            del self._tickets[hello]
            self._acceptor.forget(hello)
