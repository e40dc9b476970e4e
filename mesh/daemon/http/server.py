"""The peer's HTTP port: limits and deadlines for connections, which hypercorn's trio worker serves.

Everybody who reaches the port may connect. So the number of unauthenticated connections is limited, and idle
connections and clients that do not read are closed.
"""

from __future__ import annotations

import errno
import logging
import socket
import sys
from collections import Counter
from copy import copy
from dataclasses import dataclass, field
from typing import Any

import trio
from h11 import LocalProtocolError
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.logging import Logger
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ConnectionState
from hypercorn.utils import ClientDisconnectedError
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from mesh.common.address import join_address, split_address
from mesh.daemon.http.connection import ChunkedWriter, HttpConnection, TlsConnection, WriteBatcher, are_chunked
from mesh.daemon.http.tls import Certificate
from mesh.daemon.trust.same_account import same_account
from mesh.errors import AddressInUse, ConfigError

_log = logging.getLogger("mesh.http")
#: How long open requests may continue when the peer leaves.
_GRACE_S = 2.0
_RESOLVE_S = 10.0
#: Unauthenticated connections: in total, from one address, and from this peer's own account. Each costs the daemon's
#: loop half a millisecond, and hypercorn has no limit itself. Further ones are closed at once.
_CONNECTIONS, _FROM_ONE, _OWN = 128, 32, 512
#: After a connection is refused, the next accept is delayed by this much. Clients that reconnect at once, a thousand
#: times a second, would otherwise starve the jobs of the daemon's loop. Others wait in the kernel's queue meanwhile.
_REFUSED_S = 0.01
#: The limit of all connections together.
_MAX_CONNECTIONS = 4096
#: How long a connection may be idle before and after its client is authenticated. The second exceeds the keep-alive of
#: common clients (httpx 5 s, Go 90 s), because closing a connection just as a request is sent fails that request.
_IDLE_S, _KEEP_ALIVE_S = 5.0, 120.0
#: The key of a connection's `HttpClient` in the ASGI `state` of its requests.
HTTP_CLIENT = "client"


@dataclass(eq=False)
class HttpClient:
    """The server's state of one client connection."""

    #: Counts the unauthenticated connections by host; shared by all connections.
    crowd: Counter[str]
    host: str
    same_account: bool
    #: hypercorn's settings for this connection alone.
    config: Config = field(default_factory=Config)
    #: Writes chunks straight to the connection.
    chunks: ChunkedWriter | None = None
    connection: HttpConnection | None = None
    _counted: bool = False

    def enter(self) -> bool:
        """Count this new connection against the limits on unauthenticated connections. Returns False if a limit is
        reached.
        """
        who, limit = ("", _OWN) if self.same_account else (self.host, _FROM_ONE)
        others = self.crowd.total() - self.crowd[""]
        if self.crowd[who] >= limit or (who and others >= _CONNECTIONS):
            return False
        self.crowd[who] += 1
        self._counted = True
        return True

    def authenticated(self) -> None:
        """Stop counting the connection as unauthenticated, and extend its idle timeout. Also called when it ends."""
        self.config.keep_alive_timeout = _KEEP_ALIVE_S
        if self._counted:
            self.crowd["" if self.same_account else self.host] -= 1
            self._counted = False


