"""Whether PyTorch is installed, and the settings that Hugging Face's libraries read when they are first imported."""

from __future__ import annotations

import os
from importlib.util import find_spec

from mesh.processes.interpreter import pip_install

#: The argument of a worker or an inspector for which the fork server preloads neither torch nor transformers.
NO_PYTORCH = "--no-pytorch"
#: The exit code with which such an inspector asks to be run again without it (sysexits' EX_TEMPFAIL).
EXIT_NEEDS_PYTORCH = 75
#: How long to wait for the hub before falling back to the local cache.
HUB_DEADLINE_S = 3
_SETTINGS = {
    "TRANSFORMERS_VERBOSITY": "error",
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",
    "HF_HUB_ETAG_TIMEOUT": str(HUB_DEADLINE_S),
    # transformers would download kernels, which are code, while it loads a model.
    "USE_HUB_KERNELS": "0",
}


def set_up_libraries() -> None:
    """Silence Hugging Face's libraries, shorten their hub timeout, and keep them from downloading code.

    Variables that the user has set stay. Call this before the libraries' first import.
    """
    for name, value in _SETTINGS.items():
        os.environ.setdefault(name, value)


def has_pytorch() -> bool:
    """Whether torch and transformers are installed. Imports neither."""
    return all(find_spec(name) is not None for name in ("torch", "transformers"))


def install_pytorch() -> str:
    """The command that adds PyTorch to this installation."""
    return pip_install("torch", "transformers<6")


def needs_pytorch(what: str) -> str:
    """The error message for `what` in an installation without PyTorch."""
    return f"{what} needs PyTorch, which is not installed: run `{install_pytorch()}`"
