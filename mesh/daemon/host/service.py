"""The host's service for job owners: runs their workers and forwards the workers' events.

`mesh.daemon.host.fencing` says whom the site obeys, and `mesh.daemon.host.worker_cache` what becomes of the workers
that no ring uses. The owner in each request's epoch must be the authenticated caller (`mesh.daemon.host.requests`).
"""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Protocol

import trio

from mesh.common.concurrency import first_of
from mesh.daemon.host.event_batches import with_joined_tokens
from mesh.daemon.host.fencing import Fencing
from mesh.daemon.host.hosted import HostedJob, OfJob
from mesh.daemon.host.links import WorkerLinks
from mesh.daemon.host.loading import Loader
from mesh.daemon.host.prefixes import SitePrefixes
from mesh.daemon.host.requests import read_assignment
from mesh.daemon.host.site_devices import placed
from mesh.daemon.host.site_load import SiteLoad
from mesh.daemon.host.supervisor import WorkerSupervisor
from mesh.daemon.host.worker_cache import LEASE_S, WorkerCache
from mesh.daemon.host.workers import WorkerPool
from mesh.daemon.jobs.drafts import FILES
from mesh.daemon.jobs.peers import LoadedShard, ProgressListener, unheard
from mesh.devices.local import LocalDevice
from mesh.errors import MeshError, NotAllowed, PeerUnreachable, PlanError, WorkerError, is_device_fault
from mesh.protocol.samples import RECOMPUTE, verdict_as_addresses
from mesh.protocol.worker import BACKGROUND_ROLES
from mesh.wire.v1 import peer_pb2

logger = logging.getLogger(__name__)


class RequestServers(Protocol):
    """The methods of `mesh.daemon.serving.servers.JobServers` that a host calls."""

    async def configure(self, request: peer_pb2.ConfigureRequest) -> bytes: ...
    def reports(self, request: peer_pb2.ReportsRequest) -> AbstractAsyncContextManager[AsyncIterator[bytes]]: ...
    def connected(self, request: peer_pb2.ConnectRequest) -> None: ...
    def drop_revoked(self, site: str) -> None: ...


