"""The certificates that this site knows, and the revoked keys.

A name belongs to one key at a time. The authority gives a name to another key only after it revoked the first, and
dates the new certificate later. So of two certificates the later one wins, whichever arrives first.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Annotated, NamedTuple

from mesh.common.codec import encode
from mesh.errors import IdentityError
from mesh.identity.certificate import Anchor, SiteCertificate
from mesh.identity.errors import Damaged, KeyRevoked, NameTaken
from mesh.identity.layouts import CertificateDer, sized, unpack

#: More than the largest mesh; one takes about 2 KiB.
MAX_CERTIFICATES = 8192
MAX_DIRECTORY_BYTES = 1 << 20
#: As many as fit `MAX_DIRECTORY_BYTES`.
MAX_SAVED = 1024


class _SavedDirectory(NamedTuple):
    certificates: Annotated[list[CertificateDer], sized(0, MAX_SAVED)]


class CertificateDirectory:
    """The verified certificates of the cluster's sites, by name and by key id, and the set of revoked keys."""

    def __init__(self, anchor: Anchor, own: SiteCertificate) -> None:
        """Set up the directory with this site's certificate, `own`."""
        self.anchor = anchor
        self.own = own
        self._by_site: dict[str, SiteCertificate] = {}
        self._by_key_id: dict[bytes, SiteCertificate] = {}
        self._by_der: dict[bytes, SiteCertificate] = {}
        self._revoked: frozenset[bytes] = frozenset()
        self._revoked_ids: frozenset[bytes] = frozenset()

    def __iter__(self) -> Iterator[SiteCertificate]:
        return iter(list(self._by_site.values()))

    def __len__(self) -> int:
        return len(self._by_site)

    def site(self, name: str) -> SiteCertificate | None:
        """The certificate of a site, or None."""
        return self.own if name == self.own.site else self._by_site.get(name)

    def by_key_id(self, key_id: bytes) -> SiteCertificate | None:
        """Return the certificate with this 8-byte key id, as used in datagrams, or None."""
        return self._by_key_id.get(key_id)

    def is_revoked(self, fingerprint: bytes) -> bool:
        """Whether the key was revoked."""
        return fingerprint in self._revoked

    def is_revoked_id(self, key_id: bytes) -> bool:
        """Whether the key with this 8-byte id, as used in datagrams, was revoked."""
        return key_id in self._revoked_ids

    def set_revoked(self, fingerprints: Collection[bytes]) -> None:
        """Replace the list of revoked keys, and forget their certificates."""
        self._revoked = frozenset(fingerprints)
        self._revoked_ids = frozenset(mark[:8] for mark in self._revoked)
        for certificate in self:
            if certificate.fingerprint in self._revoked:
                self._drop(certificate)

    def learn(self, der: bytes, now: float) -> SiteCertificate:
        """Verify a site's certificate, store it, and return it parsed.

        Raises Damaged, ForeignCluster, NotYetValid, Expired, KeyRevoked, or NameTaken if a later certificate gave the
        name to another key.
        """
        held = self._by_der.get(der)
        if held is not None:
            held.check_time(now)
            return held
        certificate = self.anchor.check(der, now)
        if certificate.fingerprint in self._revoked:
            raise KeyRevoked(f"{certificate.site} was revoked")
        if certificate.fingerprint == self.own.fingerprint:
            return self.own
        if certificate.site == self.own.site:
            raise NameTaken(f"{certificate.site} is this site's own name; the other key must be revoked")
        known = self._by_site.get(certificate.site)
        if known is not None:
            same = known.fingerprint == certificate.fingerprint
            if certificate.not_before_s < known.not_before_s:
                if not same:
                    raise NameTaken(f"{certificate.site} has a later certificate with another key")
                if known.not_before_s <= now:  # else it was issued and learnt while the clocks were ahead
                    return known
            if not same and certificate.not_before_s == known.not_before_s:
                raise NameTaken(f"{certificate.site} has another key")
            self._drop(known)
        if certificate.key_id in self._by_key_id or certificate.key_id == self.own.key_id:
            raise NameTaken(f"{certificate.site}: its key has the same short name as another site's; make a new key")
        while len(self._by_site) >= MAX_CERTIFICATES:
            self._drop(next(iter(self._by_site.values())))
        self._by_site[certificate.site] = self._by_key_id[certificate.key_id] = certificate
        self._by_der[certificate.der] = certificate
        return certificate

    def to_bytes(self) -> bytes:
        """Serialise the known certificates for saving, at most the `MAX_SAVED` most recent."""
        return encode([[certificate.der for certificate in self][-MAX_SAVED:]])

    def load(self, data: bytes, now: float) -> None:
        """Add the certificates that `to_bytes` saved, skipping those that are no longer valid. Raises Damaged."""
        (certificates,) = unpack(data, _SavedDirectory, "directory", MAX_DIRECTORY_BYTES)
        for der in certificates:
            try:
                self.learn(der, now)
            except Damaged:
                raise
            except IdentityError:
                continue

    def read(self, data: bytes) -> list[SiteCertificate]:
        """Verify the certificates that `to_bytes` saved, whatever their dates, and add none. Raises IdentityError."""
        (certificates,) = unpack(data, _SavedDirectory, "directory", MAX_DIRECTORY_BYTES)
        return [self.anchor.check(der, None) for der in certificates]

    def _drop(self, certificate: SiteCertificate) -> None:
        self._by_site.pop(certificate.site, None)
        self._by_key_id.pop(certificate.key_id, None)
        self._by_der.pop(certificate.der, None)
