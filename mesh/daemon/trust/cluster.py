"""Maintains a site's identity while its peer runs.

Authenticates this peer to others and checks callers. Learns other certificates from gossip, follows the cluster
document (revoked keys, valid gossip keys), fetches new gossip keys from members that have them, and renews its
certificate. At the authority's site it also enrols, invites, revokes and rotates.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

import grpc
import trio

from mesh.common.backoff import Backoff
from mesh.daemon.jobs.rights import LOCAL
from mesh.daemon.trust.guard import OF_TASK, Caller
from mesh.errors import ConfigError, IdentityError, MeshError, PeerUnreachable
from mesh.gossip.protocol.proof import CLUSTER, IDENTITY
from mesh.identity.authority.authority import Authority
from mesh.identity.certificate import is_plausible, tls_name
from mesh.identity.document import DOCUMENT
from mesh.identity.keys import write_private
from mesh.identity.marks import LOST_MARKS, MARKS
from mesh.identity.policy import POLICY
from mesh.identity.sealing import gossip_keys
from mesh.identity.site import SiteIdentity
from mesh.identity.users.access import ACCOUNT, BEARER, PEER, USER, peer_proof, read_key, read_proof, without_secret
from mesh.identity.users.clocks import Clocks, rounded
from mesh.identity.users.tokens import Principal
from mesh.rpc.credentials import Credentials
from mesh.rpc.running import LOCAL_TOKEN

logger = logging.getLogger(__name__)

#: The intervals of keyring maintenance, of saving other sites' certificates, and of renewal attempts.
TURN_S, SAVE_S, RENEW_S = 1.0, 60.0, 60.0
#: The longest interval of renewal attempts while the certificate is not valid, because no site hears this one then.
EXPIRED_RENEW_S = 5.0
#: The timeout of a request for a keyring or a certificate. It may be the first call to a site, which takes six round
#: trips that nobody has measured yet. A site that is down fails sooner, when its address is checked.
ASK_S = 15.0

#: Fetches a certificate in place of an expired one, and blocks meanwhile: see `mesh.daemon.trust.reissue`.
Reissue = Callable[[SiteIdentity], bytes]


class ClusterGossip(Protocol):
    """The methods of `Gossip` that `Cluster` needs to publish and read certificates and revocations."""

    def publish(self, key: str, value: dict[str, Any]) -> None: ...
    def publish_cluster(self, key: str, value: dict[str, Any], version: int, proof: bytes) -> bool: ...
    def entries(self, key: str) -> dict[str, dict[str, Any]]: ...
    def entry(self, site: str, key: str) -> dict[str, Any] | None: ...
    def members(self) -> Any: ...
    def events(self, *keys: str) -> Any: ...


class Keeper(Protocol):
    """The RPCs to another site's peer that fetch gossip keys and renew a certificate."""

    async def keys(self, version: int) -> bytes: ...
    async def renew(self, csr: bytes) -> bytes: ...


