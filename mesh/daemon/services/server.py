"""The gRPC server of a peer: gRPC's asyncio server in a thread of its own, with handlers in the daemon's trio loop.

A handler is a trio function of the request and the `CallContext`. For a unary method it returns the reply; for a
stream it sends replies with `CallContext.send`. A MeshError ends the call with that error. Every call passes the same
checks: first the caller, then a free slot, and only then the request is read, which has to arrive in time.
"""

from __future__ import annotations

import asyncio
import resource
import threading
from collections.abc import Awaitable, Callable, Iterable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import grpc
import trio
from google.protobuf.message import DecodeError

from mesh.daemon.accounting.accountant import GENERATE, Accountant
from mesh.daemon.host.requests import PEER, check
from mesh.daemon.services.open_calls import OpenCalls
from mesh.daemon.services.slots import CallSlot, Slots
from mesh.daemon.trust.guard import Caller, Guard
from mesh.errors import AddressInUse, DeadlineExceeded, MeshError, NotAllowed, RequestError
from mesh.rpc.server_bridge import Bridge, Outlet
from mesh.wire.errors import ending
from mesh.wire.limits import MAX_REQUEST_BYTES, check_fields
from mesh.wire.release import admit

#: A caller that neither reads nor answers for this long is gone, even if no reset says so (a cut cable, a stopped
#: process). Its requests end, and its jobs' workers are no longer kept. 20 s is long enough for slow callers.
KEEPALIVE_MS, KEEPALIVE_TIMEOUT_MS = 10_000, 10_000
#: How long a request may take to arrive: the largest one over a line of 1 Mbit/s.
READ_S = 90.0
#: How long an unauthenticated caller's request may take. It is a single packet.
STRANGER_READ_S = 5.0
#: How long a connection may take for TLS and HTTP/2's greeting, and how long it may stay open without a call. Clients
#: reconnect by themselves; owners of jobs and workers always have a call open.
HANDSHAKE_MS, IDLE_MS = 20_000, 60_000
#: Connections at a time, if the process may open twice as many files, and calls on each. Further connections are closed
#: at once. gRPC cannot count them by address.
MAX_CONNECTIONS, MAX_CALLS = 4096, 1024
#: How long calls in progress may continue while the server stops, and how long to wait for their ends. A task ends at
#: once, but the machine may be busy.
STOP_S, STOPPED_S = 0.2, 10.0
#: How long calls may continue on a port that was vacated: a job's event stream lasts as long as the job.
DRAIN_S = 10 * 365 * 86400.0

_OPTIONS: tuple[tuple[str, Any], ...] = (
    ("grpc.so_reuseport", 0),  # a second peer on the same port must fail, not share it
    ("grpc.max_receive_message_length", MAX_REQUEST_BYTES),
    ("grpc.server_handshake_timeout_ms", HANDSHAKE_MS),
    ("grpc.max_connection_idle_ms", IDLE_MS),
    ("grpc.max_concurrent_streams", MAX_CALLS),
    ("grpc.keepalive_time_ms", KEEPALIVE_MS),
    ("grpc.keepalive_timeout_ms", KEEPALIVE_TIMEOUT_MS),
    # Callers ping as often. gRPC counts pings as abuse that come more often than every 5 minutes, and without a call
    # every 2 hours. It sends some by itself, to measure a connection, and then ended idle ones.
    ("grpc.http2.max_ping_strikes", 0),
    # If the caller's kernel still acknowledges what its process does not read, this timeout applies (default: 60 s).
    ("grpc.http2.ping_timeout_ms", KEEPALIVE_TIMEOUT_MS),
)

#: A generated `add_*Servicer_to_server` function, and the servicer to add.
Service = tuple[Callable[[Any, Any], None], object]


class CallContext:
    """The context of one gRPC call, as passed to its handler. Also sends the replies of a streaming call."""

    def __init__(self, metadata: Any, peer: str, outlet: Outlet[Any] | None = None) -> None:
        self._metadata = metadata
        self._peer = peer
        self._outlet = outlet

    def invocation_metadata(self) -> Any:
        """The gRPC metadata (keys and values) that the caller sent."""
        return self._metadata

    def peer(self) -> str:
        """The caller's address, as gRPC writes it."""
        return self._peer

    @property
    def behind(self) -> bool:
        """Whether the caller reads more slowly than we send, so that `send` would wait."""
        assert self._outlet is not None
        return self._outlet.full

    async def send(self, reply: Any) -> None:
        """Send one reply of a stream. Waits while the caller is `behind`."""
        assert self._outlet is not None
        await self._outlet.send(reply)

    def send_nowait(self, reply: Any) -> None:
        """Send one reply of a stream, if the caller is not `behind`."""
        assert self._outlet is not None
        self._outlet.send_nowait(reply)


