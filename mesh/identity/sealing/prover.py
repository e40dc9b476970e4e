"""Signatures on entries and claims: implements `mesh.gossip.protocol.proof.Prover` with a site's identity.

A site must be able to verify the signatures of sites that it never talked to. So every site publishes its certificate
under "identity" (see `SiteIdentity.entry`). That entry is self-authenticating: the authority signed the certificate,
and the certificate's key signed the entry.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import lru_cache
from hashlib import sha256
from typing import Any, Literal

from mesh.common.codec import Malformed, decode_exactly, decode_small
from mesh.errors import IdentityError
from mesh.gossip.protocol.proof import CLUSTER, IDENTITY
from mesh.identity.certificate import SiteCertificate
from mesh.identity.document import DOCUMENT, MAX_DOCUMENT_BYTES, ClusterDocument
from mesh.identity.keys import sign, verified
from mesh.identity.sealing.holder import KeyHolder

#: The size of the cache of verified signatures: five per member of a mesh of 1,600.
MAX_REMEMBERED = 8192
_SignedEntry = tuple[Literal["isthmus entry"], str, str, int, str, int, bytes]
#: An entry is at most a value of 32 KiB and its names.
MAX_MESSAGE_BYTES = 40_000
#: The size of the cache of certificates that came with a statement.
MAX_SHOWN = 256
_CONTEXT = "proof 1"


class SiteProver:
    """Signs gossip with this site's key, and verifies other sites' signatures against their certificates."""

    def __init__(self, identity: KeyHolder, *, wall: Callable[[], float]) -> None:
        """Sign and verify with the keys of a site's identity. `wall` returns Unix time."""
        self._identity = identity
        self._directory = identity.directory
        self._wall = wall
        self._good: OrderedDict[bytes, None] = OrderedDict()
        self._issued = lru_cache(MAX_SHOWN)(self._read_issued)

    def sign(self, message: bytes) -> bytes:
        """Return this site's 64-byte signature on `message`."""
        return sign(self._identity.key, _CONTEXT, message)

    def verify(self, site: str, message: bytes, proof: bytes) -> bool:
        """Whether `site` signed `message`. Also False while its certificate is unknown."""
        if len(message) > MAX_MESSAGE_BYTES:
            return False
        if site == CLUSTER:
            return self._is_document(message, proof)
        certificate = self._directory.site(site)
        if certificate is None or not self._holds(certificate, message, proof):
            fresh = self._in_entry(site, message)
            if fresh is None:
                return False
            return self.admit(site, fresh) and self._verify_known(site, message, proof)
        return True

    def knows(self, site: str) -> bool:
        """Whether the certificate of `site` is known."""
        return site == CLUSTER or self._directory.site(site) is not None

    def key(self, site: str) -> bytes:
        """The fingerprint of the present key of `site`; empty if its certificate is unknown."""
        certificate = None if site == CLUSTER else self._directory.site(site)
        return b"" if certificate is None else certificate.fingerprint

    def admit(self, site: str, der: bytes) -> bool:
        """Learn the certificate of `site`. False if it is another site's, not valid, or revoked."""
        try:
            certificate = self._directory.learn(der, self._wall())
        except IdentityError:
            return False
        return certificate.site == site

    def verify_statement(self, site: str, der: bytes, message: bytes, proof: bytes) -> bool:
        """Whether `site` signed `message`, by its known certificate or else by `der`.

        `der` may have expired: a statement outlasts the certificate that came with it, but not a revocation.
        """
        certificate = self._directory.site(site) or self._issued(der)
        if certificate is None or certificate.site != site or self._directory.is_revoked(certificate.fingerprint):
            return False
        return self._holds(certificate, message, proof)

    def is_revoked(self, der: bytes) -> bool:
        """Whether `der` is this cluster's certificate of a revoked key."""
        certificate = self._issued(der)
        return certificate is not None and self._directory.is_revoked(certificate.fingerprint)

    def _read_issued(self, der: bytes) -> SiteCertificate | None:
        try:
            return self._identity.anchor.check(der, None)
        except IdentityError:
            return None

    def _verify_known(self, site: str, message: bytes, proof: bytes) -> bool:
        certificate = self._directory.site(site)
        return certificate is not None and self._holds(certificate, message, proof)

    def _holds(self, certificate: SiteCertificate, message: bytes, proof: bytes) -> bool:
        digest = sha256(certificate.fingerprint + len(proof).to_bytes(4) + proof + message).digest()
        if digest in self._good:
            self._good.move_to_end(digest)
            return True
        if not verified(certificate.public_key, _CONTEXT, message, proof):
            return False
        self._good[digest] = None
        if len(self._good) > MAX_REMEMBERED:
            self._good.popitem(last=False)
        return True

    def _is_document(self, message: bytes, proof: bytes) -> bool:
        """Whether an "@cluster" entry is a valid cluster document, the only entry that this owner may have.

        The document contains the authority's signature, and `proof` must be a copy of it.
        """
        fields = _entry(message)
        if fields is None or fields[1:5] != (self._identity.cluster, CLUSTER, 1, DOCUMENT):
            return False
        data = _value(fields[6]).get("document")
        if type(data) is not bytes or len(data) > MAX_DOCUMENT_BYTES:
            return False
        try:
            document = ClusterDocument.check(data, self._identity.anchor)
        except IdentityError:
            return False
        return document.order == fields[5] and document.signature == proof

    def _in_entry(self, site: str, message: bytes) -> bytes | None:
        """Return the certificate in `message` if that is the "identity" entry of `site`, else None."""
        fields = _entry(message)
        if fields is None or fields[2] != site or fields[4] != IDENTITY:
            return None
        der = _value(fields[6]).get("certificate")
        return der if type(der) is bytes else None


def _entry(message: bytes) -> _SignedEntry | None:
    """Parse the signed bytes of a gossip entry (`entry_message`) into their seven fields; None for other messages."""
    try:
        fields: _SignedEntry = decode_exactly(message, _SignedEntry)
    except Malformed:
        return None
    return fields


def _value(data: bytes) -> dict[str, Any]:
    try:
        return decode_small(data, dict, 16)
    except Malformed:
        return {}
