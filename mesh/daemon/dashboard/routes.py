"""The routes of the dashboard."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from starlette.responses import JSONResponse, Response
from starlette.routing import BaseRoute, Route
from starlette.types import ASGIApp

from mesh.daemon.dashboard.documents import Documents
from mesh.daemon.dashboard.feed import Feed
from mesh.daemon.dashboard.files import StaticFiles
from mesh.daemon.dashboard.losses import LossForecast
from mesh.daemon.dashboard.models import ModelControls
from mesh.daemon.dashboard.site import INVITE, PAUSE, SiteControls
from mesh.daemon.http.middleware import AuthenticatedRequest, AuthMiddleware
from mesh.daemon.trust.guard import Caller
from mesh.wire.v1 import mesh_pb2

if TYPE_CHECKING:
    from mesh.daemon.services.any_job import AnyJob


class Dashboard:
    """The dashboard's handlers: `/` and everything below `/page`.

    The static files are public; the data that they show needs authentication, like the rest of the API.
    """

    def __init__(
        self,
        documents: Documents,
        jobs: AnyJob,
        losses: LossForecast,
        models: ModelControls,
        usage: Callable[[Caller, int], dict[str, Any]],
        *,
        site: SiteControls,
    ) -> None:
        self._site = site
        self._usage = usage
        self._documents = documents
        self._jobs = jobs
        self._losses = losses
        self._models = models
        self._feed = Feed(documents.topics())

    def routes(self, auth: AuthMiddleware) -> list[BaseRoute]:
        """The Starlette routes of the dashboard. The data routes are behind `auth`."""
        files = StaticFiles()
        return [
            Route("/", files.serve, methods=["GET"]),
            Route("/page/live", auth.guard(self.live, "Watch"), methods=["GET"]),
            Route("/page/jobs/{job}", auth.guard(self.job, "Describe"), methods=["GET"]),
            Route("/page/losses", auth.guard(self._losses.predict, "Plan"), methods=["GET"]),
            Route("/page/usage", auth.guard(self.usage, "Status"), methods=["GET"]),
            Route("/page/models", auth.guard(self._models.list, "Models"), methods=["GET"]),
            Route("/page/plans", auth.guard(self._models.plan, "Plan"), methods=["POST"]),
            Route("/page/jobs", auth.guard(self._models.start, "Submit"), methods=["POST"]),
            Route("/page/jobs/{job}", auth.guard(self._models.stop, "Cancel"), methods=["DELETE"]),
            Route("/page/site", auth.guard(self._site.rights, "Status"), methods=["GET"]),
            Route("/page/pause", auth.guard(self._site.pause, PAUSE), methods=["POST"]),
            Route("/page/invitations", auth.guard(self._site.invite, INVITE), methods=["POST"]),
            Route("/page/{name:path}", files.serve, methods=["GET"]),
        ]

    async def live(self, call: AuthenticatedRequest) -> ASGIApp:
        """Everything that the page shows, as server-sent events, for as long as it is open."""
        return self._feed.stream

    async def usage(self, call: AuthenticatedRequest) -> ASGIApp:
        """What `mesh usage` shows of the last seven days."""
        return JSONResponse(self._usage(call.caller, 7))

    async def job(self, call: AuthenticatedRequest) -> ASGIApp:
        """Any job of the mesh in full, as its owner describes it: see `mesh.daemon.owner.figures`."""
        request = mesh_pb2.JobRef(job=call.request.path_params["job"])
        found = await self._jobs.describe(request, call.caller, call.credential)
        return Response(found.json, media_type="application/json")
