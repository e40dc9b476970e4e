"""The messages between gossip peers, with the bounds of their fields. `codec` turns these into datagrams and back."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from mesh.gossip import config
from mesh.gossip.protocol.fingerprint import LEAVES, NAME_BYTES, PRINT_BYTES, ROW_BYTES
from mesh.gossip.protocol.members import Claim

#: The longest timeout that an indirect probe may request from a helper.
MAX_BUDGET_MS = 30_000
#: The maximum hop count of a pushed entry: twice what the largest mesh needs.
MAX_HOPS = 16
#: A signature: 64 bytes of Ed25519, at most 72 of ECDSA P-256 in DER.
MAX_PROOF_BYTES = 72

Counter = Annotated[int, Meta(ge=1, le=config.MAX_COUNTER)]
Proof = Annotated[bytes, Meta(max_length=MAX_PROOF_BYTES)]
_Sequence = Annotated[int, Meta(ge=0, lt=2**32)]
_Total = Annotated[int, Meta(ge=1, le=LEAVES)]


class Sender(NamedTuple):
    """The header of every gossip datagram: the sender's own membership record, and a hash of its replicated state."""

    site: str
    address: str
    incarnation: Counter
    left: bool
    fingerprint: Annotated[bytes, Meta(min_length=PRINT_BYTES, max_length=PRINT_BYTES)]
    proof: Proof = b""


class Ping(NamedTuple):
    """A request for `Ack(seq)` from `target` (empty: any site).

    In an indirect probe, the helper sets `asker` to the probing site. The target then also sends `Ack(asker_seq)` to
    that site directly, because the return path through the helper may be broken while the direct one works.
    """

    seq: _Sequence
    target: str
    asker: str = ""
    asker_seq: _Sequence = 0


class Ack(NamedTuple):
    """The response to the ping `seq`, sent by its target or forwarded by the member that pinged it for us."""

    seq: _Sequence
    #: The sender's packed network coordinate, or empty.
    where: bytes = b""
    #: The target's signature, on an ack that a helper forwards. Without it a helper could keep a dead site alive.
    proof: Proof = b""


class Nack(NamedTuple):
    """A report, by a member asked for the indirect probe `seq`, that the target did not respond in time."""

    seq: _Sequence


class PingRequest(NamedTuple):
    """A request to a helper to ping `target` at `address` and forward the ack, within `budget_ms`."""

    seq: _Sequence
    target: str
    address: str
    budget_ms: Annotated[int, Meta(ge=1, le=MAX_BUDGET_MS)]


class Rumour(NamedTuple):
    """A gossiped membership update. If it is new to the receiver and `news` is set, the receiver gossips it on."""

    claim: Claim
    news: bool = True


class Buckets(NamedTuple):
    """The first message of an anti-entropy exchange: three-byte hashes of the sender's state, in `total` buckets."""

    total: _Total
    hashes: bytes


class Summary(NamedTuple):
    """An anti-entropy message that lists the live sites in some of the `total` hash buckets.

    Each site has a ten-byte row: its name hash and its state hash.
    """

    total: _Total
    buckets: Annotated[bytes, Meta(min_length=1, max_length=LEAVES)]
    rows: Annotated[bytes, Meta(max_length=ROW_BYTES * config.MAX_MEMBERS)]


class Want(NamedTuple):
    """An anti-entropy request for the membership records and entries of unknown sites, by six-byte name hash."""

    names: Annotated[bytes, Meta(min_length=NAME_BYTES, max_length=NAME_BYTES * config.MAX_MEMBERS)]


class Digest(NamedTuple):
    """The versions of one site's entries that the sender has. A digest marked `answer` gets no digest in reply."""

    site: str
    incarnation: Counter
    generation: Annotated[int, Meta(ge=0, le=config.MAX_COUNTER)]
    versions: Annotated[dict[str, Counter], Meta(max_length=config.MAX_KEYS_PER_SITE)]
    answer: bool


class EntryPage(NamedTuple):
    """One fragment of an entry's packed value: number `part` of `parts`, counting from 0.

    The first page carries the owner's signature over the whole entry. A receiver to which the entry is new forwards it
    while `hops` is above 0.
    """

    owner: str
    generation: Counter
    key: str
    version: Counter
    part: Annotated[int, Meta(ge=0)]
    parts: Annotated[int, Meta(le=config.MAX_PAGES)]
    data: Annotated[bytes, Meta(min_length=1, max_length=config.PAGE_BYTES)]
    proof: Proof = b""
    hops: Annotated[int, Meta(ge=0, le=MAX_HOPS)] = 0


class NameConflict(NamedTuple):
    """A notice that the receiver's site name already belongs to the live peer at `address`."""

    address: str


class Flood(NamedTuple):
    """A notice for `site` that it is suspected, or its answer, which every receiver passes on. See `flooding`."""

    site: str
    incarnation: Counter
    is_suspected: bool
    #: Counts the floods of one claim, because a flood may be lost.
    attempt: Counter
    address: str
    #: The site's signature that it was alive at this incarnation and address.
    proof: Proof


Message = (
    Ping | Ack | Nack | PingRequest | Rumour | Buckets | Summary | Want | Digest | EntryPage | NameConflict | Flood
)
