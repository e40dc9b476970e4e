"""The messages between the two ends of a transfer of weights. Pure.

    fetcher -> server   WANT(block)  CANCEL(block)  MANIFEST(chunk)
    server  -> fetcher  HAVE(flags; bits, or nothing for all blocks), first of all    BLOCK(block, bytes)  GONE(block)
                        MANIFEST(chunk, of how many; bytes)
                        WAIT: the next block is held back, or still comes from the hub
    either              THROTTLE: this site serves tokens, or may; repeated as long as it does
                        UPGRADE: the request for UCX, and its answer (`mesh.weights.transfer.ucx`)

Everything except THROTTLE and UPGRADE is sent as bulk. The transport throttles bulk while it sees small messages beside
it, and no other message here should have that effect.
"""

from __future__ import annotations

import struct

from mesh.errors import RequestError

#: Kinds of `transport.Channel` messages, one set for both directions.
HAVE, WANT, CANCEL, BLOCK, GONE, MANIFEST, THROTTLE, WAIT, UPGRADE = range(1, 10)
#: The flags of HAVE: the server paces its line, and it would answer an UPGRADE.
IS_PACED, HAS_UCX = 1, 2
#: The interval between THROTTLE messages. Shorter than the 5 s for which the transport remembers a small message.
THROTTLE_S = 1.0
#: The size of the chunks in which a manifest is sent.
CHUNK_BYTES = 1 << 20

_NUMBERS = struct.Struct("!II")


def numbers(first: int, second: int = 0) -> bytes:
    """Pack two integers into a message's metadata."""
    return _NUMBERS.pack(first, second)


def read_numbers(meta: bytes) -> tuple[int, int]:
    """Unpack the two integers of a message's metadata, ignoring what later releases append. Raises RequestError."""
    try:
        first, second = _NUMBERS.unpack_from(meta)
    except struct.error:
        raise RequestError(f"a message about weights with {len(meta)} bytes of metadata is malformed") from None
    return first, second
