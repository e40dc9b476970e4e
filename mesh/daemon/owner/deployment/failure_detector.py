"""Detects silent sites and workers in one epoch of a job, and a ring that makes no progress. Pure.

Sites report twice a second. The timeouts for a site's reports and ping replies adapt to its recent delays, so a busy
machine or a poor link gets more time.

This process may itself have been suspended or busy. `FailureDetector.check` is called every `CHECK_S`. If a call comes
much later, all timeouts are extended by that delay.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

#: The interval between a site's reports. Workers (`mesh.worker.process.ALIVE_S`) and their peer both send them.
REPORT_S: Final = 0.5
#: The bounds of the silence after which a site is pinged, and of the timeout for its reply. Each is the minimum plus
#: twice the site's recent report delay.
MIN_SILENCE_S, SILENCE_S = 1.5, 4.0
MIN_ANSWER_S, ANSWER_S = 0.35, 2.0
#: The half-life of a site's remembered delay, and the delay assumed for a site that is new to a job.
HALF_LIFE_S: Final = 60.0
FIRST_DELAY_S: Final = 0.05
#: A peer that answers, but whose reports do not arrive for this long, has lost our connection.
REPORT_TIMEOUT_S: Final = 20.0
#: A worker that is silent for so long, while its site reports, is given up if its requests can go on elsewhere at once.
#: Its site speaks for a worker that computes, or that waits for a CPU or the disk (`mesh.processes.liveness`).
REPLACEABLE_S: Final = 10 * REPORT_S
#: If no worker takes a step for this long while requests are live, the ring is deployed again.
STALL_S: Final = 60.0
#: How often to check, and how late a check must be to conclude that this process was suspended.
CHECK_S: Final = 0.1
LATE_S: Final = 0.5


class FailureDetector:
    """An adaptive heartbeat failure detector for the sites or workers of one epoch, which began at `now`.

    `delays_s` has each site's recent report delay. It is updated in place, and outlives the epoch.
    """

    def __init__(self, sites: Iterable[str], now: float, delays_s: dict[str, float] | None = None) -> None:
        #: For how long we were suspended ourselves, in total.
        self.suspended_s = 0.0
        self._reported = dict.fromkeys(sites, now)
        self._answered = dict(self._reported)
        self._delays_s = {} if delays_s is None else delays_s
        self._steps: dict[str, int] = {}
        self._stepped = -math.inf
        self._checked_at = now

    def reported(self, site: str, now: float) -> None:
        """Record that a heartbeat report arrived from the site. Ignored if the site is not watched."""
        if site in self._reported:
            gap_s = now - self._reported[site]
            self._delays_s[site] = max(gap_s - REPORT_S, self._delay_s(site) * 0.5 ** (gap_s / HALF_LIFE_S))
            self._reported[site] = self._answered[site] = now

    def missed(self, site: str) -> None:
        """Record a missed ping. If the site comes back it was only slow, so it gets the maximum timeouts."""
        self._delays_s[site] = ANSWER_S

    def _delay_s(self, site: str) -> float:
        return self._delays_s.get(site, FIRST_DELAY_S)

    def answered(self, site: str, now: float) -> None:
        """Record that the site answered a ping."""
        self._answered[site] = now

    def stepped(self, worker: str, steps: int, now: float) -> bool:
        """Record a worker's step counter, and return whether it changed. A long prefill makes progress without
        a token.
        """
        if steps == self._steps.get(worker, 0):
            return False
        self._steps[worker] = steps
        self._stepped = now
        return True

    def check(self, now: float) -> None:
        """Extend all timeouts by the time for which this process was suspended. Call this every `CHECK_S`."""
        late_s = now - self._checked_at - CHECK_S
        self._checked_at = now
        if late_s > LATE_S:
            self.suspended_s += late_s
            self._reported = {site: min(now, at + late_s) for site, at in self._reported.items()}
            self._answered = {site: min(now, at + late_s) for site, at in self._answered.items()}
            self._stepped += late_s

    def silent(self, now: float) -> tuple[str, ...]:
        """The sites that have been silent for long enough to be pinged."""
        return tuple(site for site, at in self._answered.items() if now - at > self._silence_s(site))

    def _silence_s(self, site: str) -> float:
        return min(SILENCE_S, MIN_SILENCE_S + 2 * self._delay_s(site))

    def answer_s(self, site: str) -> float:
        """The timeout for the site's reply to a ping."""
        return min(ANSWER_S, MIN_ANSWER_S + 2 * self._delay_s(site))

    def fresh(self, now: float) -> frozenset[str]:
        """The sites that have just sent a heartbeat report or answered a ping."""
        return frozenset(site for site, at in self._answered.items() if now - at < 1.5 * REPORT_S)

    def overdue(self, now: float) -> tuple[str, ...]:
        """The sites or workers that have sent no report for `REPORT_TIMEOUT_S`, even if they answer pings."""
        return tuple(site for site, at in self._reported.items() if now - at > REPORT_TIMEOUT_S)

    def reported_since(self, site: str, since: float) -> bool:
        """Whether a heartbeat report arrived from the site after the given time."""
        return self._reported.get(site, -math.inf) > since

    def last_report_s(self, site: str, now: float) -> float:
        """When the site last reported; `now` if it is not watched."""
        return self._reported.get(site, now)

    def is_stalled(self, progress_at: float, now: float) -> bool:
        """Whether neither the request (since `progress_at`) nor any worker has made progress for `STALL_S`."""
        return now - max(progress_at, self._stepped) > STALL_S
