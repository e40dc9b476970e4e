"""Tells one boot of this machine from another."""

from __future__ import annotations

from functools import cache
from pathlib import Path

from mesh.common.sysctl import sysctl

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


@cache
def boot_id() -> bytes:
    """The operating system's id of the current boot; empty if it has none."""
    try:
        return _BOOT_ID.read_bytes().strip()
    except OSError:
        return sysctl("kern.bootsessionuuid").encode()
