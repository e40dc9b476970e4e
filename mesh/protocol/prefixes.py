"""Hashes of a prompt's prefixes, by which a job's owner finds the replica that has one cached. Pure.

A prompt of any length has at most about a hundred. They lie close together near its end and further apart towards its
start, at multiples of powers of two. So two prompts have a hash in common near the place where they begin to differ:
it is off by less than `MIN_STEP`, or by less than a third of the tokens that follow in the longer one.
"""

from __future__ import annotations

import hashlib
from array import array
from collections.abc import Sequence
from typing import Final

#: The smallest distance between two hashed prefixes, in tokens.
MIN_STEP: Final = 32
HASH_BYTES: Final = 8
#: The most hashes that one message between an owner and a ring's site carries: those of the last twenty long prompts.
MAX_SENT: Final = 2048
#: For each power of two, how many of its last multiples are hashed.
_PER_STEP: Final = 8


def prefix_hashes(tokens: Sequence[int]) -> list[tuple[int, bytes]]:
    """The length and the hash of some prefixes of `tokens`, the shortest first."""
    lengths: set[int] = set()
    step = MIN_STEP
    while step <= len(tokens):
        lengths.update(range(step, len(tokens) + 1, step)[-_PER_STEP:])
        step *= 2
    found, digest, done = [], hashlib.blake2b(digest_size=HASH_BYTES), 0
    for length in sorted(lengths):
        digest.update(array("I", tokens[done:length]))
        found.append((length, digest.digest()))
        done = length
    return found
