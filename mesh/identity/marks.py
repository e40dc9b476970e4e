"""The cluster's trust marks: the authority's signed list of the sites that `trusted_only` may use.

A mark is on a site's key, so a site that later enrols under the same name does not inherit it. Marks are kept and
spread as the policy is (`mesh.identity.policy`). A site without a mark is never trusted.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated, Final, NamedTuple

from mesh.common.codec import encode
from mesh.errors import IdentityError
from mesh.identity.certificate import Anchor, SiteCertificate
from mesh.identity.keys import FINGERPRINT_BYTES, PrivateKey, sign
from mesh.identity.layouts import Fingerprint, Moment, Signed, sized, unpack, unpack_signed

#: The name of its file in `identity`, and the key of its gossip entry.
MARKS: Final = "marks"
#: Every site publishes the list, within the 64 KiB of all its gossip entries.
MAX_MARKS: Final = 200
_MAX_BYTES: Final = 128 + MAX_MARKS * (FINGERPRINT_BYTES + 2)
_CONTEXT, _WHAT = "trust marks 1", "trust marks"


class _Body(NamedTuple):
    issuer_since_s: Moment
    issued_s: Moment
    keys: Annotated[list[Fingerprint], sized(0, MAX_MARKS)]


@dataclass(frozen=True)
class TrustMarks:
    """One version of the marks. The default is that of a cluster where no site was ever marked."""

    #: As `Policy.order`.
    order: tuple[int, int] = (0, 0)
    #: The fingerprints of the trusted sites' keys.
    keys: frozenset[bytes] = frozenset()
    signed: bytes = b""

    def trusts(self, site: SiteCertificate | None) -> bool:
        """Whether `trusted_only` may use the site with this certificate. None is a site whose key is unknown."""
        return site is not None and site.fingerprint in self.keys

    def following(self, key: PrivateKey, issuer_since_s: int, now: float, keys: Collection[bytes]) -> bytes:
        """Sign the marks that replace these. Raises IdentityError if there are too many."""
        if len(keys) > MAX_MARKS:
            raise IdentityError(f"at most {MAX_MARKS} sites can be trusted: remove a mark with `mesh untrust SITE`")
        body = encode([issuer_since_s, max(int(now), self.order[1] + 1), sorted(keys)])
        return encode(Signed(body, sign(key, _CONTEXT, body)))

    @classmethod
    def check(cls, data: bytes, anchor: Anchor) -> TrustMarks:
        """Parse marks and check the authority's signature. Raises Damaged."""
        body, _ = unpack_signed(data, anchor, _CONTEXT, _WHAT, _MAX_BYTES)
        issuer_since_s, issued_s, keys = unpack(body, _Body, _WHAT, _MAX_BYTES)
        return cls((issuer_since_s, issued_s), frozenset(keys), data)


#: Stands in for a damaged file until another site sends the marks again: no site is trusted meanwhile.
LOST_MARKS: Final = TrustMarks(signed=b"lost")
