"""What the operating system imposes on a peer, beyond what `sys.platform` says."""

from __future__ import annotations

import errno
import platform
import sys
from typing import Final

#: From macOS 15 on, Local Network privacy exempts Terminal, SSH and launchd's daemons, but no agent (Apple's TN3179).
LOCAL_NETWORK_ADVICE: Final = (
    "macOS may deny the local network to a service of your account: allow Python under System Settings, "
    "Privacy & Security, Local Network, or use `mesh autostart --off` and then `mesh autostart --system`"
)


def is_wsl() -> bool:
    """Whether this Linux runs inside Windows."""
    return "microsoft" in platform.release().lower()


def has_local_network_privacy() -> bool:
    """Whether this is macOS 15 or later."""
    return sys.platform == "darwin" and int(platform.mac_ver()[0].partition(".")[0] or 0) >= 15


def why_unreachable(error: OSError) -> str:
    """The reason of a failed connection, with advice where it may be the system that forbids it."""
    reason = error.strerror or str(error)
    is_denied = error.errno == errno.EHOSTUNREACH and has_local_network_privacy()
    return f"{reason}; {LOCAL_NETWORK_ADVICE}" if is_denied else reason
