"""Decides whom this site obeys for a job, from the calls alone (`mesh.daemon.jobs.terms`).

A caller becomes the holder of a job here if all of these are true:

1. Its appointments lead from the job's origin to it.
2. Its term is not below the one that this site obeys.
3. The present holder does not answer that it still owns the job.

A successor asks the hosts about rule 3 before it takes a job over, as in Raft's pre-vote. That changes nothing here, so
a takeover that one host refuses has nothing to undo at the others.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import trio

from mesh.daemon.host.hosted import HostedJobs, OfJob
from mesh.daemon.jobs.ids import job_of_ring
from mesh.daemon.jobs.terms import Term, origin_of, term_of
from mesh.errors import FENCED, JobNotFound, NotAllowed, RequestError, WorkerError

#: Of two owners that meet, one yields within this time. So a caller is refused only after it, and for as long a holder
#: that has not answered is not asked again: each time would cost a successor a timeout.
YIELD_S: Final = 5.0
_ASK_S: Final = 0.2


class Fencing:
    """Changes the terms of the hosted `jobs` of `site`.

    `leads(job, origin, site, chain)` is `Appointments.leads`, and `owns(site, job)` asks a site whether it owns a job.
    """

    def __init__(
        self,
        site: str,
        jobs: HostedJobs,
        leads: Callable[[str, str, str, Sequence[bytes]], bool],
        owns: Callable[[str, str], Awaitable[bool]],
    ) -> None:
        self._site = site
        self._jobs = jobs
        self._leads = leads
        self._owns = owns
        #: Until when a term counts as given up, by its job's id and the term.
        self._vacant_until: dict[tuple[str, Term], float] = {}

    async def claim(self, request: OfJob) -> None:
        """Make the caller the holder of its job. Raises NotAllowed for rule 1, and WorkerError for the others."""
        wanted, until = term_of(request.epoch), trio.current_time() + YIELD_S
        if (held := self._jobs.term(request)) is None or held.holder != wanted.holder:
            self._check_appointments(request)
        while (held := self._jobs.term(request)) is not None and held.holder != wanted.holder:
            if wanted < held or trio.current_time() > until:
                raise WorkerError(f"job {request.job} of {wanted.holder} is {held.holder}'s now", reason=FENCED)
            if not await self._is_vacant(request, held):
                await trio.sleep(_ASK_S)
            elif self._jobs.term(request) == held:
                break
        self._jobs.obey(request, trio.current_time())

    async def pre_vote(self, request: OfJob) -> None:
        """Return if the caller may take its job over.

        Raises NotAllowed for rule 1, RequestError for rule 3, and JobNotFound if the job is unknown here.
        """
        self._check_appointments(request)
        if (held := self._jobs.term(request)) is None:
            raise JobNotFound(f"{self._site} has no worker for job {request.job}")
        if held.holder != request.epoch.owner and not await self._is_vacant(request, held):
            raise RequestError(f"job {request.job}: {held.holder} is not lost, it answers {self._site}")

    def _check_appointments(self, request: OfJob) -> None:
        epoch = request.epoch
        if not self._leads(job_of_ring(request.job), origin := origin_of(epoch), epoch.owner, epoch.appointments):
            raise NotAllowed(f"{origin} did not appoint {epoch.owner} as a successor for job {request.job}")

    async def _is_vacant(self, request: OfJob, term: Term) -> bool:
        job, now = job_of_ring(request.job), trio.current_time()
        self._vacant_until = {key: until for key, until in self._vacant_until.items() if until > now}
        if (job, term) not in self._vacant_until and not await self._owns(term.holder, job):
            self._vacant_until[job, term] = trio.current_time() + YIELD_S
        return (job, term) in self._vacant_until
