"""Shares the connections on which a peer forwards users' calls, since a new one costs three round trips."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Final

import grpc

from mesh.errors import MeshError, PeerUnreachable
from mesh.rpc.channel import Connection
from mesh.rpc.credentials import Credentials
from mesh.rpc.patience import Pings

#: The most calls on one connection: a quarter of what a peer accepts.
MAX_CALLS: Final = 256
#: A larger request has a connection to itself, or the tokens and pings of others would wait behind it.
LARGE_BYTES: Final = 64 << 10
#: A connection is not used after so long without a call, since a router may have forgotten it.
IDLE_S: Final = 20.0


@dataclass(eq=False)
class _Shared:
    """A `connection`, and its calls: a large one counts as `MAX_CALLS`."""

    connection: Connection
    key: Hashable
    used_at_s: float
    calls: int = 0
    has_failed: bool = False


class ConnectionPool:
    """The open connections to other peers. Use it from one thread. `now_s` is a monotonic clock."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._shared: list[_Shared] = []

    def connect(
        self, address: str, credentials: Credentials, pings: Pings, *, rtt_s: float, request_bytes: int
    ) -> Connection:
        """Return a connection for one call, which the caller ends before it closes the connection.

        The `credentials` must be `per_call`.
        """
        self._close_stale()
        key = address, pings, credentials.site, credentials.authority, credentials.certificate, credentials.proxy
        calls = MAX_CALLS if request_bytes > LARGE_BYTES else 1
        usable = (each for each in self._shared if each.key == key and not each.has_failed)
        if (shared := next((each for each in usable if each.calls + calls <= MAX_CALLS), None)) is None:
            shared = _Shared(Connection(address, credentials, pings, rtt_s=rtt_s), key, self._now_s())
            self._shared.append(shared)
        shared.calls += calls

        def give_back() -> None:
            shared.calls -= calls
            shared.used_at_s = self._now_s()
            self._close_stale()

        return _Borrowed(shared, credentials, pings, give_back)

    def _close_stale(self) -> None:
        oldest_s = self._now_s() - IDLE_S
        for shared in [
            each for each in self._shared if not each.calls and (each.has_failed or each.used_at_s < oldest_s)
        ]:
            self._shared.remove(shared)
            shared.connection.close()

    def close(self) -> None:
        """Close all connections. Calls in progress end."""
        while self._shared:
            self._shared.pop().connection.close()


class _Borrowed(Connection):
    """A shared connection with one caller's credentials."""

    def __init__(self, shared: _Shared, credentials: Credentials, pings: Pings, give_back: Callable[[], None]) -> None:
        super().__init__(shared.connection.address, credentials, pings, rtt_s=shared.connection.rtt_s)
        self._shared = shared
        self._give_back = give_back

    def _channel(self, pings: Pings) -> grpc.Channel:
        return self._shared.connection._channel(pings)

    def error(self, error: grpc.RpcError, what: str, deadline_s: float, *, begun: bool = False) -> MeshError:
        converted = super().error(error, what, deadline_s, begun=begun)
        # After a failure gRPC refuses calls for a while, where a new connection would try at once.
        self._shared.has_failed |= isinstance(converted, PeerUnreachable)
        return converted

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._give_back()
