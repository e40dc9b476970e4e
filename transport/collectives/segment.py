"""Shared memory between processes of one host: each process writes its own segment and reads those of the others.

A segment is an anonymous file (memfd_create(2)), which the others open through /proc. So there is no name to guess, to
collide or to clean up, and a killed process leaves nothing behind. The file cannot shrink, or a neighbour could take
pages away from a reader. Each segment has a *bell*: a pipe in which a byte wakes the owner. The *rope* is its write
end.

This works only on x86-64, where stores become visible in program order and a locked instruction is a full barrier
(Intel SDM volume 3, 9.2; AMD APM volume 2, 7.2). A counter written after the data then guarantees that the data is
visible.
"""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import platform
import stat
import sys
import threading
from typing import Annotated

from msgspec import Meta, Struct

from transport import linux

_TOKEN_BYTES = 16
#: Where a segment's data begins: its first page holds the token, counters and flags.
DATA_AT = 4096
_FENCE = threading.Lock()


def available() -> bool:
    """Whether this machine supports shared-memory segments."""
    return sys.platform == "linux" and platform.machine() == "x86_64"


def fence() -> None:
    """A full memory barrier: taking and releasing a lock."""
    with _FENCE:
        pass


class SegmentOffer(Struct):
    """What another process needs to attach. With it, any process of the same user can read the segment."""

    pid: Annotated[int, Meta(ge=1)]
    file: Annotated[int, Meta(ge=0)]
    rope: Annotated[int, Meta(ge=0)]
    size: int
    #: These two are in hex. Only a rank that seals has a key.
    token: str
    key: str | None = None


class Segment:
    """This process's shared-memory segment, with `size` bytes of data, and its bell (a wake-up pipe).

    Raises OSError if the system cannot create them.
    """

    size: int
    memory: memoryview
    _token: bytes
    _file: int
    _bell: int
    _rope: int
    _closed: bool

    def __init__(self, size: int) -> None:
        if sys.platform != "linux":
            raise OSError(errno.ENOSYS, "segments need Linux")
        self.size = size
        self._token = os.urandom(_TOKEN_BYTES)
        self._file = linux.memfd_create(b"isthmus")
        try:
            os.ftruncate(self._file, DATA_AT + size)
            fcntl.fcntl(self._file, linux.F_ADD_SEALS, linux.F_SEAL_SHRINK | linux.F_SEAL_GROW)
            self.memory = memoryview(mmap.mmap(self._file, DATA_AT + size))
            self._bell, self._rope = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError:
            os.close(self._file)
            raise
        self.memory[DATA_AT - _TOKEN_BYTES : DATA_AT] = self._token
        self._closed = False

    def offer(self, key: str | None = None) -> SegmentOffer:
        """The offer of this segment, whose data is sealed with `key`."""
        return SegmentOffer(os.getpid(), self._file, self._rope, self.size, self._token.hex(), key)

    # -- the bell, as something to wait for: see `transport.waiting.wait_any`

    name = "bell"

    def progress(self) -> bool:
        """Drain the wake-up pipe. Return True if another process wrote to it since the last call."""
        try:
            return bool(os.read(self._bell, 4096))
        except BlockingIOError:
            return False

    def take_wake(self) -> bool:
        """Always False: wake-ups arrive only through the pipe, and `progress` reports those."""
        return False

    def arm(self) -> bool:
        """Return True: sleeping on `fileno` is always safe, because an unread wake-up keeps the descriptor readable."""
        return True

    def fileno(self) -> int:
        """The read end of the wake-up pipe."""
        return self._bell

    def close(self) -> None:
        """Release the descriptors. The memory is freed with the last view of it. Idempotent."""
        if not self._closed:
            self._closed = True
            self.memory = memoryview(b"")
            for descriptor in (self._file, self._bell, self._rope):
                os.close(descriptor)


class RemoteSegment:
    """A read-only mapping of another process's segment, with the write end of its wake-up pipe."""

    memory: memoryview
    _rope: int

    def __init__(self, offer: SegmentOffer, size: int) -> None:
        """Attach to the offered segment. Raises ValueError for a wrong size or file, and OSError if the
        file is inaccessible (another user or container).
        """
        if offer.size != size:
            raise ValueError("the offer of another kind of segment")
        opened = os.open(f"/proc/{offer.pid}/fd/{offer.file}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            about = os.fstat(opened)
            if not stat.S_ISREG(about.st_mode) or about.st_uid != os.geteuid() or about.st_size != DATA_AT + size:
                raise ValueError("the offered file is not a segment")
            if sys.platform != "linux" or not fcntl.fcntl(opened, linux.F_GET_SEALS) & linux.F_SEAL_SHRINK:
                raise ValueError("the offered segment may shrink")
            self.memory = memoryview(mmap.mmap(opened, DATA_AT + size, prot=mmap.PROT_READ))
        finally:
            os.close(opened)
        if self.memory[DATA_AT - _TOKEN_BYTES : DATA_AT].hex() != offer.token:
            raise ValueError("the offer opens another segment: the processes are in different PID namespaces")
        self._rope = -1
        self._rope = os.open(f"/proc/{offer.pid}/fd/{offer.rope}", os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        if not stat.S_ISFIFO(os.fstat(self._rope).st_mode):
            self.close()
            raise ValueError("the offered bell is not a pipe")

    def ring(self) -> None:
        """Wake the process that owns the segment."""
        try:
            os.write(self._rope, b"\0")
        except OSError:
            pass  # pipe full: the owner wakes anyway; owner gone: its channel reports that

    def close(self) -> None:
        """Release the descriptor. Idempotent."""
        if self._rope >= 0:
            os.close(self._rope)
            self._rope = -1
            self.memory = memoryview(b"")
