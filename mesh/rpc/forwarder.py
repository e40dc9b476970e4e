"""Lets gRPC use the connections of `mesh.rpc.proxy.connect`, through a port on loopback.

gRPC takes no socket. By itself it cannot pass two proxies or limit its segments, and it repeats a refused login several
times a second. Threads copy the bytes, so this is for the few calls that come before a tunnel.
"""

from __future__ import annotations

import hmac
import secrets
import socket
import threading
import time
from contextlib import suppress
from functools import cache
from typing import Any, Final

from mesh.common.address import PORT, join_address
from mesh.rpc.proxy import ESTABLISHED, connect, connect_target, read_head, split_ticket, ticket_address

#: The timeout of a TCP connection, which allows for two lost SYNs.
CONNECT_S: Final = 4.0
#: gRPC's connect timeout. It allows for the hole punching or relay setup that a `CONNECT` may trigger.
_OPEN_MS: Final = 10_000
#: The pause after an `accept` that failed, as when descriptors have run out.
_ACCEPT_PAUSE_S: Final = 0.1


def channel_target(address: str, options: list[tuple[str, Any]], proxy: str = "") -> tuple[str, list[tuple[str, Any]]]:
    """Return the gRPC target and channel options for an address. One with a ticket does not use the `proxy`."""
    ticket, peer = split_ticket(address)
    if not ticket:
        return channel_target(forwarded(address, proxy), options) if proxy else (address, options)
    # Not `grpc.http_proxy`, which the variable `no_proxy` overrides.
    through = {"grpc.http_connect_server": join_address(ticket, PORT), "grpc.min_reconnect_backoff_ms": _OPEN_MS}
    return f"dns:///{peer}", list((dict(options) | through | {"grpc.enable_http_proxy": 0}).items())


def forwarded(address: str, proxy: str = "") -> str:
    """Return an address with a ticket that leads this process to `address`, with small segments and through `proxy`."""
    return _forwarder(proxy).address_of(address)


class _Forwarder:
    """A listener that lasts as long as the process. Its tickets begin with a secret, which keeps other accounts out."""

    def __init__(self, proxy: str) -> None:
        self._proxy = proxy
        self._secret = secrets.token_hex(16)
        self._listener = socket.create_server(("127.0.0.1", 0))
        threading.Thread(target=self._accept, name="forwarder", daemon=True).start()

    def address_of(self, address: str) -> str:
        return ticket_address(f"{self._secret}.{address.encode().hex()}", join_address(*self._listener.getsockname()))

    def _accept(self) -> None:
        while True:
            try:
                threading.Thread(target=self._serve, args=(self._listener.accept()[0],), daemon=True).start()
            except (OSError, RuntimeError):
                time.sleep(_ACCEPT_PAUSE_S)

    def _serve(self, near: socket.socket) -> None:
        with near, suppress(OSError, ValueError):
            near.settimeout(CONNECT_S)
            secret, _, address = connect_target(read_head(near)).partition(".")
            if not hmac.compare_digest(secret.encode(), self._secret.encode()):
                return
            with connect(bytes.fromhex(address).decode(), self._proxy, CONNECT_S) as far:
                for sock in (near, far):
                    sock.settimeout(None)
                    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                near.sendall(ESTABLISHED)
                back = threading.Thread(target=_copy, args=(far, near), daemon=True)
                back.start()
                _copy(near, far)
                back.join()


_forwarder = cache(_Forwarder)


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(1 << 16):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
