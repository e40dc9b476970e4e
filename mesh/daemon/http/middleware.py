"""Authentication and limits for every HTTP API handler, like `mesh.daemon.services.server.AuthInterceptor` for gRPC.

The kinds of callers, the slots and the deadlines are the same as for gRPC. No body is read before its caller is
authenticated: by an API key (`mesh token key`), or on loopback by the OS account that runs this peer. Tools of that
account may send any key, because some libraries require one.
"""

from __future__ import annotations

import ipaddress
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

import trio
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from mesh.daemon.accounting.accountant import GENERATE, Accountant
from mesh.daemon.accounting.lines import request_id
from mesh.daemon.accounting.record import RequestRecord
from mesh.daemon.http.errors import BodyLate, BodyTooLarge, Describe, described
from mesh.daemon.http.events import LAST_EVENT_ID, response_id_of
from mesh.daemon.http.late_errors import LateErrors
from mesh.daemon.http.monitoring.traces import export
from mesh.daemon.http.server import HTTP_CLIENT, HttpClient
from mesh.daemon.http.writer import REQUEST_ID, ResponseWriter
from mesh.daemon.services.open_calls import OpenCalls
from mesh.daemon.services.slots import Slots
from mesh.daemon.trust.guard import Caller, Guard, check
from mesh.errors import MeshError, NotAllowed
from mesh.identity.users.access import BEARER, KEY_PREFIX
from mesh.identity.users.tokens import LOCAL
from mesh.rpc.credentials import AUTHORIZATION
from mesh.wire.limits import MAX_REQUEST_BYTES

if TYPE_CHECKING:
    from opentelemetry.trace import Tracer

_log = logging.getLogger(__name__)
#: How long a body may take to arrive: the largest one over a line of 1 Mbit/s.
_READ_S = 90.0
#: Headers that mark a proxied request, which must not be authenticated as the proxy's own OS account.
_FORWARDED = ("forwarded", "x-forwarded-for", "x-real-ip", "via")
#: Where Anthropic's clients put their key.
_API_KEY = "x-api-key"


class AuthenticatedRequest(NamedTuple):
    """An authenticated request. `credential` is the caller's, to forward to the owner of a job."""

    caller: Caller
    credential: str
    request: Request
    body: bytes
    writer: ResponseWriter
    #: A new id, or that of the response which the request resumes.
    response_id: str
    record: RequestRecord


#: Answers a call with a response, or with None after it has written a stream to the call's `writer`.
Handler = Callable[[AuthenticatedRequest], Awaitable[Response | None]]


class AuthMiddleware:
    """Authenticates HTTP requests and limits how many run at once. Refusals are counted by the `Guard`."""

    def __init__(
        self,
        guard: Guard,
        slots: Slots,
        open_calls: OpenCalls,
        accountant: Accountant | None = None,
        tracer: Tracer | None = None,
    ) -> None:
        """Create the middleware.

        `slots` limits concurrent requests, and is not shared with gRPC. `open_calls` cancels the requests of revoked
        callers. `accountant` books the requests to models, and `tracer` exports a trace of each.
        """
        self._guard = guard
        self._slots = slots
        self._open_calls = open_calls
        self._accountant = accountant or Accountant()
        self._tracer = tracer
        self._admits_account = True
        self._late_errors = LateErrors()

    def for_keys_only(self) -> AuthMiddleware:
        """The same limits for a port where this peer's own account needs a key too, as its SSH tunnel would."""
        other = AuthMiddleware(self._guard, self._slots, self._open_calls, self._accountant, self._tracer)
        other._admits_account = False
        return other

    def guard(
        self, handler: Handler, method: str, describe: Describe = described, *, may_pad: bool = True
    ) -> GuardedRoute:
        """Wrap a handler in an ASGI application that admits the same callers as a gRPC `method`: one of the service
        `Mesh`, or `SERVICE/METHOD`.

        `describe` formats the handler's errors. For `may_pad` see `ResponseWriter`.
        """
        full_name = f"/mesh.wire.v1.{method if '/' in method else f'Mesh/{method}'}"
        return GuardedRoute(self, handler, full_name, describe, may_pad=may_pad)

    async def serve(self, handler: Handler, method: str, request: Request, writer: ResponseWriter) -> None:
        """Answer one request. Raises MeshError if it is refused."""
        if method != GENERATE:
            await self._serve(handler, method, request, writer, RequestRecord.unbooked())
            return
        try:
            with self._accountant.request(writer.request_id) as record:
                await self._serve(handler, method, request, writer, record)
        finally:
            if self._tracer is not None and record.user:
                export(record, self._tracer, request.headers)

    async def _serve(
        self, handler: Handler, method: str, request: Request, writer: ResponseWriter, record: RequestRecord
    ) -> None:
        caller, credential = self._caller(request, method, record)
        record.user = self._accountant.name_of(caller)
        with self._slots.take(method, caller) as slot, self._open_calls.held(caller), suppress(ClientDisconnect):
            slot.hold(_announced_bytes(request.headers))
            body = await _read(request.receive)
            record.arrived_at = trio.current_time()  # a slow upload is no time in a queue
            response_id = response_id_of(request.headers.get(LAST_EVENT_ID, ""))
            call = AuthenticatedRequest(caller, credential, request, body, writer, response_id, record)

            async def answer() -> None:
                response = await handler(call)
                record.is_answered = True
                await writer.finish(response)

            with self._late_errors.answering((credential, request.scope["path"], body), writer):
                writer.accept()
                await _unless_gone(request.receive, answer)

    def _caller(self, request: Request, method: str, record: RequestRecord) -> tuple[Caller, str]:
        """Authenticate an HTTP request, and return the caller and its credential. Raises IdentityError, NotAllowed."""
        client: HttpClient = request.scope["state"][HTTP_CLIENT]
        given = request.headers.get(AUTHORIZATION, "")
        if (key := request.headers.get(_API_KEY, "")).startswith(KEY_PREFIX) and not given.startswith(
            BEARER + KEY_PREFIX
        ):
            given = BEARER + key
        credential = given if given.startswith(BEARER) else ""  # other credentials are for gRPC
        direct = client.same_account and not any(name in request.headers for name in _FORWARDED)
        if direct and self._admits_account and not credential.startswith(BEARER + KEY_PREFIX):
            _check_page(request.headers)
            check(method, LOCAL)
            caller: Caller = LOCAL
            credential = ""
        else:
            metadata = ((AUTHORIZATION, credential),)
            try:
                caller = self._guard.admitted(method, metadata)
            except NotAllowed:
                with suppress(MeshError):  # it is known if only its role is wrong
                    record.user = self._accountant.name_of(self._guard.caller(metadata))
                raise
        client.authenticated()
        return caller, credential


