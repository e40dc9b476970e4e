"""Emulated links and a small disk for fault injection. Both need privileges: DrillError says which."""

from __future__ import annotations

import contextlib
import ctypes
import os
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from simulations.processes import DrillError, Place
from simulations.rig.faults import is_power_cut, line_under
from simulations.wide_area import MAX_RATE, HomeLine, Line, Sites, WideAreaUnavailable, enter, host
from topology.scenario import TimedFault

#: Bits per second between any two sites, unless a drill changes it.
RATE = 1e9
#: The link between two machines in one place.
_LOCAL = Line(MAX_RATE, 0.0)
#: sched.h and sys/mount.h.
_CLONE_NEWNS, _MS_REC, _MS_PRIVATE = 0x20000, 0x4000, 1 << 18
DISK_BYTES = 64 << 20
#: The file that fills the disk.
BALLAST = "ballast"
#: trio ends an idle thread after 10 s.
_IDLE_THREAD_S = 30.0


class EmulatedLinks:
    """Emulated wide-area links between sites in network namespaces. Pairs without one of `lines` are not connected.

    Each site in `clients_at` has a second machine for clients, which has the same links and outlasts a power cut.
    """

    def __init__(
        self, sites: Sites, names: Sequence[str], lines: Mapping[tuple[str, str], Line], clients_at: Sequence[str] = ()
    ) -> None:
        self._sites = sites
        self._names = names
        self._lines = lines
        self.places = {name: Place(host(number), sites.spaces[number]) for number, name in enumerate(names)}
        self._clients = {site: number for number, site in enumerate(clients_at, len(names))}
        self.client_spaces = {site: sites.spaces[number] for site, number in self._clients.items()}
        self.set_faults(())

    def set_faults(self, faults: Sequence[TimedFault]) -> None:
        """Make every link what these faults leave of it."""
        for (source, target), line in self._lines.items():
            harmed = line_under(faults, source, target, line)
            self._sites.set(self._names.index(source), self._names.index(target), harmed)
        lost = {site for fault in faults if is_power_cut(fault) for site in fault.sites}
        others = [fault for fault in faults if not is_power_cut(fault)]
        for home, client in self._clients.items():
            for number, site in enumerate(self._names):
                usual = _LOCAL if site == home else self._lines.get((home, site))
                harmed = usual if usual is None or site == home else line_under(others, home, site, usual)
                self._sites.set(client, number, None if site in lost else harmed)
                self._sites.set(number, client, None if site in lost else harmed)

    def set_home(self, site: str, home: HomeLine) -> None:
        """Put a site behind a line that all its links share."""
        self._sites.set_home(self._names.index(site), home)


@contextlib.contextmanager
def wide_links(
    names: Sequence[str],
    lines: Mapping[tuple[str, str], Line],
    *,
    clients_at: Sequence[str] = (),
    as_observer: bool = False,
) -> Iterator[EmulatedLinks]:
    """Yield emulated links between the namespaces of sites, with `lines` by source and target.

    This process enters the first site's namespace. With `as_observer` it gets one of its own, from which it reaches
    every site at once, whatever the faults. It stays there, so call this before any other thread starts.
    """
    observer = len(names) + len(clients_at)
    try:
        with Sites(observer + as_observer) as sites:
            if as_observer:
                for number in range(len(names)):
                    sites.set(number, observer, _LOCAL)
                    sites.set(observer, number, _LOCAL)
            enter(sites.spaces[observer if as_observer else 0])
            yield EmulatedLinks(sites, names, lines, clients_at)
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
