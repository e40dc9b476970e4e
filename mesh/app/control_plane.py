"""A peer's control plane: the workers that it runs for others, the jobs that it owns, and their succession.

It has no process, port or file of its own. The daemon gives it real ones, and the simulator simulated ones.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain

import trio

from mesh.app.datadir import DataDir
from mesh.app.members import (
    InThread,
    capabilities,
    is_serving,
    listed_by,
    ports_of,
    remember_members,
    trusts_fabric,
    watch_members,
)
from mesh.app.peer import Peer
from mesh.app.reaching import PeerDialer
from mesh.app.sleeping import work_of_devices, work_of_peer
from mesh.config import PeerConfig
from mesh.daemon.dashboard.failures import read_failures
from mesh.daemon.host.fencing import Fencing
from mesh.daemon.host.links import WorkerLinks
from mesh.daemon.host.loading import Loader, ModelFiles
from mesh.daemon.host.places import Listener, anywhere, refusal
from mesh.daemon.host.prefixes import SitePrefixes
from mesh.daemon.host.service import PeerService
from mesh.daemon.host.site_load import SiteLoad
from mesh.daemon.host.supervisor import WorkerSupervisor, cleared
from mesh.daemon.host.weights.holdings import HELD
from mesh.daemon.host.weights.weights import SiteWeights
from mesh.daemon.host.workers import WorkerPool
from mesh.daemon.jobs.appointments import Appointments
from mesh.daemon.jobs.helpers import HelperCall, Helpers
from mesh.daemon.jobs.model import Inspector, ModelInfo
from mesh.daemon.jobs.protected import ProtectedJobs
from mesh.daemon.jobs.rights import User
from mesh.daemon.network.loads import LOAD
from mesh.daemon.network.measuring import LinkMeasurer
from mesh.daemon.network.nat.paths import Switching
from mesh.daemon.network.relaying import RelayManager
from mesh.daemon.network.view import MeshView
from mesh.daemon.owner.registry import Registry, Serves
from mesh.daemon.owner.restart.keeper import JobKeeper
from mesh.daemon.owner.restart.listed import ListedModels
from mesh.daemon.owner.restart.store import JobStore
from mesh.daemon.owner.succession.replication import JobReplicator
from mesh.daemon.owner.succession.successor import Adopt, Successor
from mesh.daemon.owner.updates.rollout import Rollout
from mesh.daemon.power.entry import POWER
from mesh.daemon.power.machine import Machine
from mesh.daemon.power.service import Power
from mesh.daemon.power.sleep import IN_USE
from mesh.daemon.services.any_job import AnyJob
from mesh.daemon.services.mesh_service import MeshServicer, Read
from mesh.daemon.services.model_directory import ModelDirectory
from mesh.daemon.services.peer_service import PeerServicer, Ticketing
from mesh.daemon.services.server import Service
from mesh.daemon.services.updates import ServiceUpdates
from mesh.daemon.serving.servers import JobServers
from mesh.daemon.trust.cluster import Cluster
from mesh.daemon.trust.guard import Guard
from mesh.devices.local import LocalDevice
from mesh.errors import NotAllowed
from mesh.gossip import Gossip
from mesh.gossip.membership.absent import KnownSite
from mesh.names.folders import find_models
from mesh.protocol.job_states import ENDED, TRAINING
from mesh.training.daemon.host import TrainingHost
from mesh.training.daemon.joiners import StateTransfer
from mesh.training.daemon.owner.run import TrainingRun
from mesh.training.daemon.owner.spec import read_submission
from mesh.training.daemon.policy import Trainings
from mesh.version import RELEASE_KEY, THIS_RELEASE
from mesh.wire.v1 import mesh_pb2_grpc, peer_pb2, peer_pb2_grpc
from transport.place import BindAddress


@dataclass(frozen=True, kw_only=True)
class Surroundings:
    """The dependencies of the control plane, which a real or a simulated machine provides.

    The callbacks `inspect`, `serves` and `adopt` look up models at this site. For `listener` and `refusal` see
    `WorkerLinks`, for `cleared` `WorkerSupervisor`, and for `trainings` and `states` `TrainingHost`.
    """

    config: PeerConfig
    gossip: Gossip
    #: The nursery in which jobs run.
    nursery: trio.Nursery
    reaching: PeerDialer
    guard: Guard
    appointments: Appointments
    pool: WorkerPool
    devices: list[LocalDevice]
    place: BindAddress
    backends: Sequence[str]
    call_helper: HelperCall
    inspect: Inspector
    serves: Serves
    adopt: Adopt
    #: Returns whether a site's machine refuses connections to its peer's port, so that no peer runs there.
    refuses: Callable[[str], Awaitable[bool]]
    #: Persists served jobs across a restart.
    store: JobStore
    machine: Machine
    #: Why the site's last attempt to sleep has failed, if it has.
    sleep_failure: str = ""
    keep_paused: Callable[[bool], None] = lambda paused: None
    cluster: Cluster | None = None
    switch: Switching | None = None
    weights: SiteWeights | None = None
    #: In place of `weights`, at a simulated site with a disk.
    files: ModelFiles | None = None
    prefixes: SitePrefixes | None = None
    trainings: Trainings
    states: StateTransfer
    state_ticket: Ticketing | None = None
    listener: Listener = anywhere
    refusal: Callable[[bytes], Awaitable[str]] = refusal
    cleared: Callable[[str], Awaitable[None]] = cleared
    clock: Callable[[], float] = time.monotonic
    in_thread: InThread = trio.to_thread.run_sync
    #: Returns seconds since 1970.
    wall: Callable[[], float] = time.time
    token_hex: Callable[[int], str] = secrets.token_hex


class ControlPlane:
    """Builds and connects the components of a peer's control plane. Each depends on the earlier ones:

        service -> view -> relaying, measuring -> registry, servers -> peer -> any_job, owner, successor, keeper

    Where an earlier component calls a later one, it does so through a method of this class.
    """

    def __init__(self, s: Surroundings) -> None:
        config, gossip, reaching, weights = s.config, s.gossip, s.reaching, s.weights
        site, proves = config.site, s.appointments.prove
        self._around, files = s, weights or s.files
        #: Called whenever this peer's own jobs change.
        self.on_jobs: Callable[[], None] = lambda: None
        #: Called after each change with the bytes that jobs leave free on each device, and the spare bytes that they
        #: would give up.
        self.on_load: Callable[[Mapping[str, int], Mapping[str, int]], None] = lambda free_bytes, spare_bytes: None
        #: Each returns further work that keeps the site awake, or "".
        self.other_work: list[Callable[[], str]] = []

        links = WorkerLinks(
            site=site,
            delay_s=reaching.delay_s,
            cut=reaching.is_cut,
            measure=self._measure,
            relay=self._relay,
            ports=lambda other: ports_of(gossip, other),
            seal_inside=config.seal == "on",
            trusts_fabric=lambda other: trusts_fabric(config, gossip, other),
            listener=s.listener,
            refusal=s.refusal,
            switched=self._switched,
            bridge=self._bridge,
        )
        training = partial(
            TrainingHost, trainings=s.trainings, states=s.states, weights=weights, sealed=links.seal_inside
        )
        prefix_folder = s.prefixes.for_workers if s.prefixes else ()
        self.load = SiteLoad(site, s.devices, self._publish_load)
        self.service = PeerService(
            self.load,
            s.pool,
            supervisor=WorkerSupervisor(s.pool, self.load, {TRAINING: training}, s.cleared),
            loader=Loader(s.pool, s.inspect, files, prefix_folder=prefix_folder),
            links=links,
            fencing=Fencing(site, self.load.jobs, s.appointments.leads, self._owns),
            displace=self._displace,
            prefixes=s.prefixes if prefix_folder else None,
            read_prefix=lambda other, piece: self.view.remote(other).read_prefix(piece),
        )
        self.view: MeshView = MeshView(
            site,
            gossip,
            self.service,
            reaching.dial,
            None if files is None else files.offer,
            cut=reaching.cut,
            proves=proves,
            clock=s.clock,
            switch=s.switch,
            trusts=lambda other: s.cluster is not None and s.cluster.identity.trusts(other),
        )
        reaching.begin(self.view)
        forward = (lambda site, address: "") if s.switch is None else s.switch.forward
        check = None if reaching.proven is None else reaching.proven.check
        self.relaying = RelayManager(
            site,
            s.place,
            config.relay_mbps,
            self.view.own_address,
            reaching.delay_s,
            check=check,
            forward=forward,
            own_address=lambda: self.view.client_address(site),
        )
        self.measuring = LinkMeasurer(
            site,
            gossip,
            lambda other: self.view.remote(other).answer,
            place=s.place,
            backends=s.backends,
            busy=lambda: self.load.busy,
            enabled=config.probes,
            on_nodes=config.engine != "local",
            listener=s.listener,
            delay_s=reaching.delay_s,
        )
        self.helpers = Helpers(s.call_helper)
        self.registry = Registry(
            site,
            self.view,
            s.inspect,
            s.nursery,
            self._publish_jobs,
            helpers=self.helpers,
            serves=s.serves,
            drafters=None if weights is None else weights.drafters,
            hub=weights,
            workloads={
                TRAINING: lambda job: TrainingRun(job, self.view, self._publish_jobs, s.inspect, self.helpers.plan)
            },
            token_hex=s.token_hex,
            is_open=lambda: s.cluster is not None and s.cluster.identity.policy.is_open,
            has_identity=s.cluster is not None,
        )
        self.servers = self.service.servers = JobServers(
            site,
            self.view,
            self.service,
            self.helpers,
            s.nursery.start_soon,
            find_model=self._find_model,
            claim=self._claim,
            is_open=self.registry.is_open,
            has_identity=s.cluster is not None,
        )
        self.registry.on_give_up = self.servers.disown
        self.peer = Peer(
            wall=s.wall,
            config=config,
            gossip=gossip,
            registry=self.registry,
            view=self.view,
            service=self.service,
            cluster=s.cluster,
            guard=s.guard,
            weights=weights,
            proves=proves,
            store_pause=self._store_pause,
        )
        self.service.cache.may_go_on = self.peer.may_go_on
        self.power = self.view.sleepers = Power(
            config,
            gossip,
            self.view,
            s.machine,
            wall=s.wall,
            spawn=s.nursery.start_soon,
            revoked=self.peer.revoked_others,
            is_authority=lambda: s.cluster is not None and s.cluster.authority is not None,
            work=lambda: next(filter(None, self._work()), ""),
            failure=s.sleep_failure,
        )
        self.peer.departure = self.power.departure
        self.peer.presence.power, self.peer.presence.remembered = self.power.described, self.power.records.last_seen
        self.protected = ProtectedJobs(
            site,
            published=lambda: read_failures(gossip) | self.peer.elsewhere(),
            owns=self.registry.__contains__,
            withdrawn=self.peer.withdrawn,
            is_serving=partial(is_serving, gossip, self.view),
        )
        self.any_job = AnyJob(
            self.registry,
            self.view,
            self.peer.elsewhere,
            reaching.passing_on,
            has_identity=s.cluster is not None,
            servers=self.servers,
            token_hex=s.token_hex,
            restart_wait_s=config.restart_wait_s,
            failed=partial(read_failures, gossip),
            protected=self.protected,
            cache_salt=s.prefixes.salt if s.prefixes else lambda user: b"",
        )
        self.service.on_reroute = self.any_job.reroute
        #: Resolves the names of models; None in a simulation, which has no files.
        self.directory: ModelDirectory | None = None
        if weights is not None:
            weights.shares_spares = self.view.shares_spares
            weights.names.is_open = self.registry.is_open
            weights.sharing.live_jobs, weights.sharing.owns = self._live_jobs, self.registry.__contains__
            self.view.recognised = weights.local.recognised
            self.registry.foreign_inspector = partial(weights.inspect, is_foreign=True)
            self.any_job.is_shared_model = weights.names.is_shared_model
            weights.local.asleep = partial(self.power.entries, HELD)
            weights.local.may_sleep = lambda site: bool(self.power.records.power(site).idle_s)
            self.directory = self.registry.sources = ModelDirectory(
                self.registry,
                weights,
                self.view,
                self.peer.elsewhere,
                models=config.models,
                aliases=config.aliases,
                find_files=partial(
                    find_models, config.models, config.model_stores, config.data_dir.absolute() / "stores"
                ),
                prefixes=s.prefixes,
                keep_alive_s=config.keep_alive,
                modelfiles=config.data_dir / "modelfiles",
            )
        self.view.known_labels = self.peer.presence.labels
        self.owner = JobReplicator(self.registry, self.view, s.appointments, self._publish_jobs)
        self.successor = Successor(
            site,
            self.registry,
            self.view,
            self.helpers,
            jobs=self.peer.claimed,
            on_orphans=self.peer.publish_orphans,
            withdrawn=self.peer.withdrawn,
            follow=lambda other, request: self.view.remote(other).follow(request),
            adopt=s.adopt,
            refuses=s.refuses,
            wall=s.wall,
            revoked_signer=s.appointments.revoked_signer,
        )
        self.keeper = JobKeeper(
            site,
            s.store,
            self.registry,
            self.view,
            inspect=self._inspect_stored,
            adopt=s.adopt,
            resolve=self._resolve,
            claimed=self.peer.claimed,
            withdrawn=self.peer.withdrawn,
            on_change=self._publish_jobs,
            wall=s.wall,
            wait_s=config.restart_wait_s,
        )
        self.peer.tombstones = self.keeper.tombstones
        self.rollout = Rollout(
            self.registry, self.view, services=self.any_job.services, withdrawn=self.peer.withdrawn, wall=s.wall
        )
        self.updates = ServiceUpdates(
            self.registry,
            self.view,
            self.any_job,
            self.rollout,
            on_change=self._publish_jobs,
            wall=s.wall,
            stored=self.keeper.flush,
        )
        self.listed = ListedModels(
            site,
            config.serve,
            self.registry,
            self.keeper,
            elsewhere=self.peer.elsewhere,
            withdrawn=self.peer.withdrawn,
            lists=partial(listed_by, gossip, self.view),
            token_hex=s.token_hex,
            services=self.any_job.services,
        )

    def client_service(self, logs: Read, events: Read) -> MeshServicer:
        """The service for clients, which has no state. `logs` and `events` read the peer's recent messages."""
        s, weights = self._around, self._around.weights
        return MeshServicer(
            self.registry,
            self.view,
            self.peer,
            self.any_job,
            caller=s.guard.caller,
            check_name=(lambda model, administrator, fetches: None) if weights is None else weights.names.check,
            published=None if weights is None else weights.published,
            directory=self.directory,
            updates=self.updates,
            read_training=read_submission,
            stored=self.keeper.flush,
            accountant=self.peer.accountant,
            has_identity=s.cluster is not None,
            logs=logs,
            events=events,
        )

    def services(self, logs: Read, events: Read) -> list[Service]:
        """The gRPC services for clients and other peers. The arguments are those of `client_service`."""
        s, weights = self._around, self._around.weights
        for_peers = PeerServicer(
            self.service,
            s.gossip,
            self.measuring,
            s.cluster,
            guard=s.guard,
            power=self.power,
            weights=weights,
            owner=self.owner,
            state_ticket=s.state_ticket,
            modelfiles=None if self.directory is None else self.directory.modelfiles,
            dial_back=None if s.switch is None else s.switch.dial_back,
        )
        for_clients = self.client_service(logs, events)
        self.listed.update = for_clients.apply_entry
        return [
            (mesh_pb2_grpc.add_MeshServicer_to_server, for_clients),
            (peer_pb2_grpc.add_PeerServicer_to_server, for_peers),
        ]

    def introduce(self, known: Sequence[KnownSite]) -> None:
        """Publish this site's release, devices and load, look for the members known before the restart, and restore the
        site's jobs.
        """
        self._around.gossip.remember(known)
        self._around.gossip.publish(RELEASE_KEY, THIS_RELEASE.to_dict())
        self.power.publish()  # before its devices, so that no site takes it for one that never sleeps
        self._publish_capabilities()
        self._publish_load()
        self.keeper.restore(self.listed.is_wanted)
        self.listed.begin([each.site for each in known])

    def calibrated(self, devices: Iterable[LocalDevice]) -> None:
        """Record the measured speeds of these devices, and publish them."""
        self.load.calibrated(devices)
        self._publish_capabilities()

    def use(self, devices: Iterable[LocalDevice], *, staying: bool) -> None:
        """Replace the site's devices and publish the change. Unless `staying`, jobs move to other sites."""
        self.load.use(devices)
        self.peer.staying = staying
        self._publish_capabilities()
        self._publish_load()

    def run_in(self, nursery: trio.Nursery, data: DataDir, cluster: str) -> None:
        """Start the background tasks. Call this once the services are reachable.

        The known members of `cluster` are saved in `data`.
        """
        gossip = self._around.gossip
        nursery.start_soon(self.service.run)
        nursery.start_soon(self.power.run)
        nursery.start_soon(self.owner.run)
        if self.directory is not None:
            nursery.start_soon(self.directory.run)
            nursery.start_soon(self.directory.modelfiles.run, partial(gossip.events, "jobs", HELD, POWER))
        if self._around.prefixes is not None:
            nursery.start_soon(self._around.prefixes.run)
        nursery.start_soon(self.successor.run, partial(gossip.events, "jobs", LOAD))
        nursery.start_soon(self.any_job.run, partial(gossip.events, "jobs"))
        nursery.start_soon(self.keeper.run, partial(gossip.events, "jobs"))
        nursery.start_soon(self.listed.run)
        nursery.start_soon(self.rollout.run)
        nursery.start_soon(watch_members, gossip, self.registry, self.view, self.peer.presence)
        remember = partial(remember_members, presence=self.peer.presence, protected=self.protected)
        nursery.start_soon(remember, gossip, data, self._around.config.site, cluster, self._around.in_thread)

    def needs_machine(self) -> bool:
        """Whether the system's idle timer has to wait: the site has work, or wakes and stops others."""
        work = chain(self._work(), work_of_peer(self.registry, self.any_job.entry.requests))
        return bool(self._around.config.wake) or any(reason not in ("", IN_USE) for reason in work)

    def _live_jobs(self) -> set[str]:
        elsewhere = (job for job, (_, entry) in self.peer.elsewhere().items() if entry.state not in ENDED)
        return {*elsewhere, *(each.job.id for each in self.registry if not each.job.ended)}

    def _work(self) -> Iterator[str]:
        """Yield what keeps this site awake. The peer of a site that gives its nodes back stays, and so is no reason."""
        config = self._around.config
        yield from work_of_devices(config.site, self.load, self.peer.all_jobs())
        yield from (work() for work in self.other_work)
        if config.sleep_command:
            yield from work_of_peer(self.registry, self.any_job.entry.requests)
            if self.peer.pause_status() == {"paused": True, "paused_for": ""}:
                yield IN_USE

    def _publish_capabilities(self) -> None:
        # A site that has lost its devices leaves the former ones published; they accept no work.
        if self.load.devices or not self._around.config.has_devices:
            self._around.gossip.publish("capabilities", capabilities(self._around.config, self.load.devices))

    def _publish_load(self) -> None:
        self.peer.publish_load()
        self.on_load(self.load.free_bytes(), self.load.spare.by_device())

    def _publish_jobs(self) -> None:
        self.on_jobs()  # first, so that other sites learn why a job has failed before they miss it
        self.owner.appoint_for_new_jobs()
        self.peer.publish_jobs()
        self.keeper.note_change()
        self.any_job.refresh_owners()
        if self.directory is not None:
            self.directory.modelfiles.note_change()

    async def _store_pause(self, paused: bool) -> None:
        await self._around.in_thread(partial(self._around.keep_paused, paused))

    async def _resolve(self, model: str) -> str:
        return model if self.directory is None else await self.directory.resolve(model, User("", administrator=True))

    async def _inspect_stored(self, model: str) -> ModelInfo:
        if self.directory is not None:  # a stored job comes back before the first scan of `model_stores`
            await self.directory.first_scan.wait()
        return await self._around.inspect(model)

    async def _find_model(self, job: str, model: str, info: ModelInfo, offer: bytes) -> ModelInfo:
        own = self.registry.get(job).info if job in self.registry else None
        return own or await self._around.adopt(model, info, offer)

    async def _claim(self, request: peer_pb2.ConfigureRequest) -> None:
        epoch = request.title
        if not self._around.appointments.prove(request.job, epoch.owner, list(epoch.appointments)):
            raise NotAllowed(f"{epoch.owner} is not the owner of job {request.job}, nor an appointed successor")
        await self.service.check_holder(peer_pb2.PreVoteRequest(job=request.job, epoch=epoch))

    async def _displace(self, request: peer_pb2.DisplaceRequest) -> None:
        await self.registry.evict(request)

    async def _measure(self, site: str, backends: Sequence[str]) -> str:
        return await self.measuring.choose(site, backends)

    async def _relay(self, request: peer_pb2.RelayRequest, caller: str) -> peer_pb2.RelayReply:
        return await self.relaying.open(request, caller)

    async def _switched(self, site: str, address: bytes, via: str) -> bytes:
        if self._around.switch is None:
            return await self._around.listener(site, address)
        return self._around.switch.listener_address(site, address, via)

    async def _bridge(self, site: str) -> str:
        return await self.view.bridge(site)

    async def _owns(self, site: str, job: str) -> bool:
        return self.owner.owns(job) if site == self.view.site else await self.view.owns(site, job)
