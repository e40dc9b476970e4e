"""Waits for capacity when no plan is left after a loss, reports what is missing, and keeps the deadline."""

from __future__ import annotations

import hashlib
import logging
import math
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

import trio

from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.sleepers import Sleeper, passed_over
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.planning.former import fits
from mesh.daemon.owner.planning.losses import RingLosses
from mesh.daemon.owner.planning.trials import devices_of
from mesh.daemon.owner.ranking import may_rent_to_restore
from mesh.daemon.owner.ring_state import RingState
from mesh.errors import MeshError, PlanError, WorkerError, is_without_source
from topology import Plan, TopologyError
from topology.snapshot import Snapshot
from topology.units import format_bytes

logger = logging.getLogger(__name__)

#: How long requests, and a job that nobody holds, wait by default. A machine that is started again is back by then.
RECOVERY_TIMEOUT_S: Final = 600.0
#: How often to look for capacity, and how long a lost site may take to show that it is back.
LOOK_S: Final = 1.0
#: How often to look whether a site is back, or another owner has yielded. Answers wait for both.
RETURN_S: Final = 0.2
#: An outage of up to this length may end before gossip has noticed it.
UNNOTICED_S: Final = 5.0
#: How long until the next attempt even if nothing has changed: the last one may have failed for another reason.
AGAIN_S: Final = 30.0
#: The most that is added to that for weights that an absent site may have, since each attempt takes a timeout.
MAX_BACKOFF_S: Final = 270.0
#: Jobs that lost a race for memory spread their retries over this time. A plan and its refusal, or the gossip about the
#: memory that it took, need some tenths of a second.
RACE_S: Final = 3.0
#: Within this time an owner yields to a better claim, or has found it stale (`mesh.daemon.owner.succession.successor`).
YIELD_S: Final = 6.0
#: How long a new job waits for paths between live sites. After a start, a site is a member before it has its paths.
PATHS_S: Final = 15.0
#: Smaller changes of free memory are no reason to plan again.
WORTH_BYTES: Final = 16 << 20


