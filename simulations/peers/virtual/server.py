"""The server of a simulated peer: the real services, with the same checks of callers, slots and requests.

It stands in for `mesh.daemon.services.server.GrpcServer`.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Protocol

import grpc
import trio

from mesh.daemon.host.requests import PEER, check
from mesh.daemon.jobs.ids import job_of_ring
from mesh.daemon.jobs.terms import Term, term_of
from mesh.daemon.services.server import KEEPALIVE_MS, KEEPALIVE_TIMEOUT_MS, CallContext, Service
from mesh.daemon.services.slots import Slots
from mesh.daemon.trust.guard import Guard
from mesh.errors import MeshError
from mesh.rpc.errors import RpcFailure
from mesh.wire.errors import ending
from mesh.wire.v1 import peer_pb2
from simulations.peers.virtual.network import PeerNetwork, VirtualStream
from simulations.peers.virtual.process import VirtualProcess

logger = logging.getLogger(__name__)

#: The server's keepalive interval, and its keepalive timeout.
KEEPALIVE_S: Final = KEEPALIVE_MS / 1000.0
KEEPALIVE_TIMEOUT_S: Final = KEEPALIVE_TIMEOUT_MS / 1000.0


def short(method: str) -> str:
    """Shorten a gRPC method's full name for a trace, by dropping the package."""
    return method.rpartition(".")[2]


class ClientCall(Protocol):
    """The attributes of a client's simulated gRPC call that the server needs."""

    process: VirtualProcess
    method: str


class ServerCall:
    """The server side of a simulated gRPC call, which sends its replies. Implements `mesh.rpc.server_bridge.Outlet`."""

    full = False

    def __init__(self, network: PeerNetwork, call: ClientCall, server: VirtualServer, back: VirtualStream) -> None:
        self.caller = call.process
        self.method = call.method
        self.scope = trio.CancelScope()
        self.done = False
        self._network = network
        self._server = server
        self._back = back
        self._lost_s = math.inf
        self._resets = network.resets(server.process.place, call.process.place)
        network.clock.at(network.clock.now_s + KEEPALIVE_S, self._look)

    def cancel(self) -> None:
        """Cancel the call's handler, because the caller no longer wants an answer."""
        self._server.process.call(self.scope.cancel)

    def _look(self) -> None:
        """Emulate a keepalive ping: cancel the handler if the caller has exited, or has been unreachable for
        too long.
        """
        if self.done:
            return
        here, there, now_s = self._server.process.place, self.caller.place, self._network.clock.now_s
        is_open = self.caller.alive and self._resets == self._network.resets(here, there)
        if is_open and self._network.reaches(here, there) and self._network.reaches(there, here):
            self._lost_s = math.inf
        else:
            self._lost_s = min(self._lost_s, now_s)
        if now_s - self._lost_s >= KEEPALIVE_TIMEOUT_S or (not is_open and self._network.reaches(here, there)):
            self._server.process.call(self.scope.cancel)
        else:
            self._network.clock.at(now_s + KEEPALIVE_S, self._look)

    async def send(self, reply: Any) -> None:
        """Send one reply of a streaming gRPC call to the caller."""
        await trio.lowlevel.checkpoint_if_cancelled()
        self.send_nowait(reply)

    def send_nowait(self, reply: Any) -> None:
        """Send a reply of this gRPC call to the caller, without waiting."""
        if self._server.process.alive:
            raw = reply.SerializeToString()
            self._network.note(f"{self._server.process.name} answers {self.caller.name}", len(raw), shown=False)
            self._back.send("reply", raw, size_bytes=len(raw))

    def end(self, failure: RpcFailure | None) -> None:
        """Send the call's final status to the caller."""
        self.done = True
        self._back.send("end", failure)