class GuardedRoute:
    """An ASGI application that runs one HTTP handler behind `AuthMiddleware`."""

    def __init__(
        self, auth: AuthMiddleware, handler: Handler, method: str, describe: Describe, *, may_pad: bool
    ) -> None:
        self._may_pad = may_pad
        self._auth = auth
        self._describe = describe
        self._handler = handler
        self._method = method

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request. Every error is answered in the format of its API."""
        request, may_pad = Request(scope, receive), self._may_pad and scope["http_version"] == "1.1"
        writer = ResponseWriter(send, self._describe, may_pad=may_pad, request_id=id_of(request))

        async def answer() -> None:
            try:
                await self._auth.serve(self._handler, self._method, request, writer)
            except Exception as error:
                if not isinstance(error, MeshError):
                    _log.exception("a request over HTTP failed")
                raise

        await writer.run(answer)


def id_of(request: Request) -> str:
    """The id of an HTTP request: that of its header, or a new one."""
    return request_id(request.headers.get(REQUEST_ID, ""))


async def _unless_gone(receive: Receive, work: Callable[[], Awaitable[None]]) -> None:
    """Await `work()`, and cancel it if the HTTP client disconnects first."""
    failed: Exception | None = None

    async def watch(scope: trio.CancelScope) -> None:
        while (await receive())["type"] != "http.disconnect":
            pass
        scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch, nursery.cancel_scope)
        try:
            await work()
        except Exception as error:
            failed = error
        nursery.cancel_scope.cancel()
    if failed is not None:
        raise failed


def _announced_bytes(headers: Mapping[str, str]) -> int:
    """The body's size from `Content-Length`, or the maximum for a chunked body. Raises BodyTooLarge."""
    length = headers.get("content-length", "")
    size_bytes = int(length) if length.isdecimal() else MAX_REQUEST_BYTES * ("transfer-encoding" in headers)
    if size_bytes > MAX_REQUEST_BYTES:
        raise BodyTooLarge(f"the body has {size_bytes} bytes: the most is {MAX_REQUEST_BYTES}")
    return size_bytes


async def _read(receive: Receive) -> bytes:
    """Read the whole HTTP request body. Raises BodyTooLarge, BodyLate, ClientDisconnect."""
    body = bytearray()
    with trio.move_on_after(_READ_S):
        while True:
            message = await receive()
            if message["type"] == "http.disconnect":
                raise ClientDisconnect
            body += message.get("body", b"")
            if len(body) > MAX_REQUEST_BYTES:
                raise BodyTooLarge(f"the body has more than {MAX_REQUEST_BYTES} bytes, the most there may be")
            if not message.get("more_body", False):
                return bytes(body)
    raise BodyLate(f"the body did not arrive within {_READ_S:g} s")


def _check_page(headers: Mapping[str, str]) -> None:
    """Raise NotAllowed for requests that a web page of another host makes through this account's browser.

    `Origin` names the page's host. `Host` reveals DNS rebinding: a foreign name that resolves to loopback.
    """
    origin = headers.get("origin")
    for name, url in (("Host", f"//{headers.get('host', '')}"), ("Origin", origin)):
        if url is not None and not is_here(url):
            raise NotAllowed(f"{name} {url.lstrip('/')!r:.80} is not this machine: send an API key, or call localhost")


def is_here(url: str) -> bool:
    """Whether a URL's host is localhost or a loopback address."""
    try:
        host = urlsplit(url).hostname or ""
        return host == "localhost" or host.endswith(".localhost") or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
