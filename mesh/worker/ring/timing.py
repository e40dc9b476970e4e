"""Attributes a request's time to stages and links. Pure.

The clocks of two sites are not synchronised, so they cannot time a frame's transit, but they run at the same rate. A
frame whose apparent transit time exceeds the recent minimum was therefore delayed by the difference (LEDBAT detects
queues this way: RFC 6817, 4.2). The delay counts as queueing for as long as the receiver was busy, and the rest as link
time.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from mesh.common.codec import Finite

#: The minimum transit time is taken over the last one or two such windows: uncorrected clocks drift by 3 ms in one.
_SPAN_S: Final = 60.0


class StageTimes(NamedTuple):
    """The seconds that a step took at one stage.

    `waited_s` is queueing, `compute_s` the model, `network_s` collectives, and `onward_s` the link to the next stage.
    """

    waited_s: Finite = 0.0
    compute_s: Finite = 0.0
    network_s: Finite = 0.0
    onward_s: Finite = 0.0


class FrameArrivals:
    """Estimates the queueing and link delay of the frames from one neighbour."""

    def __init__(self) -> None:
        self._min_s = self._former_s = math.inf
        self._since = -math.inf

    def add(self, before: Sequence[StageTimes], sent_s: float, now: float, busy_s: float) -> list[StageTimes]:
        """Record the arrival of a step sent at `sent_s` by the sender's clock, while this stage has been busy for
        `busy_s`.

        Returns the earlier stages' times (`before`) with the link delay added, followed by the queueing time here.
        """
        if now - self._since > _SPAN_S:
            self._former_s, self._min_s, self._since = self._min_s, math.inf, now
        self._min_s = min(self._min_s, now - sent_s)
        late_s = now - sent_s - min(self._min_s, self._former_s)
        waited_s = min(late_s, busy_s)
        spent = list(before)
        if spent:
            queued_s, compute_s, network_s, onward_s = spent[-1]
            spent[-1] = StageTimes(queued_s, compute_s, network_s, onward_s + late_s - waited_s)
        return [*spent, StageTimes(waited_s)]


class PassTimes:
    """Timings of a request's pass around the ring, from one sampled token to the next. The first pass is the
    prefill.
    """

    def __init__(self, now: float) -> None:
        self._since = now
        self._prompt = True
        self._spent: list[StageTimes] = []

    def add(self, spent: Sequence[StageTimes], waited_s: float) -> None:
        """Add the times of a computed step. `waited_s` is how long this request waited at the first stage."""
        own = [spent[0]._replace(waited_s=waited_s), *spent[1:]] if spent else []
        # Prefill chunks are pipelined, so only the link times of the last one count.
        self._spent = [
            StageTimes(a.waited_s + b.waited_s, a.compute_s + b.compute_s, a.network_s + b.network_s, b.onward_s)
            for a, b in zip(self._spent or [StageTimes()] * len(own), own, strict=True)
        ]

    def end(self, now: float, sampling_s: float) -> dict[str, Any]:
        """Return the pass's timings (see `mesh.protocol.worker.TokenEvent.timings`) and start the next pass."""
        stages = [list(each[:3]) for each in self._spent]
        links = [each.onward_s for each in self._spent] if len(stages) > 1 else []
        if stages:
            stages[-1][1] += sampling_s
        if links and self._prompt:
            links[-1] = 0.0
        elif links:
            # Time not spent at stages was spent on links. That total is exact, so scale the estimates to it.
            left_s = max(0.0, now - self._since - sum(map(sum, stages)))
            links = [left_s * each / sum(links) if any(links) else left_s / len(links) for each in links]
        self._since, self._prompt, self._spent = now, False, []
        return {"stages": stages, "links": links}
