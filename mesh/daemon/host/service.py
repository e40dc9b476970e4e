"""The host's service for job owners: runs their workers and forwards the workers' events.

An owner's subscription to a job's events acts as a lease on the workers. If there is no subscriber, because the owner
died or lost contact, the workers are stopped after `LEASE_S`. Until then a successor that the owner appointed can take
over (`mesh.daemon.owner.succession`).

A job belongs to the site that deployed it here: the owner in each request's epoch, which must be the authenticated
caller (`mesh.daemon.host.requests`). Owners choose their job ids, so a job is identified by owner and id. A request
never affects another owner's job, whatever id or counter it contains.
"""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import product
from types import MappingProxyType

import trio

from mesh.daemon.host.activity import Activity
from mesh.daemon.host.hosted import HostedJob, HostedJobs, OfJob
from mesh.daemon.host.links import WorkerLinks
from mesh.daemon.host.loading import Loader
from mesh.daemon.host.requests import read_assignment
from mesh.daemon.host.site_devices import SiteDevices, placed
from mesh.daemon.host.spare_memory import SpareMemory
from mesh.daemon.host.weights.weights import SiteWeights
from mesh.daemon.host.workers import WorkerPool
from mesh.daemon.host.workloads import HostedWorkload, WorkerSlots
from mesh.daemon.jobs.appointments import Appointment
from mesh.daemon.jobs.drafts import FILES
from mesh.daemon.jobs.model import Inspector
from mesh.daemon.jobs.peers import LoadedShard, ProgressListener, unheard
from mesh.devices.local import LocalDevice
from mesh.errors import (
    JobNotFound,
    MeshError,
    ModelMissing,
    NotAllowed,
    PeerUnreachable,
    PlanError,
    RequestError,
    WorkerError,
    is_device_fault,
)
from mesh.protocol.samples import RECOMPUTE
from mesh.protocol.worker import BACKGROUND_ROLES
from mesh.wire.v1 import peer_pb2
from topology.plan import device_of

#: How long a job's workers outlive the last subscriber of its events. A recovery subscribes again within milliseconds.
LEASE_S = 5.0

logger = logging.getLogger(__name__)


async def always_responds(site: str) -> bool:
    """The default liveness check (`responds`): always True, so a site counts as alive while its connection is open."""
    return True


async def cleared(device: str) -> None:
    """The default wait for other users of a device to free its memory. Returns at once, because only jobs use the
    devices.
    """


