"""Calls to another site's peer over gRPC: the remote implementation of `mesh.daemon.jobs.peers.PeerCalls`."""

from __future__ import annotations

import threading
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from typing import Any

import grpc
import trio

from mesh.common.backoff import Backoff
from mesh.daemon.jobs.deadlines import (
    CONNECT_DEADLINE_S,
    COPY_PREFIXES_DEADLINE_S,
    DISPLACE_DEADLINE_S,
    LIST_PREFIXES_DEADLINE_S,
    MEASURE_DEADLINE_S,
    PREPARE_DEADLINE_S,
    RELAY_DEADLINE_S,
)
from mesh.daemon.jobs.fetch import FetchListener
from mesh.daemon.jobs.peers import LoadedShard, ProgressListener
from mesh.daemon.jobs.progress import LoadStep
from mesh.errors import DeadlineExceeded, ModelMissing, PeerBusy, PeerUnreachable, one_line
from mesh.rpc.channel import PUBLISH_S, Connection
from mesh.rpc.client_bridge import ReplyStream, unary
from mesh.rpc.credentials import Credentials
from mesh.rpc.patience import IMPATIENT, PATIENT, Pings
from mesh.wire.v1 import identity_pb2, identity_pb2_grpc, peer_pb2, peer_pb2_grpc

#: The timeout of quick calls (start, stop, release), which are answered from memory or once a worker has let go.
CALL_DEADLINE_S = 10.0
#: A sample waits for the worker's step, and may be some MB on a slow uplink.
SAMPLE_DEADLINE_S = 120.0
#: The first and the longest back-off before retrying a call that an overloaded peer refused.
BUSY_FIRST_S, BUSY_LONGEST_S = 0.1, 2.0
#: The timeout for opening a stream. Streams last for hours, but must open quickly.
STREAM_BUSY_S = 60.0


class _Retries:
    """The back-off for retrying a call that an overloaded peer refuses, until `deadline_s` from now."""

    def __init__(self, deadline_s: float) -> None:
        self._until = trio.current_time() + deadline_s
        self._backoff = Backoff(BUSY_FIRST_S, BUSY_LONGEST_S)

    @property
    def left_s(self) -> float:
        """The seconds left until the deadline for retrying the gRPC call."""
        return self._until - trio.current_time()

    async def pause(self, error: PeerBusy) -> None:
        """Wait before the next attempt. Raises `error` if there is no time for one."""
        pause_s = self._backoff.next_s()
        if pause_s >= self.left_s:
            raise error
        await trio.sleep(pause_s)