class _Method(NamedTuple):
    """One method of a service: its trio handler, and the functions that encode and decode its messages."""

    name: str
    run: Callable[[Any, CallContext], Awaitable[Any]]
    parse: Callable[[bytes], Any]


class AuthInterceptor:
    """Authenticates every gRPC call and applies its limits before the handler runs."""

    def __init__(
        self,
        bridge: Bridge,
        guard: Guard,
        slots: Slots,
        open_calls: OpenCalls | None = None,
        accountant: Accountant | None = None,
    ) -> None:
        """`open_calls` ends calls whose caller is revoked. `accountant` books the requests that are refused here."""
        self._accountant = accountant
        self._open_calls = open_calls or OpenCalls()
        self._bridge = bridge
        self._guard = guard
        self._slots = slots

    def before(self, name: str, handler: Any) -> grpc.RpcMethodHandler[Any, Any]:
        """Return the handler of the gRPC method `name`, wrapped in the authentication and limit checks."""
        run = handler.unary_stream if handler.response_streaming else handler.unary_unary
        method = _Method(name, run, handler.request_deserializer)

        # gRPC is told that requests are streams, because it reads those only on demand.
        if handler.response_streaming:

            async def stream(requests: object, context: Any) -> None:
                await self._pass(method, context, self._stream)

            return grpc.stream_stream_rpc_method_handler(stream, None, handler.response_serializer)

        async def unary(requests: object, context: Any) -> Any:
            return await self._pass(method, context, self._unary)

        return grpc.stream_unary_rpc_method_handler(unary, None, handler.response_serializer)

    async def _pass(self, method: _Method, context: Any, serve: Callable[..., Awaitable[Any]]) -> Any:
        metadata = context.invocation_metadata()
        caller, has_passed = None, False
        try:
            admit(metadata)
            caller = self._guard.admit(method.name, metadata)
            with self._slots.take(method.name, caller) as slot:
                request = await _read(context, method.parse, slot, STRANGER_READ_S if caller is None else READ_S)
                if caller is not None and method.name.startswith(PEER):
                    check(request, caller.name)
                has_passed = True
                return await serve(partial(self._work, method, request, caller), metadata, context)
        except MeshError as error:
            if method.name == GENERATE and not has_passed and not (caller and caller.through):
                if caller is None and isinstance(error, NotAllowed):  # it is known, but has the wrong role
                    with suppress(MeshError):
                        caller = self._guard.caller(metadata)
                with suppress(MeshError):  # the peer is stopping
                    await self._bridge.call(partial(self._account_for, caller, error))
            await context.abort(*ending(error))

    async def _account_for(self, caller: Caller | None, error: MeshError) -> None:
        if self._accountant is not None:
            self._accountant.refuse(caller, error)

    async def _work(self, method: _Method, request: Any, caller: Caller | None, call: CallContext) -> Any:
        """Run a gRPC method's handler in the trio loop, and cancel it if the caller's credential is revoked."""
        with self._open_calls.held(caller):
            return await method.run(request, call)

    async def _unary(self, work: Callable[[CallContext], Awaitable[Any]], metadata: Any, context: Any) -> Any:
        call: CallContext = CallContext(metadata, context.peer())
        return await self._bridge.call(lambda: work(call))

    async def _stream(self, work: Callable[[CallContext], Awaitable[Any]], metadata: Any, context: Any) -> None:
        peer = context.peer()

        async def produce(outlet: Outlet[Any]) -> None:
            await work(CallContext(metadata, peer, outlet))

        await self._bridge.stream(produce, context.write)


