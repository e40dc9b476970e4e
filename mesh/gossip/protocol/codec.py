"""The wire format of gossip: a fixed header, then an encrypted msgpack list that starts with the sender.

    magic "ISTM" | version 1 byte | blake2b-64 of the cluster's name | encrypted([sender, message, message, ...])

Requests and responses over reliable streams have the same format without the encryption, which the stream provides.

Every known field has a type and bounds. Fields after the known ones and messages of unknown kinds are skipped, so a
later release can add both and keep the version. For any invalid input the decoder raises `Malformed` or one of its
subclasses (see `sealing`), never anything else. Peers of different versions exchange only a `notice`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Annotated, Any, Final, NamedTuple, cast

import msgpack
import msgspec
from msgspec import Meta

from mesh.common.codec import convert, encode
from mesh.gossip import config
from mesh.gossip.protocol.coordinates import Coordinate
from mesh.gossip.protocol.fingerprint import BUCKET_BYTES, LEAVES, NAME_BYTES, ROW_BYTES
from mesh.gossip.protocol.members import RANK, STATES, Claim
from mesh.gossip.protocol.messages import (
    Ack,
    Buckets,
    Counter,
    Digest,
    EntryPage,
    Flood,
    Message,
    Nack,
    NameConflict,
    Ping,
    PingRequest,
    Proof,
    Rumour,
    Sender,
    Summary,
    Want,
)
from mesh.gossip.protocol.notice import NOTICE_VERSION, Notice, OtherVersion
from mesh.gossip.protocol.proof import CLUSTER, RESERVED_PREFIX
from mesh.gossip.protocol.sealing import Foreign, Forged, Malformed, NullSealer, Plaintext, Sealer

__all__ = [
    "DatagramContents",
    "Foreign",
    "GossipCodec",
    "Malformed",
    "NullSealer",
    "Plaintext",
    "Sealer",
    "pack_message",
    "pack_sender",
]


MAGIC = b"ISTM"
VERSION = 4
#: msgpack's array 16; its length follows in two bytes.
_LIST = b"\xdc"

#: The maximum number of messages in a datagram. The smallest takes 3 bytes; honest peers stay far below the limit.
MAX_MESSAGES = 256
#: The maximum number of messages in a stream request. The smallest useful one there takes 40 bytes.
MAX_STREAM_MESSAGES = 8192
#: The size of the cache of validated addresses: enough for the largest mesh, with some to spare.
REMEMBERED = 2 * config.MAX_MEMBERS
#: How many parsed senders and messages are kept, each of at most a datagram's size.
RECENT = 2048
_SPLITTER: Final = msgspec.msgpack.Decoder(list[msgspec.Raw])
#: The kinds of messages by their numbers on the wire, each with how many of its fields must be there.
_KINDS: Final[tuple[tuple[Any, int], ...]] = (
    (Ping, 2), (Ack, 2), (Nack, 1), (PingRequest, 4), (Rumour, 7), (Buckets, 2), (Summary, 3), (Want, 1), (Digest, 5),
    (EntryPage, 9), (NameConflict, 1), (Flood, 6),
)  # fmt: skip
_NUMBERS: Final = {kind: number for number, (kind, _) in enumerate(_KINDS)}


class _FlatRumour(NamedTuple):
    """A `Rumour` as it travels: the fields of its claim, with the state as a number, and then its own."""

    site: str
    address: str
    rank: Annotated[int, Meta(ge=0, lt=len(STATES))]
    incarnation: Counter
    accuser: str
    proof: Proof
    news: bool


class DatagramContents(NamedTuple):
    """A decoded gossip datagram: its sender and its messages."""

    #: None for the internal messages of the encryption layer.
    sender: Sender | None
    messages: list[Message]
    #: A datagram to send back to the source.
    reply: bytes | None = None


class GossipCodec:
    """Encodes and decodes the datagrams and streams of one cluster."""

    def __init__(self, cluster: str, sealer: Sealer | None = None) -> None:
        """Set up the codec for the cluster named `cluster`. Datagrams of other clusters are rejected."""
        self._sealer: Sealer = sealer or NullSealer()
        self._cluster = blake2b(cluster.encode(), digest_size=8).digest()
        self._header = MAGIC + bytes([VERSION]) + self._cluster
        self._fixed_bytes = len(self._header) + len(_LIST) + 2

    def room_bytes(self, sender: bytes) -> int:
        """Bytes left for messages in a datagram that begins with the packed `sender`."""
        return config.MAX_DATAGRAM_BYTES - self._fixed_bytes - self._sealer.overhead_bytes - len(sender)

    def stream_free_bytes(self, sender: bytes) -> int:
        """Bytes left for messages in a stream request or response that begins with the packed `sender`."""
        return config.MAX_STREAM_BYTES - self._fixed_bytes - len(sender)

    def join(
        self, sender: bytes, messages: Sequence[bytes], *, address: str = "", site: str = "", now: float = 0.0
    ) -> bytes:
        """Build and encrypt a datagram for `site` at `address`. The packed messages must fit in `room_bytes`."""
        return self._header + self._sealer.seal(_body(sender, messages), address=address, site=site, now=now)

    def join_stream(self, sender: bytes, messages: Sequence[bytes]) -> bytes:
        """Build a stream request or response. The packed messages must fit in `stream_free_bytes`."""
        return self._header + _body(sender, messages)

    def join_notice(self, notice: Notice) -> bytes:
        """Build the unencrypted datagram that reports our release to a peer with another gossip version."""
        return MAGIC + bytes([NOTICE_VERSION]) + self._cluster + notice.pack()

    def decode(self, data: bytes, *, source: str = "", now: float = 0.0) -> DatagramContents:
        """Parse a datagram. Raises Malformed or one of its subclasses, nothing else."""
        if len(data) > config.MAX_DATAGRAM_BYTES:
            raise Malformed("datagram too large")
        try:
            opened = self._sealer.open(self._behind_header(data), source=source, now=now)
        except Malformed as refused:
            if refused.reply is not None:
                refused.reply = self._header + refused.reply
            raise
        reply = None if opened.reply is None else self._header + opened.reply
        if not opened.body and (reply is not None or opened.site is not None):
            return DatagramContents(None, [], reply)
        sender, messages = _parse(opened.body, MAX_MESSAGES)
        if opened.site is not None and opened.site != sender.site:
            raise Forged(f"{opened.site} claims to be {sender.site}")
        return DatagramContents(sender, messages, reply)

    def decode_stream(self, data: bytes, site: str | None = None) -> DatagramContents:
        """Parse a stream request or response. `site` is the authenticated sender. Raises like `decode`."""
        if len(data) > config.MAX_STREAM_BYTES:
            raise Malformed("stream too large")
        sender, messages = _parse(self._behind_header(data), MAX_STREAM_MESSAGES)
        if site is not None and site != sender.site:
            raise Forged(f"{site} claims to be {sender.site}")
        return DatagramContents(sender, messages)

    def _behind_header(self, data: bytes) -> bytes:
        body = data[len(self._header) :]
        if data.startswith(self._header):
            return body
        if not data.startswith(MAGIC) or not data.startswith(self._cluster, len(MAGIC) + 1):
            raise Foreign("another magic or cluster")
        version = data[len(MAGIC)]
        raise OtherVersion(version, Notice.read(body) if version == NOTICE_VERSION else None)


def _body(sender: bytes, messages: Sequence[bytes]) -> bytes:
    return b"".join([_LIST, (len(messages) + 1).to_bytes(2), sender, *messages])


def _parse(body: bytes, maximum: int) -> tuple[Sender, list[Message]]:
    """Parse a msgpack list of a sender and at most `maximum` messages. Raises Malformed."""
    try:
        items = _SPLITTER.decode(body)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise Malformed(f"not a msgpack list: {type(error).__name__}") from None
    if not 0 < len(items) <= maximum + 1:
        raise Malformed("not a list of messages")
    head, *rest = map(bytes, items)
    sender = _recent_sender(head) if len(head) <= config.MAX_DATAGRAM_BYTES else _sender(head)
    messages = []
    for packed in rest:
        message = _recent_message(packed) if len(packed) <= config.MAX_DATAGRAM_BYTES else _message(packed)
        if message is not None:
            messages.append(message)
    return sender, messages


def pack_sender(sender: Sender) -> bytes:
    """Encode the sender record that starts a datagram's body."""
    return encode(sender)


