"""Keeps the queue behind a relay short. A sender's own pacing sees only its leg to the relay.

All legs to one host share a `LinePacer`. A relay knows no rates, so it sets no limit until it has seen a queue.
"""

from __future__ import annotations

import math
from contextlib import suppress
from statistics import fmean
from typing import Final
from weakref import WeakValueDictionary

import trio

from transport.tcp.bulk_streams import WIDE_RTT_S
from transport.tcp.congestion import UNPACED, limit_rate
from transport.tcp.info import tcp_info
from transport.tcp.line_pacing import TARGET_S, LinePacer

_SAMPLE_S: Final = 0.01
#: Fewer segments in flight are tokens or calls, whose rate says nothing about the line.
_BACKLOG_SEGMENTS: Final = 32
#: A limit that has met no queue for this long is lifted: it may stem from one stall.
_EXPIRY_S: Final = 5.0


class HostPacer:
    """Paces the legs to one host while they have a backlog. It samples them in a task of `nursery`."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._line = LinePacer(math.inf)
        #: The acknowledged bytes of each leg that is sending, as of its last sample; and the sum of their increases.
        self._legs: dict[trio.SocketStream, float] = {}
        self._acked_bytes = 0
        self._queued_at = 0.0

    def watch(self, leg: trio.SocketStream) -> None:
        """Note that bytes are about to be sent on `leg`."""
        if not self._legs:
            self._nursery.start_soon(self._run)
        self._legs.setdefault(leg, math.inf)

    async def _run(self) -> None:
        while self._legs:
            await trio.sleep(_SAMPLE_S)
            self._sample()

    def _sample(self) -> None:
        infos = {leg: info for leg in self._legs if (info := tcp_info(leg)) and info.min_rtt_s >= WIDE_RTT_S}
        self._acked_bytes += int(sum(max(0, info.acked_bytes - self._legs[leg]) for leg, info in infos.items()))
        infos = {leg: info for leg, info in infos.items() if (info.in_flight or info.unsent_bytes) and not info.probing}
        self._legs = {leg: info.acked_bytes for leg, info in infos.items()}
        if any(info.rtt_s - info.min_rtt_s > TARGET_S / 3 for info in infos.values()):
            self._queued_at = trio.current_time()
        elif self._line.rate is not None and trio.current_time() - self._queued_at > _EXPIRY_S:
            self._line = LinePacer(math.inf)
        is_limited = self._line.rate is not None
        backlogged = {
            leg: info
            for leg, info in infos.items()
            if (is_limited and info.unsent_bytes) or info.unacked_segments >= _BACKLOG_SEGMENTS
        }
        if not is_limited:  # a leg may have been idle when the limit was lifted
            for leg in infos:
                limit_rate(leg, UNPACED)
        if not backlogged:
            self._line.pause()
            return
        self._line.sample(
            trio.current_time(),
            rtt_s=fmean(info.rtt_s for info in backlogged.values()),
            min_rtt_s=fmean(info.min_rtt_s for info in backlogged.values()),
            acked_bytes=self._acked_bytes,
        )
        if self._line.rate is not None:
            for leg in backlogged:
                limit_rate(leg, int(self._line.rate / len(backlogged)))


class HostPacers:
    """The pacers of a relay. A pacer lives as long as a connection refers to it."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._pacers: WeakValueDictionary[str, HostPacer] = WeakValueDictionary()

    def of(self, leg: trio.SocketStream) -> HostPacer:
        """Return the pacer of a leg's remote host."""
        pacer = HostPacer(self._nursery)
        with suppress(OSError):  # a leg that was reset has no host, but may have bytes left to read
            return self._pacers.setdefault(leg.socket.getpeername()[0], pacer)
        return pacer
