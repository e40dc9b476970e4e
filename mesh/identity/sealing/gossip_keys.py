"""The gossip keys, and their rotation without an outage.

Every site decrypts with every key of the keyring. A new key is at first only stored. Sites encrypt with it once every
live member has announced that it has the key, or after `SWITCH_S`. The old key is dropped `DROP_S` later. The cluster
document contains a hash of each key, so no peer can distribute a key of its own.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, NamedTuple

from mesh.common.codec import Natural, encode
from mesh.identity.document import MAX_KEYRING_KEYS, ClusterDocument, Version
from mesh.identity.errors import Damaged
from mesh.identity.layouts import Moment, sized, unpack

KEY_BYTES = 32
ID_BYTES = 4
#: A new key is used after this time even if a live member never announced that it has it: gossip reaches everybody in
#: seconds.
SWITCH_S = 60.0
#: Time for the last member to change to the new key.
DROP_S = 60.0
MAX_KEYRING_BYTES = 512
_WHAT = "keyring"
#: The keyring's name on disk, in gossip and as an encryption context. Changing it would break mixed-version meshes.
NAME = "ring"


class _KeyringBody(NamedTuple):
    version: Version
    secrets: Annotated[list[Annotated[bytes, sized(KEY_BYTES)]], sized(1, MAX_KEYRING_KEYS)]
    active: Natural
    received_s: Moment
    switched_s: Moment


def commitment(cluster_id: bytes, secret: bytes) -> bytes:
    """A hash that identifies a key without revealing it: 32 bytes. The first `ID_BYTES` are its id in datagrams."""
    return hashlib.sha256(b"isthmus ring key\0" + cluster_id + secret).digest()


@dataclass
class Keyring:
    """The cluster's shared gossip keys by id, oldest first. `active` is the id to encrypt with. Times are Unix time."""

    cluster_id: bytes
    version: int
    keys: dict[bytes, bytes]
    active: bytes
    received_s: int = 0
    switched_s: int = 0

    @classmethod
    def of(cls, cluster_id: bytes, version: int, secrets: Iterable[bytes], now: float) -> Keyring:
        """Build a keyring from the gossip keys `secrets`, with the first as the active encryption key."""
        keys = {commitment(cluster_id, secret)[:ID_BYTES]: secret for secret in secrets}
        return cls(cluster_id, version, keys, next(iter(keys)), int(now), int(now))

    @property
    def newest(self) -> bytes:
        """The id of the key that will be used after the rotation."""
        return list(self.keys)[-1]

    def commitments(self) -> tuple[bytes, ...]:
        """The hashes of these keys for the cluster document."""
        return tuple(commitment(self.cluster_id, secret) for secret in self.keys.values())

    def progress(self, now: float, announced: Iterable[int] | None = None) -> bool:
        """Advance the rotation if it is due: switch to the new key, or drop the old ones. Returns whether anything
        changed.

        `announced` are the keyring versions that all live members have published; None if unknown.
        """
        self.received_s = min(self.received_s, int(now))  # a clock set back must not stall the rotation
        self.switched_s = min(self.switched_s, int(now))
        if self.active != self.newest:
            everybody = announced is not None and all(version >= self.version for version in announced)
            late = now - self.received_s >= SWITCH_S
            if not everybody and not late:
                return False
            # A site that was asleep during the switch must not restart the `DROP_S` countdown now.
            self.active, self.switched_s = self.newest, int(self.received_s + SWITCH_S) if late else int(now)
            return True
        if len(self.keys) > 1 and now - self.switched_s >= DROP_S:
            self.keys = {self.newest: self.keys[self.newest]}
            return True
        return False

    def turned(self, secret: bytes, now: float) -> Keyring:
        """Return the next version of the keyring, with `secret` added as the newest key.

        A full keyring drops its oldest key that is neither active nor the newest so far. Every site encrypts with one
        of those two, whether it has switched or not.
        """
        idle = [key for key in self.keys if key not in (self.active, self.newest)]
        given_up = idle[:1] if len(self.keys) >= MAX_KEYRING_KEYS else []
        kept = [held for key, held in self.keys.items() if key not in given_up]
        return self.replaced_by(Keyring.of(self.cluster_id, self.version + 1, [*kept, secret], now), now)

    def replaced_by(self, other: Keyring, now: float) -> Keyring:
        """Return the keyring to use after the newer `other` arrived. The active key stays the same if `other`
        has it.
        """
        active = self.active if self.active in other.keys else other.active
        return Keyring(self.cluster_id, other.version, dict(other.keys), active, int(now), int(now))

    def to_bytes(self) -> bytes:
        """The keys as bytes, for a file or to be encrypted for another site."""
        index = list(self.keys).index(self.active)
        return encode(_KeyringBody(self.version, list(self.keys.values()), index, self.received_s, self.switched_s))

    @classmethod
    def check(cls, data: bytes, cluster_id: bytes, document: ClusterDocument | None) -> Keyring:
        """Parse a keyring. If `document` is given, its version and keys must match. Raises Damaged."""
        version, secrets, index, received_s, switched_s = unpack(data, _KeyringBody, _WHAT, MAX_KEYRING_BYTES)
        keys = {commitment(cluster_id, secret)[:ID_BYTES]: secret for secret in secrets}
        if len(keys) != len(secrets) or index >= len(keys):
            raise Damaged(f"{_WHAT}: has the same key twice, or lacks the active one")
        keyring = cls(cluster_id, version, keys, list(keys)[index], received_s, switched_s)
        if document is not None:
            marks = keyring.commitments()
            if (
                keyring.version != document.keyring_version
                or marks[-1] != document.keyring[-1]
                or not {*marks} <= {*document.keyring}
            ):
                raise Damaged(f"{_WHAT}: not the keys that the cluster's authority announced")
        return keyring