def pack_message(message: Message) -> bytes:
    """Encode one message for a datagram's body."""
    fields: tuple[Any, ...] = message
    if (type(message) is Ping and not message.asker) or (type(message) is Ack and not message.proof):
        fields = message[:2]
    elif type(message) is Rumour:
        claim = message.claim
        fields = (claim.site, claim.address, RANK[claim.state], *claim[3:], message.news)
    return encode((_NUMBERS[type(message)], *fields))


def _refuse_extension(code: int, data: bytes) -> Any:
    raise Malformed(f"msgpack extension {code}")


def _unpack(packed: bytes) -> Any:
    """Decode the msgpack of a sender or of one message. Raises Malformed."""
    try:
        return msgpack.unpackb(
            packed,
            raw=False,
            strict_map_key=True,
            ext_hook=_refuse_extension,
            max_array_len=MAX_STREAM_MESSAGES + 1,
            max_map_len=config.MAX_KEYS_PER_SITE,
            max_ext_len=0,
        )
    except Malformed:
        raise
    except Exception as error:  # msgpack raises half a dozen unrelated classes; for us they all mean the same
        raise Malformed(f"not msgpack: {type(error).__name__}") from None


def _sender(packed: bytes) -> Sender:
    return _read(_unpack(packed), Sender, len(Sender._fields))


