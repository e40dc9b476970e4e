"""Authenticates callers: users by tokens, sites by certificates. Both give a `Principal`.

A token names its holder and a role. The authority signs it, so every site accepts it until it expires or the cluster
document revokes it. It also contains the holder's public key. Each call needs a proof of possession: a signature by
that key, bound to the one site that is called (`mesh.identity.users.proofs`). Sites authenticate to each other in the
same way, with their certificates. The proof is sent with every gRPC call inside TLS, because grpcio's optional client
certificates do not authenticate callers.
"""

from __future__ import annotations

import hmac
import math
from collections.abc import Callable, Collection
from dataclasses import astuple, dataclass
from functools import cached_property
from typing import Annotated, NamedTuple

from msgspec import Meta

from mesh.common.codec import encode
from mesh.errors import ConfigError
from mesh.identity.certificate import NAME, Anchor, SiteCertificate
from mesh.identity.document import TOKEN_ID_BYTES, TokenId
from mesh.identity.errors import Damaged, Expired, ForeignCluster, KeyRevoked, TokenRevoked
from mesh.identity.keys import (
    POINT_BYTES,
    Entropy,
    PrivateKey,
    PublicKey,
    fingerprint,
    from_point,
    public_point,
    sign,
    verified,
)
from mesh.identity.layouts import Moment, Name, Signed, sized, unpack
from mesh.identity.users.proofs import PROOF_S, Checker, CredentialHolder
from mesh.identity.users.quota import MOST, UNBOUNDED, Quota

#: Each role includes the rights of those before it.
ROLES = ("observe", "submit", "execute", "administer")
MAX_TOKEN_BYTES = 512
#: An administrator's token may create tokens that create tokens, but only to this depth.
MAX_LINEAGE = 8
LOCAL_TOKEN_BYTES = 32
_TOKEN_CONTEXT = "api token 2"
#: The signature contexts of site proofs, user proofs and API keys (user proofs that last as long as their token).
SITE_PROOF, USER_PROOF, KEY_PROOF = "peer assertion 1", "user proof 1", "api key 1"
_WHAT = "access token"


@dataclass(frozen=True)
class Principal:
    """An authenticated caller. `mesh.daemon.trust.guard` decides what it may do."""

    #: "user" (has a token, with a role), "peer" (another site, with no role), "local" (has the token that a running
    #: peer writes for its own OS account), or "account" (that account of another site, which vouches for it).
    kind: str
    #: The user's or the site's name.
    name: str
    role: str
    #: The token's id, or the fingerprint of the site's key.
    id: bytes
    expires_s: int
    quota: Quota = UNBOUNDED
    #: The site that forwarded the user's call; empty for a direct call.
    through: str = ""
    #: Further ids whose revocation ends the caller's access: the tokens through which its token was created, oldest
    #: first, and the key fingerprint of `through`.
    lineage: tuple[bytes, ...] = ()

    @property
    def makes(self) -> tuple[bytes, ...]:
        """The ids of this caller's token and its ancestors, recorded with each token or invitation that it creates.

        Revoking any of these ids also revokes what was created.
        """
        return (*self.lineage, self.id) if self.kind == "user" else ()


#: The principal of the OS account that runs this peer.
LOCAL = Principal("local", "local", "administer", b"", 0)


@dataclass(frozen=True)
class Token:
    """A parsed access token. `kind` is "user", or "local" for the OS account under which a peer runs."""

    kind: str
    id: bytes
    name: str
    role: str
    expires_s: int
    public_key: PublicKey
    quota: Quota = UNBOUNDED
    lineage: tuple[bytes, ...] = ()

    @property
    def holder(self) -> str:
        """The user's name."""
        return self.name

    @cached_property
    def fingerprint(self) -> bytes:
        """The fingerprint of the holder's public key."""
        return fingerprint(self.public_key)


class _TokenBody(NamedTuple):
    cluster_id: bytes
    id: TokenId
    name: Name
    role: str
    expires_s: Moment
    holder: Annotated[bytes, sized(POINT_BYTES)]
    quota: Annotated[tuple[Annotated[int, Meta(ge=0, le=MOST)], ...], sized(0, 4)]
    lineage: Annotated[tuple[TokenId, ...], sized(0, MAX_LINEAGE)]


def make_token(
    key: PrivateKey,
    anchor: Anchor,
    name: str,
    role: str,
    holder: PublicKey,
    *,
    expires_s: int,
    entropy: Entropy,
    quota: Quota = UNBOUNDED,
    lineage: Collection[bytes] = (),
) -> tuple[bytes, bytes]:
    """Create a signed token bound to the public key `holder`. Returns the token and the id by which to revoke it.

    Raises ConfigError.
    """
    if not NAME.fullmatch(name):
        raise ConfigError(f"token name {name!r}: write up to 63 letters, digits, '.', '_' or '-'")
    if role not in ROLES:
        raise ConfigError(f"role {role!r}: write one of {', '.join(ROLES)}")
    if len(lineage) > MAX_LINEAGE:
        raise ConfigError("token: yours cannot create more, after a long chain of others; ask at the authority's site")
    identifier = entropy(TOKEN_ID_BYTES)
    fields = anchor.cluster_id, identifier, name, role, expires_s, public_point(holder), astuple(quota.check())
    body = encode(_TokenBody(*fields, tuple(lineage)))
    return encode(Signed(body, sign(key, _TOKEN_CONTEXT, body))), identifier


