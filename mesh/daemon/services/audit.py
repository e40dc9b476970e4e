"""Records requests to the certificate authority, with callers and results (`mesh.identity.authority.audit`)."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from google.protobuf.json_format import MessageToDict

from mesh.daemon.trust.cluster import Cluster
from mesh.daemon.trust.guard import Caller, CallerKind, kind_of
from mesh.errors import MeshError
from mesh.identity.certificate import check_csr
from mesh.identity.invitation import read_request
from mesh.identity.keys import fingerprint
from mesh.wire.v1 import identity_pb2 as pb

_IDENTITY = "/mesh.wire.v1.Identity/"


class Audit:
    """Writes the authority's audit log if this peer holds the authority; otherwise does nothing. Thread safe."""

    def __init__(self, cluster: Cluster | None) -> None:
        self._cluster = cluster

    def note(self, caller: Caller | None, act: str, what: Any, result: str) -> None:
        """Log the request of `caller` and its result. None is an unauthenticated caller."""
        if self._cluster is None or (authority := self._cluster.authority) is None:
            return
        kind, name, id_ = (
            (CallerKind.STRANGER, "", b"") if caller is None else (kind_of(caller), caller.name, caller.id)
        )
        authority.audit.note(self._cluster.wall(), kind=kind, by=name, id=id_, act=act, what=what, result=result)

    def refused(self, method: str, caller: Caller | None, error: MeshError) -> None:
        """Log an `Identity` call that the guard refused. `caller` is None if its credential was invalid."""
        if method.startswith(_IDENTITY):
            self.note(caller, method.removeprefix(_IDENTITY), {}, str(error))


def asked(request: Any) -> dict[str, Any]:
    """Extract the fields of a request to record in the audit log: for an enrolment, the site and its key's
    fingerprint.
    """
    if not isinstance(request, pb.Packet):
        return dict(MessageToDict(request, preserving_proto_field_name=True))
    csr = request.data
    with suppress(MeshError):  # a renewal is the bare signing request
        csr = read_request(csr)[1]
    try:
        site, key = check_csr(csr)
    except MeshError:
        return {}
    return {"site": site, "key": fingerprint(key).hex()}
