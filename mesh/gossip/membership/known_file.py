"""The file format in which a peer persists known members across restarts (serf#333: live ones are not enough).

"ISTK" | version 1 byte | blake2b-128 of the rest | msgpack [cluster, [[site, address, incarnation, state], ...]]

Reading is strict and bounded. A file that is truncated, damaged or from another cluster is rejected as a whole, because
a peer that started from a partial list would not notice.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import Annotated

from msgspec import Meta

from mesh.common import codec
from mesh.gossip import config
from mesh.gossip.membership.absent import KnownSite
from mesh.gossip.protocol.members import RANK, STATES
from mesh.gossip.protocol.messages import Counter

MAGIC = b"ISTK\x01"
HASH_BYTES = 16
#: Members and as many absent ones, each with the longest name and address.
MAX_KNOWN = 2 * config.MAX_MEMBERS
MAX_BYTES = MAX_KNOWN * (config.MAX_NAME_BYTES + config.MAX_ADDRESS_BYTES + 24) + 256

_Row = tuple[str, str, Counter, Annotated[int, Meta(ge=0, lt=len(STATES))]]
_Body = tuple[str, Annotated[list[_Row], Meta(max_length=MAX_KNOWN)]]


class BadSnapshot(ValueError):
    """The data is not a valid list of this cluster's known members. The message says why."""


class NewerKnownPeers(BadSnapshot):
    """The file of known members has a newer format version, `found`, than this release reads."""

    def __init__(self, found: int) -> None:
        super().__init__(f"snapshot of known peers: another format, {found}")
        self.found = found


def encode(cluster: str, known: Iterable[KnownSite]) -> bytes:
    """Serialise at most `MAX_KNOWN` members for the file that keeps them across a restart."""
    rows = [[site, address, incarnation, RANK[state]] for site, address, incarnation, state in known][:MAX_KNOWN]
    body = codec.encode([cluster, rows])
    return MAGIC + blake2b(body, digest_size=HASH_BYTES).digest() + body


def decode(cluster: str, data: bytes) -> list[KnownSite]:
    """Parse the file of members saved before a restart. Raises only BadSnapshot."""
    start = len(MAGIC) + HASH_BYTES
    if len(data) > MAX_BYTES:
        raise BadSnapshot(f"snapshot of known peers: {len(data)} bytes are more than {MAX_BYTES}")
    if data.startswith(MAGIC[:-1]) and data[: len(MAGIC)] > MAGIC:
        raise NewerKnownPeers(data[len(MAGIC) - 1])
    if data[: len(MAGIC)] != MAGIC:
        raise BadSnapshot("snapshot of known peers: another format")
    body = data[start:]
    if blake2b(body, digest_size=HASH_BYTES).digest() != data[len(MAGIC) : start]:
        raise BadSnapshot("snapshot of known peers: damaged or cut short")
    try:
        written, rows = codec.decode_exactly(body, _Body)
    except codec.Malformed as error:
        raise BadSnapshot(f"snapshot of known peers: not a list of peers ({error})") from None
    if written != cluster:
        raise BadSnapshot(f"snapshot of known peers: of cluster {written!r:.80}, not {cluster!r}")
    known = {}
    for site, address, incarnation, rank in rows:
        if not config.valid_name(site) or not config.valid_address(address):
            raise BadSnapshot(f"snapshot of known peers: {site!r:.80} at {address!r:.80} is not a site at host:port")
        known[site] = KnownSite(site, address, incarnation, STATES[rank])
    return [known[site] for site in sorted(known)]
