"""Takes a request for a service to the job that holds the service's name, until its answer begins.

From its first token on, a request stays with its job, so no answer has parts of two revisions.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing

import trio

from mesh.daemon.jobs.revisions import Carrier, Services
from mesh.daemon.owner.timing import GLANCE_S, GOSSIP_S
from mesh.daemon.services.entry import RequestEntry
from mesh.daemon.serving.streams import Events
from mesh.daemon.trust.guard import Caller
from mesh.errors import JobCancelled, JobNotFound, MeshError
from mesh.wire.v1 import mesh_pb2


class ServiceRequests:
    """Stands before `entry`, and has its methods. `services()` returns those of the mesh."""

    def __init__(self, entry: RequestEntry, services: Callable[[], Services]) -> None:
        self._entry = entry
        self._services = services

    def generate(
        self, request: mesh_pb2.GenerateRequest, caller: Caller, credential: str, *, may_switch: bool = False
    ) -> Events:
        """See `RequestEntry.generate`."""
        if request.service and not request.received:
            return self._following(request, caller, credential, may_switch=may_switch)
        return self._entry.generate(_for_job(request, request.job), caller, credential, may_switch=may_switch)

    async def _following(
        self, request: mesh_pb2.GenerateRequest, caller: Caller, credential: str, *, may_switch: bool
    ) -> Events:
        job, holder = self._first(request)
        while True:
            is_first, has_begun = True, False
            try:
                events = self._entry.generate(_for_job(request, job), caller, credential, may_switch=may_switch)
                async with aclosing(events):
                    async for event in events:
                        if is_first and holder is not None:
                            event.job, event.revision = job, holder.revision.system_fingerprint
                        is_first, has_begun = False, has_begun or bool(event.token_ids) or event.HasField("output")
                        yield event
                return
            except MeshError as error:
                if has_begun or (holder := await self._next(request.service, job, holder, error)) is None:
                    raise
                job = holder.job

    async def tokenize(self, request: mesh_pb2.GenerateRequest, caller: Caller, credential: str) -> mesh_pb2.Tokenized:
        """See `RequestEntry.tokenize`."""
        job, holder = self._first(request)
        while True:
            try:
                return await self._entry.tokenize(_for_job(request, job), caller, credential)
            except MeshError as error:
                if not request.service or (holder := await self._next(request.service, job, holder, error)) is None:
                    raise
                job = holder.job

    def _first(self, request: mesh_pb2.GenerateRequest) -> tuple[str, Carrier | None]:
        """The job to ask first, and the same as a carrier if it holds the name of the request's service."""
        holder = self._services().by_id(request.service) if request.service else None
        if holder is None or (request.is_routed and holder.job != request.job):
            return request.job, None
        return holder.job, holder

    async def _next(self, service: str, job: str, former: Carrier | None, error: MeshError) -> Carrier | None:
        """The job that has taken a service over from one that has failed a request; None if there is none.

        A job's end can reach this peer before the gossip that says who has its name now.
        """
        may_have_ended = isinstance(error, JobCancelled | JobNotFound) or bool(former and former.revision.is_on_trial)
        deadline = trio.current_time() + GOSSIP_S * may_have_ended
        while (holder := self._services().by_id(service)) is None or holder.job == job:
            if trio.current_time() >= deadline:
                return None
            await trio.sleep(GLANCE_S)
        return holder


def _for_job(request: mesh_pb2.GenerateRequest, job: str) -> mesh_pb2.GenerateRequest:
    """A request for one job, which no other peer takes any further."""
    if not request.service:
        return request
    own = mesh_pb2.GenerateRequest()
    own.CopyFrom(request)
    own.job, own.service = job, ""
    return own
