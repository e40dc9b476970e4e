"""Both ends of a connection that tests a link: pings for as long as it works, or pings and one burst.

The daemons do this themselves, unlike the probes of `mesh.daemon.network.measuring`: links have to be compared within a
second or two, before weights take the wrong one, and also while workers are busy.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from mesh.daemon.network.nat.candidates import LinkFigures
from mesh.daemon.network.nat.messages import SendBurst, TunnelPing, TunnelPong
from mesh.daemon.network.nat.secure import ProtocolViolation, SecureConnection
from mesh.daemon.network.nat.tunnels import PING_S, REST_PINGS
from transport.links.dispersion import Dispersion

#: The most pings of a measurement, and the time after which no more are started.
PINGS, PINGS_S = 8, 0.1
#: A burst ends when its rate is known, or after so many bytes or seconds.
BURST_BYTES, BURST_S = 16 << 20, 1.0
CHUNK_BYTES: Final = 256 << 10
#: A link is lost after so many intervals of `PING_S` without an answer.
SILENT_PINGS: Final = 3
#: The end that answers gives a connection up after this silence.
IDLE_S: Final = 4 * REST_PINGS * PING_S


async def _round_trip_s(connection: SecureConnection) -> float:
    sent_s = trio.current_time()
    await connection.send(TunnelPing(sent_s))
    if not isinstance(await connection.receive(), TunnelPong):
        raise ProtocolViolation(f"{connection.site} tests no links")
    return trio.current_time() - sent_s


async def measure(connection: SecureConnection) -> LinkFigures:
    """Time pings, and a burst from the other end. Raises OSError. The caller sets the deadline, and closes."""
    rtts = [await _round_trip_s(connection)]
    while len(rtts) < PINGS and sum(rtts) < PINGS_S:
        rtts.append(await _round_trip_s(connection))
    await connection.send(SendBurst())
    burst, buffer, total = Dispersion(min(rtts)), bytearray(CHUNK_BYTES), 0
    with trio.move_on_after(BURST_S + min(rtts)):
        while not burst.enough and total < BURST_BYTES and (size := await connection.sock.recv_into(buffer)):
            total += size
            burst.add(trio.current_time(), total)
    size, seconds = burst.rate()
    if not size:  # as on a link that drops large packets
        raise TimeoutError(f"no burst has arrived from {connection.site}")
    return LinkFigures(min(rtts), size / seconds)


async def watch(connection: SecureConnection, is_resting: Callable[[], bool]) -> None:
    """Return when the link no longer answers."""
    silent = 0

    async def ping() -> None:
        nonlocal silent
        with suppress(OSError):
            while True:
                await _round_trip_s(connection)
                for _ in range(REST_PINGS):
                    silent = -1
                    await trio.sleep(PING_S)
                    if not is_resting():
                        break
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ping)
        while silent < SILENT_PINGS:  # counted, so that a pause of this process loses no link
            await trio.sleep(PING_S)
            silent += 1
        nursery.cancel_scope.cancel()


async def answer(connection: SecureConnection, is_member: Callable[[], bool]) -> None:
    """Answer `measure` or `watch` until the other end is done, or is no member any more. Raises OSError."""
    with trio.move_on_after(IDLE_S) as scope:
        while isinstance(message := await connection.receive(), TunnelPing) and is_member():
            scope.deadline = trio.current_time() + IDLE_S
            await connection.send(TunnelPong(message.time_s))
        chunk, sent = bytes(CHUNK_BYTES), 0
        while isinstance(message, SendBurst) and sent < BURST_BYTES:
            sent += await connection.sock.send(chunk)
