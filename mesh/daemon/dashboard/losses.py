"""The web page's what-if analysis of losing sites: `mesh whatif` in a browser."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from starlette.responses import Response

from mesh.daemon.http.middleware import AuthenticatedRequest
from mesh.errors import MeshError
from mesh.protocol.job_states import ENDED
from mesh.wire.v1 import mesh_pb2

if TYPE_CHECKING:
    from mesh.daemon.jobs.helpers import Helpers
    from mesh.daemon.network.view import MeshView
    from mesh.daemon.owner.registry import Registry
    from mesh.daemon.services.any_job import AnyJob
from mesh.names.entries import JobLocation


class LossForecast:
    """Predicts the effect of losing sites, by replanning all jobs without them in a helper process."""

    def __init__(self, view: MeshView, registry: Registry, jobs: AnyJob, helpers: Helpers) -> None:
        self._view = view
        self._registry = registry
        self._jobs = jobs
        self._helpers = helpers

    async def predict(self, call: AuthenticatedRequest) -> Response:
        """The loss of the sites in the query's `lose`; without any, the worst losses of one site."""
        lost = call.request.query_params.getlist("lose")
        live = [job for job in self._jobs.known(call.caller) if job.state not in ENDED]
        jobs = [placed for job in live if (placed := await self._placed(job, call)) is not None]
        async with self._registry.plan_limiter.place():
            found = await self._helpers.losses(self._view.snapshot(), jobs, lost)
        return Response(found, media_type="application/json")

    async def _placed(self, job: JobLocation, call: AuthenticatedRequest) -> dict[str, Any] | None:
        """Fetch a job's plan, strategy and constraints from its owner; None if it has no plan or the call fails."""
        try:
            detail = json.loads(
                (await self._jobs.describe(mesh_pb2.JobRef(job=job.job), call.caller, call.credential)).json
            )
        except MeshError:
            return None
        owner = self._jobs.site_of(job.job) or self._view.site
        spec = {key: detail.get(key) for key in ("plan", "strategy", "constraints", "positions", "withheld")}
        return {"job": job.job, "owner": owner, **spec} if spec["plan"] else None