class RemotePeer(Connection):
    """The gRPC client for the peer at `address`. Calls raise PeerUnreachable if nobody answers there.

    A call that an overloaded peer refuses is retried until its deadline; then PeerBusy is raised.
    """

    def __init__(
        self,
        address: str,
        credentials: Credentials | None = None,
        proven: Callable[[], Awaitable[None]] | None = None,
        pings: Pings = PATIENT,
        *,
        rtt_s: float = 0.0,
    ) -> None:
        """Create the client. `proven()` returns once the site's key was verified at `address`; nothing is sent before
        that.
        """
        super().__init__(address, credentials, pings, rtt_s=rtt_s)
        #: Gets the peer's load whenever a reply has it: see `mesh.daemon.network.loads`.
        self.on_load: Callable[[bytes], None] = lambda packed: None
        self._proven = proven
        self._target = self._present_target()
        self._peer = peer_pb2_grpc.PeerStub(self.transport)
        self._identity = identity_pb2_grpc.IdentityStub(self.transport)
        self._calls = 0
        self._counting = threading.Lock()

    def _present_target(self) -> str:
        return "" if self._credentials is None else self._credentials.target(self.address)

    @property
    def is_outdated(self) -> bool:
        """Whether the host name of `address` leads elsewhere than when this client was created."""
        return self._present_target() != self._target

    @property
    def busy(self) -> bool:
        """Whether gRPC calls are in progress, which closing the connection would abort."""
        return self._calls > 0

    def begin(self, start: Callable[..., Any], request: Any, timeout: float | None = None) -> Any:
        """Start a gRPC call and return its call object. The connection counts as `busy` until the call ends."""
        call = super().begin(start, request, timeout)
        self._count(1)
        call.add_done_callback(lambda _: self._count(-1))  # in a thread of gRPC's
        return call

    def _count(self, change: int) -> None:
        with self._counting:
            self._calls += change

    async def check_place(self) -> None:
        """Wait until the site's key has been verified at this address. Raises PeerUnreachable if that fails."""
        if self._proven is not None:
            self._count(1)  # a call that waits for this is in progress, too
            try:
                await self._proven()
            finally:
                self._count(-1)

    async def _unary(self, method: Any, request: Any, what: str, deadline_s: float) -> Any:
        await self.check_place()
        return await unary(self, method, request, what, deadline_s)

    async def _ask(self, method: Any, request: Any, what: str, deadline_s: float) -> Any:
        retries = _Retries(deadline_s)
        while True:
            try:
                return await self._unary(method, request, what, max(retries.left_s, BUSY_FIRST_S))
            except PeerBusy as error:
                await retries.pause(error)

    async def prepare(self, request: peer_pb2.PrepareRequest, progress: ProgressListener) -> LoadedShard:
        """Have the peer load one shard of a model, and return the loaded shard's addresses. See `PeerCalls.prepare`."""
        retries = _Retries(STREAM_BUSY_S)
        while True:
            try:
                return await self._prepare(request, progress)
            except PeerBusy as error:
                await retries.pause(error)

    async def _prepare(self, request: peer_pb2.PrepareRequest, progress: ProgressListener) -> LoadedShard:
        await self.check_place()
        call = self.begin(self._peer.Prepare, request)
        events: ReplyStream[peer_pb2.PrepareEvent] = ReplyStream(call)
        try:
            while (event := await self._next_report(events, "prepare")) is not None:
                if event.missing:
                    raise ModelMissing(event.missing)
                step = LoadStep.RECEIVING if event.receiving else LoadStep.LOADING
                step = LoadStep.RATE_LIMITED if event.rate_limited else step
                step = LoadStep.WAITING_FOR_MEMORY if event.waiting_for_memory else step
                progress(event.loaded_bytes, event.total_bytes, LoadStep.VERIFYING if event.verifying else step)
                if event.addresses:
                    return LoadedShard(dict(event.addresses), tuple(event.held), tuple(event.channels))
        finally:
            events.close()
        raise PeerUnreachable(f"the peer at {self.address} stopped loading without a reason")

    async def hub_files(
        self, request: peer_pb2.HubFilesRequest, listener: FetchListener
    ) -> list[peer_pb2.HubFilesEvent]:
        """Ask the peer about files at the Hugging Face hub, or have it download them, and return its results.

        The peer runs `mesh.daemon.host.weights.hub_models.HubModels.answer`. `listener` receives download progress.
        Raises MeshError.
        """
        await self.check_place()
        timeout_s = None if request.download else STREAM_BUSY_S
        events: ReplyStream[peer_pb2.HubFilesEvent] = ReplyStream(
            self.begin(self._peer.HubFiles, request, timeout=timeout_s)
        )
        results: list[peer_pb2.HubFilesEvent] = []
        try:
            while (
                len(results) <= len(request.files)
                and (event := await self._next_report(events, "download")) is not None
            ):
                if event.is_progress:
                    listener(event.done_bytes, event.total_bytes, one_line(event.waiting)[:200])
                else:
                    results.append(event)
        finally:
            events.close()
        return results

    async def publish(self, request: peer_pb2.PublishRequest) -> peer_pb2.Published:
        """Have the peer turn a training checkpoint that it stores into a model. See `PeerCalls.publish`."""
        made: peer_pb2.Published = await self._ask(self._peer.Publish, request, "publish", PUBLISH_S)
        return made

    async def connect(self, request: peer_pb2.ConnectRequest) -> None:
        """Have the peer open a shard's channels to its neighbours, and wait until all are open."""
        await self._ask(self._peer.Connect, request, "connect", CONNECT_DEADLINE_S)

    async def stop_request(self, request: peer_pb2.StopRequest) -> None:
        """Have the peer's workers end a generation request early."""
        await self._ask(self._peer.Stop, request, "stop", CALL_DEADLINE_S)

    async def sample(self, request: peer_pb2.SampleRequest) -> bytes:
        """Collect the rows that the peer's worker has computed for the request of `mesh verify`."""
        return bytes((await self._ask(self._peer.Sample, request, "sample", SAMPLE_DEADLINE_S)).data)

    async def list_prefixes(self, request: peer_pb2.PrefixFolders) -> Mapping[str, int]:
        """The size in bytes of each entry in some folders of the site's disk tier, by its path."""
        return dict(
            (await self._ask(self._peer.ListPrefixes, request, "list prefixes", LIST_PREFIXES_DEADLINE_S)).sizes
        )

    async def copy_prefixes(self, request: peer_pb2.PrefixCopy) -> None:
        """Copy entries from another site's disk tier to that of this peer's site."""
        await self._ask(self._peer.CopyPrefixes, request, "copy prefixes", COPY_PREFIXES_DEADLINE_S)

    async def read_prefix(self, request: peer_pb2.PrefixPiece) -> bytes:
        """A piece of an entry of the site's disk tier: see `SitePrefixes.read`."""
        return bytes((await self._ask(self._peer.ReadPrefix, request, "read a prefix", CALL_DEADLINE_S)).data)

    async def release(self, request: peer_pb2.ReleaseRequest) -> None:
        """Have the peer stop its workers of a job."""
        self.on_load((await self._ask(self._peer.Release, request, "release", CALL_DEADLINE_S)).data)

    async def displace(self, request: peer_pb2.DisplaceRequest) -> None:
        """Have the peer preempt one of its jobs for a job of higher priority. Returns when the job's workers
        are gone.
        """
        await self._ask(self._peer.Displace, request, "displace", DISPLACE_DEADLINE_S)

    async def configure(self, request: peer_pb2.ConfigureRequest, timeout_s: float) -> bytes:
        """Configure the peer's server of a job's requests, and return its reply."""
        return bytes((await self._ask(self._peer.Configure, request, "configure", timeout_s)).data)

    @asynccontextmanager
    async def reports(self, request: peer_pb2.ReportsRequest) -> AsyncIterator[AsyncIterator[bytes]]:
        """Stream the reports of that server."""
        async with (
            self._stream(self._peer.Reports, request, "reports") as packets,
            aclosing(packet.data async for packet in packets) as reports,
        ):
            yield reports

    async def reroute(self, request: peer_pb2.RerouteRequest) -> None:
        """Tell the peer which sites serve a job's requests now."""
        await self._ask(self._peer.Reroute, request, "reroute", CALL_DEADLINE_S)

    def results(
        self, request: peer_pb2.ResultsRequest
    ) -> AbstractAsyncContextManager[AsyncIterator[peer_pb2.WorkerEvent]]:
        """Open the stream of a ring's results at the peer. See `PeerCalls.results`."""
        return self._stream(self._peer.Results, request, "results")

    async def ping(self, timeout_s: float, *, late: bool = False) -> None:
        """Check that the peer answers within `timeout_s`. Raises PeerUnreachable or DeadlineExceeded.

        For `late` see `PeerCalls.ping`.
        """
        await self._unary(self._peer.Ping, peer_pb2.PingRequest(late=late), "ping", timeout_s)

    async def answer(self, backends: Sequence[str], key: bytes, addresses: Mapping[str, bytes]) -> dict[str, bytes]:
        """Ask the peer to be the far end of a link measurement, and return its addresses by backend.

        See `mesh.daemon.network.measuring`.
        """
        request = peer_pb2.AnswerRequest(backends=backends, key=key, addresses=addresses)
        reply = await self._ask(self._peer.Answer, request, "answer", MEASURE_DEADLINE_S)
        return dict(reply.addresses)

    async def measure(self, site: str, backends: Sequence[str]) -> str:
        """Ask the peer which of the transport `backends` is fastest from there to `site`."""
        request = peer_pb2.MeasureRequest(site=site, backends=backends)
        reply = await self._ask(self._peer.Measure, request, "measure", MEASURE_DEADLINE_S)
        return str(reply.backend)

    async def reach(self, site: str, address: bytes) -> str:
        """Have the peer test a TCP connection to a worker of `site`. Returns why it failed, or "". See
        `PeerCalls.reach`.
        """
        request = peer_pb2.ReachRequest(site=site, address=address)
        reply = await self._unary(self._peer.Reach, request, "reach", CALL_DEADLINE_S)
        return str(reply.why)

    async def relay(self, request: peer_pb2.RelayRequest) -> peer_pb2.RelayReply:
        """Have the peer relay traffic to `request.site`. The reply has the address to connect to."""
        reply: peer_pb2.RelayReply = await self._ask(self._peer.Relay, request, "relay", RELAY_DEADLINE_S)
        return reply

    async def dial_back(self, address: str) -> str:
        """Ask the peer to connect back to this site at `address`. Returns why it failed, or "". See
        `nat.reachability`.
        """
        request = peer_pb2.DialBackRequest(address=address.encode())
        reply = await self._ask(self._peer.DialBack, request, "dial back", CALL_DEADLINE_S)
        return one_line(reply.why)[:200]

    async def wake(self, request: peer_pb2.WakeRequest, timeout_s: float) -> None:
        """Have the peer wake sites, and wait until they are up."""
        await self._ask(self._peer.Wake, request, "wake", timeout_s)

    async def site_record(self, site: str) -> bytes:
        """Fetch the peer's packed record of a site that it wakes."""
        request = peer_pb2.SiteRecordRequest(site=site)
        return bytes((await self._ask(self._peer.SiteRecord, request, "a sleeping site", CALL_DEADLINE_S)).data)

    async def gossip(self, data: bytes, timeout_s: float) -> bytes:
        """Send one gossip request over gRPC, and return the reply."""
        answer = await self._unary(self._peer.Gossip, identity_pb2.Packet(data=data), "gossip", timeout_s)
        return bytes(answer.data)

    async def keys(self, version: int) -> bytes:
        """Fetch the cluster's signed document and its gossip keys of at least `version`, encrypted for this site."""
        answer = await self._ask(self._peer.Keys, peer_pb2.KeysRequest(version=version), "keys", CALL_DEADLINE_S)
        return bytes(answer.data)

    async def weights(self, request: peer_pb2.WeightsRequest, timeout_s: float) -> peer_pb2.WeightsTicket:
        """Request a ticket that allows this site to download blocks of a model's weights from the peer."""
        ticket: peer_pb2.WeightsTicket = await self._ask(self._peer.Weights, request, "weights", timeout_s)
        return ticket

    async def has_replaced(self, content: str) -> bool:
        """See `SiteWeights.has_replaced`."""
        request = peer_pb2.CheckFilesRequest(content=content)
        return bool((await self._ask(self._peer.CheckFiles, request, "check files", CALL_DEADLINE_S)).replaced)

    async def modelfile(self, name: str) -> bytes:
        """Fetch the Modelfile of a model in the peer's ollama store, for `Modelfile.read`."""
        request = peer_pb2.ModelfileRequest(name=name)
        return bytes((await self._ask(self._peer.Modelfile, request, "a Modelfile", CALL_DEADLINE_S)).data)

    async def renew(self, csr: bytes) -> bytes:
        """Request a new certificate for this site's existing key. The peer must hold the certificate authority."""
        answer = await self._unary(self._identity.Renew, identity_pb2.Packet(data=csr), "renew", CALL_DEADLINE_S)
        return bytes(answer.data)

    async def tokens(self) -> identity_pb2.TokenList:
        """Fetch the list of users' access tokens. The peer must hold the certificate authority."""
        request = identity_pb2.TokensRequest()
        tokens: identity_pb2.TokenList = await self._unary(self._identity.Tokens, request, "tokens", CALL_DEADLINE_S)
        return tokens

    async def pre_vote(self, request: peer_pb2.PreVoteRequest) -> None:
        """Ask whether the peer would obey this site as the successor of a job's lost owner. See `PeerCalls`."""
        self.on_load((await self._ask(self._peer.PreVote, request, "pre-vote", CALL_DEADLINE_S)).data)

    async def owns(self, job: str, timeout_s: float) -> None:
        """Raise JobNotFound unless the peer owns a job, and PeerUnreachable or DeadlineExceeded unless it answers."""
        await self._unary(self._peer.Owns, peer_pb2.OwnsRequest(job=job), "owns", timeout_s)

    def events(
        self, request: peer_pb2.EventsRequest
    ) -> AbstractAsyncContextManager[AsyncIterator[peer_pb2.WorkerEvent]]:
        """Open the stream of events from a job's workers at the peer. See `PeerCalls.events`."""
        return self._stream(self._peer.Events, request, "events")

    @asynccontextmanager
    async def follow(self, request: peer_pb2.FollowRequest) -> AsyncIterator[AsyncIterator[peer_pb2.JobRecord]]:
        """Stream the record of a job that the peer owns, and its updates. Raises NotAllowed unless this site is a
        successor.

        The stream has its own connection, which breaks soon after the peer stops responding: see `IMPATIENT`.
        """
        watched = RemotePeer(self.address, self._credentials, self._proven, IMPATIENT, rtt_s=self.rtt_s)
        try:
            async with watched._stream(watched._peer.Follow, request, "follow") as records:
                yield records
        finally:
            watched.close()

    @asynccontextmanager
    async def _stream(self, method: Any, request: Any, what: str) -> AsyncIterator[AsyncIterator[Any]]:
        """Open a server stream and yield an iterator of its messages. The call is retried while the peer is busy."""
        await self.check_place()
        messages: ReplyStream[Any] = ReplyStream(self.begin(method, request))

        async def iterate() -> AsyncGenerator[Any]:
            nonlocal messages
            retries = _Retries(STREAM_BUSY_S)
            while True:
                try:
                    while (event := await self._receive(messages, what)) is not None:
                        yield event
                    return
                except PeerBusy as error:
                    messages.close()
                    await retries.pause(error)
                messages = ReplyStream(self.begin(method, request))

        async with aclosing(iterate()) as events:
            try:
                yield events
            finally:
                messages.close()

    async def _next_report[M](self, messages: ReplyStream[M], what: str) -> M | None:
        """As `_receive`, for a call that may last for days: each report renews its deadline."""
        with trio.move_on_after(PREPARE_DEADLINE_S):
            return await self._receive(messages, what)
        raise DeadlineExceeded(f"the peer at {self.address} reported no progress for {PREPARE_DEADLINE_S:.0f} s")

    async def _receive[M](self, messages: ReplyStream[M], what: str) -> M | None:
        try:
            message = await messages.receive()
        except grpc.RpcError as error:
            raise self.error(error, what, PREPARE_DEADLINE_S, begun=True) from None
        if isinstance(message, peer_pb2.PrepareEvent | peer_pb2.WorkerEvent) and message.load:
            self.on_load(message.load)
        return message
