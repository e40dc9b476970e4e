"""Invitations and enrolments: how a new site joins.

An invitation is one line of text, which a person copies to the new site. It contains the authority's certificate, so
the new site can authenticate the authority by TLS at once. The secret in it is never sent. The enrolment request has a
MAC, keyed by the secret, over the site's certificate signing request, so an eavesdropper or relay cannot use it. The
private key never leaves the site.
"""

from __future__ import annotations

import hmac
from dataclasses import dataclass
from typing import Annotated, NamedTuple

from mesh.common.codec import encode
from mesh.gossip.config import valid_address
from mesh.identity.certificate import MAX_REQUEST_BYTES, Anchor
from mesh.identity.document import MAX_DOCUMENT_BYTES
from mesh.identity.errors import Damaged
from mesh.identity.layouts import CertificateDer, Moment, Name, NameOrEmpty, sized, unpack
from mesh.identity.packing import from_text, to_text

PREFIX = "isthmus1."
ID_BYTES = 8
SECRET_BYTES = 32
MAX_ADDRESSES = 4
MAX_INVITATION_BYTES = 2048
MAX_ENROLMENT_BYTES = 2048
MAX_GRANT_BYTES = MAX_DOCUMENT_BYTES + 4096
_WHAT = "invitation"


class _InvitationBody(NamedTuple):
    anchor: CertificateDer
    issuer: Name
    addresses: Annotated[tuple[str, ...], sized(1, MAX_ADDRESSES)]
    id: Annotated[bytes, sized(ID_BYTES)]
    secret: Annotated[bytes, sized(SECRET_BYTES)]
    expires_s: Moment
    site: NameOrEmpty


class EnrolmentRequest(NamedTuple):
    """A new site's certificate request, with the id of its invitation and the `request_mac` of both."""

    id: Annotated[bytes, sized(ID_BYTES)]
    csr: Annotated[bytes, sized(1, MAX_REQUEST_BYTES)]
    mac: Annotated[bytes, sized(32)]


class EnrolmentGrant(NamedTuple):
    """The response to an enrolment: the site's certificate, and the handover of document and gossip keys."""

    certificate: CertificateDer
    handover: Annotated[bytes, sized(1, MAX_GRANT_BYTES)]


@dataclass(frozen=True)
class Invitation:
    """A single-use invitation for a new site to join the cluster."""

    anchor: Anchor
    #: The site to send the enrolment request to.
    issuer: str
    addresses: tuple[str, ...]
    id: bytes
    secret: bytes
    expires_s: int
    #: The only site name that the invitation is valid for; "" allows any free name.
    site: str = ""

    def __repr__(self) -> str:
        return f"Invitation({self.anchor.cluster}, {self.id.hex()})"  # without the secret: this ends up in logs

    @property
    def text(self) -> str:
        """The invitation encoded as one line of text, for copy and paste."""
        fields = self.anchor.der, self.issuer, self.addresses, self.id, self.secret, self.expires_s, self.site
        return to_text(PREFIX, encode(_InvitationBody(*fields)))

    @classmethod
    def parse(cls, text: str) -> Invitation:
        """Decode an invitation from its one line of text. Raises Damaged."""
        data = from_text(PREFIX, text, _WHAT, MAX_INVITATION_BYTES)
        found = unpack(data, _InvitationBody, _WHAT, MAX_INVITATION_BYTES)
        if not all(map(valid_address, found.addresses)):
            raise Damaged(f"{_WHAT}: its addresses are not HOST:PORT")
        return cls(Anchor(found.anchor), *found[1:])

    def request(self, csr: bytes) -> bytes:
        """The enrolment request: the invitation's id, the certificate request, and the MAC over both."""
        mac = request_mac(secret_hash(self.secret), self.anchor.cluster_id, self.id, csr)
        return encode(EnrolmentRequest(self.id, csr, mac))


def secret_hash(secret: bytes) -> bytes:
    """The hash that the authority keeps of an invitation's secret."""
    return hmac.digest(b"isthmus invitation", secret, "sha256")


def request_mac(hashed: bytes, cluster_id: bytes, identifier: bytes, csr: bytes) -> bytes:
    """The MAC of a certificate request under the invitation's secret: 32 bytes."""
    return hmac.digest(hashed, b"isthmus enrolment 1\0" + cluster_id + identifier + csr, "sha256")


def read_request(data: bytes) -> EnrolmentRequest:
    """Parse an enrolment request. Raises Damaged."""
    return unpack(data, EnrolmentRequest, "enrolment", MAX_ENROLMENT_BYTES)


def read_grant(data: bytes) -> EnrolmentGrant:
    """Parse the response to an enrolment. Raises Damaged."""
    return unpack(data, EnrolmentGrant, "grant", MAX_GRANT_BYTES)
