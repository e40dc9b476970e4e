"""The wait of a ring that has no plan: what it lacks, since when, and how users are told."""

from __future__ import annotations

import hashlib
import logging
import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final

import trio

from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.sleepers import passed_over
from mesh.daemon.owner.decision.facts import Setback
from mesh.daemon.owner.decision.ranking import may_rent_to_restore
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.planning.losses import RingLosses
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.timing import AGAIN_S, GLANCE_S, GOSSIP_S, OUTAGE_S, TICK_S
from mesh.errors import MeshError, PlanError, WorkerError
from mesh.protocol.job_states import JobState
from topology import TopologyError
from topology.snapshot import Snapshot
from topology.units import format_bytes

logger = logging.getLogger(__name__)

#: How long requests, and a job that nobody holds, wait by default.
RECOVERY_TIMEOUT_S: Final = OUTAGE_S
#: Within this time an owner yields to a better claim, or has found it stale (`mesh.daemon.owner.succession.successor`).
YIELD_S: Final = 2 * GOSSIP_S
#: How long a new job waits for paths between live sites. After a start, a site is a member before it has its paths.
PATHS_S: Final = AGAIN_S / 2
#: Smaller changes of free memory are no reason to plan again.
WORTH_BYTES: Final = 16 << 20


class Shortage:
    """One ring's wait for a plan, over all of its attempts. `RingView` explains the public attributes.

    `on_change` publishes the job's new `waiting` text.
    """

    def __init__(
        self, job: OwnedJob, ring: RingState, view: ClusterView, losses: RingLosses, on_change: Callable[[], None]
    ) -> None:
        self._on_change = on_change
        self._ring, self._job = ring, job
        self._view = view
        self._losses = losses
        self.setback: Setback | None = None
        self.since_s = self.needed_since_s = math.inf
        #: Whether another ring covered this one at the setback, and what to tell users in place of its error.
        self._was_covered = False
        self._what = ""
        self._lost_s: dict[str, float] = {}
        self._paths_until_s = math.inf

    @property
    def has_begun(self) -> bool:
        """Whether the ring has waited since it last served."""
        return self.since_s < math.inf

    def begin(self, setback: Setback, what: str = "") -> None:
        """Record why the ring has no plan now."""
        self.setback, self._what, self._was_covered = setback, what, self._ring.is_covered
        self._lost_s = {site: at for site, at in self._lost_s.items() if site in self._losses.absent}

    def review(self) -> None:
        """Forget a setback from before the ring gained or lost its cover, since other rules hold for it now."""
        if self.setback is not None and self._was_covered != self._ring.is_covered:
            self.setback = None

    def over(self) -> None:
        """End the wait and reset its deadline."""
        self.setback, self.since_s, self.needed_since_s, self._lost_s = None, math.inf, math.inf, {}

    def awaits_paths(self, error: TopologyError | MeshError) -> bool:
        """Whether a first plan lacks paths, and has not done so for `PATHS_S` yet."""
        if not (isinstance(error, TopologyError) and error.lacks_paths):
            return False
        self._paths_until_s = min(self._paths_until_s, trio.current_time() + PATHS_S)
        return trio.current_time() < self._paths_until_s

    def away(self) -> frozenset[str]:
        """The sites of the ring that are lost, by its own experience or by gossip."""
        lost, sites = self._losses.sites(trio.current_time()), self._ring.plan.sites if self._ring.plan else ()
        return frozenset(site for site in sites if site in lost or not self._view.alive(site))

    @property
    def sources(self) -> frozenset[str]:
        """The absent sites that may have the weights which the ring lacks."""
        return frozenset(self._losses.absent if self.setback and self.setback.lacks_source else ())

    @property
    def is_urgent(self) -> bool:
        """Whether to look for lost sites actively: answers may wait for them, or the wait has only begun."""
        is_old = trio.current_time() > self.since_s + RECOVERY_TIMEOUT_S
        return not (self._job.overdue or self._job.is_asleep or (is_old and self._ring.is_covered))

    def show(self, *, is_overdue: bool) -> None:
        """Keep the ring's status up to date with its setback. If the job `is_overdue`, its requests fail."""
        assert self.setback is not None, "a ring waits only after a setback"
        ring, job, error, now = self._ring, self._job, self.setback.error, trio.current_time()
        self.since_s = min(self.since_s, now)
        self.needed_since_s = now if ring.is_covered else min(self.needed_since_s, now)
        self._lost_s |= self._losses.lost_s(now)
        reason = self._what or self._reason(error)
        if reason != ring.waiting or ring.wakes is not None:
            logger.warning("job %s waits for %s", ring.id, reason)
            ring.transition(JobState.RECOVERING if ring.plan is not None else ring.state)
            ring.set_waiting(reason)
            self._on_change()
        if is_overdue:
            job.overdue = PlanError(f"job {job.id} waits for {missing(error, {})}: try again later")
            self._on_change()

    def _reason(self, error: Exception) -> str:
        ring, recent = self._ring, self._view.recent()
        ago_s = {site: trio.current_time() - at for site, at in self._lost_s.items()}
        parts = [missing(error, ago_s, self.sources)]
        if drained := [site.name for site in recent.sites if site.drained]:
            parts.append(f"paused or drained: {', '.join(drained[:4])}")
        if withholds_rent(ring, self._losses) and priced_devices(recent) - ring.devices:
            parts.append("it rents nothing while a site may only be cut off")
        return "; ".join([*parts, *passed_over(self._view.sleepers.known())[:4]])


async def await_rival_owner(ring: RingState, view: ClusterView) -> None:
    """Wait, for `YIELD_S` at most, while another site has the better claim to a ring's job.

    Both sides of an outage may own the job now. The worse claim is about to yield, and must take neither the other
    side's workers nor their memory.
    """
    with trio.move_on_after(YIELD_S):
        while view.running().get(ring.job.id, (ring.owner,))[0] != ring.owner:  # noqa: ASYNC110 - it has no events
            await trio.sleep(GLANCE_S)


def recovery_timeout_s(job: OwnedJob) -> float:
    """How long the requests of a job wait for capacity."""
    return job.wanted.recovery_timeout or RECOVERY_TIMEOUT_S


def withholds_rent(ring: RingState, losses: RingLosses) -> bool:
    """Whether a ring that is down must not take priced devices now: rule 4 of `mesh.daemon.owner.decision.ranking`."""
    if ring.is_ready or not any(other.is_placed for other in ring.job.rings if other is not ring):
        return False
    silent_s = losses.silent_s(trio.current_time())
    return not may_rent_to_restore(silent_s=silent_s, is_provisional=ring.job.ownership.provisional)


def priced_devices(snapshot: Snapshot) -> frozenset[str]:
    """The devices (`site/device`) that have a price, or whose site has."""
    devices = ((site, device) for site in snapshot.sites for device in site.devices)
    return frozenset(f"{site.name}/{d.name}" for site, d in devices if site.price_per_hour or d.price_per_hour)


async def answering(view: ClusterView, sites: Iterable[str]) -> set[str]:
    """Those of the sites that answer a ping within `TICK_S`."""
    back: set[str] = set()

    async def ask(site: str) -> None:
        with suppress(MeshError):
            await view.peer(site).ping(TICK_S)
            back.add(site)

    async with trio.open_nursery() as nursery:
        for site in sorted(sites):
            nursery.start_soon(ask, site)
    return back


def missing(error: Exception, lost_ago_s: Mapping[str, float], sources: Iterable[str] = ()) -> str:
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
    return GOSSIP_S * int.from_bytes(drawn) / 2**16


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
