"""Lets a command act at other sites with an administrator's token, if its user may create one anyway."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from mesh.cli.frame import note
from mesh.client.admin import Admin
from mesh.client.blocking import Job, Mesh
from mesh.errors import IdentityError, NotAllowed
from mesh.protocol.values import JobStatus
from mesh.rpc.credentials import has_token

#: How long a command's token is valid. It never leaves the process.
TOKEN_S: Final = 300.0


class Administrator:
    """Repeats refused calls with a token from the peer of `mesh`. Logs show its user as `mesh-VERB`."""

    def __init__(self, mesh: Mesh, verb: str) -> None:
        self._mesh, self._verb = mesh, verb
        self._token: str | None = None

    def call[T](self, act: Callable[[str | None], T]) -> T:
        """Return `act(token)`, where None means the user's own credentials. Raises MeshError."""
        try:
            return act(self._token)
        except (IdentityError, NotAllowed) as refusal:
            # Whoever gives a token means to have its rights, and no more.
            if self._token or has_token(None) or not (identity := self._mesh.status().get("identity")):
                raise
            if not identity.get("authority"):
                why = refusal if isinstance(refusal, NotAllowed) else "another site does this only for an administrator"
                site = identity.get("issuer") or "the authority's site"
                raise type(refusal)(
                    f"{why}; run this command at {site}, or set MESH_TOKEN to what "
                    "`mesh token create admin --role administer` prints there"
                ) from None
        with Admin(self._mesh.address) as admin:
            self._token = admin.create_token(f"mesh-{self._verb}", "administer", TOKEN_S)
        note("acting as the cluster's administrator")
        return act(self._token)

    def at[T](self, address: str, act: Callable[[Mesh], T]) -> T:
        """As `call`, with a client of the peer at `address`."""

        def connected(token: str | None) -> T:
            with Mesh(address, token=token) as other:
                return act(other)

        return self.call(connected)

    def change(self, job: Job, typed: str, act: Callable[[Job], None]) -> JobStatus:
        """As `call`, with a handle to `job`. Returns the job's new status.

        The user must have `typed` the id of somebody else's job: a model's name may match it by accident.
        """

        def changed(mesh: Mesh) -> JobStatus:
            act(handle := Job(mesh, job.last, name=typed))
            return handle.last

        if typed == job.id:
            return self.at(self._mesh.address, changed)
        try:
            return changed(self._mesh)
        except NotAllowed as refusal:
            identity = None if has_token(None) else self._mesh.status().get("identity")
            if not (identity and identity.get("authority")):
                raise  # the id would not help: only the authority's account can make itself an administrator
            raise NotAllowed(f"{refusal}; to act as the cluster's administrator, name the job by its id") from None
