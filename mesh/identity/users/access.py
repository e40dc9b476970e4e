"""The access token that a user receives: a signed token, its private key and the CA certificate, in one line.

The certificate authenticates a peer to the user. The key authenticates the user: it signs a proof of possession for
each site that is called, and is never sent. Every call needs all three, so they are kept together.
"""

from __future__ import annotations

import base64
import os
from dataclasses import dataclass
from typing import Annotated, NamedTuple

from mesh.common.codec import encode
from mesh.identity.certificate import Anchor
from mesh.identity.errors import Damaged
from mesh.identity.keys import SECRET_BYTES, Entropy, PrivateKey, from_secret, secret_of
from mesh.identity.layouts import CertificateDer, sized, unpack
from mesh.identity.packing import from_text, to_text
from mesh.identity.users.proofs import MAX_PROOF_BYTES, CredentialHolder, split_secret
from mesh.identity.users.tokens import KEY_PROOF, MAX_TOKEN_BYTES, USER_PROOF

#: The prefix of access tokens of every format version.
MARK = "isthmus-access"
PREFIX = f"{MARK}2."
MAX_ACCESS_BYTES = 4096
#: The schemes of a call's `authorization` header: a user's proof, a site's assertion, an API key.
USER, PEER, BEARER = "User ", "Peer ", "Bearer "
#: Follows a site's assertion, in place of a user's credential, when the site calls for its own OS account.
ACCOUNT = "Account"
#: The prefix of every API key.
KEY_PREFIX = "isthmus-key1."
_WHAT = "access token"
#: The prefixes of a version 1 token and of its API key, which a user may still have stored.
_FIRST_FORMAT = (f"{MARK}1.", "isthmus-api1.")
_OLDER = f"{_WHAT}: of an older version; ask for another with: mesh token create, and use it with a current client"


class _AccessBody(NamedTuple):
    anchor: CertificateDer
    token: Annotated[bytes, sized(1, MAX_TOKEN_BYTES)]
    secret: Annotated[bytes, sized(SECRET_BYTES)]


@dataclass(frozen=True)
class Access:
    """A user's credentials: a signed token (or a peer's local one), its private key, and the CA certificate."""

    anchor: Anchor
    token: bytes
    key: PrivateKey

    def __repr__(self) -> str:
        return f"Access({self.anchor.cluster})"  # without the key: this ends up in logs

    @property
    def text(self) -> str:
        """The credentials encoded as the one line of text that the user stores."""
        return to_text(PREFIX, encode([self.anchor.der, self.token, secret_of(self.key)]))

    @classmethod
    def parse(cls, text: str) -> Access:
        """Decode a user's credentials from their one line of text. Raises Damaged."""
        if text.strip().startswith(_FIRST_FORMAT):
            raise Damaged(_OLDER)
        data = from_text(PREFIX, text, _WHAT, MAX_ACCESS_BYTES)
        der, token, secret = unpack(data, _AccessBody, _WHAT, MAX_ACCESS_BYTES)
        return cls(Anchor(der), token, from_secret(secret))

    def api_key(self, audience: bytes, now: float, entropy: Entropy = os.urandom) -> str:
        """Create an API key for HTTP, valid only at the site with the key fingerprint `audience`, as long as the token.

        Whoever has the API key can act as the user at that site, but cannot create another key.
        """
        holder = CredentialHolder(KEY_PROOF, self.key, self.token, self.anchor, entropy, is_user=True)
        return to_text(KEY_PREFIX, holder.prove(audience, now))

    def holder(self, entropy: Entropy = os.urandom) -> CredentialHolder:
        """Return the signer of this token's proofs of possession."""
        return CredentialHolder(USER_PROOF, self.key, self.token, self.anchor, entropy, is_user=True)


def user_proof(proof: bytes) -> str:
    """Encode a user's proof of possession as an `authorization` header."""
    return USER + base64.b64encode(proof).decode()


def peer_proof(assertion: bytes) -> str:
    """Encode a site's assertion as an `authorization` header."""
    return PEER + base64.b64encode(assertion).decode()


def read_proof(text: str) -> bytes:
    """Decode the credential in a user's or a site's `authorization` header. Raises Damaged."""
    try:
        return base64.b64decode(text.removeprefix(PEER).removeprefix(USER), validate=True)
    except ValueError:
        raise Damaged("the credential of this call is not base64") from None


def without_secret(header: str) -> str:
    """The part of a user's `authorization` header that other sites may see. Raises Damaged."""
    if header.startswith(BEARER):
        return BEARER + to_text(KEY_PREFIX, split_secret(read_key(header))[1])
    return user_proof(split_secret(read_proof(header))[1])


def read_key(text: str) -> bytes:
    """Decode the API key in a `Bearer` header into the signed proof that it contains. Raises Damaged."""
    shown = text.removeprefix(BEARER)
    if shown.startswith(_FIRST_FORMAT):
        raise Damaged(_OLDER)
    if shown.startswith(MARK):
        raise Damaged(f"{_WHAT}: do not send it to a site; make an API key from it with: mesh token key")
    return from_text(KEY_PREFIX, shown, "API key", MAX_PROOF_BYTES)
