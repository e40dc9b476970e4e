"""Sandboxes a task process with what Linux offers without root: Landlock and seccomp.

Landlock (Documentation/userspace-api/landlock.rst) allows only the listed folders. It also keeps the process from
tracing processes outside the sandbox and, from Linux 6.12 on, from signalling them. seccomp blocks system calls, such
as those that open sockets or reach other processes. Neither can be undone, and children inherit both.
"""

from __future__ import annotations

import os
import platform
import struct
import sys
import sysconfig
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from mesh.common.libc import LIBC, checked
from mesh.processes import seccomp

_SET_NO_NEW_PRIVS: Final = 38  # linux/prctl.h
#: Landlock's system calls have these numbers on every architecture.
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_VERSION, _PATH_BENEATH = 1, 1
#: `LANDLOCK_ACCESS_FS_*` (linux/landlock.h) for execute, read files and list folders; all other rights write. `_RIGHTS`
#: has the number of rights in each version of Landlock.
_READ: Final = 1 << 0 | 1 << 2 | 1 << 3
_RIGHTS: Final = {1: 13, 2: 14, 3: 15, 4: 15}
_MAX_RIGHTS: Final = 16
#: The rights that apply to a single file: execute, write, read, truncate, control a device.
_OF_FILES: Final = 1 << 0 | 1 << 1 | 1 << 2 | 1 << 14 | 1 << 15
#: `LANDLOCK_SCOPE_*`, from version 6 on: signals and abstract sockets cannot leave the sandbox.
_SCOPED, _SCOPES_FROM = 3, 6

#: The system paths that programs need to read. From /etc, only files without secrets.
_SYSTEM: Final = (
    *("/usr", "/lib", "/lib32", "/lib64", "/bin", "/sbin", "/proc", "/sys/devices", "/sys/fs/cgroup"),
    *("/etc/ld.so.cache", "/etc/ld.so.conf", "/etc/ld.so.conf.d", "/etc/localtime", "/etc/timezone", "/etc/passwd"),
    *("/etc/group", "/etc/nsswitch.conf", "/etc/hosts", "/etc/resolv.conf", "/etc/ssl/certs", "/etc/mime.types"),
    *("/etc/alternatives", "/etc/fonts", "/dev/urandom", "/dev/random", "/dev/zero"),
)
#: The paths that accelerator drivers scan to find their devices.
_HARDWARE: Final = ("/sys/bus", "/sys/class", "/sys/dev", "/sys/module")
#: Not /dev/shm: the shards of jobs that serve share memory there.
_WRITABLE: Final = ("/dev/null",)


#: The only environment variables that confined processes inherit, since others may hold secrets. The last ones select
#: the visible accelerators.
_VARIABLES: Final = (
    *("PATH", "LANG", "LC_ALL", "LC_CTYPE", "TZ", "LD_LIBRARY_PATH", "PYTHONHASHSEED"),
    *("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ZE_AFFINITY_MASK"),
)


def environment() -> dict[str, str]:
    """Return the allow-listed environment variables that a sandboxed process gets."""
    return {name: os.environ[name] for name in _VARIABLES if name in os.environ}


def lacking(private: Path) -> str:
    """Return why this machine cannot sandbox a process and keep it from reading `private`, or "" if it can."""
    if sys.platform != "linux" or platform.machine() not in seccomp.MACHINES:
        return f"tasks can be confined on Linux on x86-64 and ARM only, not on {sys.platform} on {platform.machine()}"
    if LIBC.syscall(_CREATE_RULESET, None, 0, _VERSION) < 1:
        return "this kernel has no Landlock (Linux 5.13 or newer, with `landlock` among its `lsm=`)"
    for folder in _readable_by_all():
        if private.resolve().is_relative_to(folder.resolve()):
            return f"{private} lies in {folder}, which they may read"
    return ""


def confine(
    readable: Iterable[Path], writable: Iterable[Path], *, network: bool, devices: bool = False, shared: bool = False
) -> None:
    """Sandbox this process, which must have one thread. Raises OSError.

    It can then access only the given paths, the system's and Python's. `devices` means that `writable` includes device
    files, whose drivers need to read sysfs. `shared` means that other processes use the same account.
    """
    give_up_privileges()
    hardware = map(Path, _HARDWARE if devices else ())
    _landlock([*_readable_by_all(), *hardware, *readable], [*map(Path, _WRITABLE), *writable])
    seccomp.refuse(network=network, shared=shared)


def _readable_by_all() -> list[Path]:
    """Return the system and Python paths that every sandboxed process may read."""
    return [*map(Path, _SYSTEM), *of_python()]


def of_python() -> set[Path]:
    """Return the folders of Python, its installed packages, and this project's packages, which may be a checkout."""
    paths, ours = sysconfig.get_paths(), Path(__file__).resolve().parents[2]
    found = {paths[name] for name in ("stdlib", "platstdlib", "purelib", "platlib")}
    packages = [ours / name for name in ("mesh", "topology", "transport")]
    return {Path(sys.prefix), Path(sys.base_prefix), *packages, *map(Path, found)}


def _landlock(readable: Iterable[Path], writable: Iterable[Path]) -> None:
    if sys.platform != "linux":
        raise OSError("Landlock needs Linux")
    version = _check(LIBC.syscall(_CREATE_RULESET, None, 0, _VERSION))
    every = (1 << _RIGHTS.get(version, _MAX_RIGHTS)) - 1
    # struct landlock_ruleset_attr: files, network (seccomp's part), scopes.
    rules = struct.pack("=QQQ", every, 0, _SCOPED if version >= _SCOPES_FROM else 0)
    ruleset = _check(LIBC.syscall(_CREATE_RULESET, rules, len(rules), 0))
    for paths, rights in ((readable, _READ), (writable, every)):
        for path in paths:
            try:
                place = os.open(path, os.O_PATH | os.O_CLOEXEC)
            except FileNotFoundError, PermissionError:  # what this account cannot reach needs no rule
                continue
            allowed = rights if path.is_dir() else rights & _OF_FILES
            rule = struct.pack("=Qi", allowed, place)  # struct landlock_path_beneath_attr
            _check(LIBC.syscall(_ADD_RULE, ruleset, _PATH_BENEATH, rule, 0))
            os.close(place)
    _check(LIBC.syscall(_RESTRICT_SELF, ruleset, 0))
    os.close(ruleset)


def give_up_privileges() -> None:
    """Drop all capabilities and set no_new_privs, so that setuid programs grant none either. Raises OSError."""
    _check(LIBC.prctl(_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
    _check(LIBC.capset(struct.pack("=Ii", 0x20080522, 0), bytes(24)))  # linux/capability.h, version 3


def _check(result: int) -> int:
    return checked(result, "this process cannot be confined")
