"""The gRPC service for identity: enrolment of new sites, and the operator's requests to the cluster's authority.

Only the peer with the authority's files can answer. Other peers return its address, and forward requests that only
read. The authority's methods lock files and may wait for the disk, so they run in threads.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, Protocol

import trio

from mesh.common.address import outbound_site
from mesh.daemon.services.audit import Audit, asked
from mesh.daemon.services.server import CallContext
from mesh.daemon.trust.cluster import Cluster, ClusterGossip
from mesh.daemon.trust.guard import Caller, Guard
from mesh.errors import MeshError, NotAllowed
from mesh.identity.authority.audit import DONE
from mesh.identity.authority.authority import Authority
from mesh.identity.invitation import MAX_ADDRESSES
from mesh.identity.users.quota import Quota
from mesh.wire.v1 import identity_pb2 as pb

#: The servicer, a request and its call; returns the reply.
Handler = Callable[[Any, Any, CallContext], Awaitable[Any]]
#: The default validity: an hour for an invitation, thirty days for a token.
INVITATION_S, TOKEN_S = 3600.0, 30 * 86400.0


class Teller(Protocol):
    """The client interface for calls that this peer forwards, for a user, to the peer with the certificate
    authority.
    """

    async def tokens(self) -> pb.TokenList: ...


def _audited(handler: Handler) -> Handler:
    """A decorator that records a handler's calls and their results in the audit log."""

    @wraps(handler)
    async def noted(self: IdentityServicer, request: Any, context: CallContext) -> Any:
        caller = None if handler.__name__ in ("Enrol", "Reissue") else self._guard.caller(context.invocation_metadata())
        with self._noted(caller, handler.__name__, request):
            return await handler(self, request, context)

    return noted


