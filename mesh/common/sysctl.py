"""Reads what the kernel of macOS publishes in place of /proc."""

from __future__ import annotations

import subprocess


def sysctl(name: str) -> str:
    """Read a macOS sysctl value; empty if it does not exist."""
    try:
        done = subprocess.run(["/usr/sbin/sysctl", "-n", name], capture_output=True, text=True, timeout=5, check=True)
    except OSError, subprocess.SubprocessError:
        return ""
    return done.stdout.strip()
