"""Encrypts one direction: AES-256-GCM with counter nonces and periodic rekeying. Pure.

After `REKEY_CALLS` messages or `REKEY_BYTES`, both ends, which keep the same counts, replace the key by a hash of it
and discard the old one. TLS 1.3 does the same with a message (RFC 8446, 7.2). So a process that is compromised later
reveals nothing that decrypts earlier data. The nonce is the number of the key and a counter under it; neither is sent.
After a message is lost, repeated, reordered, truncated or reflected, decryption fails.
"""

from __future__ import annotations

import struct

from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from transport.base import Buffer

KEY_BYTES = 32
TAG_BYTES = 16

#: Far below AES-GCM's usage limit (RFC 8446, 5.5: 2^24 records), yet rare enough that the 30 us of a rekey are
#: negligible: a step loop sends some thousand frames a second, a bulk transfer a gigabyte.
REKEY_CALLS = 1 << 16
REKEY_BYTES = 1 << 30

_NONCE = struct.Struct("<IQ")
_pack_nonce = _NONCE.pack
_INFO = b"isthmus rekey v1"


class Seal:
    """The cipher state of one direction. The two ends must make matching calls in the same order.

    lane: 0 to 255, the high byte of every nonce, so that several ciphers under one key never reuse a nonce.
    """

    def __init__(self, key: bytes, *, lane: int = 0, calls: int = REKEY_CALLS, size_bytes: int = REKEY_BYTES) -> None:
        self._key = key
        #: The cipher for the last result of `next_nonce`.
        self.aead = AESGCM(key)
        self._max_calls = calls
        self._max_bytes = size_bytes
        self._number = lane << 24
        self._calls = self._bytes = 0

    def seal(self, plain: Buffer, header: bytes) -> bytes:
        """Encrypt `plain` and append the tag, which also authenticates `header`."""
        nonce = self.next_nonce(plain.nbytes if isinstance(plain, memoryview) else len(plain))
        return self.aead.encrypt(nonce, plain, header)

    def seal_into(self, plain: memoryview, header: bytes, target: memoryview) -> None:
        """Encrypt into `target`, which is TAG_BYTES longer than `plain` and must not overlap it."""
        nonce = self.next_nonce(plain.nbytes)
        self.aead.encrypt_into(nonce, plain, header, target)

    def open(self, sealed: memoryview, header: bytes) -> bytes:
        """Decrypt and authenticate `sealed`. Raises InvalidTag; this cipher is then unusable."""
        nonce = self.next_nonce(sealed.nbytes - TAG_BYTES)
        return self.aead.decrypt(nonce, sealed, header)

    def open_into(self, sealed: memoryview, header: bytes, target: memoryview) -> None:
        """Decrypt into `target`, which is TAG_BYTES shorter than `sealed` and must not overlap it. Raises
        InvalidTag.
        """
        nonce = self.next_nonce(sealed.nbytes - TAG_BYTES)
        self.aead.decrypt_into(nonce, sealed, header, target)

    def next_nonce(self, plain_bytes: int) -> bytes:
        """Count one use of `aead` and return its nonce, after replacing the key if it is due."""
        if self._calls >= self._max_calls or self._bytes >= self._max_bytes:
            self._key = HKDFExpand(algorithm=SHA256(), length=KEY_BYTES, info=_INFO).derive(self._key)
            self.aead = AESGCM(self._key)
            self._number += 1
            self._calls = self._bytes = 0
        nonce = _pack_nonce(self._number, self._calls)
        self._calls += 1
        self._bytes += plain_bytes
        return nonce
