"""A relay: forwards bytes between two processes that cannot connect to each other, or are faster this way.

    python -m transport.links.relay PLACE BYTES_PER_S

PLACE is the address to listen on (a `transport.place.BindAddress` as a JSON list). The process answers requests
on its standard input, in the format of `mesh.processes.pipe_calls`, and exits when that closes.

A *forward* is a port that forwards each connection to one target. The two ends encrypt the data, by TLS or
`transport.wire.seal`, and the relay has no key. If the forward has a cookie (the secret in a `TcpListener`'s address),
a connection must send it in its first bytes before the relay connects to the target. The target must also prove that it
knows the cookie before it gets a byte. So unauthenticated clients reach nobody, and a relay reaches no other service.

Everything is bounded: forwards, connections, bytes in transit, the total rate, the time to connect, and the time that
an unused forward stays open. When one side half-closes or resets a connection, the relay does the same on the other
side.
"""

from __future__ import annotations

import hmac
import json
import sys
from typing import Final, NamedTuple

import msgpack
import msgspec
import trio

from transport.errors import AddressError
from transport.links.copying import copy_both_ways, reset_on_close
from transport.links.forwarding import dial_unpaced
from transport.links.leg_pacing import HostPacers
from transport.links.requests import LinkRequest
from transport.place import BindAddress, listening
from transport.tcp.congestion import unpaced
from transport.tcp.preface import COOKIE_BYTES, MAGIC, PREFACE_BYTES, QUESTION, answered, question
from transport.token_bucket import TokenBucket

#: The max open forwards, and the max connections through all of them: a channel has up to 57.
MAX_FORWARDS, MAX_CONNECTIONS = 64, 512
#: How many forwards one site may request, between whatever sites: a quarter of the total.
MAX_FOR_ONE: Final = MAX_FORWARDS // 4
#: Connections that have not sent the cookie yet; the oldest is dropped for a new one.
MAX_STRANGERS: Final = 64
#: The max connections of a forward without a cookie, whose target has to authenticate them itself.
MAX_UNJUDGED: Final = 64
#: How long a connection may take to send its cookie, and the relay to connect to the target.
CONNECT_S: Final = 10.0
#: A forward that nobody uses is closed after this.
UNUSED_S: Final = 60.0


class ForwardName(NamedTuple):
    """Identifies a forward: the site that wants it, those at its two ends, and a worker's address at the target."""

    caller: str
    target: str = ""
    source: str = ""
    address: bytes = b""


class OpenForward(LinkRequest):
    """Return the port of a forward, which is opened or else kept for longer."""

    name: ForwardName
    host: str
    port: int
    cookie: bytes


class CloseForwards(LinkRequest):
    """End the forwards for, to and from a site, and their connections."""

    site: str


class Forward:
    """A listening port of the relay, whose connections are forwarded to one target address."""

    def __init__(self, place: tuple[str, int], cookie: bytes | None, listener: trio.SocketListener) -> None:
        self.place = place
        self.cookie = cookie
        self.listener = listener
        self.serving = trio.CancelScope()
        self.proving = trio.Lock()
        #: Whether the target knows the cookie; None until it has been challenged.
        self.proven = None if cookie else True
        self.connections = 0
        self.used_s = trio.current_time()

    def wanted_s(self, now: float) -> float:
        """Seconds until this forward closes if it stays unused; 0 or less if it is due to close."""
        return UNUSED_S if self.connections else self.used_s + UNUSED_S - now

    @property
    def port(self) -> int:
        """The port that this forward listens on."""
        return int(self.listener.socket.getsockname()[1])


