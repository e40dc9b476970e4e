"""Signatures on a site's entries and on its claims about itself.

Two things are signed: an entry, which only its owner writes, and a site's claim about itself (that it is alive at an
incarnation and an address, or that it has left). Peers forward the signature with them. So no site can write another's
entries, raise its incarnation, change its address or make it leave. Suspicions and deaths are announced by other sites.
Such a claim includes its subject's signature for that incarnation, so it cannot refer to an incarnation that never
existed.

`mesh.identity` implements `Prover` with the certificates of sites. `NullProver` is for loopback, without an identity.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import NamedTuple, Protocol

from mesh.common.codec import encode
from mesh.gossip.protocol.members import LEFT, Claim
from mesh.gossip.protocol.messages import Sender

#: The owner of entries that the cluster's authority writes. No site's name may start like this.
CLUSTER = "@cluster"
RESERVED_PREFIX = "@"
#: Key of the entry by which third parties learn a site's key.
IDENTITY = "identity"
#: Verified signatures cached: several per member of the largest mesh. Evicting the oldest only costs a new check.
MAX_REMEMBERED = 32_768


class Prover(Protocol):
    """Signs with this site's private key and verifies with other sites' public keys."""

    def sign(self, message: bytes) -> bytes:
        """The signature of this site on `message`: at most `MAX_PROOF_BYTES`, empty if nothing is signed."""
        ...

    def verify(self, site: str, message: bytes, proof: bytes) -> bool:
        """Whether `proof` is the signature of `site` on `message`. `CLUSTER` stands for the cluster's authority."""
        ...

    def knows(self, site: str) -> bool:
        """Whether the key of `site` is known. While it is not, `verify` learns it from the site's `IDENTITY` entry."""
        ...

    def key(self, site: str) -> bytes:
        """Return the id of the key that `site` currently signs with; empty if unknown."""
        ...


class NullProver:
    """The `Prover` for a peer without an identity: it signs nothing and accepts everything."""

    def sign(self, message: bytes) -> bytes:
        """Return an empty signature."""
        return b""

    def verify(self, site: str, message: bytes, proof: bytes) -> bool:
        """Accept any signature."""
        return True

    def knows(self, site: str) -> bool:
        """Treat every site as known."""
        return True

    def key(self, site: str) -> bytes:
        """Return an empty key id."""
        return b""


class Statement(NamedTuple):
    """The fields of a gossip key-value entry that its owner's signature covers. `value` is already encoded."""

    owner: str
    generation: int
    key: str
    version: int
    value: bytes


def entry_message(cluster: str, statement: Statement) -> bytes:
    """Return the bytes that a site signs to authenticate one of its gossip entries."""
    return encode(["isthmus entry", cluster, *statement])


def claim_message(cluster: str, site: str, address: str, incarnation: int, left: bool) -> bytes:
    """Return the bytes that a site signs to authenticate its address, incarnation, and whether it has left."""
    return encode(["isthmus claim", cluster, site, address, incarnation, left])


def answer_message(cluster: str, asker: str, seq: int) -> bytes:
    """The bytes that a site signs to acknowledge the indirect probe `seq` of `asker`."""
    return encode(["isthmus answer", cluster, asker, seq])


class Proofs:
    """Signs this site's claims and entries, and verifies those of other sites. Results for claims are cached.

    It also detects that a site name has passed to a new key, at the first valid signature by that key.
    """

    def __init__(self, cluster: str, prover: Prover, *, replaced: Callable[[str], None] = lambda _: None) -> None:
        """`cluster` binds every signature to one mesh. `replaced(site)` is called when a site's name passes to a new
        key.
        """
        self._cluster = cluster
        self._prover = prover
        self._replaced = replaced
        self._believes = isinstance(prover, NullProver)
        self._own: tuple[Hashable, bytes] = (None, b"")
        self._held: dict[tuple[str, str, int, bool], tuple[bytes, bytes]] = {}
        self._keys: dict[str, bytes] = {}

    def sign_claim(self, claim: Claim) -> Claim:
        """Return this site's own membership record with its signature attached."""
        place = _place(claim)
        if self._own[0] != place:
            self._own = (place, self._prover.sign(claim_message(self._cluster, *place)))
        return claim._replace(proof=self._own[1])

    def holds(self, claim: Claim) -> bool:
        """Whether the site that a membership update is about has signed that address and incarnation, or its
        departure.
        """
        return self._holds(_place(claim), claim.proof)

    def said(self, sender: Sender) -> bool:
        """Whether the sender record of a datagram carries the sender's valid signature."""
        return self._holds((sender.site, sender.address, sender.incarnation, sender.left), sender.proof)

    def _holds(self, place: tuple[str, str, int, bool], proof: bytes) -> bool:
        site = place[0]
        if self._held.get(place) == (self._prover.key(site), proof):  # the old key may have been revoked
            return True
        if not self._prover.verify(site, claim_message(self._cluster, *place), proof):
            return False
        if len(self._held) >= MAX_REMEMBERED:
            del self._held[next(iter(self._held))]
        self._held[place] = (self._prover.key(site), proof)
        self._record_key(site)
        return True

    def _record_key(self, site: str) -> None:
        """Record the key whose signature was just verified for `site`, and call `replaced` if the key has changed."""
        key, before = self._prover.key(site), self._keys.get(site)
        if key == before:
            return
        if before is None and len(self._keys) >= MAX_REMEMBERED:
            del self._keys[next(iter(self._keys))]
        self._keys[site] = key
        if before is not None:
            self._replaced(site)

    def sign_ack(self, asker: str, seq: int) -> bytes:
        """Sign an acknowledgement that the indirect probe `seq` of `asker` reached this site."""
        return self._prover.sign(answer_message(self._cluster, asker, seq))

    def verify_ack(self, site: str, asker: str, seq: int, proof: bytes) -> bool:
        """Whether `proof` is the signed acknowledgement by `site` of the indirect probe `seq` of `asker`."""
        return self._prover.verify(site, answer_message(self._cluster, asker, seq), proof)

    def knows(self, site: str) -> bool:
        """Whether a site's public key is known, so that its signatures can be verified."""
        return self._prover.knows(site)

    def sign_entry(self, statement: Statement) -> bytes:
        """Return the signature for one of this site's entries."""
        return self._prover.sign(entry_message(self._cluster, statement))

    def entry_holds(self, statement: Statement, proof: bytes) -> bool:
        """Whether the owner (for `CLUSTER` the cluster's authority) signed this entry."""
        if self._believes:
            return True
        if not self._prover.verify(statement.owner, entry_message(self._cluster, statement), proof):
            return False
        self._record_key(statement.owner)
        return True


def _place(claim: Claim) -> tuple[str, str, int, bool]:
    return claim.site, claim.address, claim.incarnation, claim.state == LEFT
