"""The interface between the host and a workload that serves no model, such as `mesh.training.daemon.host`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol

import trio

from mesh.daemon.host.hosted import HostedJob
from mesh.daemon.host.site_devices import SiteDevices
from mesh.daemon.host.workers import WorkerPool
from mesh.daemon.jobs.peers import LoadedShard, ProgressListener
from mesh.protocol.worker import FetchEvent
from mesh.wire.v1 import peer_pb2

#: Reserves so many bytes on a device for a worker that loads in the block, and ends the worker if that fails.
Reserve = Callable[[str, int], AbstractAsyncContextManager[None]]


class WorkerSlots(NamedTuple):
    """What the host lends a workload. `end_worker` stops a job's worker on a device, and frees its memory."""

    pool: WorkerPool
    devices: SiteDevices
    end_worker: Callable[[HostedJob, str], Awaitable[None]]


class HostedWorkload(Protocol):
    """Starts and follows the workers of one kind of job at this site. The host keeps their memory and epochs."""

    async def prepare(
        self, request: peer_pb2.PrepareRequest, job: HostedJob, reserve: Reserve, progress: ProgressListener
    ) -> LoadedShard:
        """Start or update the job's worker. Raises the errors of `PeerCalls.prepare`."""
        ...

    async def publish(self, request: peer_pb2.PublishRequest) -> peer_pb2.Published:
        """Turn the job's result at this site into a model. Raises MeshError."""
        ...

    async def fetch(self, job: HostedJob, device: str, lacks: FetchEvent) -> None:
        """Bring a worker what it has asked for from other sites."""
        ...

    def absorbs(self, job: HostedJob, event: peer_pb2.WorkerEvent, nursery: trio.Nursery) -> bool:
        """Handle an event of any job's worker. Returns whether the job's owner must not get it."""
        ...

    def worker_ended(self, job: HostedJob, device: str) -> None:
        """Clean up after a worker of any job."""
        ...

    def job_ended(self, job: HostedJob) -> None:
        """Forget any job whose last worker has ended."""
        ...