async def _read(context: Any, parse: Any, slot: CallSlot, within_s: float) -> Any:
    """Read and decode the request message of a gRPC call. `parse` is the message type's `FromString`."""
    try:
        async with asyncio.timeout(within_s), slot.reading:
            raw = await context.read()
    except TimeoutError:
        raise DeadlineExceeded(f"the request did not arrive within {within_s:g} s") from None
    if not isinstance(raw, bytes):
        raise RequestError("the call ended without a request")
    slot.hold(len(raw))
    check_fields(raw, parse.__self__.DESCRIPTOR)
    try:
        return parse(raw)
    except DecodeError:
        raise RequestError("the request is not a message of this method") from None


class _Entrance:
    """A stand-in server for the generated code, which wraps each method of a service in `AuthInterceptor`.

    A gRPC interceptor could do the same, but would repeat the wrapping for every call.
    """

    def __init__(self, server: grpc.aio.Server, interceptor: AuthInterceptor) -> None:
        self._server = server
        self._interceptor = interceptor

    def add_generic_rpc_handlers(self, handlers: object) -> None:
        """Do nothing: `add_registered_method_handlers` receives the same methods."""

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        """Register a service's gRPC methods with the real server, each wrapped by `AuthInterceptor`."""
        behind = {name: self._interceptor.before(f"/{service}/{name}", handler) for name, handler in handlers.items()}
        self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, behind),))


class GrpcServer:
    """gRPC's server on `address` (`HOST:PORT`), with TLS where there are credentials."""

    def __init__(
        self,
        services: Iterable[Service],
        interceptor: AuthInterceptor,
        address: str,
        credentials: Callable[[], grpc.ServerCredentials] | None = None,
    ) -> None:
        self._services = services
        self._interceptor = interceptor
        self._address = address
        self._credentials = credentials
        #: Credentials that reload serve one port only, and gRPC calls them back without holding a reference.
        self._in_use: list[grpc.ServerCredentials] = []
        #: The original server, and after `vacate` the one on loopback.
        self._servers: list[grpc.aio.Server] = []
        self._started: Future[int] = Future()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()), name="grpc", daemon=True)

    async def start(self) -> int:
        """Start to serve, and return the port. Raises AddressInUse if it is taken. If cancelled, nothing runs."""
        await trio.lowlevel.checkpoint_if_cancelled()
        self._thread.start()
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(self._started.result)
        return self._started.result()

    async def stop(self) -> None:
        """End the calls in progress, then the thread. The trio loop must run meanwhile, because calls end there."""
        self._loop.call_soon_threadsafe(self._stopping.set)
        await trio.to_thread.run_sync(self._thread.join)

    async def vacate(self) -> str:
        """Release the port, serve at a loopback address instead, and return that address. Calls in progress
        continue.
        """
        moved = asyncio.run_coroutine_threadsafe(self._move(), self._loop)
        return await trio.to_thread.run_sync(moved.result, abandon_on_cancel=True)

    async def _move(self) -> str:
        server = self._new_server()
        port = self._bind(server, "127.0.0.1:0")
        await server.start()
        self._draining = asyncio.create_task(self._servers[0].stop(DRAIN_S))
        return f"127.0.0.1:{port}"

    def _new_server(self) -> grpc.aio.Server:
        connections = min(MAX_CONNECTIONS, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2)
        self._servers.append(
            grpc.aio.server(options=[*_OPTIONS, ("grpc.max_allowed_incoming_connections", connections)])
        )
        return self._servers[-1]

    async def _run(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._stopping = asyncio.Event()
        server = self._new_server()
        try:
            port = self._bind(server, self._address)
            await server.start()
            self._started.set_result(port)
            await self._stopping.wait()
        except Exception as error:
            self._started.set_exception(error)
        try:
            async with asyncio.timeout(STOPPED_S):
                await asyncio.gather(*(each.stop(STOP_S) for each in self._servers))
                # gRPC only cancels the calls. If the loop ends while one still unwinds, gRPC prints a traceback.
                await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)
        except TimeoutError:
            pass  # a task does not end; this loop ends without it

    def _bind(self, server: grpc.aio.Server, address: str) -> int:
        for add, servicer in self._services:
            add(servicer, _Entrance(server, self._interceptor))
        try:
            if self._credentials is None:
                return server.add_insecure_port(address)
            self._in_use.append(self._credentials())
            return server.add_secure_port(address, self._in_use[-1])
        except RuntimeError:
            taken = "the TCP port is taken; stop what listens there or give another --listen"
            raise AddressInUse(f"listen={self._address}: {taken}") from None
