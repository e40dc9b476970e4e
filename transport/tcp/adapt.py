"""Adapts bulk streams to their link: their number, rate, piece size and congestion control."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Mapping
from typing import Protocol

from transport.bulk import PIECE_BYTES
from transport.tcp.bulk_stream import MIN_PIECE_BYTES, BulkStream
from transport.tcp.congestion import UNPACED
from transport.tcp.info import TcpInfo
from transport.tcp.line_pacing import LinePacer
from transport.tcp.pacing import BulkPacer

FIRST_STREAMS, MOST_STREAMS = 8, 32
#: What one connection carries in a round trip: half of Linux's smallest default send buffer, 4 MiB, holds data.
_STREAM_WINDOW_BYTES = 2 << 20
#: If more than `_LOSSY` of `_SEGMENTS` segments are retransmitted, losses limit a stream more than its window does.
_LOSSY, _SEGMENTS = 0.003, 1000
#: A stream without a loss for this long is steady. BBR pauses after 10 s.
_STEADY_S = 4.0
#: Losses while the link has a queue mean congestion, which more streams would make worse. The kernel still reports such
#: losses for a while after the queue is gone.
_QUEUE_S, _SETTLED_S = 3e-3, 1.0
#: The max time for a stream to send one piece. With longer pieces, a message waits for its slowest stream.
_PIECE_S = 0.1
_TICK_S, _LOOK_S, _LOOKS = (0.02, 0.25), 0.01, 4
_URGENT_S = 5.0
#: On a slower line a single token makes the queue at which `BulkPacer` would slow down.
_COARSE_BYTES_PER_S = 6.25e6
#: The two handshake messages do not count as urgent traffic.
_HANDSHAKE = 2


class AdaptedStreams(Protocol):
    """The interface that `BulkController` needs of the streams that it controls."""

    streams: list[BulkStream]

    @property
    def sending(self) -> bool:
        """Whether any bulk (low-priority) data is still waiting to be transmitted."""
        ...

    @property
    def small_messages(self) -> int:
        """The number of non-bulk messages sent and received so far."""
        ...

    @property
    def first_unsent(self) -> bool:
        """Whether bytes of the pipe's first connection wait for the kernel to accept them."""
        ...

    def first_info(self) -> TcpInfo | None:
        """The kernel's statistics of the pipe's first connection; None until it is established."""
        ...

    def limit_first(self, bytes_per_s: int) -> None:
        """Cap the send rate of the pipe's first connection."""
        ...

    def uses(self, stream: BulkStream) -> bool:
        """Whether `stream` may take further pieces."""
        ...

    def refresh(self) -> None:
        """Update the streams' selector registrations."""
        ...

    def wide(self, rtt_s: float) -> bool:
        """Whether the round-trip time is long enough to make separate bulk streams worthwhile."""
        ...

    def open(self, count: int) -> bool:
        """Open bulk streams until there are `count`. Return False if that is not possible now."""
        ...


