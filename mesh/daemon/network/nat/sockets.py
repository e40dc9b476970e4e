"""Plain TCP sockets for the switch: dialling, also through an HTTP proxy, and listening."""

from __future__ import annotations

import ipaddress
import logging
import socket
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

import trio

from mesh.common.address import join_address, split_address
from mesh.daemon.lan.interfaces import is_metadata
from mesh.rpc.proxy import HEAD_END, MAX_HEAD_BYTES, check_answer, connect_request, limit_segments, proxy_address
from transport.links.forwarding import dial_unpaced
from transport.tcp.congestion import unpaced

logger = logging.getLogger(__name__)

Socket = trio.socket.SocketType

_BACKLOG: Final = 1024
#: The pause after an `accept` that failed, as when descriptors have run out.
_ACCEPT_PAUSE_S: Final = 0.1
#: macOS's options for what Linux calls SO_BINDTODEVICE.
_IP_BOUND_IF, _IPV6_BOUND_IF = 25, 125


@contextmanager
def closed_on_error(sock: Socket) -> Iterator[Socket]:
    """Close a socket if the block raises or is cancelled."""
    try:
        yield sock
    except BaseException:
        sock.close()
        raise


@contextmanager
def faults_logged(what: str) -> Iterator[None]:
    """Log and suppress any exception of the block, so that input from another machine cannot end the daemon."""
    try:
        yield
    except* Exception:
        logger.exception("%s was dropped after an unexpected error", what)


async def dial(address: str, proxy: str = "", segment_bytes: int = 0) -> Socket:
    """Open a TCP connection to `HOST:PORT`, through the HTTP proxy at the URL `proxy` if there is one. Raises
    OSError. For `segment_bytes` see `limit_segments`.
    """
    request = connect_request(address, proxy) if proxy else b""
    limit = partial(limit_segments, segment_bytes=segment_bytes)
    try:
        if not proxy and is_metadata(host_of(address)):
            raise ValueError("that is a cloud's metadata service")
        sock = (await dial_unpaced(*split_address(proxy_address(proxy) if proxy else address), limit)).socket
    except ValueError as error:  # other sites choose the host, which may be an invalid name such as "a..b"
        raise OSError(f"{address}: {error}") from None
    with closed_on_error(sock):
        limit(sock)
        if proxy:
            await send_all(sock, request)
            check_answer(await receive_head(sock), proxy)
    return sock


async def dial_from(source: str, address: str, segment_bytes: int = 0) -> Socket:
    """A connection between two numeric addresses, from a port that other sockets share. Raises OSError."""
    with closed_on_error(bound(source, shared=True)) as sock:
        limit_segments(sock, segment_bytes)
        try:
            await sock.connect(split_address(address))
        except ValueError as error:
            raise OSError(f"{address}: {error}") from None
        limit_segments(sock, segment_bytes)
    return sock


async def dial_over(interface: str, source_host: str, host: str, port: int) -> Socket:
    """A connection between two numeric hosts that leaves by `interface`, whatever the routes say. Raises OSError."""
    scope = (0, socket.if_nametoindex(interface) if ipaddress.ip_address(host).is_link_local else 0)
    family, more = (socket.AF_INET6, scope) if ":" in host else (socket.AF_INET, ())
    with closed_on_error(trio.socket.socket(family, socket.SOCK_STREAM)) as sock:
        unpaced(sock)
        bind_to_interface(sock, interface)
        await sock.bind((source_host, 0, *more))
        await sock.connect((host, port, *more))
    return sock


def bind_to_interface(sock: Socket | socket.socket, interface: str) -> None:
    """Make a socket send and receive on one interface only. Raises OSError, as for a user of Linux before 5.7."""
    if sys.platform == "linux":
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
    elif sock.family == socket.AF_INET:
        sock.setsockopt(socket.IPPROTO_IP, _IP_BOUND_IF, socket.if_nametoindex(interface))
    else:
        sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_BOUND_IF, socket.if_nametoindex(interface))