class Relay:
    """The relay server, which runs all forwards of this process."""

    def __init__(self, place: BindAddress, bytes_per_s: float) -> None:
        self._place = place
        self._rate = TokenBucket(bytes_per_s)
        self._forwards: dict[ForwardName, Forward] = {}
        self._connections = 0
        self._strangers: dict[trio.CancelScope, None] = {}

    async def run(self, orders: trio.abc.ReceiveStream) -> None:
        """Execute the commands read from `orders` until that stream closes."""
        async with trio.open_nursery() as nursery:
            self._pacers, requests = HostPacers(nursery), msgpack.Unpacker()
            while data := await orders.receive_some(1 << 16):
                requests.feed(data)
                for request in requests:
                    reply = self._answer(msgspec.convert(request["body"], OpenForward | CloseForwards), nursery)
                    sys.stdout.buffer.write(msgspec.msgpack.encode({"id": request["id"], **reply}))
                    sys.stdout.buffer.flush()
            nursery.cancel_scope.cancel()

    def _answer(self, order: OpenForward | CloseForwards, nursery: trio.Nursery) -> dict[str, object]:
        self._forwards = {name: each for name, each in self._forwards.items() if not each.serving.cancel_called}
        if isinstance(order, CloseForwards):
            for name, each in self._forwards.items():
                if order.site in (name.caller, name.target, name.source):
                    each.serving.cancel()
            return {"ok": None}
        if (forward := self._forwards.get(order.name)) is None:
            if sum(name.caller == order.name.caller for name in self._forwards) >= MAX_FOR_ONE:
                return {"error": f"relays {MAX_FOR_ONE} times for {order.name.caller} already", "over_quota": True}
            if len(self._forwards) >= MAX_FORWARDS:
                return {"error": f"cannot relay: {MAX_FORWARDS} forwards are open"}
            try:
                sock = trio.socket.from_stdlib_socket(listening(self._place))
            except AddressError as error:
                return {"error": f"cannot relay: {error}"}
            unpaced(sock)
            forward = Forward((order.host, order.port), order.cookie or None, trio.SocketListener(sock))
            self._forwards[order.name] = forward
            nursery.start_soon(self._serve, forward)
        forward.used_s = trio.current_time()
        return {"ok": forward.port}

    async def _serve(self, forward: Forward) -> None:
        with forward.serving:
            async with trio.open_nursery() as nursery, forward.listener:
                nursery.start_soon(self._accept, forward, nursery)
                while (left_s := forward.wanted_s(trio.current_time())) > 0:  # noqa: ASYNC110 - use moves the deadline
                    await trio.sleep(left_s)
                forward.serving.cancel()

    async def _accept(self, forward: Forward, nursery: trio.Nursery) -> None:
        while True:
            try:
                stream = await forward.listener.accept()
            except OSError:  # hung up again, or descriptors ran out
                await trio.sleep(0.1)
                continue
            nursery.start_soon(self._connection, forward, stream)

    async def _connection(self, forward: Forward, near: trio.SocketStream) -> None:
        """Forward one connection, from its first byte to its last."""
        first_bytes = await self._greeting(forward, near)
        crowded = forward.cookie is None and forward.connections >= MAX_UNJUDGED
        if first_bytes is None or crowded or self._connections >= MAX_CONNECTIONS:
            reset_on_close(near)
            await trio.aclose_forcefully(near)
            return
        self._connections += 1
        forward.connections += 1
        far: trio.SocketStream | None = None
        try:
            with trio.fail_after(CONNECT_S):
                await _prove(forward)
                far = await dial_unpaced(*forward.place)
                await far.send_all(first_bytes)
            await copy_both_ways(
                near,
                far,
                pacers=self._pacers,
                rate=self._rate,
                is_half_full=lambda: self._connections > MAX_CONNECTIONS // 2,
                first_bytes=first_bytes,
                ends_stalls=True,  # a stalled reader must not hold a connection slot
            )
        except* OSError, trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError, AddressError:
            for one in (near, far):
                if one is not None:
                    reset_on_close(one)
        finally:
            forward.connections -= 1
            forward.used_s = trio.current_time()
            self._connections -= 1
            with trio.CancelScope(shield=True):
                for one in (near, far):
                    if one is not None:
                        await trio.aclose_forcefully(one)

    async def _greeting(self, forward: Forward, near: trio.SocketStream) -> bytes | None:
        """Read and return a connection's first bytes; None if they lack the cookie or do not arrive in time."""
        if len(self._strangers) >= MAX_STRANGERS:
            oldest = next(iter(self._strangers))
            del self._strangers[oldest]
            oldest.cancel()
        scope = trio.CancelScope(deadline=trio.current_time() + CONNECT_S)
        self._strangers[scope] = None
        try:
            with scope:
                return await _shown(near, forward.cookie)
        except trio.BrokenResourceError, AddressError:
            pass
        finally:
            self._strangers.pop(scope, None)
        return None


async def _shown(stream: trio.SocketStream, cookie: bytes | None) -> bytes:
    """Read a connection's first bytes, check the cookie, and return them. Raises AddressError without the cookie.

    A cookie challenge is answered as a listener would, because this site's switch sends one before it forwards to a
    port.
    """
    first_bytes = b""
    wanted = len(MAGIC) + COOKIE_BYTES
    while cookie is not None and len(first_bytes) < wanted:
        data = await stream.receive_some(wanted - len(first_bytes))
        if not data:
            raise AddressError("a connection ended before it sent the cookie")
        first_bytes += data
        if first_bytes.startswith(QUESTION):
            wanted = PREFACE_BYTES
    if cookie is not None and first_bytes.startswith(QUESTION):
        await stream.send_all(answered(first_bytes, cookie))
        await stream.receive_some(1)  # until it hangs up: a reset would destroy the answer
    if cookie is not None and not hmac.compare_digest(first_bytes[len(MAGIC) :], cookie):
        raise AddressError("a connection without the cookie")
    return first_bytes


async def _prove(forward: Forward) -> None:
    """Verify, once per forward, that the target's listener knows the cookie. Raises AddressError, OSError."""
    async with forward.proving:
        if forward.proven is None:
            assert forward.cookie is not None
            challenge, response = question(), b""
            wanted = answered(challenge, forward.cookie)
            async with await trio.open_tcp_stream(*forward.place) as stream:
                await stream.send_all(challenge)
                while len(response) < len(wanted) and (data := await stream.receive_some(len(wanted) - len(response))):
                    response += data
            forward.proven = hmac.compare_digest(response, wanted)
    if not forward.proven:
        raise AddressError("the service there does not know the cookie")


async def _main(place: BindAddress, bytes_per_s: float) -> None:
    await Relay(place, bytes_per_s).run(trio.lowlevel.FdStream(0))


if __name__ == "__main__":
    try:
        trio.run(_main, BindAddress(*json.loads(sys.argv[1])), float(sys.argv[2]))
    except KeyboardInterrupt:  # the daemon decides what a terminal's Ctrl-C means
        pass
