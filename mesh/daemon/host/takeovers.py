"""Decides whether a successor gets the local workers of a job whose owner is lost."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from mesh.daemon.host.hosted import HostedJobs
from mesh.daemon.jobs.appointments import Appointment
from mesh.daemon.jobs.ids import job_of_ring
from mesh.errors import JobNotFound, NotAllowed, RequestError
from mesh.wire.v1 import peer_pb2


async def always_responds(site: str) -> bool:
    """The default liveness check (`responds`): always True, so a site counts as alive while its connection is open."""
    return True


class Takeovers:
    """Transfers the hosted `jobs` of `site` to their successors (`mesh.daemon.owner.succession`).

    `appoints(job, owner, site, proof)` verifies that a job's owner appointed a site as its successor, and
    `responds(site)` returns whether a site is alive as seen from here.
    """

    def __init__(
        self,
        site: str,
        jobs: HostedJobs,
        appoints: Callable[[str, str, str, bytes], bool] = lambda job, owner, site, proof: False,
        responds: Callable[[str], Awaitable[bool]] = always_responds,
    ) -> None:
        self._site = site
        self._jobs = jobs
        self._appoints = appoints
        self._responds = responds

    async def inherit(self, request: peer_pb2.InheritRequest) -> None:
        """Make the caller the owner of a job whose previous owner is lost.

        Raises NotAllowed if that owner did not appoint the caller, JobNotFound if the job is unknown here, and
        RequestError if the previous owner, or another successor that has taken over, still looks alive from here.
        """
        try:
            former, successors, *_ = Appointment.read(request.appointment)
        except ValueError as error:
            raise RequestError(f"the appointment is {error}") from None
        owner = request.epoch.owner
        if not self._appoints(job_of_ring(request.job), former, owner, request.appointment):
            raise NotAllowed(f"{former} did not appoint {owner} as its successor for job {request.job}")
        job = self._jobs.of(former, request.job)
        if job is None:
            raise JobNotFound(f"{self._site} has no worker for job {request.job} of {former}")
        # A live owner is also unsubscribed between two epochs.
        if job.epoch[1] == former and (job.listeners or request.only_silent) and await self._responds(former):
            raise RequestError(f"job {request.job}: {former} is not lost, it listens to {self._site}")
        # The sites of a region seldom fail in the same instant, so an earlier successor may have claimed the workers.
        if (heir := job.epoch[1]) != owner and heir in successors and not await self._responds(heir):
            former = heir
        if (job := self._jobs.inherit(request.job, former, owner)) is not None:
            job.unsubscribe_all(trio.current_time())