def bound(address: str, *, shared: bool = False) -> Socket:
    """Create a TCP socket that is bound to a numeric `HOST:PORT`. Raises OSError."""
    host, port = split_address(address)
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    unpaced(sock)  # it may become a subflow
    try:
        if port:  # with these options and port 0, the kernel could choose one free port twice
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, shared)
        sock.bind((host, port))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, shared)
    except OSError:
        sock.close()
        raise
    return trio.socket.from_stdlib_socket(sock)


def listen_at(address: str, *, shared: bool = False) -> Socket:
    """A socket that listens at a numeric `HOST:PORT`. Raises OSError."""
    with closed_on_error(bound(address, shared=shared)) as sock:
        sock.listen(_BACKLOG)
    return sock


async def accept_forever(listener: Socket, nursery: trio.Nursery, serve: Callable[[Socket], Awaitable[None]]) -> None:
    """Run `serve` in `nursery` for each connection, whose socket it has to close. Closes the listener at the end."""

    async def serve_one(sock: Socket) -> None:
        with faults_logged("a connection"), closed_on_error(sock):
            await serve(sock)

    with listener:
        while True:
            try:
                sock, _ = await listener.accept()
            except OSError:
                await trio.sleep(_ACCEPT_PAUSE_S)
            else:
                nursery.start_soon(serve_one, sock)


def local_address(sock: Socket) -> str:
    """Return the `HOST:PORT` of a socket's local end. Raises OSError."""
    return _plain(*sock.getsockname()[:2])


def remote_address(sock: Socket) -> str:
    """Return the `HOST:PORT` of a socket's remote end. Raises OSError."""
    return _plain(*sock.getpeername()[:2])


def _plain(host: str, port: int) -> str:
    return join_address(host.removeprefix("::ffff:") if "." in host else host, port)


def host_of(address: str) -> str:
    """The host of `HOST:PORT`. Raises ValueError."""
    return split_address(address)[0]


def is_numeric(host: str) -> bool:
    """Whether a host is an IP address and not a name."""
    with suppress(ValueError):
        return ipaddress.ip_address(host) is not None
    return False


def is_dialable(address: str, *, loopback: bool = False) -> bool:
    """Whether an address that another site named is safe to dial.

    Its host must be numeric, unicast, without a scope, and neither link-local nor a metadata service. Loopback is
    allowed only with `loopback`.
    """
    with suppress(ValueError):
        host, port = split_address(address)
        if "%" in host or is_metadata(host):
            return False
        ip = ipaddress.ip_address(host)
        ip = getattr(ip, "ipv4_mapped", None) or ip
        if ip.is_loopback:
            return loopback and port > 0
        return port > 0 and not (ip.is_link_local or ip.is_multicast or ip.is_unspecified or ip.is_reserved)
    return False


async def send_all(sock: Socket, data: bytes) -> None:
    """Send all of `data`. Raises OSError."""
    while data:
        data = data[await sock.send(data) :]


async def receive_exactly(sock: Socket, size: int) -> bytes:
    """Read `size` bytes and no more, because the socket may pass to another process next. Raises OSError."""
    data = b""
    while len(data) < size:
        if not (more := await sock.recv(size - len(data))):
            raise ConnectionResetError("the other end closed the connection")
        data += more
    return data


async def receive_head(sock: Socket) -> bytes:
    """Read the head of an HTTP message, and no byte after it. Raises OSError."""
    head = b""
    while not head.endswith(HEAD_END):
        waiting = await sock.recv(MAX_HEAD_BYTES, socket.MSG_PEEK)
        if not waiting or len(head) > MAX_HEAD_BYTES:
            raise ConnectionResetError("the other end sent no HTTP head")
        before, end, _ = (head + waiting).partition(HEAD_END)
        head += await receive_exactly(sock, len(before + end) - len(head))
    return head
