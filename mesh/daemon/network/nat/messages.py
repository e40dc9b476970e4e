"""The messages between switches. Each travels as a msgpack array of its tag and its fields.

Unknown messages and further items are skipped, so that later releases can add some.
"""

from __future__ import annotations

import sys
from functools import reduce
from operator import or_
from typing import Annotated, Any, Final, TypedDict

import msgpack
from msgspec import Meta, Struct
from msgspec.structs import astuple

from mesh.common.codec import Malformed, convert
from mesh.gossip.config import MAX_DATAGRAM_BYTES
from transport.tcp.preface import COOKIE_BYTES

_Port = Annotated[int, Meta(ge=0, le=0xFFFF)]
_Cookie = Annotated[bytes, Meta(max_length=COOKIE_BYTES)]


class SwitchMessage(Struct, array_like=True):
    """The base of all messages."""


class SeenAt(SwitchMessage, tag="seen"):
    """Ends the handshake: the receiver's address as the sender sees it, and its `SwitchSettings.process`."""

    address: str
    process: bytes


# ---------------------------------------------------------------- a connection's one request, and its reply


class BecomeTunnel(SwitchMessage, tag="tunnel"):
    """The connection becomes a tunnel."""


class DialledBack(SwitchMessage, tag="back"):
    """The connection answers an offer. The other end sends the request."""

    number: int


class PathEcho(SwitchMessage, tag="echo"):
    """Is sent back, as a test of the path."""

    data: bytes


class CheckLink(SwitchMessage, tag="check"):
    """Pings follow, and perhaps a `SendBurst`. Only sites that offer addresses know it."""


class SendBurst(SwitchMessage, tag="burst"):
    """Send zeros, which the other end times."""


class OpenStream(SwitchMessage, tag="open"):
    """Connect to the listener with that cookie, or with port 0 to the control port."""

    port: _Port
    cookie: _Cookie


class RelayStream(SwitchMessage, tag="relay"):
    """As `OpenStream`, at a site to which the receiver has a tunnel."""

    site: str
    port: _Port
    cookie: _Cookie


class StreamOpened(SwitchMessage, tag="ok"):
    """The bytes that follow are the service's own."""


class StreamRefused(SwitchMessage, tag="error"):
    """The request has failed."""

    reason: str


# ---------------------------------------------------------------- in a tunnel


class TunnelPing(SwitchMessage, tag="ping"):
    """Measures the round trip, and keeps a router's mapping."""

    time_s: float


class TunnelPong(SwitchMessage, tag="pong"):
    """Repeats the time of a ping."""

    time_s: float


class _Relaying(TypedDict):
    neighbours: dict[str, Annotated[float, Meta(ge=0, le=sys.float_info.max)]]
    entrance: str


class RelayState(SwitchMessage, tag="state"):
    """The sender relays. See the attributes of `Tunnel`."""

    state: _Relaying


class NamesakeSeen(SwitchMessage, tag="namesake"):
    """Two processes, at these hosts, have the receiver's key."""

    holder: str
    claimant: str


class ToSite(SwitchMessage, tag="to"):
    """Carries a message for `site`: the receiver itself, or one to which it has a tunnel."""

    site: str
    inner: list[Any]


class FromSite(SwitchMessage, tag="from"):
    """Carries a message that the sender has forwarded unread."""

    site: str
    inner: list[Any]


# ---------------------------------------------------------------- inside those two


class TunnelDatagram(SwitchMessage, tag="datagram"):
    """A datagram of gossip."""

    data: Annotated[bytes, Meta(max_length=MAX_DATAGRAM_BYTES)]


class CandidateAddress(Struct, array_like=True):
    """An address at which a site may be reached."""

    address: str
    #: Whether the address leads to the permanent port of `listen`, and not to the temporary port of this rendezvous.
    is_lasting: bool
    #: Whether it is of use only behind the same router.
    is_local: bool


class PunchOffer(SwitchMessage, tag="offer"):
    """The sender wants a direct connection. Without candidates it asks to be dialled back."""

    number: int
    candidates: list[CandidateAddress]
    public: tuple[str, ...]
    #: The other end must not limit its segments, which would pass for the cure of a black hole.
    is_retest: bool | None = None


class PunchAnswer(PunchOffer, tag="answer"):
    """The other end's candidates for the offer `number`."""


_ANY: Final[Any] = reduce(or_, SwitchMessage.__subclasses__(), PunchAnswer)


def as_array(value: Struct) -> list[Any]:
    """The items of a message, without a last field that is None."""
    return [item for item in (value.__struct_config__.tag, *astuple(value)) if item is not None]


def pack_message(value: object) -> bytes:
    """Serialise a message. Unlike `encode`, this keeps the extensions in a forwarded one."""
    return bytes(msgpack.packb(value, default=as_array))


def read_message(items: list[Any]) -> SwitchMessage | None:
    """Build a message from its items; None if it is unknown or malformed."""
    try:
        message: SwitchMessage = convert(items, _ANY)
    except Malformed:
        return None
    return message
