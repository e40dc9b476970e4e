"""Reads what a TCP connection may send at once, from Linux's `tcp_info` or macOS's `tcp_connection_info`."""

from __future__ import annotations

import math
import socket
import struct
from typing import Final, NamedTuple

from transport.tcp.info import raw_info

#: The segments that a connection may send at its start, and after a pause (RFC 6928).
INITIAL_WINDOW: Final = 10
#: An acknowledgement is overdue after (round trips, plus seconds): the kernel's clock ticks every 1 to 10 ms.
_OVERDUE: Final = (1.25, 0.010)

#: ca_state, rto, snd_mss, unacked, last_data_sent, rtt, snd_cwnd, total_retrans, notsent_bytes, min_rtt, data_segs_out.
_LINUX: Final = struct.Struct("=xB6xI4xI4xI16xI20xI8xI16xI40xII4xI")
#: The congestion states in which nothing is known to be missing: TCP_CA_Open and TCP_CA_CWR.
_WHOLE: Final = (0, 2)

#: flags, maxseg, snd_cwnd, snd_sbbytes, srtt, txpackets, txretransmitpackets (bsd/netinet/tcp.h).
_DARWIN: Final = struct.Struct("=8xI4xI4xI4xI8xI8xQ40xQ")
_DARWIN_OPTION: Final[int | None] = getattr(socket, "TCP_CONNECTION_INFO", None)
_LOSS_RECOVERY: Final = 1
#: The pause after which a window counts as restarted. macOS shows its timeout only while the timer runs.
_DARWIN_RESTART_S: Final = 0.2


class SendWindow(NamedTuple):
    """What one TCP connection may send now, and what it has seen of its path."""

    #: The segments that would leave at once; 0 while the connection waits for a lost one.
    free: int
    #: The segments that are unsent or unacknowledged.
    used: int
    segment_bytes: int
    rtt_s: float
    min_rtt_s: float
    #: When it last sent data, by the caller's clock.
    sent_at: float
    sent_segments: int
    retransmitted: int


class WindowReader:
    """The source of one connection's `SendWindow`. It asks the kernel only while the answer can change."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._resting: SendWindow | None = None
        #: What macOS does not report.
        self._sent_at, self._min_rtt_s = -math.inf, math.inf

    def sent(self, now: float) -> None:
        """Note that data was written to the connection."""
        self._resting, self._sent_at = None, now

    def read(self, now: float) -> SendWindow | None:
        """The present window; None where the kernel does not show it."""
        if self._resting is not None:
            return self._resting
        window = (
            _on_linux(raw_info(self._sock), now) if _DARWIN_OPTION is None else self._on_darwin(_DARWIN_OPTION, now)
        )
        if window is not None and not window.used and 0 < window.free <= INITIAL_WINDOW:
            self._resting = window
        return window

    def _on_darwin(self, option: int, now: float) -> SendWindow | None:
        try:
            data = self._sock.getsockopt(socket.IPPROTO_TCP, option, _DARWIN.size)
            flags, mss, window_bytes, used_bytes, rtt_ms, sent, again = _DARWIN.unpack(data)
        except OSError, struct.error:
            return None
        if not mss:
            return None
        rtt_s, idle_s, used = rtt_ms * 1e-3, now - self._sent_at, math.ceil(used_bytes / mss)
        is_recovering = bool(flags & _LOSS_RECOVERY)
        self._min_rtt_s = min(self._min_rtt_s, rtt_s or math.inf)
        free = _free(window_bytes // mss, used, idle_s, rtt_s, rtt_s + _DARWIN_RESTART_S, is_held_up=is_recovering)
        return SendWindow(free, used, mss, rtt_s, min(self._min_rtt_s, rtt_s), self._sent_at, sent, again)


def _on_linux(data: bytes, now: float) -> SendWindow | None:
    if len(data) < _LINUX.size:
        return None
    state, rto_us, mss, unacked, idle_ms, rtt_us, window, again, unsent, min_rtt_us, sent = _LINUX.unpack_from(data)
    if not mss:
        return None
    rtt_s, idle_s, used = rtt_us * 1e-6, idle_ms * 1e-3, unacked + math.ceil(unsent / mss)
    free = _free(window, used, idle_s, rtt_s, rto_us * 1e-6, is_held_up=unsent > 0 or state not in _WHOLE)
    return SendWindow(free, used, mss, rtt_s, min(min_rtt_us, rtt_us) * 1e-6, now - idle_s, sent, again)


def _free(window: int, used: int, idle_s: float, rtt_s: float, restart_s: float, *, is_held_up: bool) -> int:
    if not used:  # the kernel restarts slow start only when the next byte is written
        return min(window, INITIAL_WINDOW) if idle_s >= restart_s else window
    return 0 if is_held_up or idle_s > _OVERDUE[0] * rtt_s + _OVERDUE[1] else max(0, window - used)
