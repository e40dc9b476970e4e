"""Where workers run: this machine, or a cluster's node that a launcher (`mesh.launchers`) has started."""

from __future__ import annotations

from typing import NamedTuple

from mesh.processes.forking import OpenProcess
from transport.place import BindAddress


class Machine(NamedTuple):
    """A machine that runs workers: the function that starts processes there, and the address that they bind."""

    open_process: OpenProcess
    place: BindAddress
    #: Whether its workers can send over an RDMA device.
    rdma: bool = False
    #: The transport backends that its workers listen on; empty for those of the peer's own machine.
    backends: tuple[str, ...] = ()
