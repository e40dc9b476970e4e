"""The address of a TCP listener, and what a connection to it begins with.

The address has a cookie, so that only somebody who was given it can open a pipe. The connecting end first sends a
preface: the magic, the cookie, the pipe's random name, and the number of the connection (0 for the first; see
`transport.tcp.bulk_streams` for the next ones, and `transport.tcp.subflows` for those from `FIRST_SUBFLOW` on).

Before a relay forwards to a listener, it checks that the listener knows the cookie. It sends another magic and random
bytes. The listener answers with their MAC under the cookie and hangs up.
"""

from __future__ import annotations

import hmac
import os
import struct
from typing import Final, NamedTuple

from transport.errors import AddressError, FrameError

MAGIC: Final = b"ISTHMUS2"
#: The magic of a challenge, which tests whether a listener knows the cookie and opens no pipe.
QUESTION: Final = b"ISTHMUS?"
COOKIE_BYTES: Final = 16
NAME_BYTES: Final = 16
PREFACE_BYTES: Final = len(MAGIC) + COOKIE_BYTES + NAME_BYTES + 1
FIRST_SUBFLOW: Final = 128
_PREFIX: Final = b"tcp1"
_ADDRESS: Final = struct.Struct(f"!{COOKIE_BYTES}sH")


class Endpoint(NamedTuple):
    """A TCP listener's host and port, and the cookie (a shared secret) that it requires."""

    host: str
    port: int
    cookie: bytes

    @property
    def address(self) -> bytes:
        """The endpoint encoded as a listener's address: the inverse of `endpoint`."""
        return _PREFIX + _ADDRESS.pack(self.cookie, self.port) + self.host.encode("ascii")


def endpoint(address: bytes) -> Endpoint:
    """Parse a TCP listener's address. Raises AddressError if it is malformed."""
    try:
        if not address.startswith(_PREFIX):
            raise ValueError
        cookie, port = _ADDRESS.unpack_from(address, len(_PREFIX))
        host = address[len(_PREFIX) + _ADDRESS.size :].decode("ascii")
        if not host or not host.isprintable() or not port:
            raise ValueError
    except ValueError, struct.error:
        raise AddressError(f"not a tcp address: {address[:16]!r}; give one from TcpFabric.listen") from None
    return Endpoint(host, port, cookie)


def readdressed(address: bytes, host: str, port: int) -> bytes:
    """The address of the same listener, reached through `host` and `port`. Raises AddressError."""
    return Endpoint(host, port, endpoint(address).cookie).address


class Preface(NamedTuple):
    """The opening bytes of an authenticated connection: its pipe's name, and its index within that pipe."""

    name: bytes
    number: int

    def encode(self, cookie: bytes) -> bytes:
        """Encode the preface, which the connecting end sends first."""
        return MAGIC + cookie + self.name + bytes([self.number])


def read_preface(seen: bytes, cookie: bytes, *, ended: bool = False) -> Preface | bytes | None:
    """Parse a connection's first bytes. Return a `Preface`, the response to a challenge, or None if incomplete.

    ended: the connection has reached EOF. Raises FrameError for anything else.
    """
    if ended or not any(magic.startswith(seen[: len(magic)]) for magic in (MAGIC, QUESTION)):
        raise FrameError("not a preface")
    if len(seen) < PREFACE_BYTES:
        return None
    if seen.startswith(QUESTION):
        return answered(seen, cookie)
    at = len(MAGIC) + COOKIE_BYTES
    if not hmac.compare_digest(seen[len(MAGIC) : at], cookie):
        raise FrameError("a preface without the cookie")
    return Preface(seen[at:-1], seen[-1])


def opens_subflow(first_bytes: bytes) -> bool:
    """Whether a connection that begins with these bytes is a subflow. For relays, which need not know the cookie."""
    is_preface = first_bytes.startswith(MAGIC) and len(first_bytes) >= PREFACE_BYTES
    return is_preface and first_bytes[PREFACE_BYTES - 1] >= FIRST_SUBFLOW


def question() -> bytes:
    """Create a challenge for a listener that must prove that it knows the cookie. See `answered` for the response."""
    return QUESTION + os.urandom(PREFACE_BYTES - len(QUESTION))


def answered(challenge: bytes, cookie: bytes) -> bytes:
    """The response to a challenge: its HMAC under the cookie. At 32 bytes it is shorter than the challenge."""
    return hmac.digest(cookie, challenge, "sha256")
