"""Proof of possession: a caller signs a statement for the one site it calls, with its credential's private key.

A credential (a site's certificate or a user's token) is public and signed by the authority. A proof is valid for a few
minutes at one site. So nobody who sees it, including that site, can use it elsewhere.

A user's proof also has a *secret*, whose hash is its signed nonce. The site that it was made for demands the secret,
and forwards the proof without it. So a site that checks a forwarded proof cannot pose as the user at the first site.
"""

from __future__ import annotations

import hmac
from collections import OrderedDict
from collections.abc import Callable
from hashlib import sha256
from typing import Annotated, NamedTuple, Protocol

from mesh.common.codec import encode
from mesh.identity.certificate import Anchor
from mesh.identity.errors import Damaged, Expired, NotYetValid
from mesh.identity.keys import Entropy, PrivateKey, PublicKey, fingerprint, sign, verified
from mesh.identity.layouts import Fingerprint, Moment, Signature, sized, unpack

#: Kerberos' bound on the difference of two clocks (RFC 4120, 7.5.8).
SKEW_S = 300
#: How long a proof is valid.
PROOF_S = 300
MAX_PROOF_BYTES = 1400
NONCE_BYTES = 16
#: Begins a proof that has its secret. No msgpack begins with this byte.
_WITH_SECRET = b"\xc1"
_HASH_BYTES = sha256().digest_size
#: Cached valid proofs, which save two signature checks for each call within five minutes.
MAX_REMEMBERED = 4096


class _ProofBody(NamedTuple):
    credential: Annotated[bytes, sized(1, MAX_PROOF_BYTES)]
    audience: Fingerprint
    issued_s: Moment
    nonce: Annotated[bytes, sized(NONCE_BYTES, _HASH_BYTES)]
    signature: Signature


class Credential(Protocol):
    """A certificate or token: it binds a public key to its holder's name."""

    @property
    def holder(self) -> str: ...
    @property
    def public_key(self) -> PublicKey: ...
    @property
    def fingerprint(self) -> bytes: ...


class CredentialHolder:
    """Signs proofs of possession with the private key of one credential (a certificate or token, as bytes).

    `context` separates the signatures of sites from those of users. Use from one thread at a time.
    """

    def __init__(
        self,
        context: str,
        key: PrivateKey,
        credential: bytes,
        anchor: Anchor,
        entropy: Entropy,
        *,
        is_user: bool = False,
    ) -> None:
        self._is_user = is_user
        self._context = context
        self._key = key
        self._credential = credential
        self._fingerprint = fingerprint(key.public_key())
        self._anchor = anchor
        self._entropy = entropy
        self._made: OrderedDict[bytes, tuple[float, bytes]] = OrderedDict()

    def prove(self, audience: bytes, now: float) -> bytes:
        """Return a proof of possession for the site with the key fingerprint `audience`. It is cached for two
        minutes.
        """
        held = self._made.get(audience)
        if held is not None and 0 <= now - held[0] < PROOF_S * 0.4:
            return held[1]
        drawn, issued_s = self._entropy(NONCE_BYTES), int(now)
        nonce = sha256(drawn).digest() if self._is_user else drawn
        message = _message(self._anchor, self._fingerprint, audience, issued_s, nonce)
        made = encode(_ProofBody(self._credential, audience, issued_s, nonce, sign(self._key, self._context, message)))
        made = _WITH_SECRET + drawn + made if self._is_user else made
        self._made[audience] = (now, made)
        while len(self._made) > MAX_REMEMBERED:
            self._made.popitem(last=False)
        return made


class Checker[C: Credential]:
    """Verifies proofs of possession from a `CredentialHolder` with the same `context`. Use from one thread at a time.

    `read` parses a credential and raises IdentityError if it is not trusted. Its result is cached for each proof, so
    the caller must check expiry and revocation every time. A proof is valid for `good_s`.
    """

    def __init__(
        self, context: str, what: str, anchor: Anchor, read: Callable[[bytes], C], *, good_s: float = PROOF_S
    ) -> None:
        self._good_s = good_s
        self._context = context
        self._what = what
        self._anchor = anchor
        self._read = read
        self._known: OrderedDict[bytes, tuple[C, int]] = OrderedDict()

    def check(self, data: bytes, audience: bytes, now: float, own: str, *, is_forwarded: bool = False) -> tuple[C, int]:
        """Verify a proof for the site with the key fingerprint `audience`. Returns its credential and its Unix time.

        `own` is this site's name, for errors. A proof that `is_forwarded` by its audience needs no secret. Raises
        Damaged, NotYetValid, Expired, and whatever `read` raises.
        """
        if type(data) is not bytes or len(data) > MAX_PROOF_BYTES:
            raise Damaged(f"{self._what}: wrong size")
        digest = sha256(bytes([is_forwarded]) + audience + data).digest()
        known = self._known.get(digest)
        credential, issued_s = self._checked(data, audience, is_forwarded) if known is None else known
        age_s, who = now - issued_s, credential.holder
        if age_s < -SKEW_S:
            raise NotYetValid(f"{self._what}: the clock of {who} is {-age_s:.0f} s ahead of that of {own}")
        if age_s > self._good_s + SKEW_S:
            raise Expired(f"{self._what}: of {who}, {age_s:.0f} s old or its clock behind that of {own}")
        if known is None:
            self._known[digest] = (credential, issued_s)
            while len(self._known) > MAX_REMEMBERED:
                self._known.popitem(last=False)
        return credential, issued_s

    def _checked(self, data: bytes, audience: bytes, is_forwarded: bool) -> tuple[C, int]:
        what, (secret, body) = self._what, split_secret(data)
        credential_bytes, site, issued_s, nonce, signature = unpack(body, _ProofBody, what, MAX_PROOF_BYTES)
        credential = self._read(credential_bytes)  # signatures are checked last
        if not hmac.compare_digest(site, audience):
            raise Damaged(f"{what}: of {credential.holder}, made for another site")
        message = _message(self._anchor, credential.fingerprint, site, issued_s, nonce)
        if not verified(credential.public_key, self._context, message, signature):
            raise Damaged(f"{what}: {credential.holder} did not sign it")
        needs_secret = len(nonce) == _HASH_BYTES and not is_forwarded
        if (secret or needs_secret) and not hmac.compare_digest(sha256(secret).digest(), nonce):
            raise Damaged(f"{what}: of {credential.holder}, without its secret")
        return credential, issued_s


def split_secret(proof: bytes) -> tuple[bytes, bytes]:
    """Return a proof's secret, which is empty if it has none, and the part that may be forwarded."""
    start = len(_WITH_SECRET)
    end = start + NONCE_BYTES
    return (proof[start:end], proof[end:]) if proof.startswith(_WITH_SECRET) else (b"", proof)


def _message(anchor: Anchor, maker: bytes, audience: bytes, issued_s: int, nonce: bytes) -> bytes:
    return encode([anchor.cluster_id, maker, audience, issued_s, nonce])
