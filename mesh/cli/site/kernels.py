"""`mesh kernels`: installs the build of llama.cpp that suits this machine."""

from __future__ import annotations

import sys
from typing import Annotated, Final

import typer

from mesh.cli.frame import Debug, note, printable
from mesh.errors import ConfigError, WorkerError

_RESTART: Final = "restart a peer that runs here, so that it finds and measures its devices anew"


def kernels(
    build: Annotated[
        str, typer.Argument(metavar="BUILD", help="Such as native, vulkan or cu128 [default: what suits the machine].")
    ] = "",
    *,
    remove: Annotated[bool, typer.Option("--remove", help="Go back to the llama.cpp that pip installed.")] = False,
    debug: Debug = False,
) -> None:
    """Install llama.cpp for this machine's GPU, or compile it for its CPU.

    Your peers on this machine use it without a setting. A build that fails its trial changes nothing.

    Example: mesh kernels
    """
    from mesh.cli.progress import waiting
    from mesh.devices import kernels as builds
    from mesh.devices.vendors.driver_files import cards

    if build and remove:
        raise ConfigError("give a build or --remove, not both")
    if build and build not in builds.BUILDS:
        raise ConfigError(f"there is no build {build!r}: give one of {', '.join(builds.BUILDS)}, or none")
    if remove:
        builds.remove()
        print(f"the llama.cpp that pip installed is used; {_RESTART}")
        note("a peer compiles a faster one for this CPU, if there is one, unless you set `compile_kernels = false`")
        return
    if sys.platform == "darwin" and build != builds.NATIVE:
        print(
            "nothing is installed: the llama.cpp that pip installed has Metal. From macOS 15 on, `mesh kernels native` "
            "compiles one that keeps a model wired between requests, so that answers begin sooner"
        )
        return
    candidates = [build] if build else builds.suitable(cards())
    for each in candidates:
        try:
            found = builds.install(each, waiting)
            break
        except WorkerError as error:
            if each == candidates[-1]:
                raise
            note(f"{each} is not installed: {error}")
    devices = ", ".join(device.description for device in found.gpus or found.devices)
    print(printable(f"installed llama.cpp ({each}) for {devices}; {_RESTART}"))
