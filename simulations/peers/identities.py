"""The real cluster of simulated sites: its authority, its sites' certificates and its users' tokens."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from mesh.daemon.trust.cluster import Cluster
from mesh.daemon.trust.opening import open_cluster
from mesh.errors import PeerUnreachable
from mesh.identity.authority.authority import MAX_TOKEN_S, Authority
from mesh.identity.invitation import Invitation
from mesh.identity.sealing.seal import SEALED, SiteSealer
from mesh.identity.site import Joiner, SiteIdentity
from mesh.identity.users.access import user_proof
from mesh.identity.users.proofs import CredentialHolder
from simulations.peers.virtual.network import PeerNetwork

#: The initial wall-clock time of all sites, as Unix time.
START_S: Final = 1_800_000_000.0
#: The bytes of an encrypted datagram that have its kind, the gossip key, the sender's key and start, and the nonce.
_NONCE: Final = slice(0, 27)
CLUSTER: Final = "simulated"
#: The user who submits and asks the jobs of a scenario. Only an administrator may give a job a priority.
OPERATOR: Final = "operator"


class Identities:
    """A new cluster of `sites`, whose authority is at `hub`, and their wall clocks. `close` deletes its files."""

    def __init__(self, network: PeerNetwork, sites: Sequence[str], hub: str) -> None:
        self.hub = hub
        self.nonces = Nonces()
        #: The seconds by which all wall clocks have jumped, and those by which each site's is ahead of the others'.
        self.skipped_s = 0.0
        self.ahead_s: defaultdict[str, float] = defaultdict(float)
        #: The membership of each site's latest peer.
        self.clusters: dict[str, Cluster] = {}
        self.network = network
        self._sites = sites
        self._accounts: dict[str, CredentialHolder] = {}
        self._tokens: dict[str, CredentialHolder] = {}

    @cached_property
    def _folder(self) -> TemporaryDirectory[str]:
        """The sites' data directories, after `mesh cluster create` at the hub and `mesh join` at the others."""
        folder = TemporaryDirectory(prefix="isthmus-simulated-")
        Authority.create_cluster(Path(folder.name, self.hub), CLUSTER, self.hub, START_S)
        authority = Authority.load(Path(folder.name, self.hub))
        for site in set(self._sites) - {self.hub}:
            invitation = Invitation.parse(authority.invite(START_S, [self.network.address(self.hub)]))
            joiner = Joiner(Path(folder.name, site), invitation, site)
            joiner.finish(authority.redeem(joiner.request, START_S), START_S)
            for used in authority.folder.glob("invitations/*"):  # each new invitation would read all earlier ones
                used.unlink()
        return folder

    def close(self) -> None:
        """Delete the sites' files."""
        self._folder.cleanup()

    def without_folder(self, message: str) -> str:
        """A message without the name of the temporary folder, which would give each run of a seed another trace."""
        return message.replace(self._folder.name, "")

    def wall_s(self, site: str) -> float:
        """The Unix time by a site's clock."""
        return START_S + self.network.clock.now_s + self.skipped_s + self.ahead_s[site]

    def open(self, site: str) -> Cluster:
        """Load a site's identity, as its daemon does when it starts. Raises IdentityError."""
        wall = partial(self.wall_s, site)
        cluster = open_cluster(Path(self._folder.name, site), site, wall=wall, reissue=self._reissued)
        assert cluster is not None
        cluster.sealer = RecordingSealer(cluster.identity, wall=wall, nonces=self.nonces)
        self.clusters[site], self._accounts[site] = cluster, cluster.identity.local_access().holder()
        return cluster

    def _reissued(self, identity: SiteIdentity) -> bytes:
        """Stand in for the blocking call of `mesh.daemon.trust.reissue`, and for its TLS handshake."""
        if not self.network.answers(identity.site, self.network.address(self.hub)):
            raise PeerUnreachable(f"{self.hub} does not answer")
        hub = self.clusters[self.hub]
        hub.identity.certificate.check_time(self.wall_s(identity.site))
        assert hub.authority is not None
        return hub.authority.readmit(identity.csr(), hub.wall())

    def proof(self, user: str, site: str, address: str) -> str:
        """The `authorization` of a call from `site` to `address`, with the token of `user` or else as the account."""
        called = self.clusters.get(address.partition(":")[0])
        if user and user not in self._tokens:
            authority = Authority.load(Path(self._folder.name, self.hub))
            role = "administer" if user == OPERATOR else "execute"
            self._tokens[user] = authority.create_token(user, role, START_S, MAX_TOKEN_S).holder()
        holder = self._tokens[user] if user else self._accounts.get(site)
        if called is None or holder is None:
            raise PeerUnreachable(f"no peer has run at {address} yet")
        return user_proof(holder.prove(called.identity.certificate.fingerprint, self.wall_s(site)))


class Nonces:
    """Detects a nonce that is used twice with the same key."""

    def __init__(self) -> None:
        self.repeated: list[str] = []
        self._used: set[bytes] = set()

    def note(self, site: str, sealed: bytes) -> None:
        """Record the nonce of a datagram that a site has encrypted."""
        if sealed[0] == SEALED:
            if sealed[_NONCE] in self._used:
                self.repeated.append(f"{site} has used nonce {sealed[_NONCE][-6:].hex()} twice")
            self._used.add(sealed[_NONCE])


class RecordingSealer(SiteSealer):
    """The real encrypter of gossip datagrams (`SiteSealer`), which also records its nonces to detect reuse."""

    def __init__(self, identity: SiteIdentity, *, wall: Callable[[], float], nonces: Nonces) -> None:
        super().__init__(identity, wall=wall)
        self._nonces = nonces

    def seal(self, body: bytes, *, address: str, site: str, now: float) -> bytes:
        """Encrypt a gossip datagram, record its nonce, and return the encrypted bytes."""
        sealed = super().seal(body, address=address, site=site, now=now)
        self._nonces.note(self._directory.own.site, sealed)
        return sealed
