"""The files of the cluster's authority, and `publish`, which signs every new cluster document.

    .format            the version of all these files: see `mesh.common.stored_formats`
    key.pem            the authority's private key, mode 0600
    authority.pem      its certificate
    register.json      site -> fingerprint of its key, when its certificate begins, whether it is revoked
    ring, document     the newest keyring and document
    tokens.json        API tokens given out, without their text
    invitations/       one file each: ID.open, or ID.used
    audit.jsonl        actions, and in refused.jsonl refusals: see `audit`

Every method rereads the files and writes under one lock, so the CLI can be used while the daemon runs. Published state
(document, gossip keys, revocations) takes effect even before it is on disk; see `mesh.identity.kept`. A certificate, an
invitation or a token is recorded on disk before it is handed out.
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, NotRequired, TypedDict

from mesh.common.codec import Malformed, convert, decode_json
from mesh.common.stored_formats import check_folder
from mesh.errors import ConfigError, IdentityError
from mesh.identity.authority.audit import AuditLog
from mesh.identity.certificate import Anchor, SiteCertificate, from_pem
from mesh.identity.document import ClusterDocument
from mesh.identity.kept import SecretFiles
from mesh.identity.keys import Entropy, PrivateKey, fingerprint, load_key, read_file
from mesh.identity.layouts import Hex
from mesh.identity.sealing import gossip_keys
from mesh.identity.sealing.gossip_keys import Keyring, commitment

if TYPE_CHECKING:
    from mesh.identity.site import SiteIdentity


class SiteRecord(TypedDict):
    """A site's newest certificate, in the register."""

    fingerprint: Hex
    not_before_s: int
    revoked: bool


class SiteRegister(TypedDict):
    """The content of register.json."""

    issuer: str
    sites: dict[str, SiteRecord]
    readmits_since_s: NotRequired[int]
    restored: NotRequired[bool]


@dataclass(frozen=True)
class IssuedCertificate:
    """One site's row in the authority's register of issued certificates."""

    site: str
    fingerprint: bytes
    not_before_s: int
    revoked: bool


def row(certificate: SiteCertificate, revoked: Collection[bytes] = ()) -> SiteRecord:
    """Build a site's record for the register of issued certificates: key fingerprint, start of validity, revoked."""
    return {
        "fingerprint": certificate.fingerprint.hex(),
        "not_before_s": certificate.not_before_s,
        "revoked": certificate.fingerprint in revoked,
    }


