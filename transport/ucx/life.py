"""Detects the death of a neighbour that is connected by shared memory: the kernel reports it at once.

Over TCP the end of a process ends its connections. Over shared memory nothing happens. UCX only checks now and then
whether the process is still listed, which a zombie is. So both ends identify themselves. If they are processes of one
kernel and one PID namespace, each opens a `pidfd` of the other (Linux 5.3), which becomes readable when the process
ends. Elsewhere UCX's keep-alives have to do.
"""

from __future__ import annotations

import hashlib
import os
import struct
import sys
from functools import cache
from pathlib import Path

from transport.linux import pidfd_open

_WORD = struct.Struct("<8sI")
WORD_BYTES = _WORD.size
_NOWHERE = bytes(8)


@cache
def _place() -> bytes:
    """A hash that identifies this kernel boot and PID namespace; zeros if they cannot be read."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_bytes()
        namespace = bytes(Path("/proc/self/ns/pid").readlink())
    except OSError:
        return _NOWHERE
    return hashlib.blake2s(boot + namespace, digest_size=8).digest()


def word() -> bytes:
    """This process's identifier for the other end: kernel, PID namespace and PID, in `WORD_BYTES` bytes."""
    return _WORD.pack(_place(), os.getpid())


def is_near(word: bytes) -> bool:
    """Whether the process identified by `word` runs on this machine, in the same PID namespace."""
    place, _ = _WORD.unpack(word)
    return bool(place == _place() and place != _NOWHERE)


def watch(word: bytes) -> int | None:
    """Open a pidfd that becomes readable when the process identified by `word` exits. None if that process cannot be
    watched, or is this one.

    The caller closes the descriptor. Raises ProcessLookupError if the process has exited already.
    """
    place, pid = _WORD.unpack(word)
    if sys.platform != "linux":
        return None
    if place != _place() or place == _NOWHERE or pid in (0, os.getpid()) or pid > 0x7FFFFFFF:
        return None
    try:
        return pidfd_open(pid)
    except ProcessLookupError:
        raise
    except OSError:  # an older kernel, or no descriptors left
        return None
