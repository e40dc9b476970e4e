"""Reads Linux's statistics of a TCP connection (`struct tcp_info`, linux/tcp.h). Other systems report nothing."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable
from typing import NamedTuple, Protocol

#: Offsets of the fields that are read; the structure only ever grows at its end.
_BACKOFF, _UNACKED, _LAST_DATA_RECV, _LAST_ACK_RECV = 4, 24, 52, 56
_RTT, _RETRANSMITTED, _ACKED, _RECEIVED, _MIN_RTT, _SEGMENTS, _DELIVERY = 68, 100, 120, 128, 148, 156, 160
_MSS, _UNSENT, _DELIVERED, _REORDERED = 16, 144, 192, 224
_SIZE = 232
_U32, _U64 = struct.Struct("=I"), struct.Struct("=Q")
_OPTION = getattr(socket, "TCP_INFO", None)


class InspectableSocket(Protocol):
    """A socket of the standard library or of trio, or a trio stream."""

    def getsockopt(self, level: int, option: int, size: int, /) -> bytes: ...


class TcpInfo(NamedTuple):
    """The kernel's statistics of one TCP connection."""

    #: The round-trip time of the last few segments.
    rtt_s: float
    min_rtt_s: float
    acked_bytes: int
    received_bytes: int
    sent_segments: int
    #: The number of retransmitted segments.
    retransmitted: int
    #: The latest delivery rate.
    bytes_per_s: float
    #: Seconds since anything was received from the other end's kernel.
    received_s: float
    #: Whether the other end's window is closed, so that the kernel probes it at growing intervals.
    probing: bool
    #: Whether segments wait for their acknowledgement.
    in_flight: bool = False
    #: Bytes that the kernel has accepted and not yet sent.
    unsent_bytes: int = 0
    unacked_segments: int = 0
    #: Unlike `acked_bytes`, this includes what has arrived behind a lost segment. Every segment counts as a full one.
    delivered_bytes: int = 0


def silence_s(infos: Iterable[TcpInfo | None]) -> float:
    """Seconds for which the other end of these connections has not answered.

    Each connection with data in flight must be answered. Of idle ones any will do: each is probed only every few
    seconds, and on a lossy link one of many soon misses several keep-alives in a row.
    """
    known = [info for info in infos if info is not None]
    if all(info.probing for info in known):
        return 0.0
    any_s = min(info.received_s for info in known)
    return max((info.received_s for info in known if info.in_flight), default=any_s)


def raw_info(sock: InspectableSocket) -> bytes:
    """The structure as the kernel gives it; empty where it gives none."""
    try:
        return b"" if _OPTION is None else sock.getsockopt(socket.IPPROTO_TCP, _OPTION, _SIZE)
    except OSError:
        return b""


def reordered_segments(sock: socket.socket) -> int:
    """The segments that a connection has received out of order; 0 where the kernel does not count them."""
    data = raw_info(sock)
    return int(_U32.unpack_from(data, _REORDERED)[0]) if len(data) >= _REORDERED + 4 else 0


def tcp_info(sock: InspectableSocket) -> TcpInfo | None:
    """Read a connection's statistics; None where the kernel provides none."""
    data = raw_info(sock)
    if len(data) < _DELIVERY + 8:
        return None
    (rtt_us,) = _U32.unpack_from(data, _RTT)
    (min_rtt_us,) = _U32.unpack_from(data, _MIN_RTT)
    (acked,) = _U64.unpack_from(data, _ACKED)
    (received,) = _U64.unpack_from(data, _RECEIVED)
    (segments,) = _U32.unpack_from(data, _SEGMENTS)
    (retransmitted,) = _U32.unpack_from(data, _RETRANSMITTED)
    (rate,) = _U64.unpack_from(data, _DELIVERY)
    (unacked,) = _U32.unpack_from(data, _UNACKED)
    delivered = _U32.unpack_from(data, _DELIVERED)[0] if len(data) >= _DELIVERED + 4 else 0
    silent_ms = min(_U32.unpack_from(data, _LAST_DATA_RECV)[0], _U32.unpack_from(data, _LAST_ACK_RECV)[0])
    return TcpInfo(
        rtt_us * 1e-6,
        min(min_rtt_us, rtt_us) * 1e-6,
        acked,
        received,
        segments,
        retransmitted,
        float(rate),
        silent_ms * 1e-3,
        data[_BACKOFF] > 0 and unacked == 0,
        unacked > 0,
        _U32.unpack_from(data, _UNSENT)[0],
        unacked,
        delivered * _U32.unpack_from(data, _MSS)[0],
    )
