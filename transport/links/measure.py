"""Measures a link: a few short round trips and one burst over each backend, between two processes of their own.

    python -m transport.links.measure

reads one JSON line. For the process that answers:

    {"answer": ["tcp", ...], "place": ["127.0.0.1"], "key": HEX, "limit_s": 10}   -> {"addresses": {"tcp": HEX, ...}}

and for the one that measures, which prints the result and ends:

    {"addresses": {"tcp": HEX, ...}, "key": HEX, "limit_s": 10}
        -> {"tcp": {"rtt_s": 0.0001, "bytes": 262144, "seconds": 0.0002}, ...}

Either line also has `"failures": {"ucx": REASON}` if a backend failed.

The one that measures may also be the one that listens (`"measure": true` beside "answer"), where only the other end can
connect (`"measure": false` beside "addresses").

These are processes, so that a burst and a daemon do not hold each other up, and so that only they load UCX. Both end by
themselves after `limit_s`, and when their input ends.
"""

from __future__ import annotations

import json
import os
import statistics
import struct
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Final

import msgspec

from transport import Acceptor, Channel, Fabric, TransportError, available, connect_channel, open_fabric, wait_any
from transport.links.dispersion import Dispersion
from transport.place import BindAddress
from transport.tcp.fabric import TcpFabric

#: The max pings of a measurement, and the time after which no more are started: a distant pair needs only one.
PINGS, PINGS_S = 20, 0.05
#: The burst lasts until its rate is known (`transport.links.dispersion`), but at most this many bytes and seconds. TCP
#: needs ten round trips of 0.2 s to grow from its first window to what 1 Gbit/s carries in 0.1 s.
BURST_BYTES, BURST_S = 32 << 20, 2.0
CHUNK_BYTES = 32 << 10
#: How often to read the count of arrived bytes if nothing else happens.
SAMPLE_S: Final = 1e-3
#: This congestion control sends as early as it may, which shows the link's rate. BBR, the default of some systems,
#: spreads packets out.
_CONGESTION: Final = "reno"
#: Bytes that may wait in this process: the kernel's buffers hold more than enough to keep a link busy.
_QUEUED_BYTES = 1 << 20
_HELLO = b"measure"
#: Called with the channel over a backend, and a deadline.
Use = Callable[[str, Channel, float], None]
_RATE = struct.Struct("<Qd")
_BURST = struct.Struct("<d")
_PING, _END, _ENOUGH = b"ping", b"end", b"enough"
#: The max `limit_s` that a caller may request.
MAX_LIMIT_S: Final = 60.0


class _ProbeOrder(msgspec.Struct):
    """The line that the process reads. The key and the addresses are in hex."""

    key: str
    limit_s: Annotated[float, msgspec.Meta(gt=0, le=MAX_LIMIT_S)]
    #: The backends to listen with at `place`, which has the fields of a `BindAddress`. None to connect to `addresses`.
    answer: list[str] | None = None
    place: tuple[Any, ...] = ()
    addresses: dict[str, str] = {}
    #: By default the end that connects measures.
    measure: bool | None = None


def accept(backends: Sequence[str], place: BindAddress, key: bytes, limit_s: float, use: Use) -> None:
    """Run the listening end of a link measurement, for at most `limit_s`.

    Listens over each of `backends` that works here, reports the addresses, and runs `use` on one channel of each.
    """
    deadline = time.monotonic() + limit_s
    fabrics: list[Fabric] = []
    acceptors: dict[str, Acceptor] = {}
    failures: dict[str, str] = {}
    for backend in backends:
        if backend not in available():
            continue
        try:
            fabric = _fabric(backend)
            fabrics.append(fabric)
            acceptors[backend] = Acceptor(fabric, fabric.listen(place))
        except TransportError as error:
            failures[backend] = str(error)  # installed but unusable: measure the other backends
            continue
        acceptors[backend].expect(_HELLO, name="who connects", key=key)
    addresses = {backend: acceptor.address.hex() for backend, acceptor in acceptors.items()}
    _say({"addresses": addresses} | ({"failures": failures} if failures else {}))
    waiting = set(acceptors)
    while waiting and time.monotonic() < deadline:
        for backend in sorted(waiting):
            for _, channel in acceptors[backend].poll():
                waiting.discard(backend)
                _used(use, backend, channel, deadline)
        wait_any(fabrics, 0.05)
    for fabric in fabrics:
        fabric.close()