class Cluster:
    """A running peer's cluster membership: provides its credentials, authenticates callers, and keeps its keys current.

    `mesh.daemon.trust.opening` creates it. Use from trio's thread unless a method says otherwise.
    """

    def __init__(
        self,
        identity: SiteIdentity,
        authority: Authority | None,
        *,
        wall: Callable[[], float] = time.time,
        reissue: Reissue | None = None,
    ) -> None:
        """Wrap this site's identity. `authority` is the certificate authority if this site hosts it, otherwise None."""
        self.identity = identity
        self.authority = authority
        self.wall = wall
        self._reissue = reissue
        self.sealer = identity.sealer(wall)
        self.prover = identity.prover(wall)
        self._asserting = threading.Lock()
        self._recorded: set[bytes] = set()
        self._declined: dict[str, str] = {}
        #: A non-member's address from which datagrams under unknown gossip keys came, for `rejoin`; or empty.
        self.behind = ""
        #: Whether no member gossips with this site, and one says that it was revoked. The document cannot arrive then.
        self.is_shut_out = False

    # ---------------------------------------------------------------- authentication, from gRPC's threads

    def server_credentials(self) -> grpc.ServerCredentials:
        """Make TLS credentials for one gRPC port. Each new connection gets the present certificate."""
        shown = self.identity.certificate

        def configuration() -> grpc.ServerCertificateConfiguration:
            return grpc.ssl_server_certificate_configuration([(self.identity.key_pem, shown.pem)])

        def if_renewed() -> Any:
            nonlocal shown
            former, shown = shown, self.identity.certificate
            return None if shown is former else configuration()

        return grpc.dynamic_ssl_server_credentials(configuration(), if_renewed)

    def credentials(self, site: str) -> Credentials:
        """Return credentials for calls to the peer of `site`. Thread safe. Calls fail while its certificate is
        unknown.
        """

        def proof() -> str:
            known = self.identity.directory.site(site)
            if known is None:
                raise PeerUnreachable(f"the certificate of {site} is not known here yet")
            with self._asserting:
                return peer_proof(self.identity.assertion(known.fingerprint, self.wall()))

        anchor = self.identity.anchor
        return Credentials(anchor.pem, proof, tls_name(site), site, anchor.tls_root)

    def passing_on(self, site: str, caller: Caller, user: str) -> Credentials:
        """Return credentials for forwarding a user's call to `site`. `user` is the caller's `authorization` header.

        The site itself vouches for its own OS account.
        """
        own = self.credentials(site)
        shown = ACCOUNT if caller.kind == "local" else without_secret(user.removeprefix(OF_TASK))
        return replace(own, proof=lambda: f"{own.proof()} {shown}")

    def as_task(self, address: str, shown: Callable[[], str]) -> Credentials:
        """Return credentials for a task's calls to this peer. `shown()` returns its user's `authorization` header."""
        return replace(self.credentials(self.identity.site), proof=lambda: OF_TASK + shown())

    def authenticate(self, proof: str) -> Principal:
        """Verify an `authorization` header and return the caller. Use from one thread at a time. Raises
        IdentityError.
        """
        now = self.wall()
        if not proof:
            raise IdentityError(
                "this peer answers members only, a user needs a token: set MESH_TOKEN, or over HTTP give the API key "
                "that `mesh token key` prints"
            )
        if proof.startswith(PEER):
            assertion, _, user = proof.removeprefix(PEER).partition(" ")
            site = self.identity.verify_assertion(read_proof(assertion), now)
            if not user:
                return site
            if user == ACCOUNT:  # the name comes from the certificate, so no site can speak for another
                return replace(site, kind="account", name=LOCAL + site.name, role="execute", through=site.name)
            shown, is_key = _shown(user)
            return self.identity.verify_behind(site, shown, now, is_key=is_key)
        shown, is_key = _shown(proof)
        return self.identity.verify_user(shown, now, is_key=is_key)

    def describe(self) -> dict[str, Any]:
        """Return the cluster's name, key versions, revoked sites and clock skews, for `mesh status` and the like."""
        document = self.identity.document
        return {
            "cluster": self.identity.cluster,
            "keyring": self.identity.keyring.version,
            "document": document.version,
            "authority": self.authority is not None,
            "issuer": document.issuer,
            "open": self.identity.policy.is_open,
            "trusted": self._marked_sites(),
            "revoked": sorted(self._revoked_sites()),
            "clocks_off_s": {site: round(ahead_s) for site, ahead_s in self.sealer.skewed.items()},
        }

    def _marked_sites(self) -> list[str] | None:
        """Return the known sites that are marked as trusted; None if no site ever was."""
        names = {self.identity.site, *(each.site for each in self.identity.directory)}
        return sorted(filter(self.identity.trusts, names)) if self.identity.marks.signed else None

    def _revoked_sites(self) -> set[str]:
        """Return the sites whose key was revoked and that have not rejoined with a new key."""
        return {site for site in self.identity.document.revoked.values() if self.identity.directory.site(site) is None}

    def describe_member(self, site: str) -> dict[str, Any]:
        """Return a member's key fingerprint, the days until its certificate expires, and its clock offset."""
        own = site == self.identity.site
        certificate = self.identity.certificate if own else self.identity.directory.site(site)
        ahead_s = self.sealer.skewed.get(site, self.sealer.ahead.get(site))
        clock = {"clock_off_s": None if ahead_s is None else rounded(ahead_s)}
        if certificate is None:
            return {"fingerprint": None, "certificate_days": None, **clock}
        days = (certificate.not_after_s - self.wall()) / 86400
        return {"fingerprint": certificate.fingerprint.hex()[:16], "certificate_days": round(days, 1), **clock}

    # ---------------------------------------------------------------- files for users of this account

    def leave_token(self) -> None:
        """Write an access token to the data directory, for `mesh` commands of the same OS account while this
        peer runs.
        """
        write_private(self._token, self.identity.local_access().text.encode())

    def remove_token(self) -> None:
        """Delete the local access token, and save other sites' certificates for the next start."""
        self._token.unlink(missing_ok=True)
        self._save()

    @property
    def _token(self) -> Path:
        return self.identity.folder.parent / LOCAL_TOKEN

    # ---------------------------------------------------------------- while the peer runs

    async def run(self, gossip: ClusterGossip, peer: Callable[[str], Keeper]) -> None:
        """Keep the certificate, cluster document and gossip keys up to date. Runs until cancelled.

        `peer(site)` returns a client for another site's peer.
        """
        self._publish(gossip)
        self._publish_policy(gossip)
        self._publish_marks(gossip)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._listen, gossip)
            nursery.start_soon(self._turn, gossip, peer)
            nursery.start_soon(self._renew, gossip, peer)
            nursery.start_soon(self._save_at_times)

    def publish_authority(self, gossip: ClusterGossip) -> None:
        """Adopt and gossip the new cluster document that this site's authority has written. Raises MeshError."""
        assert self.authority is not None
        self.identity.take_document(self.authority.document_bytes)
        self.identity.take(self.authority.handover(self.identity.certificate.der, self.wall()), self.wall())
        self._publish(gossip)

    def take_policy(self, data: bytes, gossip: ClusterGossip) -> None:
        """Adopt and gossip a cluster policy if it is newer than ours. Raises IdentityError."""
        if self.identity.take_policy(data):
            self._publish_policy(gossip)

    def take_marks(self, data: bytes, gossip: ClusterGossip) -> None:
        """Adopt and gossip trust marks if they are newer than ours. Raises IdentityError."""
        if self.identity.take_marks(data):
            self._publish_marks(gossip)

    def _publish(self, gossip: ClusterGossip) -> None:
        self._publish_entry(gossip)
        gossip.publish_cluster(*self.identity.document_entry)

    def _publish_entry(self, gossip: ClusterGossip) -> None:
        gossip.publish(IDENTITY, self.identity.entry() | {"authority": self.authority is not None})

    def _publish_policy(self, gossip: ClusterGossip) -> None:
        # An entry of its own, because a certificate's has to fit one page.
        gossip.publish(POLICY, {"signed": self.identity.policy.signed})

    def _publish_marks(self, gossip: ClusterGossip) -> None:
        if self.identity.marks.signed and self.identity.marks is not LOST_MARKS:
            with suppress(ValueError):  # the site's other entries leave no room, and other sites publish the marks too
                gossip.publish(MARKS, {"signed": self.identity.marks.signed})

    async def _listen(self, gossip: ClusterGossip) -> None:
        with gossip.events(IDENTITY, POLICY, MARKS, DOCUMENT) as events:
            for site in [member.site for member in gossip.members()]:
                self._learn(gossip, site)
            self._obey(gossip)
            async for event in events:
                if event.kind == "updated" and event.key in (IDENTITY, POLICY, MARKS):
                    self._learn(gossip, event.site)
                elif event.kind == "updated" and event.site == CLUSTER:
                    self._obey(gossip)

    def _learn(self, gossip: ClusterGossip, site: str) -> None:
        """Store the certificate, policy and marks that `site` publishes, unless the authority did not sign them."""
        entry = gossip.entry(site, IDENTITY) or {}
        der, policy = entry.get("certificate"), (gossip.entry(site, POLICY) or {}).get("signed")
        if site == self.identity.site or not isinstance(der, bytes):
            return
        try:
            certificate = self.identity.directory.learn(der, self.wall())
            if self.authority is not None and der not in self._recorded:
                self.authority.record([certificate])
                self._recorded.add(der)
            if policy and isinstance(policy, bytes):
                self.take_policy(policy, gossip)
            if isinstance(marks := (gossip.entry(site, MARKS) or {}).get("signed"), bytes):
                self.take_marks(marks, gossip)
        except MeshError as error:
            logger.warning("the certificate, policy or trust marks that %s publishes are ignored: %s", site, error)

    def _obey(self, gossip: ClusterGossip) -> None:
        """Adopt the cluster document from gossip if it is newer, and log new revocations."""
        document = (gossip.entry(CLUSTER, DOCUMENT) or {}).get("document")
        if not isinstance(document, bytes):
            return
        before = set(self.identity.document.revoked.values())
        try:
            if self.identity.take_document(document):
                for site in sorted(set(self.identity.document.revoked.values()) - before):
                    logger.warning("%s was revoked", site)
        except MeshError as error:
            logger.warning("a cluster document is ignored: %s", error)
        self._follow_authority(gossip)
        if self.identity.revoked:
            logger.error("this site was revoked: all other sites ignore it")

    def _follow_authority(self, gossip: ClusterGossip) -> None:
        """Give up our certificate authority if another site took it over, or update its files if they are stale."""
        authority, document = self.authority, self.identity.document
        if authority is None:
            return
        try:
            if authority.superseded_by(document):
                self.authority = None
                undone = sorted(set(authority.document.revoked.values()) - set(document.revoked.values()))
                logger.error(
                    "the cluster's authority was taken over by %s: this copy is not valid any more%s",
                    document.issuer,
                    f", nor that it revoked {', '.join(undone)}" if undone else "",
                )
                self._publish_entry(gossip)
            elif authority.adopt(self.identity, self.wall()):
                logger.warning("the authority here was out of date, and was updated from the mesh")
                self.publish_authority(gossip)
        except MeshError as error:
            logger.warning("the cluster's authority: %s", error)

    async def _turn(self, gossip: ClusterGossip, peer: Callable[[str], Keeper]) -> None:
        clocks = Clocks()
        while True:
            await trio.sleep(TURN_S)
            for line in clocks.news(self.sealer.skewed):
                logger.warning("%s", line)
            if self.identity.wants_keyring:
                held = dict(self._keyring_versions(gossip))
                wanted = self.identity.document.keyring_version
                await self._fetch([site for site, version in sorted(held.items()) if version >= wanted], gossip, peer)
            elif (address := self.sealer.behind) is not None:
                # A peer uses keys introduced while we were offline. We cannot read the gossip that announces them.
                self.sealer.behind = None
                there = [member.site for member in gossip.members() if member.address == address]
                self.behind = "" if there else address
                await self._fetch(there, gossip, peer)
            announced = (version for _, version in self._keyring_versions(gossip))  # read only during a rotation
            if self.identity.progress_keyring(self.wall(), announced):
                self._publish_entry(gossip)

    def _keyring_versions(self, gossip: ClusterGossip) -> Iterator[tuple[str, int]]:
        """Yield each live site with the version of its gossip keys, which is 0 if it has not published any."""
        yield self.identity.site, self.identity.keyring.version
        entries = gossip.entries(IDENTITY)
        for member in gossip.members():
            if member.site != self.identity.site and member.state in ("alive", "suspect"):
                yield member.site, _version(entries.get(member.site, {}))

    async def _fetch(self, sites: Iterable[str], gossip: ClusterGossip, peer: Callable[[str], Keeper]) -> None:
        """Request the new gossip keys from each of `sites` in turn, until one provides them."""
        for site in sites:
            try:
                with trio.fail_after(ASK_S):
                    handover = await peer(site).keys(self.identity.document.keyring_version)
                if self.take_keys(handover, site, gossip):
                    return
            except (MeshError, trio.TooSlowError) as error:
                if self._declined.get(site) != str(error):  # retried every second, so log each error once
                    self._declined[site] = str(error)
                    logger.warning("%s did not hand over the gossip keys: %s", site, error)

    def take_keys(self, handover: bytes, site: str, gossip: ClusterGossip) -> bool:
        """Adopt the cluster document and gossip keys that `site` sent. Returns whether the keys are new here."""
        if not self.identity.take(handover, self.wall()):
            return False
        logger.info("gossip keys of version %d, from %s", self.identity.keyring.version, site)
        self._publish(gossip)
        self._follow_authority(gossip)
        return True

    async def _renew(self, gossip: ClusterGossip, peer: Callable[[str], Keeper]) -> None:
        # The first attempt comes before the site has joined, and a laptop may not stay on for long.
        retries, logged = Backoff(TURN_S, RENEW_S), ""
        while True:
            if self._needs_certificate():
                try:
                    self.identity.renewed(await self._renewal(gossip, peer), self.wall())
                    self._publish_entry(gossip)
                    logger.info("the certificate was renewed")
                except (MeshError, trio.TooSlowError) as error:
                    if logged != (logged := str(error) or "no answer"):
                        logger.warning("the certificate of this site was not renewed yet: %s", logged)
            if not self._needs_certificate():
                retries.reset()  # a machine may wake with an expired one, or get its clock set, at any moment
            await trio.sleep(min(retries.next_s(), RENEW_S if self._is_certificate_valid() else EXPIRED_RENEW_S))

    def _is_certificate_valid(self) -> bool:
        certificate = self.identity.certificate
        return certificate.not_before_s <= self.wall() <= certificate.not_after_s

    def _needs_certificate(self) -> bool:
        """Whether the certificate is old, or was issued while the clocks were ahead."""
        certificate, now = self.identity.certificate, self.wall()
        is_early = is_plausible(now) and now < certificate.not_before_s
        return is_early or certificate.wants_renewal(now)

    async def _renewal(self, gossip: ClusterGossip, peer: Callable[[str], Keeper]) -> bytes:
        identity = self.identity
        if self.authority is not None:
            return self.authority.renew(identity.csr(), identity.site, identity.certificate.fingerprint, self.wall())
        if self._reissue is not None and not self._is_certificate_valid():
            return await trio.to_thread.run_sync(self._reissue, identity, abandon_on_cancel=True)
        with trio.fail_after(ASK_S):
            return await peer(self.authority_site(gossip)).renew(identity.csr())

    def authority_site(self, gossip: ClusterGossip) -> str:
        """Return the site that hosts the certificate authority. Thread safe. Raises PeerUnreachable if none is live."""
        holders = [site for site, entry in gossip.entries(IDENTITY).items() if entry.get("authority") is True]
        if not holders:
            raise PeerUnreachable("the peer with the cluster's authority is not in the mesh now: see `mesh members`")
        issuer = self.identity.document.issuer
        return issuer if issuer in holders else min(holders)

    async def _save_at_times(self) -> None:
        while True:
            await trio.sleep(SAVE_S)
            self._save()

    def _save(self) -> None:
        try:
            self.identity.files.settle()
            if self.authority is not None:
                self.authority.files.settle()
            self.identity.save_directory()
        except ConfigError as error:
            logger.warning("%s", error)


def _shown(proof: str) -> tuple[bytes, bool]:
    """Decode a user's `authorization` header into (credential, whether it is an API key). Raises IdentityError."""
    if proof.startswith(BEARER):
        return read_key(proof), True
    if proof.startswith(USER):
        return read_proof(proof), False
    raise IdentityError("the credential of this call is of another version: use the same version of mesh as this peer")


def _version(entry: dict[str, Any]) -> int:
    version = entry.get(gossip_keys.NAME)
    return version if isinstance(version, int) else 0
