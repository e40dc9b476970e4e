"""Reclaims the spare memory that jobs took by default (`topology.cache_size`) when another job or a task needs it.

The site publishes spare memory as free, so planners count on it. A new worker or task that needs the
memory waits, while the owners of the jobs that hold it get a `ReclaimEvent` each second and shrink their KV caches.
The memory of idle workers (`mesh.daemon.host.worker_cache`) is spare too. `mesh.daemon.jobs.memory` has the order.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

import trio

from mesh.daemon.host.hosted import HostedJob, HostedJobs
from mesh.daemon.host.site_devices import SiteDevices
from mesh.daemon.jobs.memory import Claim, Claimant, Purpose, Rank, victims
from mesh.daemon.jobs.peers import ProgressListener
from mesh.daemon.jobs.progress import LoadStep
from mesh.errors import PlanError
from mesh.wire.v1 import peer_pb2
from topology.slots import device_of

logger = logging.getLogger(__name__)

#: How long a worker waits for memory. A job shrinks at once, unless a request under way needs its long context.
RECLAIM_S: Final = 1800.0
#: How often `ReclaimEvent` is resent, and how often a waiting worker checks whether it fits.
REMIND_S, LOOK_S = 1.0, 0.05
#: Jobs split the remaining spare memory equally. After this long, one job evidently cannot shrink, so all spare memory
#: is reclaimed.
SHARING_S: Final = 10.0


class SpareMemory:
    """Tracks and reclaims spare memory: extra KV cache that jobs took by default and give up when others need it."""

    def __init__(self, site: str, jobs: HostedJobs, devices: SiteDevices) -> None:
        self._site = site
        self._jobs = jobs
        self._devices = devices
        #: Returns the bytes that tasks hold or wait for, by device.
        self.of_tasks: Callable[[], Mapping[str, int]] = dict
        #: Begins to end the idle workers in some slots of a job.
        self.end_idle: Callable[[HostedJob, frozenset[str]], None] = lambda job, slots: None
        self._tasks_bytes: Mapping[str, int] = {}

    def lent_bytes(self) -> dict[str, int]:
        """The bytes on each device that are published as free but used by tasks or jobs' spare KV caches. Omits
        zeros, and idle workers.
        """
        shared = (local.device.name for local in self._devices if not local.device.exclusive)
        caches = {name: sum(job.spare_on(name) for job in self._jobs) for name in shared}
        return dict(Counter(caches) + Counter(self._tasks_bytes))

    def by_device(self) -> dict[str, int]:
        """The bytes that can be reclaimed from jobs' KV caches and idle workers, by device.

        Omits devices with none, and devices that only one process can open.
        """
        shared = [local.device.name for local in self._devices if not local.device.exclusive]
        found = {name: sum(self._holders(name).values()) for name in shared}
        return {name: size for name, size in found.items() if size}

    def _holders(self, device: str) -> dict[str, int]:
        """The bytes that can be reclaimed from each job on a device, by job name."""
        found = {job.name: job.spare_on(device) + self._devices.idle_bytes(job, device) for job in self._jobs}
        return {name: size for name, size in found.items() if size}

    async def make_space(
        self,
        job: HostedJob,
        slot: str,
        memory_bytes: int,
        progress: ProgressListener,
    ) -> bool:
        """Reclaim other jobs' spare memory until a worker of `job` fits. Returns whether the call had to wait.

        Returns at once if even all spare memory would not be enough. A wait longer than `REMIND_S` is reported to
        `progress`. Raises PlanError after `RECLAIM_S`.
        """
        device, began = device_of(slot), trio.current_time()
        reminded: float | None = None
        while True:
            holders = self._holders(device)
            holders.pop(job.name, None)
            lacking = memory_bytes - self._devices.room_bytes(job, slot)
            if not 0 < lacking <= sum(holders.values()):
                if reminded is not None:
                    progress(0, 0, LoadStep.WAITING_FOR_MEMORY)
                return reminded is not None
            now = trio.current_time()
            if now - began > RECLAIM_S:
                raise PlanError(
                    f"{self._site}/{device} has no room while job {min(holders)} serves a long request: try again later"
                )
            if reminded is None or now - reminded >= REMIND_S:
                if reminded is None:
                    logger.info("job %s waits for memory of %s that %s took by default", job.name, device, min(holders))
                else:
                    progress(0, lacking, LoadStep.WAITING_FOR_MEMORY)
                reminded = now
                wanted = lacking if now - began < SHARING_S else sum(holders.values())
                self._reclaim(device, Claimant(job.name, job.epoch[1], Purpose.WORKER), wanted)
            await trio.sleep(LOOK_S)

    def follow_tasks(self) -> bool:
        """Ask jobs to give up the spare memory that users' tasks are waiting for.

        Call it each second. Returns whether `lent_bytes` changed.
        """
        before, self._tasks_bytes = self._tasks_bytes, self.of_tasks()
        free = self._devices.free_bytes() if self._tasks_bytes else {}
        for device, wanted in self._tasks_bytes.items():
            if wanted > free.get(device, wanted):
                self._reclaim(device, Claimant("", "", Purpose.TASK), wanted - free[device])
        return before != self._tasks_bytes

    def _claim(self, job: HostedJob, device: str) -> Claim:
        rank = Rank.IDLE if self._devices.idle_bytes(job, device) else Rank.SPARE
        return Claim(job.name, job.epoch[1], used_s=job.orphaned_at or 0.0, rank=rank)

    def _reclaim(self, device: str, claimant: Claimant, lacking: int) -> None:
        """Free `lacking` bytes plus the device's reserve: limit the holders' spare memory, and end idle workers."""
        holders, caches = self._holders(device), {}
        for claim in victims(claimant, [self._claim(self._jobs.by_name[name], device) for name in holders]):
            if claim.rank is Rank.SPARE:
                caches[claim.id] = holders[claim.id]
            elif lacking > sum(caches.values()):
                lacking -= holders[claim.id]
                job = self._jobs.by_name[claim.id]
                self.end_idle(job, self._devices.idle_on(job, device))
        known = self._devices.of(device).device
        kept = max(0, sum(caches.values()) - lacking - int(known.reserve * known.memory_bytes))
        for name in caches if lacking > 0 else ():
            job = self._jobs.by_name[name]
            event = peer_pb2.WorkerEvent(
                device=device,
                epoch=peer_pb2.Epoch(counter=job.epoch[0], owner=job.epoch[1]),
                reclaim=peer_pb2.ReclaimEvent(keep_bytes=kept // len(caches)),
            )
            for listener in list(job.listeners):
                listener.send_nowait(event)