async def serve(
    app: ASGIApp,
    bind: str,
    *,
    otherwise: str = "",
    certificate: Certificate | None = None,
    shutdown: trio.Event | None = None,
    grace_s: float = _GRACE_S,
    task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until `shutdown` is set (open requests then have `grace_s`) or the task is cancelled.

    `bind` is `HOST:PORT`; port 0 takes a free one. If it is in use, `otherwise` is tried. With a `certificate` the
    server speaks TLS only. `task_status` receives the bound address. Raises AddressInUse, and ConfigError if the host
    is not this machine's.
    """
    try:
        listener = await _bound(bind)
    except AddressInUse:
        if not otherwise:
            raise
        listener = await _bound(otherwise)
    address = join_address(*listener.getsockname()[:2])
    task_status.started(address)
    shutdown = trio.Event() if shutdown is None else shutdown
    await _serve_connections(listener, app, _config(grace_s), certificate, shutdown)


class _ConnectionLog(Logger):
    """hypercorn's log, without a traceback for each connection that breaks: anybody can cause that."""

    async def exception(self, message: str, *args: Any, **kwargs: Any) -> None:
        _log.info("a connection broke: %r", sys.exception())


def _config(grace_s: float) -> Config:
    config = Config()
    config.logger_class = _ConnectionLog
    config.errorlog = _log
    config.accesslog = None
    config.graceful_timeout = grace_s
    config.include_server_header = False
    config.keep_alive_timeout = config.ssl_handshake_timeout = _IDLE_S
    return config


async def _serve_connections(
    bound: socket.socket, app: ASGIApp, config: Config, certificate: Certificate | None, shutdown: trio.Event
) -> None:
    context = WorkerContext(None)
    wrapped = ASGIWrapper(_completed(app))  # type: ignore[arg-type]
    crowd: Counter[str] = Counter()
    next_at = trio.current_time()

    async def connection(stream: HttpConnection) -> None:
        try:
            client, own = stream.socket.getpeername()[:2], stream.socket.getsockname()[:2]
            client = HttpClient(crowd, client[0], same_account=await same_account(client, own), config=copy(config))
            if client.enter():
                tls = None if certificate is None else TlsConnection(stream, certificate.context())
                client.chunks, client.connection = ChunkedWriter(tls.stream if tls else stream), stream
                try:
                    state = ConnectionState({HTTP_CLIENT: client})
                    with stream.life:
                        await TCPServer(wrapped, client.config, context, state, tls or stream)  # type: ignore[arg-type]
                finally:
                    client.authenticated()
            else:
                nonlocal next_at
                next_at = max(next_at, trio.current_time()) + _REFUSED_S
        except* Exception as broken:
            _log.info("a connection broke: %r", broken.exceptions[0])
        finally:
            await trio.aclose_forcefully(stream)

    async def accept(listener: trio.SocketListener, connections: trio.Nursery) -> None:
        while True:
            await trio.sleep_until(next_at)
            try:
                stream = await listener.accept()
            except OSError:  # closed again, or no file descriptors are left
                await trio.sleep(0.1)
                continue
            if len(connections.child_tasks) > _MAX_CONNECTIONS:
                await trio.aclose_forcefully(stream)
            else:
                connections.start_soon(connection, HttpConnection(stream, outbox))

    async with WriteBatcher.open() as outbox, trio.open_nursery() as connections:
        async with (
            trio.SocketListener(trio.socket.from_stdlib_socket(bound)) as listener,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(accept, listener, connections)
            await shutdown.wait()
            nursery.cancel_scope.cancel()
        await context.terminated.set()
        connections.cancel_scope.deadline = trio.current_time() + config.graceful_timeout


def _completed(app: ASGIApp) -> ASGIApp:
    """Wrap `app` in what hypercorn leaves undone when a request does not run its whole course.

    - It does not tell the application that the client has closed its end, so an answer would be computed for nobody.
    - It passes bodies through a short queue, and would wait for ever for a reader of the rest.
    - Over HTTP/1 it keeps the connection, without a deadline, after an unfinished response or one that came before the
      body. The latter announces the end, or the client would send its next request on that connection.
    """

    async def throw_away(receive: Receive) -> None:
        while (await receive())["type"] != "http.disconnect":
            pass

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        client: HttpClient | None = scope.get("state", {}).get(HTTP_CLIENT)
        if client is None or (connection := client.connection) is None:
            await answer(scope, receive, send, None)
            return

        async def receive_until_gone() -> Message:
            with connection.until_gone():
                return await receive()
            return {"type": f"{scope['type']}.disconnect"}

        with connection.request():
            is_reusable = await answer(scope, receive_until_gone, send, client.chunks)
            if _is_http1(scope) and (connection.is_gone or not is_reusable):
                await connection.hang_up()

    async def answer(scope: Scope, receive: Receive, send: Send, chunks: ChunkedWriter | None) -> bool:
        """Run the application, and return whether the connection can take another request."""
        is_answered, is_last, unread = False, False, _has_body(scope)

        async def receiving() -> Message:
            nonlocal unread
            message = await receive()
            unread = unread and message.get("more_body", False)
            return message

        async with trio.open_nursery() as nursery:

            async def sending(message: Message) -> None:
                nonlocal is_answered, is_last, chunks
                body, more = message["type"] == "http.response.body", message.get("more_body")
                if message["type"] == "http.response.start" and unread:
                    message = {**message, "headers": [*message.get("headers", ()), (b"connection", b"close")]}
                    is_last = True
                if message["type"] == "http.response.start" and not are_chunked(scope, message):
                    chunks = None
                elif body and more and chunks is not None and message["body"]:
                    await chunks.write(message["body"])
                    return
                elif body and not more:
                    is_answered = True
                    nursery.start_soon(throw_away, receive)
                try:
                    await send(message)
                except ClientDisconnectedError, LocalProtocolError:  # there is nobody to answer
                    is_last = True
                    nursery.cancel_scope.cancel()
                    await trio.lowlevel.checkpoint()

            try:
                await app(scope, receiving, sending)
            except* Exception:
                _log.exception("a request over HTTP failed")
            nursery.cancel_scope.cancel()
        return is_answered and not is_last

    return serve


def _is_http1(scope: Scope) -> bool:
    return scope.get("http_version") != "2"


def _has_body(scope: Scope) -> bool:
    """Whether a request is one of HTTP/1 that announces a body."""
    headers = dict(scope.get("headers", ()))
    announced = b"transfer-encoding" in headers or headers.get(b"content-length", b"0") != b"0"
    return announced and _is_http1(scope)


async def _bound(bind: str) -> socket.socket:
    """Open the HTTP server's listening TCP socket."""
    try:
        host, port = split_address(bind)
        with trio.fail_after(_RESOLVE_S):
            found = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except ValueError as error:
        raise ConfigError(f"http={bind}: {error}") from None
    except OSError, trio.TooSlowError:
        raise ConfigError(f"http={bind}: host {host!r} is not known to the resolver; give an address") from None
    family, kind, protocol, _, where = found[0]
    listener = socket.socket(family, kind, protocol)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(where)
        listener.listen(_MAX_CONNECTIONS)  # here, so that a port in use is noticed before anything is served
    except OSError as error:
        listener.close()
        if error.errno == errno.EADDRINUSE:
            raise AddressInUse(f"http={bind} is in use; stop what listens there or give another --http") from None
        raise ConfigError(f"http={bind}: cannot listen there ({error.strerror}); give another --http") from None
    return listener