class IdentityServicer:
    """Implements the gRPC service `Identity` for joining sites and operators. `address` is this peer's address."""

    def __init__(
        self,
        cluster: Cluster,
        gossip: ClusterGossip,
        guard: Guard,
        *,
        address: str,
        remote: Callable[[str], Teller],
        audit: Audit,
        entrances: Callable[[], Awaitable[list[str]]] | None = None,
    ) -> None:
        """`remote(site)` returns the client for another peer. For `entrances()` see `Switch.entrances`."""
        self._entrances = entrances
        self._audit = audit
        self._remote = remote
        self._cluster = cluster
        self._gossip = gossip
        self._guard = guard
        self._marking = trio.Lock()
        self._address = address

    @contextmanager
    def _noted(self, caller: Caller | None, act: str, request: Any) -> Iterator[None]:
        """Record a request, and how the block that answers it ends, in the audit log."""
        result = "ended without an answer"
        try:
            yield
            result = DONE
        except MeshError as error:
            result = str(error)
            raise
        finally:
            self._audit.note(caller, act, asked(request), result)

    @_audited
    async def Enrol(self, request: pb.Packet, context: CallContext) -> pb.Packet:
        """Issue a certificate to a new site that holds an invitation."""
        grant = await self._ask(lambda authority: authority.redeem(request.data, self._cluster.wall()))
        return pb.Packet(data=grant)

    @_audited
    async def Renew(self, request: pb.Packet, context: CallContext) -> pb.Packet:
        """Issue a new certificate for a member's existing key."""

        def renew(authority: Authority) -> bytes:
            caller = self._guard.caller(context.invocation_metadata())
            return authority.renew(request.data, caller.name, caller.id, self._cluster.wall())

        return pb.Packet(data=await self._ask(renew))

    @_audited
    async def Reissue(self, request: pb.Packet, context: CallContext) -> pb.Packet:
        """Issue a new certificate for a registered key whose certificate has expired."""
        return pb.Packet(data=await self._ask(lambda authority: authority.readmit(request.data, self._cluster.wall())))

    async def Invite(self, request: pb.InviteRequest, context: CallContext) -> pb.Text:
        """Create an invitation with which one new site can join the cluster."""
        return await self.invite(request, self._guard.caller(context.invocation_metadata()))

    async def invite(self, request: pb.InviteRequest, caller: Caller) -> pb.Text:
        """`Invite` for a caller who was admitted to it, over gRPC or HTTP."""
        with self._noted(caller, "Invite", request):
            addresses = list(request.addresses)
            if not addresses and self._entrances is not None:
                addresses = (await self._entrances())[:MAX_ADDRESSES]
            addresses = addresses or [self._address]

            def invite(authority: Authority) -> str:
                ttl_s, site = request.ttl_s or INVITATION_S, request.site or None
                return authority.invite(self._cluster.wall(), addresses, site=site, ttl_s=ttl_s, lineage=caller.makes)

            return pb.Text(text=await self._ask(invite))

    @_audited
    async def CreateToken(self, request: pb.CreateTokenRequest, context: CallContext) -> pb.Text:
        """Create an access token for a user of the API."""
        lineage = self._guard.caller(context.invocation_metadata()).makes

        def create(authority: Authority) -> str:
            requested = request.quota
            quota = Quota(requested.jobs, requested.requests, requested.tokens_per_minute, requested.memory_bytes)
            ttl_s = request.ttl_s or TOKEN_S
            now = self._cluster.wall()
            return authority.create_token(request.name, request.role, now, ttl_s, quota, lineage=lineage).text

        return pb.Text(text=await self._ask(create))

    async def Tokens(self, request: pb.TokensRequest, context: CallContext) -> pb.TokenList:
        """List the users' access tokens, without their secret text."""
        if self._cluster.authority is None:
            return await self._remote(self._cluster.authority_site(self._gossip)).tokens()
        rows = await self._ask(lambda authority: authority.tokens(self._cluster.wall()))
        return pb.TokenList(
            tokens=[
                pb.TokenInfo(**{**row, "created_s": row["created_s"] or 0, "quota": pb.Quota(**row["quota"])})
                for row in rows
            ]
        )

    @_audited
    async def Revoke(self, request: pb.RevokeRequest, context: CallContext) -> pb.ClusterState:
        """Revoke a site's key or a user's token."""

        def revoke(authority: Authority) -> None:
            if request.site:
                authority.revoke(request.site, self._cluster.wall())
            else:
                authority.revoke_token(_identifier(request.token), self._cluster.wall())

        return await self._decree(revoke)

    @_audited
    async def Rotate(self, request: pb.RotateRequest, context: CallContext) -> pb.ClusterState:
        """Replace the gossip key."""

        def rotate(authority: Authority) -> None:
            authority.rotate(self._cluster.wall())

        return await self._decree(rotate)

    @_audited
    async def SetPolicy(self, request: pb.Policy, context: CallContext) -> pb.Policy:
        """Decide whether sites' accounts may use each other's models."""
        identity, now = self._cluster.identity, self._cluster.wall()
        signed = await self._ask(lambda authority: authority.policy(identity.policy, now, is_open=request.open))
        self._cluster.take_policy(signed, self._gossip)
        return pb.Policy(open=identity.policy.is_open)

    @_audited
    async def SetTrust(self, request: pb.TrustRequest, context: CallContext) -> pb.TrustedSites:
        """Mark sites as trusted, or remove their marks."""
        identity, now = self._cluster.identity, self._cluster.wall()
        async with self._marking:  # each list builds on the one before
            signed, sites = await self._ask(
                lambda authority: authority.marks(identity.marks, now, request.sites, trusted=request.trusted)
            )
            self._cluster.take_marks(signed, self._gossip)
        return pb.TrustedSites(sites=sites)

    async def _decree(self, act: Callable[[Authority], None]) -> pb.ClusterState:
        """Apply a change at the certificate authority, then adopt and publish the cluster's new signed document."""
        await self._ask(act)
        self._cluster.publish_authority(self._gossip)
        document = self._cluster.identity.document
        return pb.ClusterState(
            version=document.version,
            keyring_version=document.keyring_version,
            revoked_sites=sorted(document.revoked.values()),
        )

    async def _ask[T](self, act: Callable[[Authority], T]) -> T:
        authority = self._cluster.authority
        if authority is None:
            raise NotAllowed(self._elsewhere())
        return await trio.to_thread.run_sync(act, authority)

    def _elsewhere(self) -> str:
        """The error message that points the caller to the peer that holds the authority."""
        try:
            site = self._cluster.authority_site(self._gossip)
        except MeshError as error:
            return str(error)
        at = next((member.address for member in self._gossip.members() if member.site == site), "its address")
        if outbound_site(at):
            return f"the cluster's authority is at {site}: ask there, or at its client_address in `mesh status --json`"
        return f"the cluster's authority is at {site}: ask there, or with a token and --peer {at}"


def _identifier(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        raise NotAllowed(f"token id {text!r}: write the hexadecimal id that `mesh token list` shows") from None