class PeerService:
    """Handles the calls that job owners make to this peer: load shards, connect workers, start requests, release jobs.

    The local implementation of `mesh.daemon.jobs.peers.PeerCalls`.
    """

    def __init__(
        self,
        load: SiteLoad,
        pool: WorkerPool,
        *,
        supervisor: WorkerSupervisor,
        loader: Loader,
        links: WorkerLinks,
        fencing: Fencing,
        displace: Callable[[peer_pb2.DisplaceRequest], Awaitable[None]],
        prefixes: SitePrefixes | None = None,
        read_prefix: Callable[[str, peer_pb2.PrefixPiece], Awaitable[bytes]] | None = None,
    ) -> None:
        """`read_prefix(site, piece)` makes that call at another site."""
        self._prefixes, self._read_prefix = prefixes, read_prefix
        self.site, self.load = load.site, load
        self._pool = pool
        self._supervisor = supervisor
        self._loader = loader
        self._links = links
        self._fencing = fencing
        self._displace = displace
        #: Whether the machine's owner has taken the devices back. No worker starts meanwhile.
        self.is_paused = False
        self.cache = WorkerCache(load, pool, supervisor)
        self.inventory = supervisor.inventory
        #: The site's request servers, and what takes a `reroute`. They are made later, because they use this service.
        self.servers: RequestServers | None = None
        self.on_reroute: Callable[[peer_pb2.RerouteRequest], None] = lambda request: None

    async def drain(self) -> None:
        """Before this peer leaves, refuse new shards and wait until no worker is left. The caller sets the timeout.

        An owner that has migrated its job away does not return for the old workers, so leases expire at once.
        """
        self.cache.lease_s, self.cache.is_open = 0.0, False
        await self.load.idle()

    async def vacate(self, why: str = "is paused") -> None:
        """End all workers for a pause or a sleep. Their owners recover as from any lost worker."""
        failure = peer_pb2.FailureEvent(reason=f"{self.site} {why}", fatal=True)
        async with trio.open_nursery() as nursery:
            for job in self.load.jobs:
                epoch = peer_pb2.Epoch(counter=job.epoch[0], owner=job.epoch[1])
                for device, listener in product(job.reserved_bytes, job.listeners):
                    listener.send_nowait(peer_pb2.WorkerEvent(device=device, epoch=epoch, failure=failure))
                nursery.start_soon(self._supervisor.end_job, job, frozenset())

    async def prepare(self, request: peer_pb2.PrepareRequest, progress: ProgressListener) -> LoadedShard:
        """Load one shard on a device of this site. Raises PlanError if memory is short, WorkerError if the worker
        fails.
        """
        self._check_open()
        job = await self._begin(request)
        if request.workload == FILES:
            await self._fetch(request, job, progress)
            return LoadedShard({FILES: b""})  # an event with addresses ends the call
        if not job.listeners:
            job.orphaned_at = trio.current_time()  # the owner is alive, and is subscribing concurrently
        local = self.load.capacity.of(request.device)
        if request.workload == RECOMPUTE:
            return LoadedShard(verdict_as_addresses(await self._recompute(request, job, local, progress)))
        if request.workload:
            reserve = partial(self._reserved_for_workload, request, job, progress)
            return await self._supervisor.workload(request.workload).prepare(request, job, reserve, progress)
        assignment = read_assignment(request.assignment, job.name, job.epoch)
        host = next((each for each in self.load.devices if each.device.name == local.device.host), None)
        own = self._loader.place(assignment, local, host)
        own = replace(own, ggml_members=self.load.capacity.members(request.device, own))
        memory_bytes = own.memory_bytes
        if request.grows:
            memory_bytes += job.given_up_bytes(request.device, own)

        if not request.grows:
            self.cache.adopt(request, job, own)
            await self.cache.make_slot(job, request.device)
            job = self._admit(request)
        demands = {} if request.grows else self.load.capacity.demands(job, request.device, own)
        for slot, needed in {request.device: memory_bytes, **demands}.items():
            if needed > self.load.capacity.room_bytes(job, slot):  # an owner does not wait for a slow release
                await self._supervisor.wait_for_exits(slot)
                job = await self._begin(request)
        for other, needed in demands.items():
            await self.load.spare.make_space(job, other, needed, progress)
            job = self._admit(request)
        await self._make_space(request, job, request.device, memory_bytes, progress)
        loading = job.while_loading(request.device, own)
        if not request.grows:
            job.shards[request.device] = loading
        async with self._supervisor.reserved(
            job, request.device, memory_bytes, serves=request.grows, spare_bytes=own.spare_bytes
        ):
            try:
                loaded = await self._loader.load(own, request, progress)
            except WorkerError as error:
                if own.members:
                    self.load.capacity.note_group_failure(request.device, own, str(error))
                elif is_device_fault(error):
                    self.load.capacity.note_fault(request.device, own.model, error)
                raise
        if loading is not own and job.shards.get(request.device) is loading:
            job.shards[request.device] = own
            self.load.notify()
        return loaded

    def _check_open(self) -> None:
        if not self.cache.lease_s:
            raise PeerUnreachable(f"{self.site} is leaving the mesh")
        if self.is_paused:
            raise PlanError(f"{self.site} is paused")

    async def _fetch(self, request: peer_pb2.PrepareRequest, job: HostedJob, progress: ProgressListener) -> None:
        """Get a shard's files onto the disk, without touching any worker. A pause ends that."""
        part = read_assignment(request.assignment, job.name, job.epoch)

        async def watch() -> None:
            while True:
                await trio.sleep(LEASE_S / 5)
                self._check_open()

        self.load.loading += not request.spare  # a spare copy keeps no site awake
        try:
            await first_of(partial(self._loader.fetch, part, request, progress), watch)
        finally:
            self.load.loading -= not request.spare

    async def _recompute(
        self, request: peer_pb2.PrepareRequest, job: HostedJob, local: LocalDevice, progress: ProgressListener
    ) -> bytes:
        """Recompute another site's sample of a stage, in memory that no job holds."""
        own = placed(read_assignment(request.assignment, job.name, job.epoch), local)
        async with self._supervisor.reserved(job, request.device, own.memory_bytes):
            found = await self._loader.recompute(own, request, progress)
        await self._supervisor.end_worker(job, request.device)
        return found

    async def sample(self, request: peer_pb2.SampleRequest) -> bytes:
        """Return the rows that a job's local worker has computed for the request of `mesh verify`."""
        job = self._admit(request)
        return await self._pool.sample(job.name, job.epoch, request.device, request.request, request.end)

    @asynccontextmanager
    async def _reserved_for_workload(
        self, request: peer_pb2.PrepareRequest, job: HostedJob, progress: ProgressListener, slot: str, memory_bytes: int
    ) -> AsyncIterator[None]:
        """Make room for a workload's worker that loads during the block, and reserve its memory."""
        await self._make_space(request, job, slot, memory_bytes, progress)
        async with self._supervisor.reserved(job, slot, memory_bytes):
            yield

    async def _make_space(
        self,
        request: peer_pb2.PrepareRequest,
        job: HostedJob,
        slot: str,
        memory_bytes: int,
        progress: ProgressListener,
    ) -> None:
        """Wait until other jobs have released enough spare memory for a worker.

        Raises PlanError on timeout, and WorkerError if the epoch has ended meanwhile.
        """
        has_waited = await self.load.spare.make_space(job, slot, memory_bytes, progress)
        if has_waited and self._admit(request) is not job:
            raise WorkerError(f"job {request.job} has ended at {self.site} while it waited for memory")

    async def publish(self, request: peer_pb2.PublishRequest) -> peer_pb2.Published:
        """Convert the local result of a job, such as a training's checkpoint, into a model. Raises MeshError."""
        return await self._supervisor.workload(request.training.workload).publish(request)

    async def connect(self, request: peer_pb2.ConnectRequest) -> None:
        """Open a shard's channels to its neighbours, each with the delay that this site emulates.

        If the request includes a `shard`, that shard is prepared first.
        """
        if request.shard:
            await self._prepare_shard(request)
        job = self._admit(request)
        for neighbour in request.neighbours:
            await self._links.complete(neighbour, self._pool.place)
        sites = frozenset(each.name.split("/")[0] for each in request.neighbours)
        if any(each.role in BACKGROUND_ROLES for each in request.neighbours):
            sites |= job.neighbours.get(request.device, frozenset())  # keep the ring's existing neighbours
        job.neighbours[request.device], job.connected_in[request.device] = sites, job.epoch
        await self._pool.connect(
            job.name, job.epoch, request.device, request.neighbours, request.resumed, site=self.site
        )
        if self.servers is not None:
            self.servers.connected(request)

    async def _prepare_shard(self, request: peer_pb2.ConnectRequest) -> None:
        job = await self._begin(request)
        await self.prepare(
            peer_pb2.PrepareRequest(
                job=request.job, epoch=request.epoch, device=request.device, assignment=request.shard
            ),
            unheard,
        )
        with trio.move_on_after(LEASE_S):  # the owner is subscribing concurrently, and must not miss a token
            await job.subscribed()
            return
        raise WorkerError(f"nobody listens to job {request.job} at {self.site}")

    async def configure(self, request: peer_pb2.ConfigureRequest, timeout_s: float = math.inf) -> bytes:
        """Configure this site's server of a job's requests, and return its reply."""
        await trio.lowlevel.checkpoint()
        return await self._servers().configure(request)

    def reports(self, request: peer_pb2.ReportsRequest) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Stream the reports of that server."""
        return self._servers().reports(request)

    def _servers(self) -> RequestServers:
        if self.servers is None:
            raise WorkerError(f"{self.site} serves no requests")
        return self.servers

    async def reroute(self, request: peer_pb2.RerouteRequest) -> None:
        """Learn from a job's owner which sites serve the job's requests now."""
        self.on_reroute(request)

    async def check_holder(self, request: OfJob) -> None:
        """Raise WorkerError if a job has workers here that obey another owner than the caller, which still answers."""
        if (term := self.load.jobs.term(request)) is not None and term.holder != request.epoch.owner:
            await self._fencing.claim(request)
            self.load.notify()

    async def start_request(self, request: peer_pb2.StartRequest) -> None:
        """Have a job's local worker begin or resume a generation request."""
        job = self._admit(request)
        await self._pool.start_request(job.name, request)

    async def stop_request(self, request: peer_pb2.StopRequest) -> None:
        """Have a job's local worker end a generation request early."""
        job = self._admit(request)
        await self._pool.stop_request(job.name, job.epoch, request.device, request.request)

    async def list_prefixes(self, request: peer_pb2.PrefixFolders) -> Mapping[str, int]:
        """The size in bytes of each entry in some folders of the site's disk tier, by its path."""
        return {} if self._prefixes is None else await self._prefixes.entries(request.paths)

    async def copy_prefixes(self, request: peer_pb2.PrefixCopy) -> None:
        """Copy entries from another site's disk tier to that of this peer's site."""
        if self._prefixes is not None and self._read_prefix is not None:
            await self._prefixes.copy(request.paths, partial(self._read_prefix, request.site))

    async def read_prefix(self, request: peer_pb2.PrefixPiece) -> bytes:
        """A piece of an entry of the site's disk tier: see `SitePrefixes.read`."""
        return b"" if self._prefixes is None else await self._prefixes.read(request.path, request.offset)

    def drop_prefixes(self) -> None:
        """Have the rings with workers here drop their prefixes. Only a ring's first stage can, so its owner is told."""
        self.cache.drop_caches()
        for job in self.load.jobs:
            for listener in list(job.listeners):
                listener.send_nowait(peer_pb2.WorkerEvent(drop_prefixes=True))

    async def release(self, request: peer_pb2.ReleaseRequest) -> None:
        """Let a ring's local workers go, except those on the devices in `request.keep`."""
        if self.load.jobs.term(request) is None:
            return
        job = await self._begin(request)
        if (shard := job.shards.get(request.failed_group)) is not None and shard.members:
            self.load.capacity.note_group_failure(request.failed_group, shard, request.group_failure)
        await self.cache.release(request, job)

    async def pre_vote(self, request: peer_pb2.PreVoteRequest) -> None:
        """Return if the caller may take over a job whose owner is lost. Raises as `Fencing.pre_vote`."""
        await self._fencing.pre_vote(request)

    async def drop_revoked(self, site: str) -> None:
        """A site's key was revoked: end its jobs here, and all channels to its workers."""
        if self.servers is not None:
            self.servers.drop_revoked(site)
        async with trio.open_nursery() as nursery:
            for job in self.load.jobs:
                if job.epoch[1] == site:
                    nursery.start_soon(self._supervisor.end_job, job, frozenset())
                    continue
                for device, sites in job.neighbours.items():
                    if site in sites and device in job.reserved_bytes:
                        nursery.start_soon(self._hang_up, job, device)

    async def _hang_up(self, job: HostedJob, device: str) -> None:
        """Close one worker's channels. Errors are only logged, so that other workers are not affected."""
        try:
            await self._pool.abort(job.name, job.epoch, device)
        except MeshError as error:
            logger.warning("job %s: a worker kept its channels for now: %s", job.name, error)

    async def displace(self, request: peer_pb2.DisplaceRequest) -> None:
        """Preempt a job that this peer owns, for a job of higher priority.

        Raises RequestError unless the job's priority is lower than the request's.
        """
        await self._displace(request)

    async def measure(self, site: str, backends: Sequence[str]) -> str:
        """Measure the transport `backends` from this site to `site`, and return the name of the fastest."""
        return await self._links.measure(site, backends)

    async def reach(self, site: str, address: bytes) -> str:
        """Test whether this site can connect to a worker of `site`. Returns the reason for a failure, or ""."""
        return await self._links.reach(site, address)

    async def relay(self, request: peer_pb2.RelayRequest, caller: str = "") -> peer_pb2.RelayReply:
        """Open a relay to another site on behalf of `caller` (default: this site). Returns the address to
        connect to.
        """
        return await self._links.relay(request, caller or self.site)

    async def ping(self, timeout_s: float, *, late: bool = False) -> None:
        """Answer a liveness probe. `late` means that a job's next token is overdue, so suspended local workers are
        looked for.
        """
        if late:
            self._pool.doubt()
        await trio.lowlevel.checkpoint()

    @asynccontextmanager
    async def events(self, request: peer_pb2.EventsRequest) -> AsyncIterator[AsyncIterator[peer_pb2.WorkerEvent]]:
        """Subscribe to the events of the job's local workers. The subscription keeps the workers alive."""
        job = await self._begin(request)
        send, receive = trio.open_memory_channel[peer_pb2.WorkerEvent](math.inf)
        job.subscribe(send, request.server)
        try:
            yield receive
        finally:
            job.listeners.discard(send)
            if not job.listeners:
                job.orphaned_at = job.orphaned_at or trio.current_time()

    @asynccontextmanager
    async def results(
        self, request: peer_pb2.ResultsRequest, caller: str = ""
    ) -> AsyncIterator[AsyncIterator[peer_pb2.WorkerEvent]]:
        """Give the site `caller` (default: this one) the tokens and failures of a ring's local workers in one epoch.

        Raises NotAllowed unless the owner has named that site as the ring's server, and WorkerError.
        """
        found = None
        with trio.move_on_after(LEASE_S):  # the owner is subscribing concurrently
            while (job := self._ring_held_by(request.job, request.holder)) is None:  # noqa: ASYNC110 - rare and short
                await trio.sleep(LEASE_S / 500)
            found = await job.results_of((request.counter, request.holder))
        if found is None:
            raise WorkerError(f"{self.site} has no worker in epoch {request.counter} of job {request.job}")
        if found.server != (caller or self.site):
            raise NotAllowed(f"only the site that serves the requests of job {request.job} may read its results")
        with found.receive:
            async with aclosing(with_joined_tokens(found.receive)) as joined:
                yield joined

    def _ring_held_by(self, ring: str, holder: str) -> HostedJob | None:
        return next((job for job in self.load.jobs if (job.id, job.epoch[1]) == (ring, holder) and job.listeners), None)

    async def run(self) -> None:
        """Forward the workers' events, and enforce their leases. Runs until cancelled."""
        async with trio.open_nursery() as nursery:
            self.load.spare.end_idle = lambda job, slots: nursery.start_soon(self.cache.end_idle, job, slots)
            nursery.start_soon(self._supervisor.forward_events, nursery)
            nursery.start_soon(self._watch_leases)

    async def _watch_leases(self) -> None:
        workers = self.inventory()
        while True:
            await trio.sleep(LEASE_S / 5)
            self.load.update(trio.current_time())
            if workers != (workers := self.inventory()):  # a load may end that nobody waits for
                self.load.notify()
            for job in self.load.jobs:
                for listener in list(job.listeners):
                    # Send a heartbeat even if no worker runs yet: silence must mean that the peer is gone.
                    listener.send_nowait(peer_pb2.WorkerEvent(alive=peer_pb2.AliveEvent()))
                await self.cache.expire(job)

    async def _begin(self, request: OfJob) -> HostedJob:
        """Admit a request that may be the first of its term or of its ring here."""
        before = self.load.jobs.term(request)
        await self._fencing.claim(request)
        self.cache.begin_epoch(request)
        if self.load.jobs.term(request) != before:
            self.load.notify()
        job = self._admit(request)
        job.term = request.epoch.term
        return job

    def _admit(self, request: OfJob) -> HostedJob:
        return self.load.jobs.admit(request)