def read_token(data: bytes, anchor: Anchor) -> Token:
    """Parse a token and check the authority's signature. `Users` checks whether it is still valid. Raises Damaged or
    ForeignCluster.
    """
    body, signature = unpack(data, Signed, _WHAT, MAX_TOKEN_BYTES)
    found = unpack(body, _TokenBody, _WHAT, MAX_TOKEN_BYTES)
    if found.cluster_id != anchor.cluster_id:
        raise ForeignCluster(f"{_WHAT}: of another cluster")
    if not verified(anchor.public_key, _TOKEN_CONTEXT, body, signature):
        raise Damaged(f"{_WHAT}: not signed by this cluster's authority")
    if found.role not in ROLES:
        raise Damaged(f"{_WHAT}: its role is not readable")
    key, quota = from_point(found.holder), Quota(*found.quota)
    return Token("user", found.id, found.name, found.role, found.expires_s, key, quota, found.lineage)


class Users:
    """Authenticates users by their proofs of possession or API keys, and checks expiry and revocation of their
    tokens.
    """

    def __init__(self, anchor: Anchor, withdrawn: Callable[[], Collection[bytes]]) -> None:
        """`withdrawn` returns the ids of revoked tokens; it is called for every verification."""
        self._anchor = anchor
        self._withdrawn = withdrawn
        self._local: tuple[bytes, Token] | None = None
        self._proofs = Checker(USER_PROOF, "proof of a user", anchor, self._read)
        self._keys = Checker(KEY_PROOF, "API key", anchor, self._read, good_s=math.inf)

    def admit_local(self, key: PublicKey, entropy: Entropy) -> bytes:
        """Create a token for the peer's own OS account. It is valid only at this peer, while this process runs."""
        token = entropy(LOCAL_TOKEN_BYTES)
        self._local = token, Token("local", b"", "local", "administer", 0, key)
        return token

    def verify(
        self, data: bytes, now: float, *, audience: bytes, own: str, through: str = "", is_key: bool = False
    ) -> Principal:
        """Authenticate a user by a proof (an API key if `is_key`) made for the site with the key fingerprint
        `audience`.

        `own` is this site's name. `through` is the name of the `audience` site, if it forwards the call. Raises
        IdentityError.
        """
        token, issued_s = (self._keys if is_key else self._proofs).check(
            data, audience, now, own, is_forwarded=bool(through)
        )
        if token.kind == "local":
            if through:
                raise Damaged(f"proof of a user: the account of {own} calls {own} itself, not through {through}")
            return Principal(token.kind, token.name, token.role, token.id, issued_s + PROOF_S)
        if now > token.expires_s:
            raise Expired(f"{_WHAT} of {token.name}: expired; ask for another with: mesh token create")
        if not {token.id, *token.lineage}.isdisjoint(self._withdrawn()):
            raise TokenRevoked(f"{_WHAT} of {token.name}: revoked; ask for another with: mesh token create")
        lineage = (*token.lineage, audience) if through else token.lineage
        return Principal(token.kind, token.name, token.role, token.id, token.expires_s, token.quota, through, lineage)

    def _read(self, data: bytes) -> Token:
        if len(data) != LOCAL_TOKEN_BYTES:
            return read_token(data, self._anchor)
        if self._local is None or not hmac.compare_digest(data, self._local[0]):
            raise Damaged(
                "local token: valid only at the peer that created it, while it runs; ask there, or use an access token"
            )
        return self._local[1]


class Assertions:
    """Creates and verifies assertions: the signed, short-lived credentials with which sites call each other."""

    def __init__(
        self,
        key: PrivateKey,
        certificate: SiteCertificate,
        anchor: Anchor,
        *,
        entropy: Entropy,
        is_revoked: Callable[[bytes], bool],
    ) -> None:
        """`is_revoked(fingerprint)` returns whether a key was revoked; it is called for every verification."""
        self._own = certificate
        self._is_revoked = is_revoked
        self._holder = CredentialHolder(SITE_PROOF, key, certificate.der, anchor, entropy)
        self._proofs = Checker(SITE_PROOF, "peer assertion", anchor, lambda der: anchor.check(der, None))

    def make(self, audience: bytes, now: float) -> bytes:
        """Return an assertion for the site with the key fingerprint `audience`. It is cached for two minutes."""
        return self._holder.prove(audience, now)

    def verify(self, data: bytes, now: float) -> tuple[Principal, bytes]:
        """Verify an assertion made for this site. Returns the calling site and its certificate (DER).

        Raises Damaged, ForeignCluster, NotYetValid, Expired or KeyRevoked.
        """
        certificate, issued_s = self._proofs.check(data, self._own.fingerprint, now, self._own.site)
        certificate.check_time(now)
        if self._is_revoked(certificate.fingerprint):
            raise KeyRevoked(f"peer assertion: {certificate.site} was revoked")
        principal = Principal("peer", certificate.site, "", certificate.fingerprint, issued_s + PROOF_S)
        return principal, certificate.der
