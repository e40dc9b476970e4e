"""Finds this machine's RDMA devices, and a build of UCX that can use them. Does not load UCX.

The UCX in UCXX's wheels is built without verbs. Where a machine has an RDMA device, another installation takes its
place: the one that `MESH_UCX_DIR` names, or else the first usable one in the usual places.
"""

from __future__ import annotations

import importlib.util
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Final

VARIABLE: Final = "MESH_UCX_DIR"
#: UCXX refuses older releases.
MIN_VERSION: Final = (1, 19)
#: Where `install_command` puts UCX, relative to the home directory.
HOME_PREFIX: Final = ".local/share/isthmus-ucx"
_INSTALLERS: Final = ("micromamba", "mamba", "conda")

_DEVICES: Final = Path("/sys/class/infiniband")
#: NVIDIA's HPC-X, the modules of many clusters, and conda set these to an installation's prefix.
PREFIX_VARIABLES: Final = ("HPCX_UCX_DIR", "UCX_HOME", "UCX_DIR", "EBROOTUCX", "CONDA_PREFIX")
_SYSTEM_PREFIXES: Final = ("/opt/hpcx/ucx", "/usr/local", "/usr")
_PRINT_VERSION: Final = (
    "import ctypes, sys; call = ctypes.CDLL(sys.argv[1]).ucp_get_version_string; "
    "call.restype = ctypes.c_char_p; print(call().decode())"
)
_VERSION_TIMEOUT_S: Final = 20.0


def devices() -> list[str]:
    """The names of this machine's RDMA devices (InfiniBand, RoCE, EFA), such as `mlx5_0`."""
    try:
        return sorted(device.name for device in _DEVICES.iterdir())
    except OSError:
        return []


def find_verbs_library(env: Mapping[str, str]) -> Path | None:
    """The folder with `libucp.so.0` of the first UCX that has verbs, loads, and is new enough; None without one."""
    for folder in _library_folders(env):
        if (folder / "ucx" / "libuct_ib.so.0").exists() and _version(folder) >= MIN_VERSION:
            return folder
    return None


@cache
def library() -> Path | None:
    """The folder of the UCX that this process loads in place of the wheel's; None where the wheel's is used."""
    return find_verbs_library(os.environ) if os.environ.get(VARIABLE) or devices() else None


def usable_devices() -> list[str]:
    """The RDMA devices that workers on this machine can send over: none without UCXX or a UCX with verbs."""
    found = devices()
    return found if found and importlib.util.find_spec("ucxx") is not None and library() is not None else []


def installer() -> str:
    """The name of a program on the PATH that installs conda-forge's packages; empty without one."""
    return next(filter(shutil.which, _INSTALLERS), "")


def install_command() -> str:
    """The shell command that puts a UCX with verbs where `library` finds it."""
    return f"{installer() or _INSTALLERS[0]} create -y -p ~/{HOME_PREFIX} --override-channels -c conda-forge ucx"


def allows_tcp(transports: str) -> bool:
    """Whether a value of `UCX_TLS` lets UCX use TCP. A leading `^` turns the list into one of exclusions."""
    listed = not {"tcp", "all"}.isdisjoint(transports.removeprefix("^").split(","))
    return listed != transports.startswith("^")


def _library_folders(env: Mapping[str, str]) -> Iterator[Path]:
    if named := env.get(VARIABLE):
        prefixes = [Path(named).expanduser()]
    else:
        yield from (Path(folder) for folder in env.get("LD_LIBRARY_PATH", "").split(":") if folder.startswith("/"))
        prefixes = [Path(env[name]) for name in PREFIX_VARIABLES if env.get(name)]
        prefixes += [Path(env["HOME"]) / HOME_PREFIX] if env.get("HOME") else []
        prefixes += map(Path, (sys.prefix, *_SYSTEM_PREFIXES))
    for prefix in prefixes:
        yield from (prefix / "lib", prefix / "lib64", prefix / "lib" / f"{os.uname().machine}-linux-gnu", prefix)


def _version(folder: Path) -> tuple[int, ...]:
    """The release of the UCX in `folder`; empty if it does not load. A subprocess asks, as UCX cannot be unloaded."""
    command = [sys.executable, "-I", "-S", "-c", _PRINT_VERSION, str(folder / "libucp.so.0")]
    try:
        printed = subprocess.run(command, capture_output=True, timeout=_VERSION_TIMEOUT_S, check=True).stdout
        return tuple(map(int, printed.split(b".")[:2]))
    except OSError, ValueError, subprocess.SubprocessError:
        return ()
