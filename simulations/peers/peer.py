"""A simulated site: the real parts of a daemon's control plane, put together as `mesh.app.daemon` does.

What touches the machine is a stand-in: the datagram socket, the calls between peers, worker processes, the helpers for
texts, the data directory.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, cast

import trio

from mesh.app.control_plane import ControlPlane, Surroundings
from mesh.app.datadir import DataDir
from mesh.app.peer import Peer
from mesh.app.sleeping import serve_until_departure, stop_machine
from mesh.common.address import outbound_address
from mesh.config import PeerConfig
from mesh.config.values import OFF
from mesh.daemon.host.hosted import HostedJob, HostedJobs, OfJob
from mesh.daemon.host.places import CONNECT_S
from mesh.daemon.host.prefixes import SitePrefixes
from mesh.daemon.host.speed_test import TEST_S
from mesh.daemon.jobs.appointments import Appointments
from mesh.daemon.network.relaying import RelayManager, keep_detours
from mesh.daemon.owner.registry import Registry
from mesh.daemon.power.sleep import Departure
from mesh.daemon.services.any_job import AnyJob
from mesh.daemon.services.audit import Audit
from mesh.daemon.services.identity_service import IdentityServicer
from mesh.daemon.trust.guard import Guard
from mesh.devices.local import LocalDevice
from mesh.errors import ConfigError, IdentityError
from mesh.gossip import Gossip, GossipConfig, open_gossip
from mesh.gossip.protocol.proof import IDENTITY
from mesh.training.daemon.policy import Trainings
from mesh.wire.v1 import identity_pb2_grpc
from simulations.peers.dialer import VirtualDialer
from simulations.peers.evictions import watch_evictions
from simulations.peers.identities import CLUSTER, Identities
from simulations.peers.lies import distort
from simulations.peers.machine import SimulatedMachine
from simulations.peers.prefixes import SimulatedPrefixes
from simulations.peers.relay import SimulatedRelay
from simulations.peers.stand_ins import Disk, Planner, adopt, at_once, inspect, serves
from simulations.peers.switch import SimulatedSwitch
from simulations.peers.tasks import Tasks
from simulations.peers.virtual.network import INSIDE_S, PeerNetwork, Socket, VirtualStream
from simulations.peers.virtual.process import VirtualAlarm, VirtualProcess, chance_of
from simulations.peers.virtual.server import VirtualServer
from simulations.peers.weights.files import SimulatedFiles
from simulations.peers.weights.world import WeightsWorld
from simulations.peers.workers.floor import WorkerRegistry
from simulations.peers.workers.process import SimulatedPool
from simulations.peers.workers.states import SimulatedStateExchange
from topology.snapshot import Site
from transport.place import LOOPBACK

logger = logging.getLogger(__name__)

GIB = 1 << 30


@dataclass
class PeerWorld:
    """What all sites of a simulation share."""

    seed: int
    network: PeerNetwork
    floor: WorkerRegistry
    planner: Planner
    identities: Identities
    #: Set if the sites run tasks.
    tasks: Tasks | None = None
    #: The names of all sites.
    names: Sequence[str] = ()
    #: None if every site has the model's file.
    weights: WeightsWorld | None = None
    #: Tasks that run in every peer, and only read. Each gets the site's name, its control plane and its gossip.
    observers: Sequence[Callable[[str, ControlPlane, Gossip], Awaitable[None]]] = ()
    #: By name, the sites that have been made.
    sites: dict[str, SimulatedSite] = field(default_factory=dict)


class SimulatedSite:
    """One simulated site: its disk, and its peer while that runs. Gossip and calls share `address`."""

    def __init__(self, world: PeerWorld, site: Site, seeds: Sequence[str]) -> None:
        self.name = site.name
        world.sites[site.name] = self
        self.device_keys = [f"{site.name}/{device.name}" for device in site.devices]
        self.disk = Disk()
        self.machine = SimulatedMachine(lambda: self.disk)
        self.process: VirtualProcess | None = None
        self.peer: Peer | None = None
        self.registry: Registry | None = None
        self.any_job: AnyJob | None = None
        self.starts = 0
        #: Whether its operator has drained it.
        self.is_drained = False
        #: Further keys of its peer's configuration.
        self.settings: dict[str, Any] = {}
        #: How many trio tasks its peer has before the first request.
        self.idle_tasks = 0
        #: The exceptions that its daemon crashed with.
        self.faults: list[BaseException] = []
        #: Descriptions of the requests of old epochs that its peer obeyed.
        self.stale: list[str] = []
        #: Descriptions of the jobs that its peer evicted against the rules.
        self.wrongly_evicted: list[str] = []
        self._world = world
        self._site = site
        self._seeds = tuple(seeds)
        self._leave = trio.Event()
        self._server: VirtualServer | None = None

    @property
    def address(self) -> str:
        """The `host:port` of the site's peer."""
        return self._world.network.address(self.name)

    @property
    def runs(self) -> bool:
        """Whether the site's peer is running."""
        return self.process is not None and self.process.alive

    @property
    def stays(self) -> bool:
        """Whether the site's peer is running, and has not been asked to leave the mesh."""
        return self.runs and not self._leave.is_set()

    def hosted(self, name: str) -> HostedJob | None:
        """The peer's record of the workers that run under a name, if it has one."""
        return None if self.peer is None else self.peer._service.load.jobs.by_name.get(name)

    def owns(self, job: str) -> bool:
        """Whether the site's peer owns the job with this id."""
        return self.registry is not None and job in self.registry

    def start(self, *, rate: float = 1.0) -> None:
        """Start the peer."""
        self.starts += 1
        self._world.network.note(f"{self.name} starts")
        self._leave = trio.Event()
        self.process = VirtualProcess(
            self._world.network.clock, self.name, self.name, self._run, rate=rate, on_end=self._ended
        )

    def kill(self) -> None:
        """Kill the peer, and with it its workers."""
        if self.process is not None and self.process.alive:
            self._world.network.note(f"{self.name} is killed")
            if self._server is not None:
                self._server.vanish()
            self.process.kill()

    def wipe(self) -> None:
        """Delete the peer's data, with its cache of weights. A model's own file lies elsewhere."""
        self.disk = Disk()
        if self._world.weights is not None:
            self._world.weights.disks[self.name].blocks.clear()

    def leave(self) -> None:
        """Ask the peer to leave the mesh, as SIGTERM does."""
        if self.process is not None:
            self.process.call(self._leave.set)

    def drain(self, drained: bool) -> None:
        """Drain or undrain the site, as `mesh drain` and `mesh undrain` do. A peer that is leaving stays drained."""
        self.is_drained = drained
        if self.process is not None and self.peer is not None and not self._leave.is_set():
            self.process.call(self.peer.drain, drained)

    def stop(self, seconds: float, *, clock_stops: bool = False) -> None:
        """Suspend the daemon and its workers for `seconds`."""
        if self.process is not None:
            self.process.stop(seconds, clock_stops=clock_stops)
        for worker in self._world.floor.workers:
            if worker.site == self.name:
                worker.stop(seconds)

    def lie(self, factor: float) -> None:
        """Make the peer publish its round trips multiplied by `factor`. With 0 it publishes that it reaches nobody."""
        if self.process is not None and self.peer is not None:
            self.process.call(distort, self.peer._gossip, factor)

    def _ended(self, error: BaseException | None) -> None:
        self.peer = self.registry = self.any_job = None
        if isinstance(error, ConfigError | IdentityError):  # a refusal to start, not a crash
            self._world.network.note(f"{self.name}: {self._world.identities.without_folder(str(error))}")
        elif error is not None and self.process is not None and self.process.alive:
            self.faults.append(error)

    async def _run(self) -> None:
        """Run the site's peer, and again whenever its machine has not stopped for a sleep, as `mesh.app.main` does."""
        failure = ""
        while (departure := await self._run_peer(failure)) is not None:
            self.peer = self.registry = self.any_job = None
            failure = await stop_machine(departure, self.machine, partial(self._world.identities.wall_s, self.name))
            self.starts += 1

    def _open_prefixes(self) -> SitePrefixes | None:
        """Give the peer and its workers the disk tier, if the site has one."""
        floor = self._world.floor
        if (max_bytes := floor.prefix_cache_bytes.get(self.name)) is None:
            return None
        floor.prefix_files[self.name] = self.disk.prefixes
        return cast("SitePrefixes", SimulatedPrefixes(self.name, self.disk.prefixes, max_bytes, self._world.network))

    async def _run_peer(self, sleep_failure: str) -> Departure | None:
        """Run a real peer's control plane on simulated processes, network and files. Returns its departure, if any."""
        process, network = self.process, self._world.network
        assert process is not None
        switch = SimulatedSwitch(network, self.name, self._world.names) if network.routers else None
        settings = {"probes": False, "relay_mbps": 0 if switch is None else 1000, **self.settings}
        weights = self._world.weights
        if weights is not None:  # no probe runs here, but without them a site would take no spare copies
            settings |= {
                "probes": True,
                "spare_weights": False if self.name in weights.setup.no_spares else None,
                **self.settings,
            }
        config = PeerConfig(site=self.name, region=self._site.region, listen=self.address, http=OFF, **settings)
        announced = outbound_address(self.name) if self.name in network.routers else self.address
        cluster = self._world.identities.open(self.name)
        identity, guard = cluster.identity, Guard(cluster.authenticate)
        reaching = VirtualDialer(config, self._world.identities, network, process)
        chance = chance_of(self._world.seed, self.name, self.starts)
        gossip_config = GossipConfig(
            site=self.name,
            address=announced,
            incarnation=self.disk.next_incarnation(),
            seeds=self._seeds,
            cluster=identity.cluster,
            rng=chance,
            clock=process.time,
        )
        open_process = partial(self._world.floor.open_process, process, self.name)
        async with (
            open_gossip(
                gossip_config,
                datagrams=Socket(network, process, announced),
                alarm=VirtualAlarm(),
                sealer=cluster.sealer,
                prover=cluster.prover,
                exchange=reaching.exchange,
            ) as gossip,
            trio.open_nursery() as nursery,
            SimulatedPool.open(place=LOOPBACK, backends=("tcp",), open_process=open_process) as pool,
        ):
            files = None if weights is None else SimulatedFiles(weights, self.name, gossip, self._reaches)
            control = ControlPlane(
                Surroundings(
                    config=config,
                    gossip=gossip,
                    nursery=nursery,
                    reaching=reaching,
                    guard=guard,
                    cluster=cluster,
                    appointments=Appointments(
                        self.name, identity.cluster, cluster.prover, lambda: identity.certificate.der
                    ),
                    pool=pool,
                    devices=[
                        LocalDevice(
                            device,
                            "cuda:0",
                            1,
                            self._site.local_rtt_s,
                            host_sum_bandwidth=self._site.host_sum_bandwidth,
                        )
                        for device in self._site.devices
                    ],
                    place=LOOPBACK,
                    backends=("tcp",),
                    call_helper=self._world.planner,
                    inspect=partial(inspect, site=self.name, models=self._world.floor.models),
                    serves=serves,
                    adopt=adopt,
                    files=files,
                    prefixes=self._open_prefixes(),
                    refuses=self._refuses,
                    store=self.disk,
                    machine=self.machine,
                    sleep_failure=sleep_failure,
                    in_thread=at_once,
                    wall=cluster.wall,
                    refusal=self._refusal,
                    switch=switch,
                    clock=trio.current_time,
                    trainings=Trainings(self.name, "on", Path()),
                    states=SimulatedStateExchange(self._world.floor, self._reaches),
                    token_hex=lambda count: random.Random.randbytes(chance, count).hex(),
                )
            )
            control.relaying = cast("RelayManager", SimulatedRelay(network, self.name))
            nursery.start_soon(control.load.test_slow_devices, self._test_speed, lambda: not control.service.is_paused)
            for observe in self._world.observers:
                nursery.start_soon(observe, self.name, control, gossip)
            if files is not None:
                files.attach(control)
                nursery.start_soon(files.measure_links)
            watch_evictions(control.registry, self.wrongly_evicted.append)
            gossip.publish(IDENTITY, identity.entry())
            control.protected.known = self.disk.protected
            control.introduce(self.disk.known)
            services = control.services(cast("Any", None), cast("Any", None))
            issuing = IdentityServicer(
                cluster, gossip, guard, address=announced, remote=control.view.remote, audit=Audit(None)
            )
            services.append((identity_pb2_grpc.add_IdentityServicer_to_server, issuing))
            if self._world.tasks is not None:
                serve = partial(self._world.tasks.serve, self.name, process, gossip, control, reaching, guard=guard)
                services.append(await nursery.start(serve))
            self._server = VirtualServer(
                network,
                process,
                self.address,
                services,
                guard=guard,
                stale=self.stale.append,
                uses=partial(_uses, control.load.jobs),
                knows=lambda request: control.load.jobs.term(request) is not None,
            )
            await nursery.start(self._server.run)
            if switch is not None:
                nursery.start_soon(switch.run, gossip)
            elif any(site.relays for site in self._world.floor.sites.values()):
                nursery.start_soon(keep_detours, gossip, control.view, control.view.remote)
            nursery.start_soon(cluster.run, gossip, control.view.remote)
            control.run_in(nursery, cast("DataDir", self.disk), CLUSTER)
            self.peer, self.registry, self.any_job = control.peer, control.registry, control.any_job
            await trio.sleep(INSIDE_S)
            self.idle_tasks = process.tasks + 1  # the next line starts the task that waits for a departure
            departure = await serve_until_departure(control.peer, self._leave)
            nursery.cancel_scope.cancel()
        return departure

    async def _refusal(self, address: bytes) -> str:
        """Why this site cannot connect to a worker's address, or "": as `mesh.daemon.host.places.refusal`."""
        there = address.decode().partition("/")[0]
        answers = there not in self._world.network.routers and await self._knock(there)
        return "" if answers else f"{there} does not answer within {CONNECT_S:g} s"

    async def _reaches(self, site: str) -> bool:
        """Whether the peer of a site answers."""
        return await self._knock(site) == "accepted"

    async def _test_speed(self, local: LocalDevice, free_bytes: int) -> float:
        """Stand in for `mesh.daemon.host.speed_test.timed_ratio`."""
        await trio.sleep(TEST_S)
        return self._world.floor.slowdowns.get(f"{self.name}/{local.device.name}", 1.0)

    async def _refuses(self, site: str) -> bool:
        """Whether a site's machine refuses connections, because no peer runs there: as `PeerDialer.refuses`."""
        return not self._world.network.routers and await self._knock(site) == "refused"

    async def _knock(self, site: str) -> str:
        """Try to connect to a site's peer. Returns "accepted" or "refused", or "" on a timeout."""
        process, network, reply, answered = self.process, self._world.network, "", trio.Event()
        assert process is not None

        def answer(what: str) -> None:
            nonlocal reply
            reply = what
            answered.set()

        back = VirtualStream(network, (site, self.name), partial(process.call, answer))

        def arrive() -> None:
            back.send("accepted" if network.address(site) in network.servers else "refused")

        VirtualStream(network, (self.name, site), arrive).send()
        with trio.move_on_after(CONNECT_S):
            await answered.wait()
        return reply


def _uses(jobs: HostedJobs, request: OfJob) -> bool:
    """Whether a request's ring has workers in use for the caller. Otherwise its epochs may begin anew."""
    job = jobs.find(request)
    return job is not None and not job.is_idle and job.epoch[1] == request.epoch.owner
