"""One gRPC channel to one peer, with deadlines. Every failure of a call becomes a `MeshError`."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import grpc

from mesh.errors import MeshError, PeerUnreachable
from mesh.rpc import in_task as within
from mesh.rpc.diagnosis import broke_off, explain
from mesh.rpc.errors import Unanswered, from_rpc
from mesh.rpc.proxy import shown_address
from mesh.wire.limits import MAX_REPLY_BYTES, check_size
from mesh.wire.release import RELEASE_HEADER
from mesh.wire.v1 import mesh_pb2_grpc

if TYPE_CHECKING:
    from collections.abc import Callable

    from mesh.rpc.credentials import Credentials, Meeting

#: The deadline for calls that a peer answers from memory.
ASK_S = 10.0

#: Planning reads the model's configuration, in a separate process and perhaps from a hub.
PLAN_S = 180.0

#: Publishing converts a checkpoint to a model, which means reading, writing and hashing all of it.
PUBLISH_S = 3600.0

#: Other sites may have to fetch a job's weights before they recompute its stages.
VERIFY_S = 6 * 3600.0

#: Cancelling waits until the workers have ended.
CANCEL_S = 30.0

#: The longest silence within a generation, for example during a long prefill on a slow device, or a recovery.
IDLE_S = 300.0

#: How long `wait` waits for weights to load.
WAIT_S = 600.0


class Pings(NamedTuple):
    """gRPC keepalive settings, which detect a peer that is lost without a TCP reset while calls are in flight.

    Examples are a power cut, a cut cable or a stopped process. After `quiet_ms` without a byte the peer is pinged, and
    it has `answer_ms` to reply. gRPC's core threads do this at both ends, so a busy daemon replies in time. A stream of
    tokens needs no pings.
    """

    quiet_ms: int
    answer_ms: int


#: For callers that can fail over to another peer, which is harmless if theirs was only slow. With fourteen busy
#: processes on two CPUs every ping was answered within 0.2 s. A connection with a round trip of 0.3 s or more does not
#: even open in time (`grpc.min_reconnect_backoff_ms`).
IMPATIENT: Final = Pings(300, 700)
#: For calls between peers, where a lost connection costs a recovery and failures are detected by other means.
PATIENT: Final = Pings(10_000, 10_000)

_CHANNEL_OPTIONS: list[tuple[str, Any]] = [
    ("grpc.enable_http_proxy", 0),  # do not connect to peers through a proxy from the environment
    ("grpc.max_receive_message_length", MAX_REPLY_BYTES),  # a plan on a large mesh exceeds gRPC's 4 MiB
    # With retries on (seen in gRPC 1.85), a stream that fails as it starts may block its reader for ever, even if it is
    # cancelled. Callers fail over by themselves.
    ("grpc.enable_retries", 0),
    ("grpc.use_local_subchannel_pool", 1),  # each client has its own back-off
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 1000),
    # Plans use a peer as soon as gossip reports it back. A longer back-off would count it as lost again.
    ("grpc.max_reconnect_backoff_ms", 300),
    ("grpc.http2.max_pings_without_data", 0),  # no limit: otherwise gRPC stops to ping a stream that has to wait
]


class Connection:
    """A gRPC channel to the peer at `address`. Creating it does no I/O; the first call connects.

    Without `credentials` it is unencrypted and unauthenticated. With a `Meeting` it identifies the site at the address
    before the first call, and then accepts only that site.
    """

    def __init__(
        self, address: str, credentials: Credentials | Meeting | None = None, pings: Pings = IMPATIENT
    ) -> None:
        self.address = address
        self._options = [
            *_CHANNEL_OPTIONS,
            ("grpc.keepalive_time_ms", pings.quiet_ms),
            # The first is for any byte from the peer's machine, the second for the answer of its process.
            ("grpc.keepalive_timeout_ms", pings.answer_ms),
            ("grpc.http2.ping_timeout_ms", pings.answer_ms),
        ]
        self._closed = False
        self._opening = threading.Lock()
        self._channels: list[grpc.Channel] = []
        self._credentials: Credentials | None = None
        self._meeting: Meeting | None = None
        if callable(credentials):
            self._meeting = credentials
        else:
            self._open(credentials)

    def _open(self, credentials: Credentials | None) -> None:
        self._credentials = credentials
        if credentials is None:
            self._channels.append(grpc.insecure_channel(self.address, options=self._options))
        else:
            self._channels.append(credentials.channel(self.address, self._options))

    @property
    def met(self) -> bool:
        """Whether the channel exists, so that a call starts without blocking. If not, `meet` or the first call opens
        it.
        """
        return bool(self._channels)

    def meet(self) -> None:
        """Identify the site at the address and open the channel, unless it is open. Blocks. Raises MeshError."""
        with self._opening:
            if self._meeting is not None and not self._channels:
                self._open(self._meeting())

    @property
    def transport(self) -> grpc.Channel:
        """The gRPC channel, for services' stubs."""
        self.meet()
        return self._channels[-1]

    @property
    def stub(self) -> mesh_pb2_grpc.MeshStub:
        """The gRPC stub of the `Mesh` service, which is the peer's API for clients."""
        return mesh_pb2_grpc.MeshStub(self.transport)

    def close(self) -> None:
        """Close the channel; calls in progress end. May be called twice."""
        self._closed = True
        for channel in self._channels:
            channel.close()

    def end(self, kind: type[BaseException] | None) -> None:
        """Close the connection at the end of a `with` block. `kind` is the type of the block's exception, or None.

        After Ctrl-C or SIGTERM nothing is closed: gRPC was seen to hang on a call that the signal had interrupted.
        """
        if kind is None or not issubclass(kind, KeyboardInterrupt | SystemExit):
            self.close()

    def call(self, method: Any, request: Any, what: str, deadline_s: float) -> Any:
        """Make a unary call. Raises the peer's own error, PeerUnreachable or DeadlineExceeded."""
        try:
            return self.ask(method, request, what, deadline_s)
        except MeshError as error:
            raise self.explained(error) from None

    def ask(self, method: Any, request: Any, what: str, deadline_s: float) -> Any:
        """Make a unary gRPC call and return the reply. Unlike `call`, do not probe the peer to explain a failure."""
        try:
            return self.begin(method, request, timeout=deadline_s)
        except grpc.RpcError as error:
            raise self.error(error, what, deadline_s) from None

    def reply_of(self, call: Any, what: str, deadline_s: float) -> Any:
        """Return the reply of a unary call whose future is done. Raises the errors of `ask`."""
        try:
            return call.result()
        except grpc.FutureCancelledError:  # another task closed the connection
            raise self.error(call, what, deadline_s) from None
        except grpc.RpcError as error:
            raise self.error(error, what, deadline_s) from None

    def explained(self, error: MeshError) -> MeshError:
        """Replace an `Unanswered` error by one that gives the cause, by probing the address. May block.

        Other errors are returned as they are.
        """
        if not isinstance(error, Unanswered) or within.credentials is not None:
            return error  # inside a task there are no sockets to probe with
        used = self._credentials
        if self._meeting is None:
            return explain(self.address, None if used is None else used.authority, "" if used is None else used.site)
        if used is None:
            return error  # the meeting failed, and its own probe has given the cause
        try:
            found = self._meeting()
        except MeshError as why:
            return why
        if found.authority is None:
            return explain(self.address, None)
        if (found.certificate, found.at) == (used.certificate, used.at):
            return broke_off(self.address)
        with self._opening:
            self._open(found)  # the peer's certificate or address changed; calls on the old channel may continue
        return PeerUnreachable(f"the peer at {self.address} is not the one that answered before: ask again")

    def begin(self, start: Callable[..., Any], request: Any, timeout: float | None = None) -> Any:
        """Invoke the gRPC stub method `start` with `request` and our credentials, and return what it returns.

        Raises RequestError if the request is too large, MeshError if the connection is closed.
        """
        check_size(request, "the request")
        try:
            proof = () if self._credentials is None else self._credentials.metadata()
            return start(request, timeout=timeout, metadata=(*proof, RELEASE_HEADER))
        except ValueError as error:  # what grpc raises on a closed channel
            raise self._closed_error() from error

    def error(self, error: grpc.RpcError, what: str, deadline_s: float, *, begun: bool = False) -> MeshError:
        """Convert the gRPC error of a failed call on this connection to a `MeshError`."""
        if self._closed and isinstance(error, grpc.Call) and error.code() is grpc.StatusCode.CANCELLED:
            return self._closed_error()
        return from_rpc(error, self.address, what, deadline_s, begun=begun)

    def _closed_error(self) -> MeshError:
        return MeshError(f"the connection to the peer at {shown_address(self.address)} is closed: connect again")
