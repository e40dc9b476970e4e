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
from urllib.parse import quote

from mesh.common.address import PORT, join_address, split_address
from mesh.common.resolver import FIRST_LOOKUP_S, RESOLVER
from mesh.rpc.proxy import ESTABLISHED, connect, connect_target, read_head, split_ticket, ticket_address

#: The timeout of a TCP connection, which allows for two lost SYNs.
CONNECT_S: Final = 5.0
#: What a `CONNECT` adds to gRPC's connect timeout, for the hole punching or relay setup that it may trigger.
_OPEN_MS: Final = 10_000
#: The pause after an `accept` that failed, as when descriptors have run out.
_ACCEPT_PAUSE_S: Final = 0.1


def channel_target(address: str, options: list[tuple[str, Any]], proxy: str = "") -> tuple[str, list[tuple[str, Any]]]:
    """Return the gRPC target and channel options for an address. One with a ticket does not use the `proxy`."""
    ticket, peer = split_ticket(address)
    if proxy and not ticket:
        return channel_target(forwarded(address, proxy), options)
    settings = dict(options) | {"grpc.dns_ares_query_timeout": round(1e3 * FIRST_LOOKUP_S)}
    if ticket:
        # Not `grpc.http_proxy`, which the variable `no_proxy` overrides.
        settings["grpc.http_connect_server"] = join_address(ticket, PORT)
        settings["grpc.min_reconnect_backoff_ms"] = settings.get("grpc.min_reconnect_backoff_ms", 0) + _OPEN_MS
        settings["grpc.enable_http_proxy"] = 0
    return numeric_target(peer), list(settings.items())


def numeric_target(address: str) -> str:
    """Return the gRPC target with the IP addresses that `HOST:PORT` is known to have now. Does not block.

    gRPC gets a name only if none is known. It would look it up for each new channel, and calls would wait for that.
    """
    host, port = split_address(address)
    endpoints = RESOLVER.known(host)
    hosts = sorted({str(endpoint.address[0]) for endpoint in endpoints})
    if not hosts or any(any(endpoint.address[3:]) for endpoint in endpoints):  # a scope would get lost
        return f"dns:///{quote(address, safe=':[]')}"
    if not any(":" in ip for ip in hosts):
        return "ipv4:" + ",".join(join_address(ip, port) for ip in hosts)
    return "ipv6:" + ",".join(join_address(ip if ":" in ip else f"::ffff:{ip}", port) for ip in hosts)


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
            except OSError, RuntimeError:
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
