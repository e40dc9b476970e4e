"""The routes of the dashboard."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from starlette.responses import JSONResponse, Response
from starlette.routing import BaseRoute, Route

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
        guard = partial(auth.guard, may_pad=False)  # a browser hides the error in a body that is cut short
        return [
            Route("/", files.serve, methods=["GET"]),
            Route("/page/live", guard(self.live, "Watch"), methods=["GET"]),
            Route("/page/jobs/{job}", guard(self.job, "Describe"), methods=["GET"]),
            Route("/page/losses", guard(self._losses.predict, "Plan"), methods=["GET"]),
            Route("/page/usage", guard(self.usage, "Status"), methods=["GET"]),
            Route("/page/models", guard(self._models.list, "Models"), methods=["GET"]),
            Route("/page/fits", guard(self._models.fits, "Plan"), methods=["POST"]),
            Route("/page/plans", guard(self._models.plan, "Plan"), methods=["POST"]),
            Route("/page/jobs", guard(self._models.start, "Submit"), methods=["POST"]),
            Route("/page/jobs/{job}", guard(self._models.stop, "Cancel"), methods=["DELETE"]),
            Route("/page/site", guard(self._site.rights, "Status"), methods=["GET"]),
            Route("/page/pause", guard(self._site.pause, PAUSE), methods=["POST"]),
            Route("/page/invitations", guard(self._site.invite, INVITE), methods=["POST"]),
            Route("/page/{name:path}", files.serve, methods=["GET"]),
        ]

    async def live(self, call: AuthenticatedRequest) -> None:
        """Everything that the page shows, as server-sent events, for as long as it is open."""
        await self._feed.stream(call.writer)

    async def usage(self, call: AuthenticatedRequest) -> Response:
        """What `mesh usage` shows of the last seven days."""
        return JSONResponse(self._usage(call.caller, 7))

    async def job(self, call: AuthenticatedRequest) -> Response:
        """Any job of the mesh in full, as its owner describes it: see `mesh.daemon.owner.figures`."""
        request = mesh_pb2.JobRef(job=call.request.path_params["job"])
        found = await self._jobs.describe(request, call.caller, call.credential)
        return Response(found.json, media_type="application/json")
