"""A site's own identity: the files in `DATA_DIR/identity`, and everything that uses them.

key.pem           the private key, mode 0600; never leaves the site
certificate.pem   signed by the authority
authority.pem     the authority's certificate, the only one that this site trusts
document          the newest cluster document
policy            the newest cluster policy, if there is one
marks             the newest trust marks, if there are any
ring              the gossip keys, mode 0600
directory         other sites' certificates, so that a restart needs no handshakes
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from mesh.common.codec import encode
from mesh.common.stored_formats import check_folder
from mesh.errors import ConfigError, IdentityError
from mesh.identity.certificate import Anchor, SiteCertificate, check_site, from_pem, make_csr
from mesh.identity.directory import CertificateDirectory
from mesh.identity.document import MAX_DOCUMENT_BYTES, ClusterDocument
from mesh.identity.errors import Damaged, KeyRevoked
from mesh.identity.folders import IDENTITY, has_site
from mesh.identity.invitation import Invitation, read_grant
from mesh.identity.kept import SecretFiles
from mesh.identity.keys import (
    Entropy,
    PrivateKey,
    key_pem,
    load_key,
    new_key,
    open_sealed,
    read_file,
    save_key,
    seal_to,
    versioned_folder,
    write_private,
)
from mesh.identity.layouts import sized, unpack
from mesh.identity.marks import LOST_MARKS, MARKS, TrustMarks
from mesh.identity.policy import POLICY, Policy
from mesh.identity.sealing import gossip_keys
from mesh.identity.sealing.gossip_keys import MAX_KEYRING_BYTES, Keyring
from mesh.identity.sealing.prover import SiteProver
from mesh.identity.sealing.seal import SiteSealer
from mesh.identity.users.access import Access
from mesh.identity.users.tokens import Assertions, Principal, Users

logger = logging.getLogger(__name__)

#: A handover is a cluster document and an encrypted keyring.
MAX_HANDOVER_BYTES = MAX_DOCUMENT_BYTES + MAX_KEYRING_BYTES + 512
#: The private key of a site whose enrolment is not complete, kept so that a retry uses the same key.
_PENDING = "pending-key.pem"


class _HandoverBody(NamedTuple):
    document: bytes
    sealed_keyring: Annotated[bytes, sized(1, MAX_KEYRING_BYTES + 128)]


class SiteIdentity:
    """A site's private key and certificate, with the cluster document, gossip keys and known certificates.

    Use from one thread at a time. `now` and `wall()` are Unix time; they are injected, as is `entropy`.
    """

    def __init__(
        self,
        *,
        folder: Path,
        key: PrivateKey,
        anchor: Anchor,
        certificate: SiteCertificate,
        document: ClusterDocument,
        document_bytes: bytes,
        keyring: Keyring,
        entropy: Entropy = os.urandom,
    ) -> None:
        """Hold a site's keys and certificate. Create one with `load`, `Authority.create_cluster` or `Joiner.finish`."""
        if certificate.public_key.public_numbers() != key.public_key().public_numbers():
            raise ConfigError(
                f"{folder}: the certificate does not belong to the private key; restore both from one backup"
            )
        self.folder = folder
        self.key = key
        self.anchor = anchor
        self.certificate = certificate
        self.document = document
        self.document_bytes = document_bytes
        self.keyring = keyring
        self.policy = Policy()
        self.marks = TrustMarks()
        self.entropy = entropy
        self.files = SecretFiles(folder)
        self.directory = CertificateDirectory(anchor, own=certificate)
        self.directory.set_revoked(document.revoked)
        self.assertions = Assertions(key, certificate, anchor, entropy=entropy, is_revoked=self.directory.is_revoked)
        self._users = Users(anchor, lambda: self.document.revoked_tokens)

    # ---------------------------------------------------------------- files

    @classmethod
    def load(cls, data_dir: Path, now: float | None, entropy: Entropy = os.urandom) -> SiteIdentity:
        """Load the identity in a data directory. If `now` is None, the certificate's validity period is not checked.

        Raises ConfigError, or IdentityError if a file is not what the authority signed.
        """
        folder = data_dir / IDENTITY
        check_folder(folder)
        with _reading(folder / "authority.pem") as data:
            anchor = Anchor(from_pem(data))
        with _reading(folder / "certificate.pem", "restore it from a backup") as data:
            certificate = anchor.check(from_pem(data), now)
        with _reading(folder / "document") as document_bytes:
            document = ClusterDocument.check(document_bytes, anchor)
        with _reading(folder / gossip_keys.NAME) as data:
            keyring = Keyring.check(data, anchor.cluster_id, None)
        identity = cls(
            folder=folder,
            key=load_key(folder / "key.pem"),
            anchor=anchor,
            certificate=certificate,
            document=document,
            document_bytes=document_bytes,
            keyring=keyring,
            entropy=entropy,
        )
        if (folder / POLICY).exists():
            try:
                identity.policy = Policy.check(read_file(folder / POLICY), anchor)
            except (ConfigError, Damaged) as error:
                logger.warning("%s is fetched again from the other sites: %s", folder / POLICY, error)
        if (folder / MARKS).exists():
            try:
                identity.marks = TrustMarks.check(read_file(folder / MARKS), anchor)
            except (ConfigError, Damaged) as error:
                identity.marks = LOST_MARKS
                logger.warning("no site is trusted until another one sends %s again: %s", folder / MARKS, error)
        if now is not None:
            identity.load_directory(now)
        return identity

    def load_directory(self, now: float) -> None:
        """Read the saved certificates of other sites that are still valid."""
        if (path := self.folder / "directory").exists():
            try:
                self.directory.load(read_file(path), now)
            except (ConfigError, Damaged) as error:
                logger.warning("%s is filled again by the other sites: %s", path, error)

    def saved_certificates(self) -> list[SiteCertificate]:
        """The saved certificates of other sites, also expired ones; none if their file is missing or damaged."""
        try:
            return self.directory.read(read_file(self.folder / "directory"))
        except ConfigError, IdentityError:
            return []

    def save(self) -> None:
        """Write the private key, certificates, gossip keys and cluster document to disk. Raises ConfigError."""
        versioned_folder(self.folder)
        save_key(self.folder / "key.pem", self.key)
        write_private(self.folder / "authority.pem", self.anchor.pem)
        write_private(self.folder / gossip_keys.NAME, self.keyring.to_bytes())
        write_private(self.folder / "document", self.document_bytes)
        write_private(self.folder / "certificate.pem", self.certificate.pem)  # last: `has_site` looks for it

    def save_directory(self) -> None:
        """Save the other sites' certificates. Call it periodically and at shutdown. Raises ConfigError."""
        write_private(self.folder / "directory", self.directory.to_bytes())

    # ---------------------------------------------------------------- this site

    @property
    def site(self) -> str:
        """This site's name."""
        return self.certificate.site

    @property
    def cluster(self) -> str:
        """The cluster's unique name, `NAME.ID`, as gossip uses it."""
        return self.anchor.cluster

    @property
    def key_pem(self) -> bytes:
        """Our private key for TLS. Keep it in memory."""
        return key_pem(self.key)

    def entry(self) -> dict[str, Any]:
        """The value to publish under "identity": our certificate, and the version of the gossip keys that we have."""
        return {"certificate": self.certificate.der, gossip_keys.NAME: self.keyring.version}

    def csr(self) -> bytes:
        """Return a certificate signing request to renew this site's certificate with the same key (`Authority.renew`).

        `SiteCertificate.wants_renewal` says when renewal is due.
        """
        return make_csr(self.key, self.site)

    def renewed(self, der: bytes, now: float) -> None:
        """Verify, install and save a renewed certificate for the same key. Raises IdentityError."""
        certificate = self.anchor.check(der, now)
        if certificate.fingerprint != self.certificate.fingerprint or certificate.site != self.site:
            raise Damaged("renewed certificate: of another key or site")
        self.certificate = certificate
        self.directory.own = certificate
        self.assertions = Assertions(
            self.key, certificate, self.anchor, entropy=self.entropy, is_revoked=self.directory.is_revoked
        )
        self.files.keep("certificate.pem", certificate.pem)

    # ---------------------------------------------------------------- for gossip

    def sealer(self, wall: Callable[[], float]) -> SiteSealer:
        """Create the encryptor of gossip datagrams. A daemon uses one for its lifetime. `wall` returns Unix time."""
        return SiteSealer(self, wall=wall)

    def prover(self, wall: Callable[[], float]) -> SiteProver:
        """Create the signer and verifier of gossip entries and claims."""
        return SiteProver(self, wall=wall)

    # ---------------------------------------------------------------- authenticating callers

    def verify_user(self, proof: bytes, now: float, *, is_key: bool = False) -> Principal:
        """Authenticate a user by a proof of possession, or by an API key if `is_key`. Raises IdentityError."""
        audience = self.certificate.fingerprint
        return self._users.verify(proof, now, audience=audience, own=self.site, is_key=is_key)

    def verify_behind(self, site: Principal, proof: bytes, now: float, *, is_key: bool = False) -> Principal:
        """Authenticate a user whose call `site` forwards, by the credential made for that site. Raises
        IdentityError.
        """
        return self._users.verify(proof, now, audience=site.id, own=self.site, through=site.name, is_key=is_key)

    def local_access(self) -> Access:
        """Create an access token that is valid only at this site, until the next is created or the process ends."""
        key = new_key()
        return Access(self.anchor, self._users.admit_local(key.public_key(), self.entropy), key)

    def assertion(self, audience: bytes, now: float) -> bytes:
        """Return the signed credential that authenticates this site in calls to one other site.

        `audience` is the fingerprint of that site's key: `directory.site(name).fingerprint`.
        """
        return self.assertions.make(audience, now)

    def verify_assertion(self, data: bytes, now: float) -> Principal:
        """Authenticate a calling site by its signed assertion, and store its certificate. Raises IdentityError."""
        principal, der = self.assertions.verify(data, now)
        self.directory.learn(der, now)
        return principal

    # ---------------------------------------------------------------- cluster document and gossip keys

    @property
    def document_entry(self) -> tuple[str, dict[str, Any], int, bytes]:
        """Return the signed cluster document as a gossip entry: (key, value, version, signature).

        Any site may pass it to `publish_cluster`.
        """
        return "document", {"document": self.document_bytes}, self.document.order, self.document.signature

    def take_document(self, data: bytes) -> bool:
        """Verify a cluster document and adopt it if it is newer than ours. Returns whether it was.

        The document takes effect at once, even if the disk is full. Raises Damaged.
        """
        document = ClusterDocument.check(data, self.anchor)
        if document.order <= self.document.order:
            return False
        self.document, self.document_bytes = document, data
        self.directory.set_revoked(document.revoked)
        self.files.keep("document", data)
        return True

    def take_policy(self, data: bytes) -> bool:
        """Verify a cluster policy and adopt it if it is newer than ours. Returns whether it was. Raises Damaged."""
        if data == self.policy.signed or (policy := Policy.check(data, self.anchor)).order <= self.policy.order:
            return False
        self.policy = policy
        self.files.keep(POLICY, data)
        return True

    def take_marks(self, data: bytes) -> bool:
        """Verify trust marks and adopt them if they are newer than ours. Returns whether they were. Raises Damaged."""
        if data == self.marks.signed or (marks := TrustMarks.check(data, self.anchor)).order <= self.marks.order:
            return False
        self.marks = marks
        self.files.keep(MARKS, data)
        return True

    def trusts(self, site: str) -> bool:
        """Whether jobs with `trusted_only` may use a site."""
        return self.marks.trusts(self.directory.site(site))

    @property
    def revoked(self) -> bool:
        """Whether this site's own key was revoked."""
        return self.directory.is_revoked(self.certificate.fingerprint)

    @property
    def wants_keyring(self) -> bool:
        """Whether the cluster document announces gossip keys that this site still has to fetch from a peer."""
        return self.document.keyring_version > self.keyring.version

    def handover(self, certificate_der: bytes, now: float) -> bytes:
        """Pack the cluster document and gossip keys for the site with this certificate, encrypting the keys for it.

        Raises IdentityError if that site was revoked or belongs to another cluster.
        """
        certificate = self.anchor.check(certificate_der, now)
        if self.directory.is_revoked(certificate.fingerprint):
            raise KeyRevoked(f"gossip keys: {certificate.site} was revoked")
        if self.wants_keyring:
            raise Damaged("gossip keys: this site waits for the new one itself; ask another")
        return make_handover(self.document_bytes, self.keyring, certificate, self.entropy)

    def take(self, handover: bytes, now: float) -> bool:
        """Adopt the document and gossip keys from another site's `handover`. Returns whether the keys are newer than
        ours.

        Raises Damaged.
        """
        document_bytes, document, keyring = read_handover(handover, self.key, self.anchor)
        if document.order < self.document.order:
            return False
        self.take_document(document_bytes)
        if keyring.version <= self.keyring.version:
            return False
        self.keyring = self.keyring.replaced_by(keyring, now)
        self.files.keep(gossip_keys.NAME, self.keyring.to_bytes())
        return True

    def progress_keyring(self, now: float, announced: Iterable[int] | None = None) -> bool:
        """Advance a gossip key rotation: switch to the new key, later drop the old. Returns whether anything changed.

        Call about once a second. `announced` are the keyring versions in the "identity" entries of all live members.
        """
        if not self.keyring.progress(now, announced):
            return False
        self.files.keep(gossip_keys.NAME, self.keyring.to_bytes())
        return True