class PeerService:
    """Handles the calls that job owners make to this peer: load shards, connect workers, start requests, release jobs.

    The local implementation of `mesh.daemon.jobs.peers.PeerCalls`.
    """

    def __init__(
        self,
        site: str,
        pool: WorkerPool,
        devices: Iterable[LocalDevice],
        *,
        links: WorkerLinks,
        on_load: Callable[[], None],
        inspector: Inspector,
        displace: Callable[[peer_pb2.DisplaceRequest], Awaitable[None]],
        appoints: Callable[[str, str, str, bytes], bool] = lambda job, owner, site, proof: False,
        responds: Callable[[str], Awaitable[bool]] = always_responds,
        weights: SiteWeights | None = None,
        workloads: Mapping[str, Callable[[WorkerSlots], HostedWorkload]] = MappingProxyType({}),
        cleared: Callable[[str], Awaitable[None]] = cleared,
        learn_drafts: bool = False,
        prefix_folder: tuple[object, ...] = (),
    ) -> None:
        """Create the service. The less obvious arguments:

        - `responds(site)` returns whether a site is alive as seen from here.
        - `appoints(job, owner, site, proof)` verifies that a job's owner appointed a site as its successor.
        - `weights` locates and fetches models. Without it, a model is opened by the name in its assignment.
        - `workloads` maps each kind of job other than serving, such as training, to a factory of its host.
        - `cleared(device)` waits until the device's other users have vacated the memory that jobs have reserved.
        - `learn_drafts` allows draft models here to be distilled from completions.
        - `prefix_folder`: see `Assignment`.
        """
        self._cleared = cleared
        self._learn_drafts, self._prefix_folder = learn_drafts, prefix_folder
        self._loader = Loader(pool, inspector, weights)
        self._jobs = HostedJobs(site)
        self._devices = SiteDevices(site, self._jobs)
        self.spare = SpareMemory(site, self._jobs, self._devices)
        self.site = site
        self._pool = pool
        self._links = links
        slots = WorkerSlots(pool, self._devices, self._end_one)
        self._workloads = {name: make(slots) for name, make in workloads.items()}
        self.use(devices)
        self._on_load = on_load
        self._displace = displace
        self._appoints = appoints
        self._responds = responds
        self._loading = 0
        #: Whether the machine's owner has taken the devices back. No worker starts meanwhile.
        self.is_paused = False
        self._lease_s = LEASE_S
        self._load_changed = trio.Event()

    @property
    def devices(self) -> list[LocalDevice]:
        """The site's devices. Their free memory accounts for other programs, but not for jobs' reservations."""
        return list(self._devices)

    def use(self, devices: Iterable[LocalDevice]) -> None:
        """Replace the site's list of devices."""
        self._devices.use(devices)
        self._activity = Activity(self._devices.decoding())

    def calibrated(self, devices: Iterable[LocalDevice]) -> None:
        """Update the devices' speeds from a new calibration."""
        self._devices.calibrated(devices)
        self._activity.calibrated(self._devices.decoding())

    def free_bytes(self) -> dict[str, int]:
        """The free memory of each device, by name."""
        return self._devices.free_bytes()

    def devices_in_use(self) -> set[str]:
        """The devices on which jobs or tasks hold memory."""
        return self._devices.in_use() | self.spare.lent_bytes().keys()

    def set_free_bytes(self, free_bytes: Mapping[str, int]) -> None:
        """Update how much memory other programs leave free on each device."""
        self._devices.set_free_bytes(free_bytes)
        self._loads_changed()

    def slowdowns(self) -> dict[str, float]:
        """Each device's ratio of measured to calibrated decode time, for the devices that are slow enough to report."""
        return dict(self._activity.slowdowns)

    def busy_devices(self) -> frozenset[str]:
        """The devices that have computed for most of the last seconds."""
        return self._activity.busy

    @property
    def busy(self) -> bool:
        """Whether any local worker is loading weights, or has computed a step in the last few seconds."""
        return self._loading > 0 or self.stepping

    @property
    def stepping(self) -> bool:
        """Whether any local worker has computed a step in the last few seconds."""
        return self._activity.is_stepping(trio.current_time())

    def learning(self) -> list[tuple[HostedJob, str]]:
        """The (job, device) of each local worker that records completions to distil its draft model."""
        return [
            (job, device)
            for job in self._jobs
            for device, own in job.shards.items()
            if own.draft is not None and own.draft.learns and device in job.reserved_bytes
        ]

    async def drain(self) -> None:
        """Before this peer leaves, refuse new shards and wait until no worker is left. The caller sets the timeout.

        An owner that has migrated its job away does not return for the old workers, so leases expire at once.
        """
        self._lease_s = 0.0
        await self.idle()

    async def vacate(self) -> None:
        """End all workers for a pause. Their owners recover as from any lost worker."""
        failure = peer_pb2.FailureEvent(reason=f"{self.site} is paused", fatal=True)
        async with trio.open_nursery() as nursery:
            for job in self._jobs:
                epoch = peer_pb2.Epoch(counter=job.epoch[0], owner=job.epoch[1])
                for device, listener in product(job.reserved_bytes, job.listeners):
                    listener.send_nowait(peer_pb2.WorkerEvent(device=device, epoch=epoch, failure=failure))
                nursery.start_soon(self._end, job, frozenset())

    async def idle(self) -> None:
        """Wait until this peer has no workers. The caller sets the timeout."""
        while any(job.reserved_bytes for job in self._jobs):
            await self._load_changed.wait()

    async def prepare(self, request: peer_pb2.PrepareRequest, progress: ProgressListener) -> LoadedShard:
        """Load one shard on a device of this site. Raises PlanError if memory is short, WorkerError if the worker
        fails.
        """
        if not self._lease_s:
            raise PeerUnreachable(f"{self.site} is leaving the mesh")
        if self.is_paused:
            raise PlanError(f"{self.site} is paused")
        job = self._admit(request, begins=True)
        if not job.listeners:
            job.orphaned_at = trio.current_time()  # the owner is alive, and is subscribing concurrently
        local = self._devices.of(request.device)
        if request.workload == FILES:
            await self._loader.fetch(
                read_assignment(request.assignment, job.name, job.epoch, files_only=True), request.weights, progress
            )
            return LoadedShard({FILES: b""})  # an event with addresses ends the call
        if request.workload == RECOMPUTE:
            return LoadedShard({RECOMPUTE: await self._recompute(request, job, local, progress)})
        if request.workload:
            reserve = partial(self._reserved_for_workload, request, job, progress)
            return await self._workload(request.workload).prepare(request, job, reserve, progress)
        assignment = read_assignment(request.assignment, job.name, job.epoch)
        host = next((each for each in self._devices if each.device.name == local.device.host), None)
        own = placed(assignment, local, learns=self._learn_drafts, host=host, prefix_folder=self._prefix_folder)
        memory_bytes = own.memory_bytes
        if request.grows:
            memory_bytes += job.given_up_bytes(request.device, own)
        if own.host_bytes and not request.grows:
            slot, host_bytes = self._devices.host_demand(job, request.device, own.host_bytes)
            await self.spare.make_space(job, slot, host_bytes, progress)
            job = self._admit(request)
        await self._make_space(request, job, request.device, memory_bytes, progress)
        if not request.grows:
            job.shards[request.device] = own
        async with (
            self._reserved(job, request.device, memory_bytes, serves=request.grows, spare_bytes=own.spare_bytes),
            self._ended_with(job, request.device),
        ):
            try:
                return await self._loader.load(own, request, progress)
            except WorkerError as error:
                if is_device_fault(error):
                    self._devices.note_fault(request.device, own.model, error)
                raise

    async def _recompute(
        self, request: peer_pb2.PrepareRequest, job: HostedJob, local: LocalDevice, progress: ProgressListener
    ) -> bytes:
        """Recompute another site's sample of a stage, in memory that no job holds."""
        own = placed(read_assignment(request.assignment, job.name, job.epoch), local, learns=False)
        async with self._reserved(job, request.device, own.memory_bytes), self._ended_with(job, request.device):
            found = await self._loader.recompute(own, request, progress)
        await self._end_one(job, request.device)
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
        async with self._reserved(job, slot, memory_bytes), self._ended_with(job, slot):
            yield

    async def _make_space(
        self, request: peer_pb2.PrepareRequest, job: HostedJob, slot: str, memory_bytes: int, progress: ProgressListener
    ) -> None:
        """Wait until other jobs have released enough spare memory for a worker.

        Raises PlanError on timeout, and WorkerError if the epoch has ended meanwhile.
        """
        if await self.spare.make_space(job, slot, memory_bytes, progress) and self._admit(request) is not job:
            raise WorkerError(f"job {request.job} has ended at {self.site} while it waited for memory")

    @asynccontextmanager
    async def _reserved(
        self, job: HostedJob, slot: str, memory_bytes: int, *, serves: bool = False, spare_bytes: int = 0
    ) -> AsyncIterator[None]:
        """Reserve device memory for a worker that loads during the block. Raises PlanError if memory is short.

        If loading fails, the worker is stopped, with two exceptions: it still `serves` its old layers, or it received
        no command because the owner must first say where the model is (ModelMissing).
        """
        self._devices.check_capacity(job, slot, memory_bytes)
        before_bytes = job.reserved_bytes.get(slot, 0)
        before_spare = job.spare_bytes.get(slot, 0)
        # A shrinking worker keeps its old KV caches until loading finishes.
        leaving_bytes = max(0, min(before_spare, before_bytes - memory_bytes))
        job.reserved_bytes[slot], job.spare_bytes[slot] = memory_bytes + leaving_bytes, spare_bytes + leaving_bytes
        job.begun[slot] += not serves
        begun = job.begun[slot]
        self._loads_changed()
        self._loading += 1
        try:
            await self._cleared(device_of(slot))
            yield
            if leaving_bytes and job.begun[slot] == begun and slot in job.reserved_bytes:
                job.reserved_bytes[slot], job.spare_bytes[slot] = memory_bytes, spare_bytes
                self._loads_changed()
        except MeshError as error:
            # A worker of an earlier epoch may still exist. If `begun` has changed, a newer worker owns the slot.
            stays = serves or (isinstance(error, ModelMissing) and before_bytes > 0)
            if job.begun[slot] == begun and stays and slot in job.reserved_bytes:
                job.reserved_bytes[slot], job.spare_bytes[slot] = before_bytes, before_spare
                self._loads_changed()
            elif job.begun[slot] == begun:
                await self._end_worker(job, slot)
                self._loads_changed()
            raise
        finally:
            self._loading -= 1

    @asynccontextmanager
    async def _ended_with(self, job: HostedJob, device: str) -> AsyncIterator[None]:
        """On leaving the block, stop the worker started in it if its job has been released meanwhile."""
        try:
            yield
        finally:
            now = self._jobs.by_name.get(job.name)
            if now is None or device not in now.reserved_bytes:
                with trio.CancelScope(shield=True):
                    await self._pool.release(job.name, device)

    async def publish(self, request: peer_pb2.PublishRequest) -> peer_pb2.Published:
        """Convert the local result of a job, such as a training's checkpoint, into a model. Raises MeshError."""
        return await self._workload(request.training.workload).publish(request)

    def _workload(self, name: str) -> HostedWorkload:
        if name not in self._workloads:
            raise RequestError(f"{self.site} runs no {name!r}: it may have an older version")
        return self._workloads[name]

    async def connect(self, request: peer_pb2.ConnectRequest) -> None:
        """Open a shard's channels to its neighbours, each with the delay that this site emulates.

        If the request includes a `shard`, that shard is prepared first. Any generation requests that it includes are
        started last.
        """
        if request.shard:
            await self._prepare_shard(request)
        job = self._admit(request)
        for neighbour in request.neighbours:
            await self._links.complete(neighbour, self._pool.place)
        sites = frozenset(each.name.split("/")[0] for each in request.neighbours)
        if any(each.role in BACKGROUND_ROLES for each in request.neighbours):
            sites |= job.neighbours.get(request.device, frozenset())  # keep the ring's existing neighbours
        job.neighbours[request.device] = sites
        await self._pool.connect(
            job.name, job.epoch, request.device, request.neighbours, request.resumed, site=self.site
        )
        for each in request.requests:
            with suppress(MeshError):  # the owner retries a request that gets no token, and then sees the error
                await self.start_request(each)

    async def _prepare_shard(self, request: peer_pb2.ConnectRequest) -> None:
        job = self._admit(request)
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

    async def start_request(self, request: peer_pb2.StartRequest) -> None:
        """Have a job's local worker begin or resume a generation request."""
        job = self._admit(request)
        await self._pool.start_request(job.name, request)

    async def stop_request(self, request: peer_pb2.StopRequest) -> None:
        """Have a job's local worker end a generation request early."""
        job = self._admit(request)
        await self._pool.stop_request(job.name, job.epoch, request.device, request.request)

    async def release(self, request: peer_pb2.ReleaseRequest) -> None:
        """Stop the job's local workers, except those on the devices in `request.keep`."""
        if self._jobs.find(request) is not None:
            await self._end(self._admit(request), frozenset(request.keep))

    async def inherit(self, request: peer_pb2.InheritRequest) -> None:
        """Make the caller the owner of a job whose previous owner is lost.

        Raises NotAllowed if that owner did not appoint the caller, JobNotFound if the job is unknown here, and
        RequestError if another successor has taken over or the previous owner still looks alive from here.
        """
        try:
            former = Appointment.read(request.appointment).owner
        except ValueError as error:
            raise RequestError(f"the appointment is {error}") from None
        owner = request.epoch.owner
        if not self._appoints(request.job, former, owner, request.appointment):
            raise NotAllowed(f"{former} did not appoint {owner} as its successor for job {request.job}")
        job = self._jobs.of(former, request.job)
        if job is None:
            raise JobNotFound(f"{self.site} has no worker for job {request.job} of {former}")
        # A live owner is also unsubscribed between two epochs.
        if job.epoch[1] == former and (job.listeners or request.only_silent) and await self._responds(former):
            raise RequestError(f"job {request.job}: {former} is not lost, it listens to {self.site}")
        if (job := self._jobs.inherit(request.job, former, owner)) is not None:
            for listener in job.listeners:
                listener.close()  # the former owner's subscription; that owner may merely be unreachable
            job.listeners.clear()
            job.orphaned_at = trio.current_time()

    async def drop_revoked(self, site: str) -> None:
        """A site's key was revoked: end its jobs here, and all channels to its workers."""
        async with trio.open_nursery() as nursery:
            for job in self._jobs:
                if job.epoch[1] == site:
                    nursery.start_soon(self._end, job, frozenset())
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
        job = self._admit(request, begins=True)
        send, receive = trio.open_memory_channel[peer_pb2.WorkerEvent](math.inf)
        job.subscribe(send)
        try:
            yield receive
        finally:
            job.listeners.discard(send)
            if not job.listeners:
                job.orphaned_at = trio.current_time()

    def observe(self, request: OfJob) -> trio.MemoryReceiveChannel[peer_pb2.WorkerEvent]:
        """The events of a job's workers until its epoch or a worker ends. Raises WorkerError if it has none here."""
        job = self._jobs.find(request)
        if job is None or not job.shards or job.epoch != (request.epoch.counter, request.epoch.owner):
            raise WorkerError(f"{self.site} has no worker in that epoch of job {request.job}")
        send, receive = trio.open_memory_channel[peer_pb2.WorkerEvent](math.inf)
        job.observers.add(send)
        return receive

    def report(self, request: OfJob, load: peer_pb2.DirectEvent) -> None:
        """Send a job's owner the load that this site has put on its ring."""
        if (job := self._jobs.find(request)) is not None:
            job.emit(peer_pb2.WorkerEvent(epoch=request.epoch, direct=load))

    async def run(self) -> None:
        """Forward the workers' events, and end workers without a subscriber. Runs until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._hand_on, nursery)
            nursery.start_soon(self._end_orphans)

    async def _hand_on(self, nursery: trio.Nursery) -> None:
        async for event in self._pool.events:
            job = self._jobs.by_name.get(event.job)
            workloads = self._workloads.values()
            if job is not None and event.lacks is not None:
                for each in workloads:
                    nursery.start_soon(each.fetch, job, event.message.device, event.lacks)
            elif job is not None and not any(each.absorbs(job, event.message, nursery) for each in workloads):
                message = event.message
                if message.HasField("alive"):
                    steps = message.alive.steps
                    self._activity.note(job, message.device, steps, event.decoded, trio.current_time())
                if message.HasField("failure") and message.failure.fatal and job.is_present(message):
                    job.reserved_bytes.pop(message.device, None)
                    for each in workloads:
                        each.worker_ended(job, message.device)
                    self._loads_changed()
                job.emit(message)

    async def _end_orphans(self) -> None:
        while True:
            await trio.sleep(LEASE_S / 5)
            now = trio.current_time()
            if self.spare.follow_tasks() | self._activity.update(now):
                self._on_load()
            for job in self._jobs:
                for listener in list(job.listeners):
                    # Send a heartbeat even if no worker runs yet: silence must mean that the peer is gone.
                    listener.send_nowait(peer_pb2.WorkerEvent(alive=peer_pb2.AliveEvent()))
                if job.orphaned_at is not None and now - job.orphaned_at > self._lease_s:
                    await self._end(job, frozenset())

    async def _end(self, job: HostedJob, keep: frozenset[str]) -> None:
        """Stop the job's workers, except those on the devices in `keep`. On cancellation the workers are killed."""
        try:
            async with trio.open_nursery() as nursery:
                for device in [device for device in job.reserved_bytes if device not in keep]:
                    nursery.start_soon(self._end_worker, job, device)
        finally:
            for each in () if job.reserved_bytes else self._workloads.values():
                each.job_ended(job)
            if not job.reserved_bytes and not job.listeners:
                self._jobs.drop(job)
            self._loads_changed()

    async def _end_worker(self, job: HostedJob, device: str) -> None:
        begun = job.begun[device]
        job.end_observers()
        try:
            await self._pool.release(job.name, device)
        finally:
            if job.begun[device] == begun:  # else another worker has the device and its memory now
                for each in self._workloads.values():
                    each.worker_ended(job, device)
                job.reserved_bytes.pop(device, None)
                job.shards.pop(device, None)
                self._activity.forget(job.name, device)

    async def _end_one(self, job: HostedJob, device: str) -> None:
        await self._end_worker(job, device)
        self._loads_changed()

    def _loads_changed(self) -> None:
        self._load_changed.set()
        self._load_changed = trio.Event()
        self._on_load()

    def _admit(self, request: OfJob, *, begins: bool = False) -> HostedJob:
        return self._jobs.admit(request, trio.current_time(), begins=begins)
