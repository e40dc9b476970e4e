"""The dashboard's handlers for `mesh pause`, `mesh resume` and `mesh invite`.

Each calls the gRPC service's own method, so the rights and the audit log are the same.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from starlette.responses import JSONResponse, Response

from mesh.daemon.dashboard.bodies import read_body
from mesh.daemon.http.middleware import AuthenticatedRequest
from mesh.daemon.trust.guard import may_call
from mesh.errors import RequestError
from mesh.wire.v1 import identity_pb2, mesh_pb2

if TYPE_CHECKING:
    from mesh.daemon.services.identity_service import IdentityServicer
    from mesh.daemon.services.mesh_service import MeshServicer
    from mesh.daemon.trust.cluster import Cluster

#: The gRPC methods whose rights apply.
PAUSE: Final = "Mesh/Drain"
INVITE: Final = "Identity/Invite"


class SiteControls:
    """The handlers that act on this site. Their callers are authenticated and admitted already."""

    def __init__(self, service: MeshServicer, cluster: Cluster | None, identities: IdentityServicer | None) -> None:
        self._service = service
        self._cluster = cluster
        self._identities = identities

    async def rights(self, call: AuthenticatedRequest) -> Response:
        """Whether the caller `may_pause` and `may_invite` here, and the site of the cluster's authority, if any."""
        cluster = self._cluster
        has_authority = cluster is not None and cluster.authority is not None
        return JSONResponse(
            {
                "may_pause": may_call(call.caller, PAUSE),
                "may_invite": has_authority and may_call(call.caller, INVITE),
                "issuer": None if cluster is None else cluster.identity.document.issuer,
            }
        )

    async def pause(self, call: AuthenticatedRequest) -> Response:
        """Pause or resume this site, as the body `{"paused": BOOL}` says."""
        body = read_body(call)
        if not isinstance(body, dict) or body.keys() != {"paused"} or not isinstance(body["paused"], bool):
            raise RequestError('the body must be {"paused": true} or {"paused": false}', field="paused")
        return JSONResponse(await self._service.drain(mesh_pb2.DrainRequest(drained=body["paused"], pause=True)))

    async def invite(self, call: AuthenticatedRequest) -> Response:
        """Create an invitation. It is in this response alone, which no cache keeps and no recording includes."""
        if read_body(call) != {}:
            raise RequestError("the body must be {}")
        if self._identities is None:
            raise RequestError("this site belongs to no cluster: `mesh cluster create` makes one")
        made = await self._identities.invite(identity_pb2.InviteRequest(), call.caller)
        return JSONResponse({"invitation": made.text}, headers={"cache-control": "no-store"})
