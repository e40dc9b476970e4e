"""One gRPC channel to one peer, with deadlines. Every failure of a call becomes a `MeshError`."""

from __future__ import annotations

import copy
import threading
from typing import TYPE_CHECKING, Any, Final

import grpc

from mesh.errors import MeshError, PeerUnreachable
from mesh.rpc import in_task as within
from mesh.rpc.diagnosis import broke_off, explain
from mesh.rpc.errors import Unanswered, from_rpc
from mesh.rpc.forwarder import channel_target
from mesh.rpc.loop_channel import LoopChannel, open_channel
from mesh.rpc.patience import STEADY, Pings, allowance_s
from mesh.rpc.proxy import shown_address
from mesh.wire.limits import MAX_REPLY_BYTES, check_size
from mesh.wire.release import RELEASE_HEADER
from mesh.wire.v1 import mesh_pb2_grpc

if TYPE_CHECKING:
    from collections.abc import Callable

    from mesh.rpc.credentials import Credentials, Meeting

#: The deadline for calls that a peer answers from memory.
ASK_S = 10.0

#: The deadline for such calls about a job. The peer may have to connect to the job's owner first, over a far line that
#: its client knows nothing of. Pings notice a lost peer long before this.
JOB_S = 30.0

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

_CHANNEL_OPTIONS: Final[list[tuple[str, Any]]] = [
    ("grpc.enable_http_proxy", 0),  # do not connect to peers through a proxy from the environment
    ("grpc.max_receive_message_length", MAX_REPLY_BYTES),  # a plan on a large mesh exceeds gRPC's 4 MiB
    # With retries on (seen in gRPC 1.85), a stream that fails as it starts may block its reader for ever, even if it is
    # cancelled. Callers fail over by themselves.
    ("grpc.enable_retries", 0),
    ("grpc.use_local_subchannel_pool", 1),  # each client has its own back-off
    ("grpc.initial_reconnect_backoff_ms", 100),
    # Plans use a peer as soon as gossip reports it back. A longer back-off would count it as lost again.
    ("grpc.max_reconnect_backoff_ms", 300),
    ("grpc.http2.max_pings_without_data", 0),  # no limit: otherwise gRPC stops to ping a stream that has to wait
]


def _options(pings: Pings) -> list[tuple[str, Any]]:
    return [
        *_CHANNEL_OPTIONS,
        ("grpc.min_reconnect_backoff_ms", pings.connect_ms),  # despite its name, the timeout of a connection attempt
        ("grpc.keepalive_time_ms", pings.quiet_ms),
        # The first is for any byte from the peer's machine, the second for the answer of its process.
        ("grpc.keepalive_timeout_ms", pings.answer_ms),
        ("grpc.http2.ping_timeout_ms", pings.answer_ms),
    ]


