"""The web page's handlers that list, plan, start and stop models: `mesh list`, `plan`, `submit` and `stop`.

Each calls the gRPC service's own method, so rights, quotas and the rules for model names are the same.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio
from starlette.responses import JSONResponse, Response

from mesh.daemon.dashboard.bodies import check_origin, read_body
from mesh.daemon.http.middleware import AuthenticatedRequest
from mesh.daemon.trust.guard import may_call, user_of
from mesh.errors import DeadlineExceeded, MeshError, PlanError, RequestError
from mesh.names.listing import free_by_device, listing, to_plan
from mesh.protocol.values import JobStatus
from mesh.rpc.channel import PLAN_S
from mesh.wire.v1 import mesh_pb2

if TYPE_CHECKING:
    from mesh.daemon.network.view import MeshView
    from mesh.daemon.services.mesh_service import MeshServicer
    from mesh.daemon.services.model_directory import ModelDirectory


class ModelControls:
    """The handlers behind the web page's view of models. Their callers are authenticated and admitted already."""

    def __init__(self, service: MeshServicer, directory: ModelDirectory | None, view: MeshView) -> None:
        self._service = service
        self._directory = directory
        self._view = view

    async def list(self, call: AuthenticatedRequest) -> Response:
        """The document of `mesh list --json`, and whether the caller's role `may_start` and stop models.

        It does not wait for the planner: the page asks `fits` about the models in `to_plan`.
        """
        held = {} if self._directory is None else await self._directory.describe(user_of(call.caller, self._view.site))
        statuses = self._service.statuses()
        for status in statuses:
            status.ClearField("plan_json")  # it is large, and not needed here
        found = listing(map(JobStatus.from_wire, statuses), held, *free_by_device(self._view.recent()))
        names = [row["name"] for row in to_plan(found, held)]
        return JSONResponse({**found, "to_plan": names, "may_start": may_call(call.caller, "Mesh/Submit")})

    async def fits(self, call: AuthenticatedRequest) -> Response:
        """Whether the planner finds a plan for the body's model; null if it cannot be asked, as for a damaged file."""
        spec, fits = _job_spec(call), None
        with trio.move_on_after(PLAN_S):
            try:
                await self._service.plan(spec, call.caller)
                fits = True
            except MeshError as error:
                fits = False if isinstance(error, PlanError) else None
        return JSONResponse({"fits": fits})

    async def plan(self, call: AuthenticatedRequest) -> Response:
        """The plan that the body's model would get. Raises PlanError if it does not fit."""
        spec = _job_spec(call)
        with trio.move_on_after(PLAN_S):
            return Response((await self._service.plan(spec, call.caller)).json, media_type="application/json")
        raise _too_slow(spec)

    async def start(self, call: AuthenticatedRequest) -> Response:
        """Submit the body's model, and answer once the job has a plan or has begun to download."""
        spec = _job_spec(call)
        with trio.move_on_after(PLAN_S):
            return _job_response(await self._service.submit(spec, call.caller))
        raise _too_slow(spec)

    async def stop(self, call: AuthenticatedRequest) -> Response:
        """End the job in the path, whichever peer owns it."""
        check_origin(call)
        job = mesh_pb2.JobRef(job=call.request.path_params["job"])
        return _job_response(await self._service.cancel(job, call.caller, call.credential))


def _job_spec(call: AuthenticatedRequest) -> mesh_pb2.JobSpec:
    """Parse a body `{"model": NAME}`. Raises RequestError, NotAllowed."""
    body = read_body(call)
    model = body.get("model") if isinstance(body, dict) and len(body) == 1 else None
    if not isinstance(model, str) or not model.strip() or not model.strip().isprintable():
        raise RequestError('the body must be {"model": NAME}, with a printable name', field="model")
    return mesh_pb2.JobSpec(model=model.strip(), strategy="auto")


def _job_response(status: mesh_pb2.JobStatus) -> JSONResponse:
    return JSONResponse({"job": status.job, "state": status.state})


def _too_slow(spec: mesh_pb2.JobSpec) -> DeadlineExceeded:
    return DeadlineExceeded(f"{spec.model:.200} has no plan after {PLAN_S:.0f} s: try again")
