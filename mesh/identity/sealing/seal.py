"""Encrypted datagrams: implements `mesh.gossip.protocol.sealing.Sealer` with a site's identity.

There are three kinds of datagram, shown here after gossip's header. Fields before the AES-GCM part are plaintext:

    sealed   1 | gossip key 4 | sender's key id 8 | boot 8 | counter 6 | AES-256-GCM(time 4, body) + tag 16
    hello    2 | gossip key 4 | salt 16            | AES-256-GCM(certificate, time, echo, signature, padding) + tag 16
    who      3 | gossip key 4 | boot 8 | counter 6 | MAC 16

A *sealed* datagram carries gossip. Its key is derived from the gossip key and from ECDH between the sender's and the
receiver's own keys, so no third member can read it or impersonate the sender. The key also depends on `boot`, a random
number that the sender creates at each start. So the counter, and with it the nonce, never repeats under one key, even
after a restart.

A sender that does not know the receiver's key sends a *hello* instead, signed, and encrypted with the gossip key only.
The reply echoes the salt and has the receiver's certificate. A receiver that does not know the sender of a sealed
datagram replies with a *who*, which is shorter than that datagram, and the sender answers with a hello. All hellos have
one size, so no reply is larger than its request.
"""

from __future__ import annotations

import hmac
import struct
from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from mesh.common.codec import encode
from mesh.errors import IdentityError
from mesh.gossip.protocol.sealing import Forged, Malformed, Plaintext, Replayed, Revoked, Skewed, Stale
from mesh.identity.certificate import SiteCertificate
from mesh.identity.errors import Damaged, Expired, KeyRevoked, NotYetValid
from mesh.identity.keys import Entropy, agree, derive, sign, verified
from mesh.identity.layouts import CertificateDer, Moment, Signature, unpack
from mesh.identity.limit import Limit
from mesh.identity.sealing.holder import KeyHolder
from mesh.identity.sealing.replay import Once, ReplayGuard
from mesh.identity.users.proofs import SKEW_S

SEALED, HELLO, WHO = 1, 2, 3
GOSSIP_KEY_ID_BYTES = 4
KEY_ID_BYTES = 8
BOOT_BYTES = 8
COUNTER_BYTES = 6
TIME_BYTES = 4
TAG_BYTES = 16
SALT_BYTES = 16
_CLEAR = struct.Struct(f"x{GOSSIP_KEY_ID_BYTES}s{KEY_ID_BYTES}s{BOOT_BYTES}s{COUNTER_BYTES}s")
_CLEAR_BYTES = _CLEAR.size
OVERHEAD_BYTES = _CLEAR_BYTES + TIME_BYTES + TAG_BYTES
WHO_BYTES = 1 + GOSSIP_KEY_ID_BYTES + BOOT_BYTES + COUNTER_BYTES + TAG_BYTES
#: Large enough for a certificate with the longest names (about 660 bytes), and below a datagram's 1400.
HELLO_BYTES = 1000
_HELLO_CLEAR = 1 + GOSSIP_KEY_ID_BYTES + SALT_BYTES
_HELLO_BODY = HELLO_BYTES - _HELLO_CLEAR - TAG_BYTES
_ZERO_NONCE = bytes(12)
_LAST_COUNTER = (1 << 8 * COUNTER_BYTES) - 1
_LAST_SECOND = (1 << 8 * TIME_BYTES) - 1

#: Derived keys to keep; deriving one again costs an ECDH, about 60 us.
MAX_KEYS = 16_384
MAX_ADDRESSES = 4096
#: How long the site at an address is remembered, because another site may move there.
ADDRESS_S = 60.0
#: After a peer reports that it cannot decrypt our datagrams, it gets only hellos until it replies or this time passes.
DOUBT_S = 1.0
#: How many hellos of ours may be unanswered, and for how long.
MAX_PENDING = 1024
PENDING_S = 30.0
MAX_HELLOS_SEEN = 8192
#: A "who" must refer to one of this many most recent datagrams of ours.
SENT_REQUESTS_KEPT = 65_536
#: Rate limits of replies, as (per second, burst): to one source, and to all. Answering a hello takes about 0.4 ms.
PER_SOURCE = (2.0, 6.0)
OVERALL = (200.0, 1000.0)
MAX_SKEWED = 256
_HELLO_CONTEXT = "hello 1"