class Connection:
    """The gRPC channels to the peer at `address`, one for each kind of pings. The first call on a channel connects.

    Without `credentials` they are unencrypted and unauthenticated. With a `Meeting` the connection identifies the site
    at the address before the first call, and then accepts only that site. `pings` are those of `transport` and `stub`.
    """

    def __init__(
        self,
        address: str,
        credentials: Credentials | Meeting | None = None,
        pings: Pings = STEADY,
        *,
        rtt_s: float = 0.0,
    ) -> None:
        self.address = address
        #: The round trip to the peer in seconds, by which deadlines grow; 0 if it is not known.
        self.rtt_s = rtt_s
        self._pings = pings
        self._closed = False
        # Ctrl-C can leave a lock held as its block begins, and the same thread then has to cancel its job.
        self._opening = threading.RLock()
        self._channels: dict[Pings, grpc.Channel] = {}
        #: Channels to a peer that has changed since. Calls on them may continue.
        self._former_channels: list[grpc.Channel] = []
        self._credentials: Credentials | None = None
        self._meeting: Meeting | None = None
        self._expected_site = ""
        #: Set this if several callers share the connection, and each would dial anew after a failed meeting. They then
        #: all get that failure, and do not wait in turn for a peer that is silent.
        self.meets_once = False
        #: Why the one meeting has failed.
        self.meeting_failure: MeshError | None = None
        if callable(credentials):
            self._meeting = credentials
        elif credentials is not None:
            self._use(credentials)

    def _use(self, credentials: Credentials) -> None:
        self._former_channels += self._channels.values()
        self._channels = {}
        self.rtt_s = credentials.rtt_s or self.rtt_s
        self._credentials = credentials

    @property
    def met(self) -> bool:
        """Whether a call starts without blocking. If not, `meet` or the first call identifies the peer."""
        return self._meeting is None or self._credentials is not None

    @property
    def is_identified(self) -> bool:
        """Whether a site of the cluster has answered at the address, which shows that it is the right one."""
        return self._meeting is not None and self._credentials is not None and bool(self._credentials.site)

    def meet(self) -> None:
        """Identify the site at the address, unless that is done. Blocks. Raises MeshError."""
        with self._opening:
            if self.meeting_failure is not None:
                raise copy.copy(self.meeting_failure)
            if self._meeting is None or self._credentials is not None:
                return
            try:
                credentials, expected_site = self._meeting(), self._expected_site
                self._expected_site = ""
                if expected_site not in ("", credentials.site):
                    raise self._replaced_error()
            except MeshError as error:
                self.meeting_failure = copy.copy(error) if self.meets_once else None
                raise
            self._use(credentials)

    def expect_site_of(self, former: Connection) -> None:
        """If this replaces the connection `former` to the same address, let its first call reach only the same site."""
        if former.address == self.address:
            self._expected_site = former._expected_site if former._credentials is None else former._credentials.site

    def _channel(self, pings: Pings) -> grpc.Channel:
        self.meet()
        with self._opening:
            if pings not in self._channels:
                if self._closed:
                    raise self._closed_error()
                self._channels[pings] = self._open(_options(pings.over(self.rtt_s)))
            return self._channels[pings]

    def _open(self, options: list[tuple[str, Any]]) -> grpc.Channel:
        if self._credentials is None:
            return open_channel(*channel_target(self.address, options))
        return self._credentials.channel(self.address, options)

    @property
    def transport(self) -> grpc.Channel:
        """The gRPC channel, for services' stubs."""
        return self._channel(self._pings)

    @property
    def stub(self) -> mesh_pb2_grpc.MeshStub:
        """The gRPC stub of the `Mesh` service, which is the peer's API for clients."""
        return self.stub_with(self._pings)

    def stub_with(self, pings: Pings) -> mesh_pb2_grpc.MeshStub:
        """Return the `stub` on the channel with these pings."""
        return mesh_pb2_grpc.MeshStub(self._channel(pings))

    def threaded_stub_with(self, pings: Pings) -> mesh_pb2_grpc.MeshStub:
        """Return the stub for a caller that reads a stream in its own thread. Raises MeshError if this is closed."""
        channel: Any = self._channel(pings)
        try:
            return mesh_pb2_grpc.MeshStub(channel.threaded() if isinstance(channel, LoopChannel) else channel)
        except ValueError as error:
            raise self._closed_error() from error

    def timeout_s(self, request: Any, deadline_s: float) -> float:
        """Return the timeout of a unary call for which the peer has `deadline_s`, with the time on the network."""
        return deadline_s + allowance_s(self.rtt_s, request.ByteSize())

    def close(self) -> None:
        """Close the channels; calls in progress end. May be called twice."""
        self._closed = True
        for channel in (*self._former_channels, *self._channels.values()):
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
            return self.begin(method, request, timeout=self.timeout_s(request, deadline_s))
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
            self._use(found)  # the peer's certificate or address has changed
        return self._replaced_error()

    def _replaced_error(self) -> PeerUnreachable:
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