@contextmanager
def _reading(path: Path, remedy: str = "copy that file from another member, or from a backup") -> Iterator[bytes]:
    """Yield a file's content. If the block finds it damaged, the error names the file and the remedy."""
    try:
        yield read_file(path)
    except Damaged as error:
        raise Damaged(f"{path} is damaged ({error}): {remedy}") from None


def make_handover(document_bytes: bytes, keyring: Keyring, receiver: SiteCertificate, entropy: Entropy) -> bytes:
    """Pack a cluster document and the gossip keys, with the keys encrypted for `receiver`."""
    return encode([document_bytes, seal_to(receiver.public_key, gossip_keys.NAME, keyring.to_bytes(), entropy)])


def read_handover(data: bytes, key: PrivateKey, anchor: Anchor) -> tuple[bytes, ClusterDocument, Keyring]:
    """Decrypt the output of `make_handover`, and verify that its keys match its document. Raises Damaged."""
    document_bytes, sealed = unpack(data, _HandoverBody, "handover", MAX_HANDOVER_BYTES)
    document = ClusterDocument.check(document_bytes, anchor)
    keyring = open_sealed(key, gossip_keys.NAME, sealed)
    return document_bytes, document, Keyring.check(keyring, anchor.cluster_id, document)


class Joiner:
    """A new site's side of enrolment: send `request` to `invitation.addresses`, and pass the response to `finish`."""

    def __init__(self, data_dir: Path, invitation: Invitation, site: str) -> None:
        """Raises ConfigError if the data directory has an identity already, or the name cannot be used."""
        if has_site(data_dir):
            raise _is_somebody(data_dir, invitation.anchor)
        if invitation.site and invitation.site != site:
            raise ConfigError(
                f"site {site!r}: the invitation is for {invitation.site!r}; give --site {invitation.site}"
            )
        self.invitation = invitation
        self.site = check_site(site)
        self._folder = data_dir / IDENTITY
        versioned_folder(self._folder)
        pending = self._folder / _PENDING
        if pending.exists():
            self._key = load_key(pending)
        else:
            self._key = new_key()
            save_key(pending, self._key)
        #: The enrolment request to send to the authority's site. A retry uses the same key.
        self.request = invitation.request(make_csr(self._key, site))

    def finish(self, grant: bytes, now: float, entropy: Entropy = os.urandom) -> SiteIdentity:
        """Verify the authority's response, then save and return the new identity. Raises IdentityError, ConfigError."""
        der, handover = read_grant(grant)
        certificate = self.invitation.anchor.check(der, now)
        if certificate.site != self.site:
            raise Damaged(f"grant: for {certificate.site!r} and not for {self.site!r}")
        document_bytes, document, keyring = read_handover(handover, self._key, self.invitation.anchor)
        identity = SiteIdentity(
            folder=self._folder,
            key=self._key,
            anchor=self.invitation.anchor,
            certificate=certificate,
            document=document,
            document_bytes=document_bytes,
            keyring=keyring,
            entropy=entropy,
        )
        identity.save()
        (self._folder / _PENDING).unlink(missing_ok=True)
        return identity


def _is_somebody(data_dir: Path, anchor: Anchor) -> ConfigError:
    """Build the error, with advice, for joining from a data directory that already has an identity."""
    held = SiteIdentity.load(data_dir, None)
    who = f"{data_dir}: has an identity already, {held.site} of cluster {held.anchor.title}"
    away = f"move {data_dir / IDENTITY} away first, or give another --data-dir"
    if held.cluster != anchor.cluster:
        return ConfigError(f"{who}, and the invitation is of another cluster, {anchor.title}: give another --data-dir")
    if held.revoked:
        return ConfigError(f"{who}, and was revoked; to join again under a new key {away}")
    return ConfigError(f"{who}; `mesh up` starts it. If it was revoked: {away}")
