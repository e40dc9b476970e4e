"""No client waits longer than 1.5 times the quickest way back, plus 15 s.

A wait's clock starts anew only for the faults that `excuses` names, for a poison prompt that breaks the job's own ring,
and when another job takes the memory of the way. It stands still while another job shares a disk or a line with this
job. If a wait outlasts the deadline that it would have without any excuse, each second off its clock counts as excused.

A toy has no loads. Its jobs are judged as if a client at the owner waited for each outage.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field

from simulations.peers.client_log import ClientLog, OpenRequest
from simulations.peers.oracle.excuses import Footprint
from simulations.peers.oracle.finding import WAIT, Finding
from simulations.peers.oracle.history import NOTICED_S, RunHistory, WatchedJob
from simulations.peers.oracle.ways_back import NO_WAY, Demand, WayBack, WaysBack

WAY_BACK_FACTOR, WAY_BACK_S = 1.5, 15.0


@dataclass
class WaitTotals:
    """The seconds for which clients have waited for a token, in waits of at least `NOTICED_S`."""

    #: Those in which the oracle knew a way back, or did not look for one; and the excused part of them.
    waited_s: float = 0.0
    excused_s: float = 0.0
    #: Those in which it knew no way back, as when the only site with devices is lost.
    no_way_s: float = 0.0


@dataclass
class _Wait:
    """One client's time without a token."""

    since_s: float
    looked_s: float
    #: By when it has to end, because of which way, and for which demand.
    due_s: float = math.inf
    way: WayBack = NO_WAY
    demand: Demand | None = None
    #: By when it would have to end without any excuse.
    unexcused_due_s: float = math.inf
    #: Its seconds that are on the clock, and those that are off it and not yet in the totals.
    on_clock_s: float = 0.0
    off_clock_s: float = 0.0
    #: What the job and the client used at the last look. By the next one, a fault has taken away what it has hit.
    used: Footprint = field(default_factory=Footprint)
    is_reported: bool = False

    def restart(self) -> None:
        """Take the seconds so far off the clock, and forget the deadline."""
        self.off_clock_s += self.on_clock_s
        self.on_clock_s, self.due_s, self.way, self.demand = 0.0, math.inf, NO_WAY, None

    def consider(self, way: WayBack, demand: Demand, now_s: float) -> None:
        """Bring the deadlines forward if a way that is there now calls for that."""
        # A way that is there at the first look was there when the wait began.
        due_s = (self.since_s if now_s < self.since_s + 2 * NOTICED_S else now_s) + _allowed_s(way)
        self.unexcused_due_s = min(self.unexcused_due_s, due_s)
        if due_s < self.due_s:
            self.due_s, self.way, self.demand = due_s, way, demand


class WaitJudge:
    """Judges the waits of a run's clients, and adds them up in `totals`."""

    def __init__(self, run: RunHistory) -> None:
        self.totals = WaitTotals()
        self._run = run
        #: By job id and the client's index.
        self._waits: dict[tuple[str, int], _Wait] = {}

    def findings(self, watched: WatchedJob) -> Iterator[Finding]:
        """Yield each wait for a job that has just become too long."""
        run = self._run
        for number, client in enumerate(self._clients(watched)):
            key, since_s = (watched.id, number), client.waits_since_s
            if run.now_s < since_s + NOTICED_S:
                continue
            if key not in self._waits or self._waits[key].since_s != since_s:
                self._waits[key] = _Wait(since_s, looked_s=since_s)
            wait = self._waits[key]
            if self._is_overdue(watched, client, wait):
                wait.is_reported = True
                waited = f"{client.name} has waited {run.now_s - since_s:.0f} s for {watched.name}"
                yield Finding(WAIT, f"{waited}, where {wait.way.words} would have taken {wait.way.seconds:.1f} s")

    def _clients(self, watched: WatchedJob) -> list[ClientLog]:
        if self._run.scenario.jobs:
            return self._run.clients_of(watched)
        outage = [OpenRequest(watched.connected_s, prompt_tokens=1, answer_tokens=1)]
        return [ClientLog("its owner", site, watched.id, outage, watched.connected_s) for site in watched.owners]

    def _is_overdue(self, watched: WatchedJob, client: ClientLog, wait: _Wait) -> bool:
        """Advance a wait's clock by one look, and return whether the wait has just become too long."""
        run, state = self._run, self._run.state(watched)
        ways, demand = run.ways(watched, state), run.demand(watched, client)
        if self._is_struck(watched, wait, ways):
            wait.restart()
        way, wait.used = ways.quickest(demand), run.footprint(watched, state, client.site)
        passed_s, wait.looked_s = run.now_s - wait.looked_s, run.now_s
        wait.consider(way, demand, run.now_s)
        is_doubted = any(wait.used.is_touched_by(each.fault) for each in run.doubts())
        if math.isinf(wait.due_s) and not is_doubted:
            self.totals.no_way_s += passed_s
            wait.unexcused_due_s += passed_s
            return False
        self.totals.waited_s += passed_s
        if is_doubted:
            wait.on_clock_s += passed_s
            wait.restart()
        elif self._shares(watched):
            wait.off_clock_s += passed_s
            wait.due_s += passed_s
        else:
            wait.on_clock_s += passed_s
        if not (wait.is_reported or run.now_s <= wait.unexcused_due_s < math.inf):
            self.totals.excused_s += wait.off_clock_s
            wait.off_clock_s = 0.0
        # On a ring that serves, requests that have arrived since the wait began take their share of its time.
        is_queue = watched.connected and way.is_loaded and wait.on_clock_s <= _allowed_s(way)
        return run.now_s > wait.due_s and not (is_queue or wait.is_reported)

    def _is_struck(self, watched: WatchedJob, wait: _Wait, ways: WaysBack) -> bool:
        """Whether something unforeseeable has hit the job since the last look, or has spoilt the way of its wait."""
        run = self._run
        begun = [each.fault for each in run.faults_since(run.before_s) if each.began_s > run.before_s]
        if any(map(wait.used.is_touched_by, begun)) or run.surprised_s(watched.id) > run.before_s:
            return True
        if wait.demand is None:
            return False
        has_changed = bool(begun) or not ways.has_room(wait.way.ring)
        return has_changed and ways.along(wait.way.ring, wait.demand).seconds > wait.way.seconds + NOTICED_S

    def _shares(self, watched: WatchedJob) -> bool:
        """Whether another job reads from a disk that this job reads from, or may be using the lines."""
        run = self._run
        reading = [(held.worker.site, held.job == watched.id) for held in run.held if held.worker.reading_s]
        shares_disk = any((site, False) in reading for site, is_own in reading if is_own)
        return shares_disk or (not watched.connected and run.has_rival(watched) and bool(run.transfers()))


def _allowed_s(way: WayBack) -> float:
    return WAY_BACK_FACTOR * way.seconds + WAY_BACK_S