def _message(packed: bytes) -> Message | None:
    """Parse one message. Returns None for an unknown kind, which a later release may have added."""
    item = _unpack(packed)
    if type(item) is not list or not item or type(item[0]) is not int or item[0] < 0:
        raise Malformed("not a message")
    if item[0] >= len(_KINDS):
        return None
    kind, required = _KINDS[item[0]]
    if kind is Ping and len(item) > 1 + required:
        required = len(Ping._fields)  # an asker comes with its sequence number
    if kind is not Rumour:
        return cast("Message", _read(item[1:], kind, required))
    site, address, rank, incarnation, accuser, proof, news = _read(item[1:], _FlatRumour, required)
    return Rumour(Claim(site, address, STATES[rank], incarnation, accuser, proof), news)


def _read[T](fields: Any, kind: type[T], required: int) -> T:
    """Build the named tuple `kind` from a list of at least `required` fields. Raises Malformed."""
    if type(fields) is not list or len(fields) < required:
        raise Malformed("not a list of the right length")
    try:
        found = convert(fields, kind)
        if _is_sound(found):
            return found
    except ValueError as error:
        raise Malformed(str(error)) from None
    raise Malformed(f"not a valid {kind.__name__}")


def _is_sound(message: object) -> bool:
    """Whether a message keeps the rules that its types cannot state. Raises ValueError for a malformed coordinate."""
    match message:
        case Ping():
            if message.asker or message.asker_seq:
                return _is_name(message.target) and _is_name(message.asker)
            return not message.target or _is_name(message.target)
        case Ack():
            if message.where:
                Coordinate.unpack(message.where)
        case Sender(site, address) | PingRequest(_, site, address) | Flood(site, address=address):
            return _is_name(site) and _is_address(address)
        case _FlatRumour(site, address, accuser=accuser):
            return _is_name(site) and _is_address(address) and (not accuser or _is_name(accuser))
        case Buckets(total, hashes):
            return not LEAVES % total and len(hashes) == total * BUCKET_BYTES
        case Summary(total, buckets, rows):
            are_buckets = max(buckets) < total and len(set(buckets)) == len(buckets)
            return are_buckets and not LEAVES % total and not len(rows) % ROW_BYTES
        case Want(names):
            return not len(names) % NAME_BYTES
        case Digest(site, versions=versions):
            return (site == CLUSTER or _is_name(site)) and all(map(_is_key, versions))
        case EntryPage(site, key=key, part=part, parts=parts):
            return (site == CLUSTER or _is_name(site)) and _is_key(key) and part < parts
        case NameConflict(address):
            return _is_address(address)
    return True


def _is_key(text: str) -> bool:
    return config.valid_name(text, config.MAX_KEY_BYTES)


def _is_name(text: str) -> bool:
    return config.valid_name(text) and not text.startswith(RESERVED_PREFIX)


def _is_address(text: str) -> bool:
    return len(text) <= config.MAX_ADDRESS_BYTES and _is_short_address(text)


#: A sender's head stays the same until it learns something, and each claim and page arrives about ten times.
_recent_sender: Final = lru_cache(maxsize=RECENT)(_sender)
_recent_message: Final = lru_cache(maxsize=RECENT)(_message)
#: The same addresses come with every datagram, and parsing one is slow.
_is_short_address: Final = lru_cache(maxsize=REMEMBERED)(config.valid_address)
