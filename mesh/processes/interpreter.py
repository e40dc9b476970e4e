"""Command lines for this interpreter: one that runs a module of this project, and one that installs packages."""

from __future__ import annotations

import shlex
import sys


def python_module(name: str, *arguments: str) -> tuple[str, ...]:
    """Build the command line that runs the module `name`.

    `-P` keeps the daemon's working directory off `sys.path`: a `random.py` there would shadow Python's own.
    """
    return (sys.executable, "-P", "-m", name, *arguments)


def pip_install(*requirements: str) -> str:
    """The shell command that adds packages to this installation, for messages.

    A bare `pip` belongs to another environment after `uv tool install`, under pipx, and for a service.
    """
    return shlex.join(python_module("pip", "install", *requirements))