class Shortage:
    """One ring's wait for capacity. Call `wait` whenever planning fails, and `over` once there is a plan.

    `on_change` publishes the job's new `waiting` text. Jobs that lost a race for memory retry at different times
    (`turn_s`).
    """

    def __init__(
        self, job: OwnedJob, ring: RingState, view: ClusterView, losses: RingLosses, on_change: Callable[[], None]
    ) -> None:
        self._on_change = on_change
        self._ring, self._job = ring, job
        self._view = view
        self._losses = losses
        self._since: float | None = None
        #: Since when the job's requests have depended on this wait.
        self._uncovered_at = 0.0
        self._seen: Mapping[str, int] = {}
        self._seen_paths: set[tuple[str, str, str]] = set()
        self._lost_s: dict[str, float] = {}
        self._paths_until_s = math.inf

    def over(self) -> None:
        """End the wait for capacity and reset its deadline, because the job has a plan again."""
        self._since, self._seen_paths = None, set()

    async def wait_for_paths(self, error: TopologyError | MeshError) -> bool:
        """Pause if a first plan lacks paths, for `PATHS_S` in all. Returns whether to plan again."""
        if not (isinstance(error, TopologyError) and error.lacks_paths) or trio.current_time() >= self._paths_until_s:
            return False
        self._paths_until_s = min(self._paths_until_s, trio.current_time() + PATHS_S)
        await trio.sleep(LOOK_S)
        return True

    def away(self) -> frozenset[str]:
        """The sites of the ring that are lost, by its own experience or by gossip.

        During a wait, so is a site that lives again, until its devices are known. Over a relay that takes seconds.
        """
        lost, sites = self._losses.sites(trio.current_time()), self._ring.plan.sites if self._ring.plan else ()
        present = {site for site in sites if site not in lost and self._view.alive(site)}
        if self._since is not None:
            present &= {site.name for site in self._view.snapshot().sites}
        return frozenset(sites) - present

    async def wait(self, error: TopologyError | MeshError, pause_s: float = 0.0) -> None:
        """Wait until planning is worth retrying, such as when free memory changes or a lost site returns.

        It waits `pause_s` at least. At the recovery deadline it raises `error`, which says what is missing, unless the
        job goes on as `overdue`. No deadline runs while another ring covers this one.
        """
        ring, was_covered = self._ring, self._ring.is_covered
        if self._since is None:
            self._uncovered_at = trio.current_time()
            self._since, self._seen, self._lost_s = trio.current_time(), free_units(self._view.recent()), {}
        self._lost_s |= self._losses.lost_s(trio.current_time())
        timeout_s = recovery_timeout_s(self._job)
        sources = frozenset(self._losses.absent if is_without_source(error) else ())
        earliest_s = trio.current_time() + pause_s
        backoff_s = min(trio.current_time() - self._since, MAX_BACKOFF_S) if sources else 0.0
        again_s = trio.current_time() + AGAIN_S + backoff_s
        away, dead = self.away() | sources, set[str]()
        while was_covered or trio.current_time() < self._uncovered_at + timeout_s or self._is_overdue:
            reason = missing(error, {site: trio.current_time() - at for site, at in self._lost_s.items()}, sources)
            if drained := [site.name for site in self._view.recent().sites if site.drained]:
                reason += f"; paused or drained: {', '.join(drained[:4])}"
            if withholds_rent(ring, self._losses) and priced_devices(self._view.recent()) - ring.devices:
                reason += "; it rents nothing while a site may only be cut off"
            reason = "; ".join([reason, *passed_over(sleepers := self._view.sleepers.known())[:4]])
            if reason != ring.waiting or ring.wakes is not None:
                logger.warning("job %s waits for %s", ring.id, reason)
                ring.set_waiting(reason)
                self._on_change()
            dead |= {site for site in away if not self._view.alive(site)}
            for site in sorted(dead) if self._is_urgent else ():
                self._view.look_for(site)
            await self._pause(away if trio.current_time() < self._since + UNNOTICED_S else dead)
            if was_covered:
                self._uncovered_at = trio.current_time()
            if trio.current_time() < earliest_s:
                was_covered = ring.is_covered
                continue
            free = free_units(self._view.recent())
            has_changed = bool(free.keys() - self._seen.keys()) if sources else free != self._seen
            has_changed = has_changed or ring.is_covered != was_covered
            if isinstance(error, TopologyError) and error.lacks_paths:  # a site is back before its relay is known
                before, self._seen_paths = self._seen_paths, _paths(self._view.recent())
                has_changed = has_changed or bool(self._seen_paths - before)
            if any(map(self._view.alive, dead)):
                await self._somebody_is_back(sources)  # or the next plan would still avoid that site
                has_changed = True
            has_changed = has_changed or bool(_wakeable(self._view.sleepers.known()) - _wakeable(sleepers))
            if pause_s or has_changed or await self._somebody_is_back(sources) or trio.current_time() > again_s:
                self._seen = free
                return
        raise error

    @property
    def _is_overdue(self) -> bool:
        return bool(self._job.overdue) and self._job.is_desired

    @property
    def _is_urgent(self) -> bool:
        """Whether to look for lost sites actively: answers may wait for them, or the wait has only begun."""
        is_old = self._since is not None and trio.current_time() > self._since + RECOVERY_TIMEOUT_S
        return not (self._job.overdue or self._job.is_asleep or (is_old and self._ring.is_covered))

    async def _pause(self, expected: Collection[str]) -> None:
        """Sleep for `LOOK_S`, or until gossip counts one of the `expected` sites as alive."""
        with trio.move_on_after(LOOK_S):
            while True:
                await trio.sleep(RETURN_S if expected and self._is_urgent else LOOK_S)
                if any(map(self._view.alive, expected)):
                    return

    async def _somebody_is_back(self, sources: frozenset[str]) -> bool:
        """Whether a lost site or one of `sources` answers again. The job has no other capacity, so it may use it."""
        back = await answering(self._view, self._losses.sites(trio.current_time()) | sources)
        self._losses.pardon(back)
        for site in back:
            self._lost_s.pop(site, None)
        return bool(back)


async def await_rival_owner(ring: RingState, view: ClusterView) -> None:
    """Wait, for `YIELD_S` at most, while another site has the better claim to a ring's job.

    Both sides of an outage may own the job now. The worse claim is about to yield, and must take neither the other
    side's workers nor their memory.
    """
    with trio.move_on_after(YIELD_S):
        while view.running().get(ring.job.id, (ring.owner,))[0] != ring.owner:  # noqa: ASYNC110 - it has no events
            await trio.sleep(RETURN_S)


