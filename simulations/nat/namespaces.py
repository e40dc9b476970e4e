"""Network namespaces without names.

A namespace here lives as long as a file descriptor of this process, or a process inside it. So two runs cannot collide,
a killed run leaves nothing behind, and this machine's own interfaces, routes and rules are never touched.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from simulations.processes import DrillError
from simulations.wide_area import enter

_CLONE_NEWNET: Final = 0x40000000
_COMMAND_S: Final = 60.0
#: The programs that are needed, with Debian's packages.
_PROGRAMS: Final = {"ip": "iproute2", "tc": "iproute2", "nft": "nftables", "nsenter": "util-linux"}


class NamespacesUnavailable(DrillError):
    """Networks in namespaces cannot be made here. The text says what is missing."""


class NetworkNamespace:
    """A new namespace that has only loopback. Other processes find it at `path`. Raises NamespacesUnavailable."""

    path: str
    _descriptor: int | None

    def __init__(self) -> None:
        if sys.platform != "linux":
            raise NamespacesUnavailable("network namespaces need Linux")
        for name in _PROGRAMS:
            _program(name)
        self._descriptor = _in_thread(_unshared)
        self.path = f"/proc/{os.getpid()}/fd/{self._descriptor}"
        self.ip("link set lo up")

    @property
    def prefix(self) -> tuple[str, ...]:
        """The command-line prefix that runs a command in this namespace."""
        return (_program("nsenter"), f"--net={self._open_path()}")

    def call[T](self, function: Callable[[], T]) -> T:
        """Call `function` in a thread inside the namespace. Its sockets, threads and processes stay there.

        Not for code that uses a pool of threads, as trio does: see `simulations.nat.calls`.
        """
        path = self._open_path()

        def inside() -> T:
            enter(path)
            return function()

        return _in_thread(inside)

    def ip(self, *commands: str) -> None:
        """Run commands of `ip`, such as "link set lo up"."""
        self._run("ip", "-batch", "\n".join(commands))

    def limit(self, interface: str, mbps: float) -> None:
        """Let an interface send at most this many Mbit/s."""
        self._run("tc", "-batch", f"qdisc replace dev {interface} root tbf rate {mbps}mbit burst 16k latency 20ms")

    def nft(self, rules: str) -> None:
        """Run a script of nftables."""
        self._run("nft", "-f", rules)

    def sysctl(self, key: str, value: int) -> None:
        """Set a kernel parameter below `net`, such as "ipv4/ip_forward"."""
        try:
            self.call(lambda: Path("/proc/sys/net", key).write_text(str(value)))
        except OSError as error:
            raise NamespacesUnavailable(f"net/{key} cannot be set in a namespace: {error.strerror}") from None

    def close(self) -> None:
        """Let the kernel remove the namespace once no process is in it. Idempotent."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def _open_path(self) -> str:
        # The number of a closed descriptor may be another namespace's by now.
        if self._descriptor is None:
            raise DrillError("the namespace is closed")
        return self.path

    def _run(self, name: str, option: str, script: str) -> None:
        command = [*self.prefix, _program(name), option, "-"]
        done = subprocess.run(
            command, input=f"{script}\n", capture_output=True, text=True, timeout=_COMMAND_S, check=False
        )
        if done.returncode:
            raise DrillError(f"{name} failed in a namespace: {' '.join(done.stderr.split())}")


def _program(name: str) -> str:
    # An ordinary user's PATH lacks the folders of administrators' programs.
    found = shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin")
    if found is None:
        raise NamespacesUnavailable(f"networks in namespaces need `{name}`: install {_PROGRAMS[name]}")
    return found


def _unshared() -> int:
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET) != 0:
        why = os.strerror(ctypes.get_errno())
        raise NamespacesUnavailable(f"network namespaces cannot be made ({why}): run as root, or after `unshare -rn`")
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


def _in_thread[T](function: Callable[[], T]) -> T:
    """Call `function` in a temporary thread. Namespaces are per thread, so the caller stays in its own."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function).result()
