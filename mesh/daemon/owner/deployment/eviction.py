"""Evicts the jobs of lower priority whose devices a plan needs."""

from __future__ import annotations

import logging

import trio

from mesh.daemon.jobs.deadlines import DISPLACE_DEADLINE_S
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.job import OwnedJob
from mesh.errors import MeshError
from mesh.wire.v1 import peer_pb2
from topology import Plan

logger = logging.getLogger(__name__)


class Eviction:
    """The next eviction of a served model. Its coordinator runs in `scope`, and sets `done` when the memory is free."""

    def __init__(self) -> None:
        self.reason = ""
        self.scope = trio.CancelScope()
        self.done = trio.Event()

    async def request(self, reason: str) -> None:
        """Interrupt the coordinator, and wait until its workers are gone. The caller sets the timeout."""
        self.reason = reason
        self.scope.cancel()
        await self.done.wait()


async def evict_for(view: ClusterView, by: OwnedJob, plan: Plan) -> None:
    """Evict the jobs whose memory the plan needs (`Plan.displaces`), each through its owner.

    A job that has already ended is no error.
    """
    running = view.running() if plan.displaces else {}

    async def one(job: str) -> None:
        request = peer_pb2.DisplaceRequest(
            job=job, by=by.id, priority=by.priority, owner=by.owner, only_idle=by.is_scaled
        )
        try:
            await view.peer(running[job][0]).displace(request)
        except MeshError as error:
            logger.warning("job %s could not evict %s: %s", by.id, job, error)

    with trio.move_on_after(DISPLACE_DEADLINE_S):
        async with trio.open_nursery() as nursery:
            for job in plan.displaces:
                if job in running:
                    nursery.start_soon(one, job)
