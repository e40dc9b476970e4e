"""Evicts the jobs of lower priority whose devices a plan needs."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final

import trio

from mesh.daemon.jobs.deadlines import DISPLACE_DEADLINE_S
from mesh.daemon.jobs.memory import Claim, Claimant, Purpose
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.timing import STEADY_S, TICK_S
from mesh.errors import DeadlineExceeded, MeshError, RequestError
from mesh.wire.v1 import peer_pb2

logger = logging.getLogger(__name__)

#: How long a new job waits for a model that nobody holds to finish its answers, and how often it asks.
FINISH_S: Final = 3 * STEADY_S
POLL_S: Final = TICK_S / 2


class Eviction:
    """The next eviction of a ring, which runs in `scope`, and sets `done` when the memory is free."""

    def __init__(self) -> None:
        self.reason = ""
        self.scope = trio.CancelScope()
        self.done = trio.Event()

    def interrupt(self, reason: str) -> None:
        """Have the ring end its workers."""
        self.reason = reason
        self.scope.cancel()

    async def request(self, reason: str) -> None:
        """Interrupt the ring, and wait until its workers are gone. The caller sets the timeout."""
        self.interrupt(reason)
        await self.done.wait()


async def evict_for(view: ClusterView, by: Claimant, jobs: Sequence[str]) -> list[str]:
    """Evict the `jobs` whose memory a plan needs, each through its owner. A job that has already ended is no error.

    Returns the ids of the jobs that stay because they have requests.
    """
    answering = []

    async def one(victim: Claim) -> None:
        only_idle = by.spares_answers(victim.priority)
        request = peer_pb2.DisplaceRequest(
            job=victim.id, by=by.id, priority=by.evicting_priority, owner=by.owner, only_idle=only_idle
        )
        try:
            await view.peer(victim.owner).displace(request)
        except MeshError as error:
            if isinstance(error, RequestError) and error.field == "only_idle":
                answering.append(victim.id)
            else:
                logger.warning("job %s could not evict %s: %s", by.id, victim.id, error)

    with trio.move_on_after(DISPLACE_DEADLINE_S):
        async with trio.open_nursery() as nursery:
            for claim in view.claims() if jobs else ():
                if claim.id in jobs:
                    nursery.start_soon(one, claim)
    return sorted(answering)


async def evict_when_idle(view: ClusterView, by: RingState, jobs: Sequence[str], on_change: Callable[[], None]) -> None:
    """Evict each of the `jobs` once it has no request, and after `FINISH_S` in any case.

    A job that `is_requested` raises DeadlineExceeded then.
    """
    deadline, claimant = trio.current_time() + FINISH_S, by.claimant(Purpose.START)
    by.set_waiting(f"job {jobs[0]} to finish its answers")
    on_change()
    while jobs:
        await trio.sleep(POLL_S)
        if trio.current_time() >= deadline:
            if by.job.is_requested:
                raise DeadlineExceeded(f"{by.job.model_name} has waited {FINISH_S:.0f} s for {by.waiting}: try again")
            claimant = claimant._replace(purpose=Purpose.RECOVERY)
        jobs = await evict_for(view, claimant, jobs)
    by.set_waiting("")
    on_change()
