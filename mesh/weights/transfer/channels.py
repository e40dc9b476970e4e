"""Sets up the channels that carry blocks between sites. Either end may be the one that connects."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Final, NamedTuple

import trio

from mesh.errors import MeshError, ModelError
from mesh.weights.calls import Admission, BlockSource, BytesSent, Emit, StillSending
from mesh.weights.hub.origin import RelayedModel
from mesh.weights.transfer.fetching import HELLO_S
from mesh.weights.transfer.serving import BlockHolder, Terms, serve
from mesh.weights.transfer.ucx import accept_ucx
from transport import Acceptor, Channel, TransportError, connect_channel
from transport.channels.trio_shell import Driver
from transport.place import LOOPBACK, BindAddress
from transport.token_bucket import TokenBucket

#: An unused ticket expires after this long.
TICKET_S: Final = 60.0
#: The timeout of one accept call, which is then repeated.
ACCEPT_S: Final = 3600.0
#: The transport's own deadline, which assumes 1 Mbit/s. Both ends have shorter ones, which progress renews.
TRANSIT_S: Final = 6 * 3600.0
#: A needed upload counts as running for this long after its last progress, and is reported this often.
ACTIVE_S: Final = 3.0


class _Ticket(NamedTuple):
    """A pending permission to read the blocks that `find` returns, until `ends_at`."""

    find: Callable[[], BlockHolder]
    admission: Admission
    ends_at: float


class Channels:
    """Opens and accepts transfer channels, and serves blocks on them. Start `accept` in a nursery.

    `emit` receives the bytes sent to each site, and the rate. `busy()` returns whether this site is serving tokens.
    `bucket` limits the upload rate. UCX listens at `place`.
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
        place: BindAddress = LOOPBACK,
    ) -> None:
        self._place = place
        #: Until when each upload that a ring needs counts as running.
        self._needed_until: dict[Channel, float] = {}
        self._driver = driver
        self._acceptor = acceptor
        self._nursery = nursery
        self._emit = emit
        self._busy = busy
        self._bucket = bucket
        self._sources: dict[bytes, trio.MemorySendChannel[Channel]] = {}
        self._tickets: dict[bytes, _Ticket] = {}
        self._giving: dict[trio.CancelScope, Admission] = {}

    @property
    def address(self) -> bytes:
        """The address at which other sites can connect."""
        return self._acceptor.address

    def admit(self, find: Callable[[], BlockHolder], admission: Admission) -> bytes:
        """Register a ticket, and return the address that its site should connect to; empty if this one connects.

        Raises ModelError, or what `find` raises.
        """
        site, key, hello, address, delay_s = admission[:5]
        held = find()
        if address:
            try:
                channel = connect_channel(
                    self._driver.fabric,
                    address,
                    name=site,
                    key=key,
                    hello=hello,
                    delay_s=delay_s,
                    stall_timeout_s=TRANSIT_S,
                )
            except TransportError as error:
                raise ModelError(f"cannot connect to {site}: {error}") from error
            self._nursery.start_soon(self._give, channel, held, admission)
            return b""
        now = trio.current_time()
        self._forget(lambda ticket: ticket.ends_at < now)
        self._tickets[hello] = _Ticket(find, admission, now + TICKET_S)
        self._acceptor.expect(hello, name=site, key=key, delay_s=delay_s, stall_timeout_s=TRANSIT_S)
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
                stall_timeout_s=TRANSIT_S,
            )
        self._sources[source.hello], arrived = trio.open_memory_channel[Channel](1)
        self._acceptor.expect(
            source.hello, name=source.site, key=source.key, delay_s=source.delay_s, stall_timeout_s=TRANSIT_S
        )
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
                    self._nursery.start_soon(self._give, channel, held, ticket.admission)

    async def _give(self, channel: Channel, held: BlockHolder, admission: Admission) -> None:
        gave, reported_at = 0, trio.current_time()

        def moved(count: int) -> None:
            nonlocal gave, reported_at
            gave, now = gave + count, trio.current_time()
            if not admission.spare:
                self._needed_until[channel] = now + ACTIVE_S
                if now > reported_at + ACTIVE_S:
                    reported_at = now
                    self._emit(StillSending())

        async def upgrade() -> None:
            async with accept_ucx(self._place, self._driver, channel) as (driver, faster):
                await serve(driver, faster, held, self._bucket, replace(terms, upgrade=None))

        terms = Terms(
            report=lambda count, seconds: self._emit(BytesSent(admission.site, count, seconds)),
            moved=moved,
            busy=self._busy,
            line_bytes_per_s=admission.bytes_per_s,
            waits_until=(lambda: max(self._needed_until.values(), default=-math.inf)) if admission.spare else None,
            relayed_bytes=lambda: held.hub.received_bytes if isinstance(held, RelayedModel) else 0,
            upgrade=upgrade if admission.ucx else None,
        )
        scope = trio.CancelScope()
        self._giving[scope] = admission
        try:
            with scope:
                await serve(self._driver, channel, held, self._bucket, terms)
                self._emit(BytesSent(admission.site, gave))
        finally:
            del self._giving[scope]
            self._needed_until.pop(channel, None)
            if isinstance(held, RelayedModel):
                held.close()

    def drop(self, site: str, *, only_spares: bool = False) -> None:
        """Cancel a site's tickets and the uploads to it."""

        def ends(admission: Admission) -> bool:
            return admission.site == site and (admission.spare or not only_spares)

        self._forget(lambda ticket: ends(ticket.admission))
        for scope, admission in list(self._giving.items()):
            if ends(admission):
                scope.cancel()

    def _forget(self, which: Callable[[_Ticket], bool]) -> None:
        for hello in [hello for hello, ticket in self._tickets.items() if which(ticket)]:
            del self._tickets[hello]
            self._acceptor.forget(hello)