class AuthorityFiles:
    """Access to the authority's folder: its key, register of certificates, cluster document and gossip keys."""

    def __init__(self, folder: Path, entropy: Entropy = os.urandom) -> None:
        """Load the CA's key and certificate. Raises ConfigError if they do not match or the format is too new."""
        check_folder(folder)
        self.folder = folder
        self.audit = AuditLog(folder)
        self.entropy = entropy
        self.files = SecretFiles(folder)
        self.key: PrivateKey = load_key(folder / "key.pem")
        self.anchor = Anchor(from_pem(read_file(folder / "authority.pem")))
        if fingerprint(self.key.public_key()) != self.anchor.fingerprint:
            raise ConfigError(
                f"{folder}: the certificate does not belong to the private key; restore both from one backup"
            )

    # ---------------------------------------------------------------- document and keyring

    @property
    def document_bytes(self) -> bytes:
        """The latest cluster document (the signed list of revocations and gossip keys), serialised."""
        return self.files.read("document")

    @property
    def document(self) -> ClusterDocument:
        """The latest cluster document: the signed list of revocations and gossip keys."""
        return ClusterDocument.check(self.document_bytes, self.anchor)

    def publish(self, document: ClusterDocument, now: float, *, turn: bool) -> ClusterDocument:
        """Sign and store the next version of `document`; with `turn`, also add a new gossip key. Call it while
        `locked`.

        The new version takes effect at once, even if it cannot be written to disk.
        """
        keyring = self.keyring(now)
        if turn:
            while True:
                secret = self.entropy(gossip_keys.KEY_BYTES)
                if commitment(self.anchor.cluster_id, secret)[: gossip_keys.ID_BYTES] not in keyring.keys:
                    break
            keyring = keyring.turned(secret, now)
            self.files.keep(gossip_keys.NAME, keyring.to_bytes())
        if keyring.version != document.keyring_version:
            document = replace(
                document, keyring_version=keyring.version, keyring=keyring.commitments(), rotated_s=int(now)
            )
        document = replace(document, version=document.version + 1, issued_s=int(now))
        self.files.keep("document", document.signed(self.key, self.anchor))
        return self.document

    def keyring(self, now: float) -> Keyring:
        """Return the current gossip keys, after applying the rotation steps that are due."""
        keyring = Keyring.check(self.files.read(gossip_keys.NAME), self.anchor.cluster_id, None)
        while keyring.progress(now):
            self.files.keep(gossip_keys.NAME, keyring.to_bytes())
        return keyring

    # ---------------------------------------------------------------- who holds the authority

    @property
    def issuer(self) -> str:
        """The name of the site that this authority belongs to."""
        return self.register()["issuer"]

    def superseded_by(self, document: ClusterDocument) -> bool:
        """Whether `document` shows that the certificate authority has since been taken over from this copy."""
        return document.issuer_since_s > self.document.issuer_since_s

    def check_still_holds(self, identity: SiteIdentity) -> None:
        """Raise IdentityError if this authority was taken over, or belongs to a site other than `identity`'s."""
        newest, issuer = identity.document, self.issuer
        if self.superseded_by(newest):
            since = f"{datetime.fromtimestamp(newest.issuer_since_s, UTC):%Y-%m-%d %H:%M} UTC"
            raise IdentityError(
                f"{self.folder}: the cluster's authority is at {newest.issuer} since {since}, so this copy is not valid"
            )
        if issuer != identity.site:
            raise IdentityError(
                f"{self.folder}: is the authority of {issuer}, and this is {identity.site}; to take it over move it "
                f"away and give it to `mesh cluster restore`"
            )

    def adopt(self, identity: SiteIdentity, now: float) -> bool:
        """Update the authority from `identity`'s newer document and keys, for example after an old backup was put back.

        Revocations made here meanwhile are merged in. Returns whether anything changed. Does nothing while `identity`
        lacks the keyring that its document announces.
        """
        with self.locked():
            own, theirs = self.document, identity.document
            if theirs.order <= own.order or identity.wants_keyring:
                return False
            self.catch_up(identity.document_bytes, identity.keyring)
            revoked = {**theirs.revoked, **own.revoked}
            tokens = tuple(dict.fromkeys((*theirs.revoked_tokens, *own.revoked_tokens)))
            if revoked != theirs.revoked or tokens != theirs.revoked_tokens:
                self.publish(replace(theirs, revoked=revoked, revoked_tokens=tokens), now, turn=True)
            return True

    def catch_up(self, document_bytes: bytes, keyring: Keyring) -> None:
        """Replace the stored document and gossip keys with newer ones, and update the register. Call it while
        `locked`.
        """
        self.files.keep(gossip_keys.NAME, keyring.to_bytes())
        self.files.keep("document", document_bytes)
        register, revoked = self.register(), self.document.revoked
        for held in register["sites"].values():
            held["revoked"] |= bytes.fromhex(held["fingerprint"]) in revoked
        self.files.keep("register.json", json.dumps(register).encode())

    def record(self, certificates: Iterable[SiteCertificate]) -> None:
        """Add certificates that the register lacks, such as those issued after the backup that it was restored from."""
        with self.locked():
            register, changed = self.register(), False
            for certificate in certificates:
                held = register["sites"].get(certificate.site)
                if held is None or held["not_before_s"] < certificate.not_before_s:
                    register["sites"][certificate.site] = row(certificate, self.document.revoked)
                    changed = True
            if changed:
                self.files.keep("register.json", json.dumps(register).encode())

    # ---------------------------------------------------------------- files

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold an exclusive lock on the authority's folder, against other processes and threads."""
        try:
            descriptor = os.open(self.folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise ConfigError(f"{self.folder}: cannot be locked ({error.strerror})") from None
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    def register(self) -> SiteRegister:
        """The register of issued certificates. Raises ConfigError."""
        if not self.files.exists("register.json"):
            raise ConfigError(f"{self.folder / 'register.json'}: is missing; restore it from a backup")
        return self.read_json("register.json", SiteRegister)

    @staticmethod
    def issued(register: SiteRegister) -> Iterator[IssuedCertificate]:
        """Yield an `IssuedCertificate` for each site in the register of issued certificates."""
        for site, held in register["sites"].items():
            yield IssuedCertificate(site, bytes.fromhex(held["fingerprint"]), held["not_before_s"], held["revoked"])

    def read_json[T](self, name: str, kind: type[T]) -> T:
        """Read a file of plain lists and dicts. Raises ConfigError if it is missing or damaged."""
        try:
            document: T = decode_json(self.files.read(name))
            convert(document, kind)  # only a check: the keys of a later release must be written back
        except Malformed:
            raise ConfigError(f"{self.folder / name}: damaged; restore it from a backup") from None
        return document