class VirtualServer:
    """The gRPC server of a simulated process. `run` serves, and fails the open calls when it ends.

    `stale` is called when the peer obeys a request of an earlier epoch or term than it has obeyed before, unless it
    has forgotten those. `uses(request)` returns whether the caller's ring has workers in use at the peer, and
    `knows(request)` whether the peer has anything of the job.
    """

    def __init__(
        self,
        network: PeerNetwork,
        process: VirtualProcess,
        address: str,
        services: Iterable[Service],
        *,
        guard: Guard,
        stale: Callable[[str], None],
        uses: Callable[[Any], bool],
        knows: Callable[[Any], bool] = lambda request: True,
    ) -> None:
        self.process = process
        self._network = network
        self._address = address
        self._methods: dict[str, Any] = {}
        self._guard = guard
        self._slots = Slots()
        self._nursery: trio.Nursery | None = None
        self._open: dict[ServerCall, None] = {}
        self._stale = stale
        self._uses = uses
        self._knows = knows
        #: The highest counter by ring and owner, and the highest term by job.
        self._epochs: dict[tuple[str, str], int] = {}
        self._terms: dict[str, Term] = {}
        for add, servicer in services:
            add(servicer, self)

    def add_generic_rpc_handlers(self, handlers: object) -> None:
        """Does nothing: `add_registered_method_handlers` gets the same methods."""

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        """Register the handlers of a gRPC service's methods, as `grpc.Server` does."""
        self._methods |= {f"/{service}/{name}": handler for name, handler in handlers.items()}

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve simulated gRPC calls until cancelled."""
        async with trio.open_nursery() as self._nursery:
            self._network.servers[self._address] = self
            try:
                task_status.started()
                await trio.sleep_forever()
            finally:
                self.vanish()

    def vanish(self) -> None:
        """Stop listening and reset all open calls, as after a crash. After a power cut the resets do not arrive."""
        if self._network.servers.get(self._address) is self:
            del self._network.servers[self._address]
        for call in list(self._open):
            call.end(RpcFailure(grpc.StatusCode.UNAVAILABLE, "the connection was reset"))
        self._open.clear()

    def accept(self, call: ServerCall, raw: bytes, metadata: Any) -> None:
        """Start the handler of an incoming gRPC call."""
        assert self._nursery is not None
        self._open[call] = None
        if self._network.servers.get(self._address) is self:
            self._nursery.start_soon(self._serve, call, raw, metadata)
        else:  # it waited for a process that has ended since
            self.vanish()

    async def _serve(self, call: ServerCall, raw: bytes, metadata: Any) -> None:
        failure: RpcFailure | None = None
        try:
            with call.scope:
                await self._answer(call, raw, metadata)
            if call.scope.cancelled_caught:
                failure = RpcFailure(grpc.StatusCode.CANCELLED, "the caller disconnected")
        except MeshError as error:
            failure = RpcFailure(*ending(error))
        except Exception as error:
            logger.exception("a call failed")
            failure = RpcFailure(*ending(MeshError(f"the peer failed: {type(error).__name__}: {error}")))
        if call in self._open:
            del self._open[call]
            call.end(failure)

    async def _answer(self, call: ServerCall, raw: bytes, metadata: Any) -> None:
        """Authenticate and check a call as `mesh.daemon.services.server.AuthInterceptor` does, and run its handler."""
        method = self._methods[call.method]
        caller = self._guard.admit(call.method, metadata)
        with self._slots.take(call.method, caller):
            request = method.request_deserializer(raw)
            if caller is not None and call.method.startswith(PEER):
                check(request, caller.name)
            late = self._is_late(request)
            context = CallContext(metadata, call.caller.name, call)  # type: ignore[arg-type]
            try:
                if method.response_streaming:
                    await method.unary_stream(request, context)
                else:
                    call.send_nowait(await method.unary_unary(request, context))
                self._note(request)
            except MeshError:
                late = False  # it was refused
                raise
            finally:
                if late:
                    what = f"{short(call.method)} of epoch {request.epoch.counter} of {request.job}"
                    self._stale(f"{self.process.name} obeyed {what} of {request.epoch.owner}")

    def _is_late(self, request: Any) -> bool:
        """Whether this peer has already obeyed a later epoch of the request's owner, or another's later term."""
        if not _commands(request):
            return False
        own, job, term = (request.job, request.epoch.owner), job_of_ring(request.job), term_of(request.epoch)
        if not self._uses(request):
            self._epochs.pop(own, None)
        if not self._knows(request):
            self._terms.pop(job, None)
            return False
        obeyed = self._terms.get(job, term)
        is_succeeded = term < obeyed and term.holder != obeyed.holder
        return is_succeeded or bool(request.epoch.counter < self._epochs.get(own, 0))

    def _note(self, request: Any) -> None:
        """Record the epoch and the term of a request that was obeyed."""
        if _commands(request):
            own, job, term = (request.job, request.epoch.owner), job_of_ring(request.job), term_of(request.epoch)
            self._epochs[own] = max(request.epoch.counter, self._epochs.get(own, 0))
            if self._knows(request):
                self._terms[job] = max(term, self._terms.get(job, term))


def _commands(request: Any) -> bool:
    return "epoch" in request.DESCRIPTOR.fields_by_name and not isinstance(request, peer_pb2.PreVoteRequest)
