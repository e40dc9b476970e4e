"""Asks a router to forward a TCP port, by NAT-PMP (RFC 6886), or by its successor PCP (RFC 6887) if it insists."""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable
from typing import Final

import trio

from mesh.daemon.lan.interfaces import check_public
from mesh.errors import PeerUnreachable

PORT: Final = 5351
#: Seconds to wait for an answer, for each attempt. The RFC doubles it for a minute, and most routers never answer.
WAITS_S: Final = (0.25, 0.5, 1.0)

_ADDRESS, _MAP_TCP, _ANSWER = 0, 2, 128
#: Version, operation, result, and the router's seconds since its start.
_HEAD = struct.Struct("!BBHI")
#: The private port, the public one, and the lifetime in seconds.
_MAPPING = struct.Struct("!HHI")
_RESULTS: Final = {
    1: "it does not speak this version",
    2: "it is turned off or not allowed there",
    3: "it has no public address",
    4: "it has no port left",
    5: "it does not know this request",
}

_PCP, _PCP_MAP = 2, 1
#: Version, operation, result, lifetime in seconds, and the client's address. Then the mapping: its nonce, protocol,
#: private port, public port and public address.
_PCP_MESSAGE = struct.Struct("!BBxBI16s12sB3xHH16s")
_PCP_RESULTS: Final = {
    1: _RESULTS[1],
    2: f"{_RESULTS[2]}, or another program has mapped this port",
    4: _RESULTS[5],
    7: _RESULTS[3],
    8: _RESULTS[4],
}
_IPV4_PREFIX: Final = bytes(10) + b"\xff\xff"
NONCE_BYTES: Final = 12


class _OnlyPcp(Exception):
    """The router answered NAT-PMP with a message of PCP."""


async def map_port(gateway: str, port: int, public_port: int, lifetime_s: int, nonce: bytes) -> tuple[str, int, int]:
    """Ask the router to forward `public_port` to `port`. A lifetime of 0 deletes the mapping. Raises PeerUnreachable.

    Returns the public host, and the port and the lifetime that the router chose. With PCP, only requests with the
    `nonce` of a mapping may renew or delete it.
    """
    try:
        with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            await sock.connect((gateway, PORT))  # so nobody else's answer is received
            try:
                return await _by_natpmp(sock, port, public_port if lifetime_s else 0, lifetime_s)
            except _OnlyPcp:
                return await _by_pcp(sock, port, public_port if lifetime_s else 0, lifetime_s, nonce)
    except OSError as error:
        raise PeerUnreachable(f"{gateway} does not answer ({error.strerror or error})") from None


async def _by_natpmp(
    sock: trio.socket.SocketType, port: int, public_port: int, lifetime_s: int
) -> tuple[str, int, int]:
    async def ask(operation: int, request: bytes, size: int) -> bytes:
        def is_answer(data: bytes) -> bool:
            if len(data) < _HEAD.size:
                return False
            version, answered, result, _ = _HEAD.unpack_from(data)
            if version == _PCP:
                raise _OnlyPcp
            if result:
                raise PeerUnreachable(f"{sock.getpeername()[0]} refuses: {_RESULTS.get(result, f'code {result}')}")
            return answered == _ANSWER + operation and len(data) >= _HEAD.size + size

        return (await _exchange(sock, bytes([0, operation]) + request, is_answer))[_HEAD.size : _HEAD.size + size]

    host = socket.inet_ntoa(await ask(_ADDRESS, b"", 4))
    if lifetime_s:
        check_public(host)
    request = bytes(2) + _MAPPING.pack(port, public_port, lifetime_s)
    _, granted, granted_s = _MAPPING.unpack(await ask(_MAP_TCP, request, _MAPPING.size))
    return host, granted, granted_s


async def _by_pcp(
    sock: trio.socket.SocketType, port: int, public_port: int, lifetime_s: int, nonce: bytes
) -> tuple[str, int, int]:
    own, anywhere = _IPV4_PREFIX + socket.inet_aton(sock.getsockname()[0]), _IPV4_PREFIX + bytes(4)
    mapping = nonce, socket.IPPROTO_TCP, port, public_port, anywhere
    request = _PCP_MESSAGE.pack(_PCP, _PCP_MAP, 0, lifetime_s, own, *mapping)
    answer = await _exchange(sock, request, lambda data: len(data) >= _PCP_MESSAGE.size and nonce in data)
    _, _, result, granted_s, *_, granted, host = _PCP_MESSAGE.unpack_from(answer)
    if result:
        raise PeerUnreachable(f"{sock.getpeername()[0]} refuses PCP: {_PCP_RESULTS.get(result, f'code {result}')}")
    return socket.inet_ntoa(host[-4:]), granted, granted_s


async def _exchange(sock: trio.socket.SocketType, request: bytes, is_answer: Callable[[bytes], bool]) -> bytes:
    """Send a request to the router, with retries, and return its answer. Raises PeerUnreachable and OSError."""
    for wait_s in WAITS_S:
        await sock.send(request)
        with trio.move_on_after(wait_s):
            while True:
                if is_answer(data := await sock.recv(2048)):
                    return data
    raise PeerUnreachable(f"{sock.getpeername()[0]} does not answer")
