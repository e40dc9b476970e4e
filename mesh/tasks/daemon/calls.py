"""Proxies the RPCs of tasks, which have no network, to this site's own peer: see `mesh.tasks.calls`.

They are made as the task's user, with the client's latest credential: see `mesh.daemon.trust.guard.OF_TASK`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

import grpc
import trio

from mesh.errors import MeshError, NotAllowed
from mesh.rpc.channel import Connection
from mesh.rpc.client_bridge import ReplyStream
from mesh.wire.errors import METADATA_KEY, ending

#: The max number of concurrent calls of one process.
MAX_CALLS: Final = 256


class ProxiedCall(NamedTuple):
    """An RPC that a task process requests. `method` is the full name, `request` the serialised message."""

    number: int
    method: str
    request: bytes
    timeout_s: float | None


class Calls:
    """The RPC proxy for one task process. Calls run in `nursery`, and `send` sends a message to the process."""

    def __init__(self, nursery: trio.Nursery, send: Callable[[object], None]) -> None:
        self._nursery = nursery
        self._send = send
        self._scopes: dict[int, trio.CancelScope] = {}

    def take(self, message: Mapping[Any, Any], peer: Connection | None) -> None:
        """Handle a task process's message that starts or cancels an RPC. Raises ValueError for any other message.

        `peer` is the connection to this site's own peer as the current task's user, or None if no task is running.
        """
        match message:
            case {"call": [int(number), str(), bytes(), None | int() | float()] as asked}:
                if number in self._scopes or len(self._scopes) == MAX_CALLS:
                    raise ValueError(f"it began call {number} twice, or more than {MAX_CALLS} calls at a time")
                scope = self._scopes[number] = trio.CancelScope()
                self._nursery.start_soon(self._serve, ProxiedCall(*asked), scope, peer)
            case {"cancel": int(number)}:
                if number in self._scopes:
                    self._scopes[number].cancel()
            case _:
                raise ValueError("it sent a malformed call")

    async def _serve(self, proxied: ProxiedCall, scope: trio.CancelScope, peer: Connection | None) -> None:
        outcome: tuple[grpc.StatusCode, str, Any] = (grpc.StatusCode.CANCELLED, "cancelled by the task", ())
        try:
            with scope:
                await self._make(proxied, peer)
                outcome = grpc.StatusCode.OK, "", ()
        except grpc.RpcError as error:
            assert isinstance(error, grpc.Call)
            outcome = error.code(), error.details() or "", error.trailing_metadata() or ()
        except MeshError as error:
            outcome = ending(error)
        finally:
            del self._scopes[proxied.number]
        status, details, metadata = outcome
        self._send({"end": [proxied.number, status.name, details, dict(metadata).get(METADATA_KEY, "")]})

    async def _make(self, proxied: ProxiedCall, peer: Connection | None) -> None:
        """Make a task's gRPC call and forward the replies to its process. Raises MeshError, grpc.RpcError."""
        if peer is None:
            raise NotAllowed("the task that calls has ended")
        call = peer.begin(peer.transport.unary_stream(proxied.method), proxied.request, proxied.timeout_s)
        replies: ReplyStream[bytes] = ReplyStream(call)
        try:
            while (reply := await replies.receive()) is not None:
                self._send({"reply": [proxied.number, reply]})
        finally:
            replies.close()
