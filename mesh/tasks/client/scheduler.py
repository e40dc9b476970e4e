"""The client-side task scheduler: dependencies, placement, retries and recomputation of lost results.

It does no I/O: the caller reports events, and `take` returns which tasks to send to which site. The program that
submits a task owns it, as in Ray (Wang et al., "Ownership", NSDI 2021), and so can run it again. A task that is lost
with its site runs elsewhere. A lost result is recomputed, with its inputs if those are lost too. A site's late report
of a lost task is ignored. Each task has one outcome.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Final

from mesh.common.codec import decode
from mesh.common.resources import covers
from mesh.tasks.client.lanes import Lane, Queue
from mesh.tasks.client.placement import DEFAULT_ESTIMATE_S, Paths, TaskDemand, TaskSite, may_run, place
from mesh.tasks.client.work import GOOD, Ref, Work
from mesh.tasks.messages import DROPPED, Accelerator, Needs, TaskEnd, TaskOutcome

#: The min expected run time of a task.
MIN_S: Final = 1e-4
#: Work stealing: how many tasks at the head of a busy site's queue are considered for an idle site.
LOOKED_AT: Final = 16
#: The interval between attempts to steal work.
LOOK_S: Final = 0.05
#: How long a task waits for any site that can run it. `BACK_S` applies if it needs a specific site that is lost.
PLACE_TIMEOUT_S: Final = 10.0
BACK_S: Final = 60.0


class TaskScheduler:
    """Schedules one program's tasks across sites. `now` is in seconds of any monotonic clock."""

    def __init__(self) -> None:
        #: Tasks that have ended and that the caller has not collected yet.
        self.over: list[Work] = []
        self._lanes: dict[str, Lane] = {}
        #: The lanes whose sites accept new tasks.
        self._open: dict[str, Lane] = {}
        self._paths: Paths = {}
        self._here = ""
        self._refusals: Mapping[str, str] = {}
        self._numbers = 0
        self._operations: dict[str, float] = {}
        self._homeless: dict[Work, float] = {}
        #: Tasks without a site yet, each with the tasks that are to run near it. Once it has a site, those move to
        #: `_neighbours` to be placed.
        self._unplaced: dict[Work, list[Work]] = {}
        self._neighbours: deque[Work] = deque()

    @property
    def busy(self) -> bool:
        """Whether any task is still unfinished."""
        return bool(self._homeless or self._neighbours) or any(lane.busy for lane in self._lanes.values())

    @property
    def waits(self) -> bool:
        """Whether there are tasks that no site can run now."""
        return bool(self._homeless)

    def to_wake(self, asleep: Sequence[TaskSite]) -> set[str]:
        """For each task that no site can run now, the name of the first of these sleeping sites that could."""
        found: dict[str, TaskSite] = {}
        for demand in map(self._demand, self._homeless if asleep else ()):
            if host := next((each for each in (*found.values(), *asleep) if may_run(demand, each, self._paths)), None):
                found[host.name] = host
        return set(found)

    def offered(
        self,
        hosts: Iterable[TaskSite],
        paths: Paths,
        here: str,
        now: float,
        refusals: Mapping[str, str] = MappingProxyType({}),
        *,
        awaited: frozenset[str] = frozenset(),
        drained: frozenset[str] = frozenset(),
    ) -> None:
        """Update the set of sites that run tasks, and reschedule the tasks that this affects.

        `here` is the site of the peer that listed them. `refusals` says why other sites run no tasks. `awaited` sites
        are getting machines: tasks that could run there wait for them. `drained` sites get no new tasks but are not
        lost.
        """
        self._refusals = refusals
        there = {host.name: host for host in hosts}
        self._paths, self._here = paths, here
        for name, host in there.items():
            if name in self._lanes:
                self._lanes[name].offered(host)
            else:
                self._lanes[name] = Lane(host)
        self._open = {name: lane for name, lane in self._lanes.items() if name in there}
        for name in sorted(self._lanes.keys() - there.keys()):
            if name not in drained:
                self.lost(name, f"{name} is gone", now)
                continue
            for work in self._lanes[name].waiting():
                self._lanes[name].queue(work).remove(work)
                self._place(work, now)
        for kind in dict.fromkeys(kind for lane in self._lanes.values() for kind in lane.queues if kind.resources):
            for lane in self._open.values():
                lane.open(kind)  # a new site takes work from others only for the queues that it has
        homeless, self._homeless = self._homeless, {}
        for work, until_s in homeless.items():
            named = self._demand(work).named
            self._place(work, now, math.inf if (named & awaited if named else awaited) else until_s)
        for work, until_s in list(self._homeless.items()):
            if now > until_s:
                del self._homeless[work]
                self._nowhere(work, now)

    def add(self, work: Work, now: float) -> None:
        """Schedule a new task, or one that has to run again. It is placed once its inputs are computed."""
        self._numbers += 1
        work.number, work.outcome = self._numbers, None
        work.missing = 0
        for each in dict.fromkeys(each for each in work.inputs if isinstance(each, Work)):
            if each.outcome is not None and not each.is_done:
                self._end(work, each.outcome._replace(number=work.number), now)
                return
            if self._is_lost(each):
                self._again(each, now)
            if each.outcome is None:
                each.followers.append(work)
                work.missing += 1
        if work.missing:
            self._unplaced.setdefault(work, [])
        else:
            self._place(work, now)

    def take(self, now: float) -> dict[str, list[Work]]:
        """Return the tasks to send now, by site, and mark them as in flight."""
        found: dict[str, list[Work]] = {}
        while self._neighbours:
            if (neighbour := self._neighbours.popleft()).outcome is None:
                self._place(neighbour, now)
        for name, lane in list(self._open.items()):
            stirred = [queue for queue in lane.queues.values() if now >= queue.quiet_until_s]
            if not stirred:
                continue
            path = self._paths.get((self._here, name))
            rtt_s = 0.0 if path is None else path.rtt_s
            for queue in stirred:
                while lane.has_capacity(queue, rtt_s):
                    work = queue.first
                    if work is None:
                        if self._relieve(lane, queue, now):
                            continue
                        break
                    if not self._has_inputs(work):  # an input was lost meanwhile and has to be recomputed
                        queue.remove(work)
                        self.add(work, now)
                        continue
                    lane.send(work, self._expected_s(work, lane.host))
                    found.setdefault(name, []).append(work)
                queue.quiet_until_s = now + LOOK_S
        return found

    def ended(self, site: str, outcomes: Iterable[TaskOutcome], now: float) -> None:
        """Handle the outcomes that a site reported: finish each task or schedule it again."""
        lane = self._lanes.get(site)
        if lane is None:
            return
        for outcome in outcomes:
            work = lane.sent.get(outcome.number)
            if work is None:
                continue
            lane.ended(work)
            if outcome.end in GOOD:
                self._learn(work, outcome.seconds * lane.host.speed_for(work.needs))
            if outcome.end == TaskEnd.DIED:
                self._retry(work, outcome.data.decode(errors="replace"), now)
            elif outcome.end == TaskEnd.PREEMPTED:
                self.add(work, now)
            elif outcome.end == TaskEnd.GONE:
                self._without_input(work, outcome, now)
            else:
                self._end(work, outcome, now)

    def lost(self, site: str, why: str, now: float) -> None:
        """Handle the loss of a site and the results it stored: retry its tasks in flight, reassign the waiting ones."""
        self._open.pop(site, None)
        lane = self._lanes.pop(site, None)
        if lane is not None:
            for work in lane.sent.values():
                self._retry(work, why, now)
            for work in lane.waiting():
                self._place(work, now)

    def cancel(self, work: Work, now: float) -> str:
        """Cancel a task. Returns the site to notify, or "" if the task is not in flight."""
        work.cancelled = True
        lane = self._lanes.get(work.site)
        if lane is not None and work.number in lane.sent:
            lane.ended(work)
            site = work.site
        else:
            site = ""
            if lane is not None and lane.queue(work).waits(work):
                lane.queue(work).remove(work)
            self._homeless.pop(work, None)
        if work.outcome is None:
            self._end(work, TaskOutcome(work.number, TaskEnd.STOPPED), now)
        return site

    def again(self, work: Work, now: float) -> None:
        """Schedule a finished task to run again, because the site that stored its result has lost it."""
        if work.is_done:
            self._again(work, now)

    def _again(self, work: Work, now: float) -> None:
        work.losses += 1
        work.outcome = None
        self.add(work, now)

    def _has_inputs(self, work: Work) -> bool:
        return all(isinstance(each, Ref) or (each.is_done and not self._is_lost(each)) for each in work.inputs)

    def _is_lost(self, work: Work) -> bool:
        return work.outcome is not None and work.outcome.end == TaskEnd.KEPT and work.site not in self._lanes

    def _place(self, work: Work, now: float, until_s: float = math.inf) -> None:
        """Enqueue a task for the best site. If no site can run it, it waits for one until `until_s` at the latest."""
        if isinstance(work.near, Work) and work.near in self._unplaced:
            work.site = ""
            self._unplaced.setdefault(work, [])
            self._unplaced[work.near].append(work)
            return
        demand = self._demand(work)
        named = demand.named
        lanes = (self._open[name] for name in named & self._open.keys()) if named else self._open.values()
        host = place(demand, ((lane.host, lane.wait_s(work)) for lane in lanes), self._paths)
        if host is not None:
            work.expected_s = self._expected_s(work, host)
            self._lanes[host.name].add(work)
            self._neighbours += self._unplaced.pop(work, ())
            return
        work.site = ""
        self._unplaced.setdefault(work, [])
        if demand.contradicts_itself:
            self._nowhere(work, now)
            return
        self._homeless[work] = min(until_s, now + (PLACE_TIMEOUT_S if named <= self._open.keys() else BACK_S))

    def _nowhere(self, work: Work, now: float) -> None:
        self._end(work, TaskOutcome(work.number, TaskEnd.NOWHERE, self._why_nowhere(work).encode()), now)

    def _demand(self, work: Work) -> TaskDemand:
        data = [datum for each in work.inputs if (datum := each.datum) is not None]
        near = work.near if isinstance(work.near, str) else work.near.site
        return TaskDemand(work.needs, data, self._operations.get(work.name), work.sites, near, work.prefer)

    def _expected_s(self, work: Work, host: TaskSite) -> float:
        operations = self._operations.get(work.name)
        return DEFAULT_ESTIMATE_S if operations is None else max(MIN_S, operations / host.speed_for(work.needs))

    def _relieve(self, idle: Lane, queue: Queue, now: float) -> bool:
        """Steal a task for an idle site from the busiest one, if it would finish earlier. Returns whether one moved."""
        if now - queue.looked_s < LOOK_S:
            return False
        busy, longest_s = idle, 0.0
        for lane in self._lanes.values():
            first = lane.open(queue.kind).first
            if first is not None and lane.wait_s(first) >= longest_s:
                busy, longest_s = lane, lane.wait_s(first)
        others = busy.open(queue.kind)
        for _, work in zip(range(LOOKED_AT), others.heads(), strict=False):
            hosts = [(lane.host, lane.wait_s(work)) for lane in (idle, busy)]
            if place(self._demand(work), hosts, self._paths) is idle.host:
                others.remove(work)
                work.expected_s = self._expected_s(work, idle.host)
                idle.add(work)
                return True
        queue.looked_s = now
        return False

    def _learn(self, work: Work, operations: float) -> None:
        known = self._operations.get(work.name)
        self._operations[work.name] = operations if known is None else 0.8 * known + 0.2 * operations

    def _retry(self, work: Work, why: str, now: float) -> None:
        work.losses += 1
        if work.losses > work.retries:
            why = f"{work.name} was lost {work.losses} times, the last time at {work.site}: {why}"
            self._end(work, TaskOutcome(work.number, TaskEnd.DIED, why.encode()), now)
        else:
            self.add(work, now)

    def _without_input(self, work: Work, outcome: TaskOutcome, now: float) -> None:
        """Handle a task whose input was lost: recompute the input and retry, or fail if it came from `mesh.put`."""
        try:
            digest, why, *_ = decode(outcome.data)
            name = digest.hex()
        except ValueError, TypeError, AttributeError:
            self._retry(work, "the site sent a malformed reply", now)
            return
        for each in work.inputs:
            if isinstance(each, Ref) and each.name == name and (why != DROPPED or each.site == work.site):
                gone = f"the data that {work.name} reads is not at {each.site} any more ({why}): put it again"
                self._end(work, TaskOutcome(work.number, TaskEnd.DIED, gone.encode()), now)
                return
            if isinstance(each, Work) and each.outcome is not None and each.outcome.data == digest:
                self._again(each, now)
        self._retry(work, f"its input was not to be had: {why}", now)

    def _end(self, work: Work, outcome: TaskOutcome, now: float) -> None:
        work.outcome = outcome
        self.over.append(work)
        self._neighbours += self._unplaced.pop(work, ())
        followers, work.followers = work.followers, []
        if outcome.end == TaskEnd.VALUE:  # the result is here: nothing can lose it
            work.inputs, work.payload = (), b""
        for each in followers:
            if each.outcome is not None or each.cancelled:
                continue
            if outcome.end not in GOOD:
                self._end(each, outcome._replace(number=each.number), now)
                continue
            each.missing -= 1
            if not each.missing:
                self.add(each, now)  # checks again that no input was lost

    def _why_nowhere(self, work: Work) -> str:
        demand = self._demand(work)
        fixed = demand.fixed
        if not self._open:
            why = "; ".join(self._refusals.values()) or "`tasks` is off in the configuration of all that are up"
            return f"no site runs {work.name}: {why}"
        allowed = fixed or demand.sites or self._open.keys()
        where = f"{work.name} has to run at {' and '.join(sorted(allowed))}" if fixed or demand.sites else work.name
        where += ", where its data stays," if fixed else ""
        there = [lane.host for name, lane in self._open.items() if name in allowed]
        if not there or len(fixed) > 1:
            why = "; ".join(self._refusals[name] for name in sorted(allowed) if name in self._refusals)
            return f"{where} which cannot be now{why and f': {why}'}"
        declared = ", ".join(f"{name}={amount:g} at {host.name}" for host in there for name, amount in host.resources)
        there = [host for host in there if covers(host.resources, demand.needs.resources)]
        if not there:
            have = f"the sites where it may run declare {declared or 'no resources':.300}"
            return f"{work.name} needs {demand.needs}, and {have}: see `mesh up --resources`"
        offers = {host.name: _offer(host, accelerated=demand.needs.device_bytes > 0) for host in there}
        maximum = max(offers, key=lambda name: (offers[name].device_bytes, offers[name]))
        most = f"{where} needs {demand.needs}: the most that one site can give it is {offers[maximum]}, at {maximum}"
        return "; ".join([most, *(why for name, why in self._refusals.items() if not demand.sites or name in allowed)])


def _offer(host: TaskSite, *, accelerated: bool) -> Needs:
    """Express a site's capacity as a resource request (`Needs`), with its largest accelerator if `accelerated`."""
    devices = host.accelerators if accelerated else ()
    best = max(devices, key=lambda each: each.memory_bytes, default=Accelerator("", 0, 0, 0.0))
    return Needs(
        host.cores, host.memory_bytes, device_bytes=best.memory_bytes, flops=best.flops, resources=host.resources
    )