def connect(addresses: Mapping[str, bytes], key: bytes, limit_s: float, use: Use) -> dict[str, str]:
    """Run the connecting end of a link measurement: connect over each backend in turn, and run `use` on the channel.

    Returns the errors by backend.
    """
    failures: dict[str, str] = {}
    for backend, address in addresses.items():
        if backend not in available():
            continue
        try:
            fabric = _fabric(backend)
        except TransportError as error:
            failures[backend] = str(error)
            continue
        try:
            channel = connect_channel(fabric, address, name="the other site", key=key, hello=_HELLO)
            use(backend, channel, time.monotonic() + limit_s / len(addresses))
            channel.close()
        except TransportError as error:
            failures[backend] = str(error)
        finally:
            fabric.close()
    return failures


def _fabric(backend: str) -> Fabric:
    fabric = open_fabric(backend)
    if isinstance(fabric, TcpFabric):
        fabric.congestion = _CONGESTION
    return fabric


def _used(use: Use, backend: str, channel: Channel, deadline: float) -> None:
    try:
        use(backend, channel, deadline)
        channel.close()
    except TransportError:
        pass  # the measurement is over or failed; the measuring end knows which


def serve(channel: Channel, deadline: float) -> None:
    """Answer a link measurement (see `over`): echo pings and time the burst, until the channel ends or `deadline`."""
    burst: Dispersion | None = None
    taken = 0
    while time.monotonic() < deadline:
        message = channel.poll()
        if burst is not None and not burst.enough:
            # The kernel's count: this process may be late to take what has arrived.
            now, received = time.monotonic(), channel.received_bytes
            burst.add(now, taken if received is None else received)
            if burst.enough:
                channel.send(_ENOUGH)
        if message is None:
            channel.fabric.wait(SAMPLE_S)
            channel.check()
        elif message.meta == _PING:
            channel.send(_PING)
        elif message.meta == _END:
            channel.send(_RATE.pack(*(burst.rate() if burst is not None else (0, 0.0))))
            burst = None
        else:
            taken += message.payload.nbytes
            burst = burst or Dispersion(*_BURST.unpack(message.meta))


def over(channel: Channel, deadline: float) -> dict[str, float]:
    """Measure an open channel's latency and bandwidth with pings and one burst of data.

    Returns `rtt_s` (the median round trip), and the `bytes` and `seconds` of the burst.
    """
    _round_trip(channel, deadline)  # the first ping includes the connection set-up and the handshake
    rtts: list[float] = []
    begun = time.monotonic()
    while len(rtts) < PINGS and (not rtts or time.monotonic() - begun < PINGS_S):
        rtts.append(_round_trip(channel, deadline))
    mark, chunk, sent = _BURST.pack(min(rtts)), bytes(CHUNK_BYTES), 0
    begun = time.monotonic()
    while sent < BURST_BYTES and time.monotonic() - begun < BURST_S and channel.poll() is None:
        if channel.pending_bytes > min(_QUEUED_BYTES, sent // 8):  # a slow line would take seconds for the rest
            channel.fabric.wait(0.001)
            continue
        channel.send(mark, chunk)
        sent += CHUNK_BYTES
    channel.send(_END)
    while len(meta := channel.receive(_left(deadline)).meta) != _RATE.size:
        pass  # skip an "enough" that crossed with the end of the burst
    size, seconds = _RATE.unpack(meta)
    return {"rtt_s": statistics.median(rtts), "bytes": size, "seconds": seconds}


def _round_trip(channel: Channel, deadline: float) -> float:
    sent = time.monotonic()
    channel.send(_PING)
    channel.receive(_left(deadline))
    return time.monotonic() - sent


def _left(deadline: float) -> float:
    return max(0.0, deadline - time.monotonic())


def main() -> int:
    """Read a JSON request from the first line of stdin, and run one end of a link measurement."""
    try:
        order = msgspec.json.decode(sys.stdin.readline(), type=_ProbeOrder)
    except msgspec.DecodeError as error:
        raise SystemExit(f"the order is malformed: {error}") from None
    key, limit_s = bytes.fromhex(order.key), order.limit_s
    threading.Thread(target=_end_with_input, daemon=True).start()
    # Enforce the deadline even if the link drops every packet or a library hangs.
    threading.Timer(limit_s + 1.0, lambda: os._exit(1)).start()
    found: dict[str, dict[str, float]] = {}
    failures: dict[str, str] = {}
    measures = order.answer is None if order.measure is None else order.measure

    def use(backend: str, channel: Channel, deadline: float) -> None:
        if measures:
            found[backend] = over(channel, deadline)
        else:
            serve(channel, deadline)

    if order.answer is not None:
        accept(order.answer, BindAddress(*order.place), key, limit_s, use)
    else:
        if not measures:
            _say({"addresses": {}})
        addresses = {backend: bytes.fromhex(at) for backend, at in order.addresses.items()}
        failures = connect(addresses, key, limit_s, use)
    if measures:
        _say(found | ({"failures": failures} if failures else {}))
    os._exit(0)


def _say(document: object) -> None:
    print(json.dumps(document), flush=True)


def _end_with_input() -> None:
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":
    main()
