"""The gRPC service `Peer`, by which peers call each other, mostly for the owners of jobs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from mesh.daemon.host.service import PeerService
from mesh.daemon.host.weights.weights import SiteWeights
from mesh.daemon.jobs.progress import LoadStep
from mesh.daemon.network.measuring import LinkMeasurer
from mesh.daemon.owner.succession.replication import JobReplicator
from mesh.daemon.power.service import Power
from mesh.daemon.services.modelfiles import Modelfiles
from mesh.daemon.services.server import CallContext
from mesh.daemon.trust.cluster import Cluster
from mesh.daemon.trust.guard import Guard
from mesh.errors import JobNotFound, ModelMissing, RequestError
from mesh.gossip import Gossip, Malformed
from mesh.wire.v1 import identity_pb2, peer_pb2

Ticketing = Callable[[peer_pb2.WeightsRequest], Awaitable[peer_pb2.WeightsTicket]]


class PeerServicer:
    """Implements the gRPC service `Peer`, which other peers call."""

    def __init__(
        self,
        service: PeerService,
        gossip: Gossip,
        measuring: LinkMeasurer,
        cluster: Cluster | None = None,
        *,
        guard: Guard,
        power: Power,
        weights: SiteWeights | None = None,
        owner: JobReplicator | None = None,
        dial_back: Callable[[str, str], Awaitable[str]] | None = None,
        state_ticket: Ticketing | None = None,
        modelfiles: Modelfiles | None = None,
    ) -> None:
        """`owner` streams the records of this peer's jobs to successors. For `dial_back` see `Switch.dial_back`.

        `state_ticket` answers requests for the state of a workload.
        """
        self._dial_back = dial_back
        self._owner = owner
        self._state_ticket = state_ticket
        self._weights = weights
        self._modelfiles = modelfiles
        self._service = service
        self._measuring = measuring
        self._gossip = gossip
        self._cluster = cluster
        self._guard = guard
        self._power = power

    async def Gossip(self, request: identity_pb2.Packet, context: CallContext) -> identity_pb2.Packet:
        """Answer one gossip request that came over the reliable path."""
        caller = self._guard.caller(context.invocation_metadata()).name
        try:
            return identity_pb2.Packet(data=self._gossip.serve_stream(request.data, context.peer(), caller))
        except Malformed as error:
            raise RequestError(f"not gossip of this mesh: {error}") from None

    async def Keys(self, request: peer_pb2.KeysRequest, context: CallContext) -> identity_pb2.Packet:
        """Return the cluster's signed document and gossip keys, encrypted for the calling site."""
        if (cluster := self._cluster) is None:
            raise RequestError("this peer has no identity, and so no gossip keys")
        caller = self._guard.caller(context.invocation_metadata())
        known = cluster.identity.directory.site(caller.name)
        if known is None or known.fingerprint != caller.id:
            raise RequestError(f"the certificate of {caller.name} is not known here yet: ask again")
        return identity_pb2.Packet(data=cluster.identity.handover(known.der, cluster.wall()))

    async def Answer(self, request: peer_pb2.AnswerRequest, context: CallContext) -> peer_pb2.AnswerReply:
        """Start the far end of the calling site's latency and bandwidth measurement of its link to this peer."""
        site = self._guard.caller(context.invocation_metadata()).name
        addresses = await self._measuring.answer(request.backends, request.key, dict(request.addresses), site)
        return peer_pb2.AnswerReply(addresses=addresses)

    async def Measure(self, request: peer_pb2.MeasureRequest, context: CallContext) -> peer_pb2.MeasureReply:
        """Return which transport backend is fastest from this site to another."""
        return peer_pb2.MeasureReply(backend=await self._service.measure(request.site, request.backends))

    async def Reach(self, request: peer_pb2.ReachRequest, context: CallContext) -> peer_pb2.ReachReply:
        """Test whether this site can connect to another site's worker. The reply says why not."""
        return peer_pb2.ReachReply(why=await self._service.reach(request.site, request.address))

    async def DialBack(self, request: peer_pb2.DialBackRequest, context: CallContext) -> peer_pb2.ReachReply:
        """Test whether this site can connect back to the calling peer. The reply says why not."""
        if self._dial_back is None:
            raise RequestError("this peer has no identity, and so takes no tunnels")
        site = self._guard.caller(context.invocation_metadata()).name
        return peer_pb2.ReachReply(why=await self._dial_back(site, request.address.decode(errors="replace")))

    async def Wake(self, request: peer_pb2.WakeRequest, context: CallContext) -> peer_pb2.Done:
        """Wake sites for the users that the calling site names, and return when the sites are up."""
        await self._power.serve_wake(request)
        return peer_pb2.Done()

    async def SiteRecord(self, request: peer_pb2.SiteRecordRequest, context: CallContext) -> identity_pb2.Packet:
        """Return this peer's record of a site that sleeps."""
        return identity_pb2.Packet(data=self._power.records.packed(request.site))

    async def Relay(self, request: peer_pb2.RelayRequest, context: CallContext) -> peer_pb2.RelayReply:
        """Open a relay through this site to another site, and return the address to connect to."""
        return await self._service.relay(request, self._guard.caller(context.invocation_metadata()).name)

    async def Prepare(self, request: peer_pb2.PrepareRequest, context: CallContext) -> None:
        """Load one shard of a job's model into a worker at this site, streaming the progress."""

        def progress(done: int, total: int, step: LoadStep = LoadStep.LOADING) -> None:
            if not context.behind:  # a later report replaces an earlier one
                event = peer_pb2.PrepareEvent(loaded_bytes=done, total_bytes=total)
                event.verifying, event.receiving = step == LoadStep.VERIFYING, step == LoadStep.RECEIVING
                event.rate_limited = step == LoadStep.RATE_LIMITED
                event.waiting_for_memory = step == LoadStep.WAITING_FOR_MEMORY
                context.send_nowait(event)

        try:
            loaded = await self._service.prepare(request, progress)
        except ModelMissing as missing:
            await context.send(peer_pb2.PrepareEvent(missing=str(missing)))
        else:
            event = peer_pb2.PrepareEvent(addresses=loaded.addresses, held=loaded.held, channels=loaded.channels)
            event.load = self._service.load.packed
            await context.send(event)

    async def Publish(self, request: peer_pb2.PublishRequest, context: CallContext) -> peer_pb2.Published:
        """Publish a training's checkpoint that is stored here as a model."""
        return await self._service.publish(request)

    async def Weights(self, request: peer_pb2.WeightsRequest, context: CallContext) -> peer_pb2.WeightsTicket:
        """Issue a ticket that lets the caller download blocks of a model's weights, or of a training job's state."""
        request.site = self._guard.caller(context.invocation_metadata()).name
        if request.state and self._state_ticket is not None:
            return await self._state_ticket(request)
        if request.state or self._weights is None:
            raise RequestError("this peer sends no weights")
        return await self._weights.ticket(request)

    async def CheckFiles(self, request: peer_pb2.CheckFilesRequest, context: CallContext) -> peer_pb2.CheckFilesReply:
        """Tell a job's owner whether the files that workers have loaded here were replaced since."""
        replaced = self._weights is not None and await self._weights.has_replaced(request.content)
        return peer_pb2.CheckFilesReply(replaced=replaced)

    async def Modelfile(self, request: peer_pb2.ModelfileRequest, context: CallContext) -> identity_pb2.Packet:
        """Return the Modelfile of a model in this site's ollama store. The packet is empty if it has none."""
        found = None if self._modelfiles is None else await self._modelfiles.for_site(request.name)
        return identity_pb2.Packet(data=b"" if found is None else found.written().encode())

    async def HubFiles(self, request: peer_pb2.HubFilesRequest, context: CallContext) -> None:
        """Download files from the Hugging Face hub, and hash their blocks."""
        if self._weights is None:
            raise RequestError("this peer fetches no weights")

        def on_progress(done: int, total: int, waiting: str = "") -> None:
            if not context.behind:  # a later report replaces an earlier one
                event = peer_pb2.HubFilesEvent(done_bytes=done, total_bytes=total, waiting=waiting, is_progress=True)
                context.send_nowait(event)

        for event in await self._weights.hub_models.answer(request, on_progress):
            await context.send(event)

    async def Connect(self, request: peer_pb2.ConnectRequest, context: CallContext) -> peer_pb2.Done:
        """Open the transport channels from a loaded shard to its neighbours."""
        await self._service.connect(request)
        return peer_pb2.Done()

    async def Stop(self, request: peer_pb2.StopRequest, context: CallContext) -> peer_pb2.Done:
        """End a generation request early on a job's workers at this site."""
        await self._service.stop_request(request)
        return peer_pb2.Done()

    async def Sample(self, request: peer_pb2.SampleRequest, context: CallContext) -> identity_pb2.Packet:
        """Return the rows that a job's worker at this site has computed for `mesh verify`."""
        return identity_pb2.Packet(data=await self._service.sample(request))

    async def ListPrefixes(self, request: peer_pb2.PrefixFolders, context: CallContext) -> peer_pb2.PrefixFiles:
        """List some folders of this site's disk tier. Only who knows a prompt and its key can name its folders."""
        return peer_pb2.PrefixFiles(sizes=await self._service.list_prefixes(request))

    async def CopyPrefixes(self, request: peer_pb2.PrefixCopy, context: CallContext) -> peer_pb2.Done:
        """Copy entries from another site's disk tier."""
        await self._service.copy_prefixes(request)
        return peer_pb2.Done()

    async def ReadPrefix(self, request: peer_pb2.PrefixPiece, context: CallContext) -> identity_pb2.Packet:
        """Return a piece of an encrypted entry of this site's disk tier."""
        return identity_pb2.Packet(data=await self._service.read_prefix(request))

    async def Release(self, request: peer_pb2.ReleaseRequest, context: CallContext) -> identity_pb2.Packet:
        """Let a ring's workers here go, and return the site's load."""
        await self._service.release(request)
        return identity_pb2.Packet(data=self._service.load.packed)

    async def Follow(self, request: peer_pb2.FollowRequest, context: CallContext) -> None:
        """Stream the record of one of this peer's jobs to a successor."""
        if self._owner is None:
            raise RequestError("this peer keeps no records")
        await self._owner.stream_record(request, self._guard.caller(context.invocation_metadata()).name, context.send)

    async def PreVote(self, request: peer_pb2.PreVoteRequest, context: CallContext) -> identity_pb2.Packet:
        """Return the site's load if the caller may take over the job of a lost owner."""
        await self._service.pre_vote(request)
        return identity_pb2.Packet(data=self._service.load.packed)

    async def Owns(self, request: peer_pb2.OwnsRequest, context: CallContext) -> peer_pb2.Done:
        """Tell a host whether this peer still owns a job."""
        if self._owner is None or not self._owner.owns(request.job):
            raise JobNotFound(f"{self._service.site} does not own job {request.job}")
        return peer_pb2.Done()

    async def Displace(self, request: peer_pb2.DisplaceRequest, context: CallContext) -> peer_pb2.Done:
        """Preempt one of this peer's jobs for a job of higher priority."""
        await self._service.displace(request)
        return peer_pb2.Done()

    async def Configure(self, request: peer_pb2.ConfigureRequest, context: CallContext) -> identity_pb2.Packet:
        """Serve the requests of the caller's job, or change how."""
        return identity_pb2.Packet(data=await self._service.configure(request))

    async def Reports(self, request: peer_pb2.ReportsRequest, context: CallContext) -> None:
        """Stream the figures of those requests to the job's owner."""
        async with self._service.reports(request) as reports:
            async for report in reports:
                await context.send(identity_pb2.Packet(data=report))

    async def Results(self, request: peer_pb2.ResultsRequest, context: CallContext) -> None:
        """Stream a ring's tokens to the site that serves its requests."""
        async with self._service.results(request, self._guard.caller(context.invocation_metadata()).name) as events:
            async for event in events:
                await context.send(event)

    async def Reroute(self, request: peer_pb2.RerouteRequest, context: CallContext) -> peer_pb2.Done:
        """Learn from a job's owner which sites serve the job's requests now."""
        await self._service.reroute(request)
        return peer_pb2.Done()

    async def Ping(self, request: peer_pb2.PingRequest, context: CallContext) -> peer_pb2.Done:
        """Answer from the trio loop, so a peer whose loop is blocked does not answer."""
        await self._service.ping(0, late=request.late)
        return peer_pb2.Done()

    async def Events(self, request: peer_pb2.EventsRequest, context: CallContext) -> None:
        """Stream the events of a job's workers. The workers are kept at least while this call is open."""
        async with self._service.events(request) as events:
            async for event in events:
                await context.send(event)
