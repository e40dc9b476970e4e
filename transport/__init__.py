"""Send bytes and tensors between processes, over TCP or UCX. The package knows no sites, jobs or models.

- A *fabric* is one process's instance of a backend. It has no thread, so data moves only while you poll or wait.
- A *pipe* carries whole messages, in order, between two fabrics.
- A *channel* adds authentication, encryption and deadlines to a pipe. It is what programs use.
- A *group* (`transport.collectives.ranks.Group`) runs collectives, such as an all-reduce, over channels.

Begin with `open_fabric`. One end then listens with an `Acceptor`, and the other calls `connect_channel`.

In the source, `base` defines what a backend provides, and `tcp`, `ucx` and `memory` implement it. `channels` and then
`collectives` build on that. `wire` has the format of frames, and `links` measures and relays connections.
"""

from __future__ import annotations

import importlib.util

from transport.base import Buffer, Fabric, Listener, Pipe, Ticket
from transport.channels.accept import Acceptor
from transport.channels.channel import Channel
from transport.channels.connect import connect_channel
from transport.channels.messages import Message
from transport.errors import AddressError, ChannelBroken, ChannelClosed, FrameError, TransportError, TransportTimeout
from transport.waiting import SPIN_S, wait_any

__all__ = [
    "Acceptor",
    "AddressError",
    "Buffer",
    "Channel",
    "ChannelBroken",
    "ChannelClosed",
    "Fabric",
    "FrameError",
    "Listener",
    "Message",
    "Pipe",
    "Ticket",
    "TransportError",
    "TransportTimeout",
    "available",
    "connect_channel",
    "open_fabric",
    "wait_any",
]


def available() -> tuple[str, ...]:
    """List the backends that work between processes on this machine.

    Returns:
        Their names, the best first: ("ucx", "tcp") or ("tcp",).
    """
    return ("ucx", "tcp") if importlib.util.find_spec("ucxx") is not None else ("tcp",)


def open_fabric(name: str, *, spin_s: float = SPIN_S) -> Fabric:
    """Create a fabric. Close it at the end.

    Args:
        name: The backend: "tcp", "ucx", or "memory", which works only within one process.
        spin_s: How many seconds a wait polls before it sleeps.

    Returns:
        A fabric, which one thread may use.

    Raises:
        TransportError: The name is unknown, or UCX is not installed.
    """
    if name == "memory":
        from transport.memory import MemoryFabric

        return MemoryFabric(spin_s=spin_s)
    if name == "tcp":
        from transport.tcp.fabric import TcpFabric

        return TcpFabric(spin_s=spin_s)
    if name == "ucx":
        try:
            from transport.ucx.fabric import UcxFabric
        except ImportError as error:
            raise TransportError(f"UCX is not available ({error}); install the extra `ucx`, or use tcp") from None
        return UcxFabric(spin_s=spin_s)
    raise TransportError(f"no transport named {name!r}; use one of tcp, ucx, memory")