async def restored(ring: RingState, view: ClusterView, former: Plan) -> Plan | None:
    """A ring's `former` plan, which its idle workers may still hold. None if its devices are gone or taken."""
    await await_rival_owner(ring, view)
    plan = replace(ring.standbys.without_mirrors(ring.standbys.without_failed(former)), displaces=())
    if devices_of(plan) & ring.job.devices_beside(ring, only_placed=True):
        return None
    down = {ring.id, *(other.id for other in ring.job.rings if not other.is_placed)}
    return plan if fits(replace(plan, standbys=()), view.snapshot().without_workers(down)) else None


def recovery_timeout_s(job: OwnedJob) -> float:
    """How long the requests of a job wait for capacity."""
    return job.wanted.recovery_timeout or RECOVERY_TIMEOUT_S


def withholds_rent(ring: RingState, losses: RingLosses) -> bool:
    """Whether a ring that is down must not take priced devices now: rule 4 of `mesh.daemon.owner.ranking`."""
    if ring.is_ready or not any(other.is_placed for other in ring.job.rings if other is not ring):
        return False
    silent_s = losses.silent_s(trio.current_time())
    return not may_rent_to_restore(silent_s=silent_s, is_provisional=ring.job.ownership.provisional)


def priced_devices(snapshot: Snapshot) -> frozenset[str]:
    """The devices (`site/device`) that have a price, or whose site has."""
    devices = ((site, device) for site in snapshot.sites for device in site.devices)
    return frozenset(f"{site.name}/{d.name}" for site, d in devices if site.price_per_hour or d.price_per_hour)


async def answering(view: ClusterView, sites: Iterable[str]) -> set[str]:
    """Those of the sites that answer a ping within `LOOK_S`."""
    back: set[str] = set()

    async def ask(site: str) -> None:
        with suppress(MeshError):
            await view.peer(site).ping(LOOK_S)
            back.add(site)

    async with trio.open_nursery() as nursery:
        for site in sorted(sites):
            nursery.start_soon(ask, site)
    return back


def _paths(snapshot: Snapshot) -> set[tuple[str, str, str]]:
    """The source, target and relay of each path. A link names a lost relay until it has another."""
    return {(link.source, link.target, link.via) for link in snapshot.links if link.reachable or link.via}


def _wakeable(sleepers: Iterable[Sleeper]) -> set[str]:
    return {each.name for each in sleepers if not each.obstacle}


def missing(error: TopologyError | MeshError, lost_ago_s: Mapping[str, float], sources: Iterable[str] = ()) -> str:
    """What a job waits for, in words: `312 MiB on any site; frankfurt was lost 40 s ago`.

    `sources` are the absent sites that may have the weights which `error` lacks.
    """
    lacks = getattr(error, "missing_bytes", 0)
    what = f"{format_bytes(lacks)} on any site" if lacks else "a site that it can use"
    if names := " or ".join(sorted(sources)):
        what = f"{names}, because no site in reach has all of the weights"
    elif isinstance(error, PlanError):  # of a site whose memory another job took first
        what = f"memory: {error}"
    elif isinstance(error, WorkerError):
        what = f"a worker that stays up (is its machine short of memory?): {error}"
    elif isinstance(error, MeshError):
        what = f"another attempt, after: {error}"
    return "; ".join([what, *(f"{site} was lost {_ago(seconds)} ago" for site, seconds in lost_ago_s.items())])


def turn_s(job: str, attempt: int) -> float:
    """A deterministic jitter before a job retries after losing a race for memory, so that rivals do not retry
    together.
    """
    drawn = hashlib.blake2b(f"{job}/{attempt}".encode(), digest_size=2).digest()
    return RACE_S * int.from_bytes(drawn) / 2**16


def _ago(seconds: float) -> str:
    """Format an age coarsely (tens of seconds, minutes, hours), so that the published text rarely changes."""
    if seconds >= 7200:
        return f"{seconds // 3600:.0f} h"
    return f"{seconds // 10 * 10:.0f} s" if seconds < 120 else f"{seconds // 60:.0f} min"


def free_units(snapshot: Snapshot) -> dict[str, int]:
    """Free memory by device in units of `WORTH_BYTES`, so that smaller changes trigger no new plan."""
    sites = (site for site in snapshot.sites if not site.drained)
    devices = ((f"{site.name}/{each.name}", each) for site in sites for each in site.devices)
    return {key: device.free_bytes // WORTH_BYTES for key, device in devices}