class BulkController:
    """The controller that sets the number, rate and piece size of a pipe's bulk streams from TCP statistics."""

    def __init__(self, bundle: AdaptedStreams) -> None:
        self._bundle = bundle
        self.pace = BulkPacer()
        #: Whether bulk slows down for small messages and for queues. A probe of the link's rate must not.
        self.yields = True
        #: The combined delivery rate of all streams, in bytes a second.
        self.bytes_per_s = 0.0
        #: The limit of all the pipe's connections together; None unless the pipe is to spare its line.
        self.line: LinePacer | None = None
        #: When `line` needs its next sample; infinite while nothing waits to be sent.
        self.sample_at = math.inf
        #: The connections that had bytes to send at the last sample.
        self._backlogged = 1
        self._paced: tuple[int, ...] = ()
        self._urgent_at = -math.inf
        self._urgent_seen = _HANDSHAKE
        self._tick_at = self._look_at = 0.0
        self._seen_s: deque[float] = deque(maxlen=_LOOKS)
        self._acked: tuple[float, dict[BulkStream, int]] = (0.0, {})
        self._segments = (0, 0)
        self._full_at = -math.inf
        self._lost = (time.monotonic(), 0)
        self._more_at = 0.0

    def begin(self) -> None:
        """Start a bulk transfer after an idle period. It is paced from the start if there was urgent traffic
        recently.
        """
        self._tick_at = self._look_at = 0.0
        self.watch_line()
        if self._count_urgent(time.monotonic()):
            info = self._bundle.first_info()
            self.pace.begin(0.0 if info is None else info.bytes_per_s)
            self._apply()

    def watch_line(self) -> None:
        """Note that a long message is about to be sent. A line that is to be spared is sampled until it has left."""
        if self.line is not None and self.sample_at == math.inf:
            self.sample_at = time.monotonic() + _LOOK_S
            self._apply()

    def _sample_line(self, line: LinePacer, now: float) -> None:
        bundle = self._bundle
        found = (bundle.first_info(), *(stream.info() for stream in bundle.streams if stream.open))
        infos = [info for info in found if info is not None and info.min_rtt_s > 0]
        rtts = [info.rtt_s for info in infos if info.unsent_bytes]
        if rtts:
            min_s, acked = min(info.min_rtt_s for info in infos), sum(info.acked_bytes for info in infos)
            line.sample(now, rtt_s=sum(rtts) / len(rtts), min_rtt_s=min_s, acked_bytes=acked)
        else:
            line.pause()
        self.sample_at = now + _LOOK_S if rtts or bundle.sending or bundle.first_unsent else math.inf
        self._backlogged = max(1, len(rtts))
        self._apply()

    def wait(self, until: float) -> None:
        """Open no further TCP connections for bulk data before the time `until`."""
        self._more_at = until

    def may_grow(self, now: float) -> bool:
        """Whether the pause set by `wait` is over, so that more streams may be opened."""
        return now >= self._more_at

    def tick(self, now: float) -> None:
        """Sample the link several times per round trip, and adjust the number of streams, the piece size and the rate
        once per round trip. Call it often.
        """
        bundle = self._bundle
        if self.line is not None and now >= self.sample_at:
            self._sample_line(self.line, now)
        if now < self._look_at or not bundle.sending:
            return
        first = bundle.first_info()
        if first is None:
            self._look_at = now + _TICK_S[1]
            return
        infos = {stream: info for stream in bundle.streams if bundle.uses(stream) and (info := stream.info())}
        min_s = min([first.min_rtt_s, *(info.min_rtt_s for info in infos.values() if info.min_rtt_s > 0)])
        trip_s = min(_TICK_S[1], max(_TICK_S[0], min_s))
        self._look_at = now + max(_LOOK_S, trip_s / _LOOKS)
        if infos:
            rtts = sorted(info.rtt_s for info in infos.values())
            self._seen_s.append(rtts[len(rtts) // 4])
        if now < self._tick_at:
            return
        self._tick_at = now + trip_s
        if not (bundle.streams or bundle.wide(min_s)):
            return
        since, before = self._acked
        self._acked = (now, {stream: info.acked_bytes for stream, info in infos.items()})
        acked = sum(info.acked_bytes - before.get(stream, info.acked_bytes) for stream, info in infos.items())
        delivered = acked / max(now - since, 1e-3) if since else 0.0
        self.bytes_per_s += 0.3 * (delivered - self.bytes_per_s)
        urgent = self._count_urgent(now)
        if infos and since:
            # A real queue lasts for a round trip. A shorter spike only means that a machine was briefly busy.
            self.pace.tick(now, rtt_s=min(self._seen_s), least_rtt_s=min_s, delivered=delivered, urgent=urgent)
        self._apply()
        again = sum(info.retransmitted for info in infos.values())
        if again != self._lost[1]:
            self._lost = (now, again)
        for stream, info in infos.items():
            stream.steady(self.pace.rate is not None and now - self._lost[0] > _STEADY_S)
            own = (info.acked_bytes - before.get(stream, info.acked_bytes)) / max(now - since, 1e-3)
            stream.piece_bytes = round(min(PIECE_BYTES, max(MIN_PIECE_BYTES, own * _PIECE_S)))
        self._grow(now, min_s, infos, again)

    def _count_urgent(self, now: float) -> bool:
        seen = self._bundle.small_messages
        if seen > self._urgent_seen:
            self._urgent_seen = seen
            self._urgent_at = now
        return now - self._urgent_at < _URGENT_S

    def _apply(self) -> None:
        bundle, rate = self._bundle, self.pace.rate if self.yields else None
        first = each = UNPACED
        if self.line is not None and self.line.rate is not None:
            first = each = int(self.line.rate / self._backlogged)
            rate = rate if self.line.rate > _COARSE_BYTES_PER_S and self._count_urgent(time.monotonic()) else None
        if (used := sum(map(bundle.uses, bundle.streams))) and rate is not None:
            each = min(each, max(1, int(rate / used)))
        if self._paced == (paced := (first, each, used, len(bundle.streams))):
            return
        self._paced = paced
        bundle.limit_first(first)
        for stream in bundle.streams:
            stream.limit(each)
        bundle.refresh()

    def _grow(self, now: float, min_s: float, infos: Mapping[BulkStream, TcpInfo], again: int) -> None:
        """Open more streams if windows or losses limit the rate, and the link has no queue.

        least_s: the min round-trip time. again: the total of retransmitted segments.
        """
        if not self.may_grow(now) or any(stream.connecting for stream in self._bundle.streams):
            return
        have = len(self._bundle.streams)
        sent = sum(info.sent_segments for info in infos.values())
        queue_s = min((info.rtt_s for info in infos.values()), default=0.0) - min_s
        if queue_s > max(_QUEUE_S, 0.1 * min_s):
            # The link is full, whatever the windows are: more streams would only lengthen the queue.
            self._full_at = now
        if now - self._full_at < _SETTLED_S + 4 * min_s:
            self._segments = (sent, again)  # these losses may come from an overflowing queue, not from the path
            if now == self._full_at:
                return
        lossy = False
        if sent - self._segments[0] >= _SEGMENTS:
            lossy = again - self._segments[1] > _LOSSY * (sent - self._segments[0])
            self._segments = (sent, again)
        want = max(FIRST_STREAMS, math.ceil(self.bytes_per_s * min_s / _STREAM_WINDOW_BYTES))
        if lossy:
            want = max(want, 2 * have)
        if want > have:
            want = min(max(want, 2 * have), MOST_STREAMS)  # in few steps, because each new stream starts slowly
        if want > have and self._bundle.open(want):
            self.wait(now + 4 * min_s)
