"""The cluster document: the authority's signed list of revoked keys, valid gossip keys and revoked tokens.

It is distributed as the gossip entry "document" of owner "@cluster", and in the response to an enrolment. Its version
only rises, so an old document cannot restore a revoked key. After another site takes over the authority, the former
one's documents are ignored, because documents are ordered by takeover time first.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, NamedTuple

from msgspec import UNSET, Meta, UnsetType

from mesh.common.codec import encode
from mesh.identity.certificate import Anchor
from mesh.identity.errors import Damaged
from mesh.identity.keys import PrivateKey, sign
from mesh.identity.layouts import Fingerprint, Moment, Name, NameOrEmpty, Signed, sized, unpack, unpack_signed

#: Key of the gossip entry, and the only one that "@cluster" may have.
DOCUMENT = "document"
#: 32 + 63 bytes each and two bytes of packing: 25 KiB, below gossip's 32 KiB for a value.
MAX_REVOKED = 256
MAX_REVOKED_TOKENS = 256
TOKEN_ID_BYTES = 8
#: The most valid gossip keys at a time: the one in use, and those being introduced.
MAX_KEYRING_KEYS = 4
MAX_DOCUMENT_BYTES = 32_000
#: The version and the time of the takeover together are the version of a gossip entry, at most 2^62; 33 bits last until
#: the year 2242.
VERSION_BITS = 28
MAX_VERSION = 2**VERSION_BITS - 1
_CONTEXT = "cluster document 1"
_WHAT = "cluster document"

Version = Annotated[int, Meta(ge=1, le=MAX_VERSION)]
TokenId = Annotated[bytes, sized(TOKEN_ID_BYTES)]


class _DocumentBody(NamedTuple):
    cluster_id: bytes
    version: Version
    issued_s: Moment
    keyring_version: Version
    keyring: Annotated[tuple[Fingerprint, ...], sized(1, MAX_KEYRING_KEYS)]
    rotated_s: Moment
    revoked: Annotated[list[tuple[Fingerprint, Name]], sized(0, MAX_REVOKED)]
    revoked_tokens: Annotated[tuple[TokenId, ...], sized(0, MAX_REVOKED_TOKENS)]
    #: Older documents have neither of these two.
    issuer_since_s: Moment | UnsetType = UNSET
    issuer: NameOrEmpty | UnsetType = UNSET


@dataclass(frozen=True)
class ClusterDocument:
    """One version of the authority's signed list of revocations and gossip keys."""

    version: int
    issued_s: int
    keyring_version: int
    #: Hashes of the gossip keys, the newest last.
    keyring: tuple[bytes, ...]
    rotated_s: int
    #: Fingerprint of each revoked key -> its site.
    revoked: dict[bytes, str] = field(default_factory=dict)
    revoked_tokens: tuple[bytes, ...] = ()
    signature: bytes = b""
    #: When `issuer` created or took over the authority, in Unix time.
    issuer_since_s: int = 0
    #: The site that has the authority.
    issuer: str = ""

    @property
    def order(self) -> int:
        """The rank among cluster documents: by the time of the last CA takeover, then by version. The greatest wins."""
        return self.issuer_since_s << VERSION_BITS | self.version

    def signed(self, key: PrivateKey, anchor: Anchor) -> bytes:
        """The document as bytes, signed by the authority. Raises Damaged if it is out of bounds."""
        fields = vars(self) | {"cluster_id": anchor.cluster_id, "revoked": list(self.revoked.items())}
        body = encode([fields[name] for name in _DocumentBody._fields])
        data = encode(Signed(body, sign(key, _CONTEXT, body)))
        ClusterDocument.check(data, anchor)
        return data

    @classmethod
    def check(cls, data: bytes, anchor: Anchor) -> ClusterDocument:
        """Parse a document and check the authority's signature. Raises Damaged."""
        body, signature = unpack_signed(data, anchor, _CONTEXT, _WHAT, MAX_DOCUMENT_BYTES)
        found = unpack(body, _DocumentBody, _WHAT, MAX_DOCUMENT_BYTES)
        if found.issuer is UNSET and found.issuer_since_s is not UNSET:
            raise Damaged(f"{_WHAT}: its issuer is not readable")
        fields = {name: value for name, value in found._asdict().items() if value is not UNSET}
        if fields.pop("cluster_id") != anchor.cluster_id:
            raise Damaged(f"{_WHAT}: of another cluster")
        fields["revoked"] = dict(found.revoked)
        return cls(**fields, signature=signature)