class _HelloBody(NamedTuple):
    certificate: CertificateDer
    sealed_s: Moment
    echo: bytes
    signature: Signature


class SiteSealer:
    """Encrypts and decrypts the gossip datagrams of one site. `wall` returns Unix time."""

    overhead_bytes = OVERHEAD_BYTES

    def __init__(self, identity: KeyHolder, *, wall: Callable[[], float], entropy: Entropy | None = None) -> None:
        self._identity = identity
        self._directory = identity.directory
        self._wall = wall
        self._entropy = entropy or identity.entropy
        self._cluster_id = identity.anchor.cluster_id
        self._boot = self._entropy(BOOT_BYTES)
        self._counter = 0
        self._secrets: _Recent[bytes, bytes] = _Recent(MAX_KEYS)
        self._sending: _Recent[tuple[bytes, bytes], AESGCM] = _Recent(MAX_KEYS)
        self._receiving: _Recent[tuple[bytes, bytes, bytes], AESGCM] = _Recent(MAX_KEYS)
        self._addresses: _Recent[str, tuple[str, float]] = _Recent(MAX_ADDRESSES)
        self._doubted: _Recent[str, float] = _Recent(MAX_ADDRESSES)
        self._pending: _Recent[bytes, tuple[str, float]] = _Recent(MAX_PENDING)
        self._former_keys: _Recent[bytes, None] = _Recent(16)
        self._replays = ReplayGuard()
        self._hellos = Once(MAX_HELLOS_SEEN)
        self._requested: _Recent[int, None] = _Recent(MAX_PENDING)
        self._hello_limit = Limit(PER_SOURCE, OVERALL)
        self._who_limit = Limit(PER_SOURCE, OVERALL)  # separate, as anybody can exhaust it, even by spoofing
        #: Counts hellos_sent, hellos_received, asked ("who" sent), answered ("who" received), rings_unknown.
        self.counters: Counter[str] = Counter()
        #: For the log: each site whose datagrams are rejected for clock skew -> the seconds that its clock is ahead.
        self.skewed: dict[str, float] = {}
        #: The clock offsets of accepted sites, accurate to a second or two, minus the one-way delay.
        self.ahead: _Recent[str, float] = _Recent(MAX_ADDRESSES)
        #: The address of a peer that used a gossip key that we never had, as a hint to request the keys from it. The
        #: reader resets it to None.
        self.behind: str | None = None

    # ---------------------------------------------------------------- encryption

    def seal(self, body: bytes, *, address: str, site: str, now: float) -> bytes:
        """Encrypt a datagram's body with AES-GCM for the site at `address`.

        If the receiver's certificate is unknown or in doubt, returns a handshake message instead and drops `body`.
        """
        wall = self._wall()
        # Sites move, so the site last authenticated at an address takes precedence over the one membership expects.
        receiver = self._directory.site(self._site_at(address, wall) or site)
        if wall < self._doubted.get(address, 0.0) <= wall + DOUBT_S:
            receiver = None
        if receiver is None:
            return self._hello(b"", address, wall)
        gossip_key_id = self._identity.keyring.active
        if self._counter >= _LAST_COUNTER:
            self._boot, self._counter = self._entropy(BOOT_BYTES), 0
            self._sending.clear()
        self._counter += 1
        cipher = self._sending.get((gossip_key_id, receiver.fingerprint))
        if cipher is None:
            own = self._directory.own
            cipher = AESGCM(self._key(gossip_key_id, receiver, own.fingerprint, receiver.fingerprint, self._boot))
            self._sending.put((gossip_key_id, receiver.fingerprint), cipher)
        counter = self._counter.to_bytes(COUNTER_BYTES)
        clear = b"".join([b"\x01", gossip_key_id, self._directory.own.key_id, self._boot, counter])
        return clear + cipher.encrypt(_nonce(counter), _seconds(wall).to_bytes(TIME_BYTES) + body, clear)

    def _key(self, gossip_key_id: bytes, peer: SiteCertificate, sender: bytes, receiver: bytes, boot: bytes) -> bytes:
        secret = self._secrets.get(peer.fingerprint)
        if secret is None:
            secret = agree(self._identity.key, peer.public_key)
            self._secrets.put(peer.fingerprint, secret)
        info = b"isthmus datagram 1\0" + self._cluster_id + gossip_key_id + sender + receiver + boot
        return derive(secret, self._gossip_key(gossip_key_id), info)

    def _gossip_key(self, gossip_key_id: bytes) -> bytes:
        key = self._identity.keyring.keys[gossip_key_id]
        self._former_keys.put(gossip_key_id, None)
        return key

    def _site_at(self, address: str, wall: float) -> str:
        site, until_s = self._addresses.get(address) or ("", 0.0)
        return site if wall < until_s <= wall + ADDRESS_S else ""

    # ---------------------------------------------------------------- decryption

    def open(self, data: bytes, *, source: str, now: float) -> Plaintext:
        """Authenticate and decrypt a datagram, or handle a handshake message. Raises Malformed or a subclass."""
        kind = data[0] if data else 0
        if kind == SEALED and len(data) > OVERHEAD_BYTES:
            return self._open_sealed(data, source)
        if kind == HELLO and len(data) == HELLO_BYTES:
            return self._open_hello(data, source)
        if kind == WHO and len(data) == WHO_BYTES:
            return self._open_who(data, source)
        raise Malformed("not a sealed datagram")

    def _open_sealed(self, data: bytes, source: str) -> Plaintext:
        gossip_key_id, key_id, boot, counter = _CLEAR.unpack_from(data)
        wall = self._wall()
        self._check_gossip_key(gossip_key_id, source)
        if self._directory.is_revoked_id(key_id):
            raise Revoked("from a revoked key")
        is_own_key = key_id == self._directory.own.key_id  # with another boot, from a copy of the data directory
        if is_own_key and boot == self._boot:
            raise Replayed("our own datagram")
        sender = self._directory.own if is_own_key else self._directory.by_key_id(key_id)
        if sender is None:
            return self._ask_who(gossip_key_id, boot, counter, source, wall)
        cipher = self._receiving.get((gossip_key_id, key_id, boot))
        known = cipher is not None
        if cipher is None:
            own = self._directory.own.fingerprint
            cipher = AESGCM(self._key(gossip_key_id, sender, sender.fingerprint, own, boot))
        try:
            plain = cipher.decrypt(_nonce(counter), data[_CLEAR_BYTES:], data[:_CLEAR_BYTES])
        except InvalidTag:
            if is_own_key:
                raise Replayed("our own datagram") from None
            refused = Forged(f"not sealed by {sender.site} for this site")
            if self._who_limit.allows(source, wall):  # perhaps meant for a site that had our address before
                refused.reply = self._who(gossip_key_id, boot, counter)
            raise refused from None
        if not known:
            self._receiving.put((gossip_key_id, key_id, boot), cipher)
        sealed_s = int.from_bytes(plain[:TIME_BYTES])
        self._check_clock(sender, sealed_s, wall)
        if not self._replays.take(key_id, boot, int.from_bytes(counter), sealed_s):
            raise Replayed(f"from {sender.site}, and was received before")
        self._addresses.put(source, (sender.site, wall + ADDRESS_S))
        self.ahead.put(sender.site, sealed_s - wall)
        return Plaintext(plain[TIME_BYTES:], sender.site)

    def _check_gossip_key(self, gossip_key_id: bytes, source: str) -> None:
        if gossip_key_id in self._identity.keyring.keys:
            return
        if gossip_key_id in self._former_keys:
            raise Stale("under a gossip key that was dropped")
        self.counters["rings_unknown"] += 1
        self.behind = source
        raise Forged("under a gossip key that this site does not have")

    def _check_clock(self, sender: SiteCertificate, sealed_s: int, wall: float) -> None:
        ahead_s = sealed_s - wall
        if abs(ahead_s) > SKEW_S:
            self._note_skew(sender.site, ahead_s)
            raise Skewed(f"the clock of {sender.site} is {ahead_s:+.0f} s from ours")
        try:
            sender.check_time(wall)
        except NotYetValid as error:
            self._note_skew(sender.site, sender.not_before_s - wall)
            raise Skewed(str(error)) from None
        except Expired as error:
            raise Stale(str(error)) from None
        self.skewed.pop(sender.site, None)

    def _note_skew(self, site: str, ahead_s: float) -> None:
        if site in self.skewed or len(self.skewed) < MAX_SKEWED:
            self.skewed[site] = ahead_s

    # ---------------------------------------------------------------- hello

    def _hello(self, echo: bytes, address: str, wall: float) -> bytes:
        self.counters["hellos_sent"] += 1
        gossip_key_id, salt, own = self._identity.keyring.active, self._entropy(SALT_BYTES), self._directory.own
        signed = self._hello_message(own.fingerprint, gossip_key_id, salt, _seconds(wall), echo)
        plain = encode(_HelloBody(own.der, _seconds(wall), echo, sign(self._identity.key, _HELLO_CONTEXT, signed)))
        length = len(plain).to_bytes(2)
        if not echo:
            self._pending.put(salt, (address, wall + PENDING_S))
        clear = bytes([HELLO]) + gossip_key_id + salt
        padded = (length + plain).ljust(_HELLO_BODY, b"\0")
        return clear + AESGCM(self._hello_key(gossip_key_id, salt)).encrypt(_ZERO_NONCE, padded, clear)

    def _hello_key(self, gossip_key_id: bytes, salt: bytes) -> bytes:
        """Derive the key that encrypts one handshake (hello) message. It is used once, so its nonce may be zero."""
        return derive(self._gossip_key(gossip_key_id), salt, b"isthmus hello 1\0" + self._cluster_id + gossip_key_id)

    def _hello_message(self, sender: bytes, gossip_key_id: bytes, salt: bytes, sealed_s: int, echo: bytes) -> bytes:
        return encode([self._cluster_id, sender, gossip_key_id, salt, sealed_s, echo])

    def _open_hello(self, data: bytes, source: str) -> Plaintext:
        gossip_key_id, salt, wall = data[1:5], data[5:21], self._wall()
        self._check_gossip_key(gossip_key_id, source)
        cipher = AESGCM(self._hello_key(gossip_key_id, salt))
        try:
            padded = cipher.decrypt(_ZERO_NONCE, data[_HELLO_CLEAR:], data[:_HELLO_CLEAR])
        except InvalidTag:
            raise Forged("hello: not under the gossip key") from None
        try:
            size = int.from_bytes(padded[:2])
            if any(padded[2 + size :]):
                raise Damaged("hello: something behind it")
            der, sealed_s, echo, signature = unpack(padded[2 : 2 + size], _HelloBody, "hello", _HELLO_BODY)
            if len(echo) not in (0, SALT_BYTES):
                raise Damaged("hello: its echo has the wrong size")
        except Damaged as error:
            raise Malformed(str(error)) from None
        sender = self._learn(der, wall)
        message = self._hello_message(sender.fingerprint, gossip_key_id, salt, sealed_s, echo)
        if not verified(sender.public_key, _HELLO_CONTEXT, message, signature):
            raise Forged(f"hello: {sender.site} did not sign it")
        if sender.fingerprint == self._directory.own.fingerprint:
            raise Replayed("hello: our own")
        try:
            self._check_clock(sender, sealed_s, wall)
        except Skewed as refused:
            if not echo and self._hello_limit.allows(source, wall):
                refused.reply = self._hello(salt, source, wall)  # so that the sender detects the skew too
            raise
        if not self._hellos.take(salt, sealed_s):
            raise Replayed(f"hello: from {sender.site}, and was received before")
        self.counters["hellos_received"] += 1
        if echo:
            return self._answered(sender, echo, source, wall)
        if self._site_at(source, wall) != sender.site:
            self._addresses.drop(source)
        reply = self._hello(salt, source, wall) if self._hello_limit.allows(source, wall) else None
        return Plaintext(b"", sender.site, reply)

    def _answered(self, sender: SiteCertificate, echo: bytes, source: str, wall: float) -> Plaintext:
        pending = self._pending.get(echo)
        if pending is None or wall > pending[1]:
            raise Replayed(f"hello: {sender.site} answers what was not asked")
        self._pending.drop(echo)
        for address in {pending[0], source}:
            self._addresses.put(address, (sender.site, wall + ADDRESS_S))
            self._doubted.drop(address)
        return Plaintext(b"", sender.site)

    def _learn(self, der: bytes, wall: float) -> SiteCertificate:
        try:
            return self._directory.learn(der, wall)
        except KeyRevoked as error:
            raise Revoked(str(error)) from None
        except NotYetValid, Expired:
            return self._identity.anchor.check(der, None)  # `_check_clock` distinguishes skew from expiry
        except IdentityError as error:
            raise Forged(str(error)) from None

    # ---------------------------------------------------------------- who

    def _ask_who(self, gossip_key_id: bytes, boot: bytes, counter: bytes, source: str, wall: float) -> Plaintext:
        if not self._who_limit.allows(source, wall):
            raise Forged("from a key that this site does not know")
        return Plaintext(b"", None, self._who(gossip_key_id, boot, counter))

    def _who(self, gossip_key_id: bytes, boot: bytes, counter: bytes) -> bytes:
        self.counters["asked"] += 1
        clear = bytes([WHO]) + gossip_key_id + boot + counter
        return clear + self._who_mac(gossip_key_id, clear)

    def _who_mac(self, gossip_key_id: bytes, clear: bytes) -> bytes:
        key = derive(self._gossip_key(gossip_key_id), b"", b"isthmus who 1\0" + self._cluster_id)
        return hmac.digest(key, clear, "sha256")[:TAG_BYTES]

    def _open_who(self, data: bytes, source: str) -> Plaintext:
        gossip_key_id, boot, clear, wall = data[1:5], data[5:13], data[:-TAG_BYTES], self._wall()
        counter = int.from_bytes(data[13:19])
        self._check_gossip_key(gossip_key_id, source)
        if not hmac.compare_digest(self._who_mac(gossip_key_id, clear), data[-TAG_BYTES:]):
            raise Forged("who: not under the gossip key")
        if (
            boot != self._boot
            or not self._counter - SENT_REQUESTS_KEPT < counter <= self._counter
            or counter in self._requested
        ):
            raise Replayed("who: asks about nothing that we just sent")
        self._requested.put(counter, None)
        if not self._hello_limit.allows(source, wall):
            raise Replayed("who: asked too often")
        self.counters["answered"] += 1
        self._addresses.drop(source)
        self._doubted.put(source, wall + DOUBT_S)
        return Plaintext(b"", None, self._hello(b"", source, wall))


def _seconds(wall: float) -> int:
    """Clamp a Unix time to the range of the timestamp field, in case the clock is wrong by a century."""
    return min(max(int(wall), 0), _LAST_SECOND)


def _nonce(counter: bytes) -> bytes:
    """Pad a counter to a 96-bit nonce. It never repeats under one key, which is per sender, receiver, boot and gossip
    key.
    """
    return bytes(12 - COUNTER_BYTES) + counter


class _Recent[K: Hashable, V](OrderedDict[K, V]):
    """A dict of bounded size that evicts the least recently written entry."""

    def __init__(self, maximum: int) -> None:
        super().__init__()
        self._maximum = maximum

    def put(self, key: K, value: V) -> None:
        self[key] = value
        self.move_to_end(key)
        if len(self) > self._maximum:
            self.popitem(last=False)

    def drop(self, key: K) -> None:
        self.pop(key, None)
