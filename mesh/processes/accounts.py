"""Switches a process started by root to an unprivileged OS account of its own.

The account has no name. Its uid is derived from the pid, so nothing has to allocate accounts. The uid also identifies
leftover subprocesses, which `python -m mesh.processes.accounts PID` kills.

The process may need files in a folder that is closed to other accounts, such as a Python in root's home. It then gets a
mount namespace in which that folder holds only those files (mount_namespaces(7)).
"""

from __future__ import annotations

import ctypes
import os
import signal
import stat
import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from mesh.common.libc import LIBC, checked
from mesh.processes.limits import limit_processes
from mesh.processes.sandbox import give_up_privileges

#: The start of the uid range that systemd leaves unassigned (https://systemd.io/UIDS-GIDS), below 2^31. A pid takes 22
#: bits (`PID_MAX_LIMIT`). The next range of that size is for the processes that kill an account's leftovers.
_FIRST: Final = 0x70000000
_ENDING: Final = 1 << 22
#: Threads count too: libraries start a few for each core. 32 such processes would fill Linux' default table of 32,768.
_MAX_PROCESSES: Final = 1024

#: The capabilities that `take` needs (linux/capability.h): CHOWN, DAC_OVERRIDE, FOWNER, KILL, SETGID, SETUID.
_POWERS: Final = 0xEB
#: linux/sched.h, linux/mount.h, linux/prctl.h.
_NEW_NAMESPACE: Final = 0x20000
_BIND, _RECURSIVE, _SLAVE = 0x1000, 0x4000, 0x80000
_SET_DUMPABLE: Final = 4


def are_given() -> bool:
    """Whether child processes can get their own OS accounts, which requires root on Linux."""
    return sys.platform == "linux" and os.geteuid() == 0


def take(folder: Path, readable: Iterable[Path], groups: Collection[int] = ()) -> None:
    """Switch this process, which must have one thread, permanently to an OS account of its own.

    The account owns `folder`, belongs to `groups`, and can read world-readable files, including `readable`. On failure
    this raises OSError with the reason, and the process keeps its account.
    """
    if _powers() & _POWERS != _POWERS:
        raise PermissionError("root lacks one of CHOWN, DAC_OVERRIDE, FOWNER, KILL, SETGID and SETUID here")
    account = _account_of(os.getpid())
    os.umask(0o022)
    needed = [folder, *(path for path in readable if path.exists())]
    _uncover(needed)
    try:
        os.chown(folder, account, account)
        closed = _first_closed(account, groups, needed)
    except OSError as error:  # the uid may be unmapped, as in a rootless container
        os.chown(folder, 0, 0)
        raise PermissionError(f"no process can have account {account} here ({error.strerror})") from None
    if closed is not None:
        os.chown(folder, 0, 0)
        if (above := _closed_above(closed)) is not None:
            raise PermissionError(f"others cannot pass {above}, which `chmod o+x` would change")
        raise PermissionError(f"others cannot read {closed}, which `chmod -R o+rX` would change")
    limit_processes(_MAX_PROCESSES)
    os.setgroups(list(groups))
    _switch(account, real=account)
    give_up_privileges()
    LIBC.prctl(_SET_DUMPABLE, 1, 0, 0, 0)  # otherwise its own files in /proc would still belong to root


def _account_of(process: int) -> int:
    return _FIRST + process


def _powers() -> int:
    """Return this process's effective Linux capabilities as a bit mask."""
    status = Path("/proc/self/status").read_text("ascii", errors="replace")
    return int(status.partition("CapEff:")[2].split()[0], 16)


def _first_closed(account: int, groups: Collection[int], needed: Iterable[Path]) -> Path | None:
    """Return the first path in `needed` that the account cannot read. Raises OSError if the uid is unusable."""
    before = os.getgroups()
    try:
        os.setgroups(list(groups))
        os.setegid(account)
        os.seteuid(account)
        return next((path for path in needed if not os.access(path, os.R_OK, effective_ids=True)), None)
    finally:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups(before)


def _uncover(paths: Iterable[Path]) -> None:
    """Enter a new mount namespace in which every account can reach `paths`, and /proc hides others' processes.

    Does nothing if root may not create the namespace.
    """
    if sys.platform != "linux":
        return
    if LIBC.unshare(_NEW_NAMESPACE) or LIBC.mount(None, b"/", None, _RECURSIVE | _SLAVE, None):
        return
    LIBC.mount(b"proc", b"/proc", b"proc", 0, b"hidepid=invisible")  # refused before Linux 5.8
    places = sorted({place for path in paths for place in (path, path.resolve())})
    closed = {place: folder for place in places if (folder := _closed_above(place)) is not None}
    opened = {place: os.open(place, os.O_PATH) for place in closed}
    for folder in sorted(set(closed.values())):
        _mount(b"tmpfs", folder, b"tmpfs", 0, b"mode=755")
    for place, descriptor in opened.items():  # sorted, so a folder comes before its contents
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            place.mkdir(parents=True, exist_ok=True)
        else:
            place.parent.mkdir(parents=True, exist_ok=True)
            place.touch()
        _mount(f"/proc/self/fd/{descriptor}".encode(), place, None, _BIND | _RECURSIVE, None)
        os.close(descriptor)


def _switch(account: int, *, real: int) -> None:
    """Set this process's gids and effective uid to `account`, and its real and saved uid to `real`."""
    if sys.platform != "linux":
        raise PermissionError("accounts for tasks need Linux")
    os.setresgid(account, account, account)
    os.setresuid(real, account, real)


def _closed_above(path: Path) -> Path | None:
    """Return the outermost ancestor of a path that other accounts may not traverse, or None."""
    return next((folder for folder in reversed(path.parents) if not folder.stat().st_mode & stat.S_IXOTH), None)


def _mount(source: bytes, target: Path, kind: bytes | None, flags: int, options: bytes | None) -> None:
    result = LIBC.mount(source, os.fsencode(target), kind, ctypes.c_ulong(flags), options)
    checked(result, f"{target} cannot be shown to other accounts")


def main() -> None:
    """Kill all processes that still run under the account of the pid on the command line.

    kill(-1) reaches every process of the effective uid. They cannot signal this one, whose real uid differs.
    """
    account = _account_of(int(sys.argv[1]))
    os.setgroups([])
    _switch(account, real=account + _ENDING)
    give_up_privileges()  # root may be set up to keep capabilities, and with CAP_KILL this would kill everything
    with suppress(ProcessLookupError):
        os.kill(-1, signal.SIGKILL)


if __name__ == "__main__":
    main()
