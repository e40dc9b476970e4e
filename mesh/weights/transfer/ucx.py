"""Moves a transfer from its TCP channel to UCX.

The TCP channel carries the UCX address and a key, and stays open, so that its end also ends the transfer. Each transfer
has its own fabric: UCX's ports take no credentials, so they are open no longer than needed.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import Final

import trio

from mesh.errors import MeshError, ModelError
from mesh.weights.transfer.messages import UPGRADE, numbers
from transport import Acceptor, Channel, TransportError, connect_channel, open_fabric
from transport.channels.trio_shell import Driver, open_driver
from transport.place import BindAddress

#: How long the other end may take to load UCX and answer.
UPGRADE_S: Final = 10.0
_HELLO, _KEY_BYTES = b"weights", 32


@asynccontextmanager
async def accept_ucx(place: BindAddress, driver: Driver, tcp: Channel) -> AsyncIterator[tuple[Driver, Channel]]:
    """Answer a fetcher's UPGRADE, and yield the UCX channel. Raises TransportError."""
    async with _open(place) as (own, acceptor):
        key = secrets.token_bytes(_KEY_BYTES)
        acceptor.expect(_HELLO, name=tcp.name, key=key)
        tcp.send(numbers(0), key + acceptor.address, kind=UPGRADE)
        driver.fabric.wake()
        ((_, channel),) = await own.accept(acceptor, UPGRADE_S)
        acceptor.close()
        with closing(channel):
            yield own, channel


@asynccontextmanager
async def connect_ucx(place: BindAddress, driver: Driver, tcp: Channel) -> AsyncIterator[tuple[Driver, Channel]]:
    """Ask a source for UCX, and yield that channel. Raises TransportError or ModelError."""
    tcp.send(numbers(0), kind=UPGRADE)
    driver.fabric.wake()
    async with _open(place) as (own, acceptor):
        acceptor.close()  # listening has chosen the network device and the ports
        until = trio.current_time() + UPGRADE_S
        while (answer := await driver.receive(tcp, max(0.0, until - trio.current_time()))).kind != UPGRADE:
            pass
        key, address = bytes(answer.payload[:_KEY_BYTES]), bytes(answer.payload[_KEY_BYTES:])
        if not address:
            raise ModelError("it named no address for UCX")
        with closing(connect_channel(own.fabric, address, name=tcp.name, key=key, hello=_HELLO)) as channel:
            yield own, channel


@asynccontextmanager
async def _open(place: BindAddress) -> AsyncIterator[tuple[Driver, Acceptor]]:
    failure = None
    with (
        closing(await trio.to_thread.run_sync(partial(open_fabric, "ucx"))) as fabric,  # its import takes a second
        closing(Acceptor(fabric, fabric.listen(place))) as acceptor,
    ):
        async with open_driver(fabric) as driver:
            try:
                yield driver, acceptor
            except (TransportError, MeshError) as error:
                failure = error  # raising through the nursery would wrap it in an ExceptionGroup
    if failure is not None:
        raise failure
