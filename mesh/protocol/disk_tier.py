"""What daemons and workers share of the prefix cache's disk tier (`mesh.worker.ring.disk`). Pure."""

from __future__ import annotations

import hashlib
from typing import Final

from mesh.common.codec import encode

#: Shorter prompts are not saved, and fewer missing positions not looked up: a lookup takes a pass of the ring.
MIN_DISK_TOKENS: Final = 256
#: Keys need the model's root hash. No prompt waits while more than this is left to hash.
QUICK_HASH_BYTES: Final = 1 << 30
KEY_BYTES: Final = 32
#: A request's cache key begins with so many bytes of the model's root hash, which name the model's folder.
MODEL_BYTES: Final = 8


def derive(*values: object) -> bytes:
    """Return a key of `KEY_BYTES` that depends on all `values`, which msgpack must be able to serialise."""
    return hashlib.blake2b(encode(values), digest_size=KEY_BYTES).digest()
