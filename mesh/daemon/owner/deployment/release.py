"""Lets the workers of a ring go. Best effort: their leases expire anyway (`mesh.daemon.host.worker_cache`)."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from contextlib import suppress

import trio

from mesh.daemon.jobs.peers import ClusterView, hosts_of
from mesh.daemon.owner.decision.steps import Release
from mesh.daemon.owner.deployment.deploy import EpochSpec
from mesh.daemon.owner.deployment.readiness import reported
from mesh.daemon.owner.ring_state import RingState, wire_epoch
from mesh.daemon.owner.timing import CALL_S, TICK_S
from mesh.errors import MeshError
from mesh.wire.v1 import peer_pb2
from topology.plan import Plan
from topology.slots import device_of
from topology.survival.losses import site_of
from topology.workers import WorkerState

_PLAIN = EpochSpec()


class RingWorkers:
    """The releases of one ring. `lost()` gives the sites that are not to be called.

    `spawn` runs an async function in the daemon's nursery, so that a release can outlast the ring.
    """

    def __init__(
        self, ring: RingState, view: ClusterView, lost: Callable[[], Collection[str]], spawn: Callable[..., None]
    ) -> None:
        self._ring = ring
        self._view = view
        self._lost = lost
        self._spawn = spawn
        #: When the last release began.
        self.released_s = -math.inf
        #: The releases that began within the last second or are under way: when they began, and the event of their end.
        self._recent: dict[Release, tuple[float, trio.Event]] = {}

    def of(self, plan: Plan | None) -> frozenset[str]:
        """The workers (`site/device`) of a plan, with its standbys, its automatic mirrors and its prefiller."""
        if plan is None:
            return frozenset()
        listed = (each.key for workers in (plan.workers, plan.standbys) for each in workers)
        return frozenset(listed).union(self._ring.standbys.for_plan(plan).automatic_bytes)

    def start(self, step: Release) -> None:
        """Carry out a step in the background, unless the inventory may not show its last result yet."""
        if step not in self._pending():
            self._release(step)

    async def settle(self) -> None:
        """Wait for the releases under way, which would let a worker go that loads in the same epoch."""
        for _, is_done in list(self._recent.values()):
            await is_done.wait()

    async def keep_only(
        self,
        keep: frozenset[str],
        former: frozenset[str],
        *,
        ends: bool = False,
        all_rings: bool = False,
        at: Collection[str] | None = None,
    ) -> None:
        """Release the `former` workers that are not to `keep`, and wait for their sites, or only for those `at` some.

        If this `ends` them, the ring's idle workers end too, or those of `all_rings` of the job.
        """
        job, sites = self._ring.job, self._unused_at(keep, former)
        for site in () if keep else hosts_of(self._view, job.id):
            term = self._view.terms(site).get(job.id)
            is_own = term is not None and term.holder == job.owner  # a rival's workers may serve
            if is_own and (ends or (self._in_use({site}) and site not in self._lost())):  # such as those of a move
                sites.add(site)
        sites = sites if at is None else sites.intersection(at)
        step = Release(self._ring.id, frozenset(sites), keep, ends, all_rings)
        await self._release(step).wait()

    async def make_way(self, former: Plan | None, plan: Plan, spec: EpochSpec) -> None:
        """Release what the plan of a new epoch does not use, and end the workers that its `spec` suspects.

        This waits for the sites of `plan`, which need the memory. The sites that it drops may be slow.
        """
        ring, before = self._ring, self.of(former)
        ring.set_standbys(ring.standbys.for_plan(plan))
        if spec.ends_workers:
            await self.keep_only(frozenset(), before, ends=True)
            return
        keep = self.of(plan).difference([spec.suspect], _split_groups(former or plan, plan))
        sites = frozenset(self._unused_at(keep, before))
        self._release(Release(ring.id, sites.difference(plan.sites), keep), spec)
        if needed := sites.intersection(plan.sites):
            await self._release(Release(ring.id, needed, keep), spec).wait()

    def _unused_at(self, keep: frozenset[str], former: frozenset[str]) -> set[str]:
        """The sites with a worker that is not to `keep`: a `former` one, or one that they report beside the others."""
        unused = former.union(self._in_use(set(map(site_of, keep)))) - keep
        return set(map(site_of, unused)).difference(self._lost())

    def _in_use(self, sites: set[str]) -> set[str]:
        found = reported(self._view, self._ring.id, sites)
        return {key for key, worker in found.items() if worker.state is not WorkerState.IDLE}

    def _pending(self) -> dict[Release, tuple[float, trio.Event]]:
        since_s = trio.current_time() - TICK_S
        self._recent = {step: own for step, own in self._recent.items() if own[0] > since_s or not own[1].is_set()}
        return self._recent

    def _release(self, step: Release, spec: EpochSpec = _PLAIN) -> trio.Event:
        """Call the sites of a step. Returns the event that is set once all have answered, or had `CALL_S` for that."""
        ring, is_done = self._ring, trio.Event()
        if not (step.keep or ring.is_ready) and ring.standbys.automatic_bytes:
            ring.set_standbys(ring.standbys.for_plan(None))
        if not step.sites:
            is_done.set()
            return is_done
        self.released_s = trio.current_time()
        self._pending()[step] = self.released_s, is_done
        epoch, failure = wire_epoch(ring), spec.failed_group

        async def call(site: str) -> None:
            request = peer_pb2.ReleaseRequest(
                job=ring.id,
                epoch=epoch,
                keep=_devices_at(site, step.keep),
                ends=step.ends,
                all_rings=step.all_rings,
                suspect="".join(_devices_at(site, [spec.suspect])),
            )
            if failure is not None and site_of(failure.worker) == site:
                request.failed_group, request.group_failure = request.suspect, failure.cause
            with suppress(MeshError):  # gone or leaving: nobody subscribes to its workers any more
                await self._view.peer(site).release(request)

        async def call_all() -> None:
            try:
                with trio.move_on_after(CALL_S, shield=True):
                    async with trio.open_nursery() as nursery:
                        for site in sorted(step.sites):
                            nursery.start_soon(call, site)
            finally:
                is_done.set()

        self._spawn(call_all)
        return is_done


def _devices_at(site: str, workers: Collection[str]) -> list[str]:
    return [worker.partition("/")[2] for worker in sorted(workers) if site_of(worker) == site]


def _split_groups(former: Plan, following: Plan) -> list[str]:
    """The workers of GPU groups that `following` dissolves, and that hold a GPU which another worker needs."""
    needed = {device_of(worker.key) for worker in following.workers}
    old, new = ({tuple(s.key for s in each.shards) for each in p.stages if each.is_group} for p in (former, following))
    return [worker for worker, *members in old - new if needed.intersection(map(device_of, members))]
