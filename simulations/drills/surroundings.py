"""Emulated links and a small disk for fault injection. Both need privileges: DrillError says which."""

from __future__ import annotations

import contextlib
import ctypes
import os
import tempfile
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from simulations.drills.drill import Act
from simulations.latency import Matrix
from simulations.processes import DrillError, Place
from simulations.wide_area import Line, Sites, WideAreaUnavailable, enter, host

#: Bits per second between any two sites, unless a drill changes it.
RATE = 1e9
#: sched.h and sys/mount.h.
_CLONE_NEWNS, _MS_REC, _MS_PRIVATE = 0x20000, 0x4000, 1 << 18
DISK_BYTES = 64 << 20
#: The file that fills the disk.
BALLAST = "ballast"
#: trio ends an idle thread after 10 s.
_IDLE_THREAD_S = 30.0


class EmulatedLinks:
    """Emulated wide-area links between sites in network namespaces, with the latencies of a round-trip matrix."""

    def __init__(self, sites: Sites, apart: Matrix, rate: float = RATE) -> None:
        self._sites, self._names, self._rate = sites, apart.names, rate
        self._rtts_s = apart.pair_ms() / 1e3
        self.places = {name: Place(host(i), sites.spaces[i]) for i, name in enumerate(apart.names)}
        for name in apart.names:
            self.act(Act.HEAL, name)

    def act(self, act: Act, site: str) -> None:
        """Apply a drill's network action to every link of a site."""
        here = self._names.index(site)
        for there in range(len(self._names)):
            if there != here:
                usual = Line(self._rate, float(self._rtts_s[here, there]))
                changed = {Act.LOSE: replace(usual, loss=0.1), Act.NARROW: replace(usual, rate=1e6)}.get(act, usual)
                cut = act in (Act.CUT, Act.MUTE)
                self._sites.set(here, there, None if cut else changed)
                self._sites.set(there, here, None if act is Act.CUT else changed)


@contextlib.contextmanager
def wide_links(apart: Matrix, rate: float = RATE) -> Iterator[EmulatedLinks]:
    """Yield emulated links between namespaces. This process enters the first site's namespace permanently, so call this
    before any other thread starts.
    """
    try:
        with Sites(len(apart)) as sites:
            enter(sites.spaces[0])
            yield EmulatedLinks(sites, apart, rate)
    except WideAreaUnavailable as error:
        raise DrillError(
            f"drills of links cannot run here: {error}; as root, or after `unshare -rmn`, they can"
        ) from None


@contextlib.contextmanager
def small_disk() -> Iterator[Path]:
    """A disk of 64 MiB that this process and its children see. Call it before any other thread starts."""
    libc = ctypes.CDLL(None, use_errno=True)
    with tempfile.TemporaryDirectory(prefix="isthmus-disk-") as folder:
        options = f"size={DISK_BYTES}".encode()
        mounted = (
            libc.unshare(_CLONE_NEWNS) == 0
            and libc.mount(b"none", b"/", None, _MS_REC | _MS_PRIVATE, None) == 0
            and libc.mount(b"none", folder.encode(), b"tmpfs", 0, options) == 0
        )
        if not mounted:
            why = os.strerror(ctypes.get_errno())
            raise DrillError(f"a disk that is full cannot be had here: {why}; as root, or after `unshare -rmn`, it can")
        try:
            yield Path(folder)
        finally:
            libc.umount2(folder.encode(), 2)  # MNT_DETACH


def fill(folder: Path) -> None:
    """Fill the disk that `folder` is on."""
    with (folder / BALLAST).open("ab", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(1 << 16))


def join_trio_threads() -> None:
    """Wait until the idle threads of an earlier `trio.run` have ended. Raises DrillError.

    A thread stays in the namespaces in which it began. If trio reused one from before the sites were made, it would
    dial their addresses on the machine's real network.
    """
    for thread in threading.enumerate():
        if thread.name.startswith("Trio thread"):
            thread.join(_IDLE_THREAD_S)
            if thread.is_alive():
                raise DrillError("a thread is still outside the sites' network: run the drill in a process of its own")
