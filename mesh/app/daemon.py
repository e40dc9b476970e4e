"""The peer daemon that `mesh.app.main` runs. Starts all components in order, and stops them in reverse.

bootstrap (identity, gossip, processes) -> control plane -> gRPC -> background tasks -> HTTP -> ... -> leave

The daemon itself never touches a tensor; workers do, in processes of their own.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial

# Relays need it from the third site on. Imported only then, it would stall the loop for as long as a ping may take.
import networkx  # noqa: F401
import trio

from mesh.app.bootstrap import Bootstrap, open_foundation
from mesh.app.calibration import calibrate_when_idle
from mesh.app.compiling import Compiler, build_in_child, forbidden
from mesh.app.control_plane import ControlPlane, Surroundings
from mesh.app.datadir import DataDir
from mesh.app.free_memory import follow_free_memory
from mesh.app.http import open_http
from mesh.app.lan import start_lan_services
from mesh.app.messages import MessageLog
from mesh.app.peer import Peer
from mesh.app.preloading import preload, preload_for_jobs
from mesh.app.sharing import SharingServicer
from mesh.app.tasks import shared
from mesh.app.watching import watch_health
from mesh.config import PeerConfig
from mesh.config.values import OFF
from mesh.daemon.dashboard.documents import Documents
from mesh.daemon.dashboard.failures import publish_failures
from mesh.daemon.host.prefixes import SitePrefixes
from mesh.daemon.host.speed_test import timed_ratio
from mesh.daemon.host.supervisor import cleared
from mesh.daemon.http.middleware import AuthMiddleware
from mesh.daemon.http.monitoring.traces import tracer
from mesh.daemon.jobs.appointments import Appointments
from mesh.daemon.network.relaying import keep_detours
from mesh.daemon.owner.restart.store import JobFolder
from mesh.daemon.power.inhibitor import inhibit_while
from mesh.daemon.power.machine import LocalMachine
from mesh.daemon.power.sleep import IN_USE
from mesh.daemon.services.audit import Audit
from mesh.daemon.services.drill_service import DrillServicer
from mesh.daemon.services.identity_service import IdentityServicer
from mesh.daemon.services.open_calls import OpenCalls
from mesh.daemon.services.server import AuthInterceptor, GrpcServer, Service
from mesh.daemon.services.slots import Slots
from mesh.daemon.sharing.pacing import GossipPacer
from mesh.daemon.sharing.power import watch_battery
from mesh.daemon.trust.announce import announced
from mesh.daemon.trust.cluster import Cluster
from mesh.daemon.trust.guard import Guard
from mesh.daemon.trust.rejoin import rejoin
from mesh.daemon.trust.revocation import end_revoked
from mesh.devices.local import LocalDevice, calibrate
from mesh.launchers.nodes import Nodes
from mesh.processes.forking import ForkServer
from mesh.rpc.channel import Connection
from mesh.rpc.running import called
from mesh.rpc.server_bridge import Bridge
from mesh.tasks.daemon.host import OFFER
from mesh.tasks.daemon.service import TaskServicer
from mesh.training.daemon.policy import Trainings
from mesh.training.daemon.states import StateExchange
from mesh.wire.v1 import drill_pb2_grpc, identity_pb2_grpc, sharing_pb2_grpc, tasks_pb2_grpc

logger = logging.getLogger(__name__)


@asynccontextmanager
async def open_peer(
    config: PeerConfig, data: DataDir, forks: ForkServer, found: list[LocalDevice], sleep_failure: str = ""
) -> AsyncIterator[Peer]:
    """Run a peer for the block, on the devices that discovery `found`. Raises the MeshError that prevents its start.

    `sleep_failure` is why the machine did not stop when this process last left the mesh for that.
    """
    async with open_foundation(config, data, forks, found) as base:
        audit = Audit(base.cluster)
        guard = Guard(base.proofs.authenticate, audit.refused)
        control = _control_plane(config, base, guard, data, sleep_failure)
        sharing = SharingServicer(config, base.gossip, control, guard)
        if data.is_paused:
            await control.peer.restore_pause()
        await sharing.lender.apply()
        if base.tasks is not None:
            control.on_load = base.tasks.leave
            control.load.spare.of_tasks = base.tasks.device_bytes
            control.peer.tasks_idle = base.tasks.idle
            control.other_work.append(base.tasks.work)
        control.other_work.append(base.weights.work)
        control.other_work.append(lambda: IN_USE if sharing.lender.gives_way_to_owner else "")
        events, open_calls = MessageLog(), OpenCalls()
        pacer = GossipPacer(base.gossip, has_jobs=control.peer.knows_jobs, has_users=lambda: open_calls.of_users > 0)
        open_calls.on_user = pacer.wake
        documents = _documents(base, control, events, pacer)
        control.peer.staying = base.nodes is None
        control.peer.presence.offline_since = data.offline_since()
        control.peer.presence.last_labels = data.site_labels()
        control.protected.known = data.protected_jobs()
        control.load.activity.restore(data.usual_times())
        base.nursery.start_soon(control.load.keep_usual_times, data.keep_usual_times)
        control.introduce(data.known_peers(base.mesh))
        services = [*control.services(base.log.read, events.read), *_more_services(config, base, control, guard)]
        if (identities := _identity_service(base, control, guard, audit)) is not None:
            services.append((identity_pb2_grpc.add_IdentityServicer_to_server, identities))
        services.append((sharing_pb2_grpc.add_SharingServicer_to_server, sharing))
        credentials = None if base.cluster is None else base.cluster.server_credentials
        interceptor = AuthInterceptor(Bridge(), guard, Slots(), open_calls, control.peer.accountant)
        server = GrpcServer(services, interceptor, base.address, credentials)
        await server.start()
        try:
            if base.switch is not None:
                await base.nursery.start(base.switch.run, base.gossip, server.vacate)
                await base.switch.decided()
            control.run_in(base.nursery, data, base.mesh)
            for task in (pacer.run, sharing.lender.run, sharing.usage.run):
                base.nursery.start_soon(task)
            base.nursery.start_soon(control.power.try_commands)
            base.nursery.start_soon(inhibit_while, control.needs_machine)
            base.nursery.start_soon(watch_battery, control.peer.note_battery)
            _run_beside(config, base, control, documents)
            if base.cluster is not None:
                _run_identity(config, base.cluster, base, control, open_calls)
                await start_lan_services(config, base)
            if config.http != OFF:
                auth = AuthMiddleware(guard, Slots(), open_calls, control.peer.accountant, tracer(config.site))
                service = control.client_service(base.log.read, events.read)
                control.peer.http = await open_http(
                    config, base, control, documents, auth, service=service, sharing=sharing, identities=identities
                )
            with announced(config.site, config.data_dir, base.address, base.advertise):
                yield control.peer
        finally:
            with trio.CancelScope(shield=True):
                await server.stop()
                control.view.close()
                if base.cluster is not None:
                    base.cluster.remove_token()
            base.nursery.cancel_scope.cancel()


def _control_plane(
    config: PeerConfig, base: Bootstrap, guard: Guard, data: DataDir, sleep_failure: str
) -> ControlPlane:
    """Build the control plane on this machine's real processes and files."""
    reaching, weights, cluster = base.reaching, base.weights, base.cluster
    appointments = Appointments(config.site)
    if cluster is not None:
        identity = cluster.identity
        appointments = Appointments(
            config.site, identity.cluster, cluster.prover, lambda: identity.certificate.der, lambda: cluster.is_shut_out
        )
    trainings = Trainings(config.site, config.training, config.data_dir / "training", has_identity=cluster is not None)
    states = StateExchange(trainings.folder, config.site, weights.tickets, weights.fetches)
    states.tidy()  # a peer that was killed may have left some
    control = ControlPlane(
        Surroundings(
            config=config,
            gossip=base.gossip,
            nursery=base.nursery,
            reaching=reaching,
            guard=guard,
            appointments=appointments,
            pool=base.pool,
            devices=base.devices,
            place=base.place,
            backends=base.backends,
            call_helper=base.helper_calls,
            inspect=weights.inspect,
            serves=weights.serves,
            adopt=weights.adopt,
            refuses=reaching.refuses,
            store=JobFolder(config.data_dir / "served"),
            machine=LocalMachine(config.data_dir, config.exclude_interfaces),
            sleep_failure=sleep_failure,
            keep_paused=data.keep_paused,
            cluster=cluster,
            switch=base.switch,
            weights=weights,
            # Nobody would delete expired entries from the nodes of a cluster.
            prefixes=SitePrefixes(config.prefix_folder, is_on=config.prefix_cache != "off" and base.nodes is None),
            trainings=trainings,
            states=states,
            state_ticket=states.ticket,
            listener=reaching.listener,
            cleared=cleared if base.tasks is None else base.tasks.cleared,
        )
    )
    weights.attach(
        control.view,
        control.view.remote,
        stepping=lambda: control.load.stepping,
        bandwidth=control.view.bandwidth,
        cut=reaching.is_cut,
        listener=reaching.listener,
    )
    view = control.view
    weights.tickets.direct_listener = partial(reaching.listener, may_relay=False)
    weights.tickets.tunnels = lambda site: paths.tunnels if (paths := view.site_paths(site)) else ()
    weights.tickets.uses_ucx = lambda site: (
        "ucx" in base.backends
        and any(
            link.transport == "ucx" and {link.source, link.target} == {config.site, site}
            for link in view.annotated(view.recent()).links
        )
    )
    weights.loaded_layers.shards = lambda: (
        base.pool.shard(job.name, slot) for job in control.load.jobs for slot in job.shards
    )
    return control


def _documents(base: Bootstrap, control: ControlPlane, events: MessageLog, pacer: GossipPacer) -> Documents:
    """Build the source of the status documents and events for the web page and `mesh events`."""
    documents = Documents(
        gossip=base.gossip,
        view=control.view,
        registry=control.registry,
        elsewhere=control.peer.elsewhere,
        state=control.peer.state,
        cluster=None if base.cluster is None else base.cluster.identity.cluster,
        tell=events.add,
        problems=control.peer.problems,
        states=control.peer.presence.states,
        sleeping=control.peer.presence.sleeping,
        lost_at=control.peer.lost_at,
    )

    def on_jobs() -> None:
        publish_failures(base.gossip, control.view.site, (coordinator.job for coordinator in control.registry))
        documents.note_jobs()
        pacer.wake()

    control.on_jobs = on_jobs
    return documents


def _more_services(config: PeerConfig, base: Bootstrap, control: ControlPlane, guard: Guard) -> Iterator[Service]:
    """The gRPC services that are not part of the control plane: drills and tasks."""
    drills = DrillServicer(config.site, base.pool, guard, base.nursery)
    yield drill_pb2_grpc.add_DrillServicer_to_server, drills
    offered, passing_on = partial(base.gossip.entries, OFFER), base.reaching.passing_on
    everybody = config.tasks == "on"
    own = called(base.address)
    tasks = TaskServicer(
        control.view,
        offered,
        guard.caller,
        passing_on,
        lambda shown: Connection(own, base.proofs.as_task(base.address, shown)),
        host=base.tasks,
        weights=base.weights,
        everybody=everybody,
        asleep=partial(control.power.entries, OFFER),
        spawn=base.nursery.start_soon,
    )
    yield tasks_pb2_grpc.add_TasksServicer_to_server, tasks


def _identity_service(base: Bootstrap, control: ControlPlane, guard: Guard, audit: Audit) -> IdentityServicer | None:
    """The service for enrolment and the cluster's authority; None for a peer without an identity."""
    if base.cluster is None or base.switch is None:
        return None
    return IdentityServicer(
        base.cluster,
        base.gossip,
        guard,
        address=base.advertise,
        entrances=base.switch.entrances,
        remote=control.view.remote,
        audit=audit,
    )


def _run_beside(config: PeerConfig, base: Bootstrap, control: ControlPlane, documents: Documents) -> None:
    """Start the background tasks: link measurement, calibration, compiling, relays and messages to the operator."""
    nursery = base.nursery
    nursery.start_soon(control.measuring.run)
    nursery.start_soon(control.relaying.run)
    nursery.start_soon(keep_detours, base.gossip, control.view, control.view.remote)
    nursery.start_soon(documents.keep_journal)
    calibrating = trio.Lock()

    def held_back() -> str:
        return "while paused" if control.service.is_paused else "on battery" if control.peer.on_battery else ""

    compiler = Compiler(control.load, config.data_dir / ".llama-build", calibrating, held_back, build_in_child)

    def is_disturbed() -> bool:
        is_taken = control.load.busy or control.service.is_paused or compiler.is_running
        return is_taken or control.load.activity.would_spoil_calibration(trio.current_time())

    async def measure() -> list[LocalDevice]:
        async with calibrating:
            return await calibrate(config, config.data_dir, pytorch=base.forks.uses_pytorch.is_set())

    async def calibrate_backends() -> None:
        if any(local.device.preliminary for local in base.devices):
            await calibrate_when_idle(measure, is_disturbed, control.calibrated)
        await base.forks.uses_pytorch.wait()
        if any(local.is_assumed and not local.device.preliminary for local in control.load.devices):
            await calibrate_when_idle(measure, is_disturbed, control.calibrated)

    async def compile_kernels() -> None:
        if await compiler.run(forbidden(config)):
            await calibrate_when_idle(measure, is_disturbed, control.calibrated)

    async def test_speed(local: LocalDevice, free_bytes: int) -> float | None:
        async with calibrating:
            return await timed_ratio(base.pool, local, free_bytes)

    def release() -> None:
        base.helper_calls.release()  # first, because helpers are children of the fork server
        base.forks.release()

    nursery.start_soon(control.load.test_slow_devices, test_speed, lambda: not control.service.is_paused)
    if base.nodes is None:
        nursery.start_soon(follow_free_memory, control.load, calibrating)
        nursery.start_soon(calibrate_backends)
        nursery.start_soon(compile_kernels)
    else:
        nursery.start_soon(_keep_nodes, config, base.nodes, base, control)
    if config.preload is not True:
        nursery.start_soon(preload_for_jobs, control.peer.knows_jobs, partial(preload, config, base.forks), release)
    watch_health(config, base, control.peer)


async def _keep_nodes(config: PeerConfig, nodes: Nodes, base: Bootstrap, control: ControlPlane) -> None:
    """Keep cluster nodes allocated. A node that the scheduler ends is released once jobs and tasks have left it."""

    def changed() -> None:
        if base.tasks is not None:
            base.tasks.staying = nodes.staying
        control.use(shared(config, nodes, base.tasks), staying=nodes.staying)

    async def idle() -> None:
        await control.load.idle()
        if base.tasks is not None:
            await base.tasks.idle()

    async def keep(wanted: bool, move_s: float) -> None:
        if not wanted:
            nodes.announce_leaving()
            with trio.move_on_after(move_s):
                await idle()
            await control.service.vacate("sleeps")
        nodes.want(wanted)

    control.power.keep_nodes = keep
    control.other_work.append(lambda: "" if nodes.staying else "it waits for its nodes")
    await nodes.run(base.place, on_change=changed, idle=idle)


def _run_identity(
    config: PeerConfig, cluster: Cluster, base: Bootstrap, control: ControlPlane, open_calls: OpenCalls
) -> None:
    """Start the tasks that renew keys and certificates, and that end all calls and connections of a revoked key."""
    nursery, gossip, view, proven = base.nursery, base.gossip, control.view, base.reaching.proven
    assert proven is not None and base.switch is not None
    cluster.leave_token()
    nursery.start_soon(cluster.run, gossip, view.remote)
    nursery.start_soon(rejoin, cluster, gossip, config.join, proven, view.stream)
    having = (control.service, control.relaying, control.measuring, base.weights, view, base.switch)
    ending = [each.drop_revoked for each in having]
    nursery.start_soon(end_revoked, cluster, open_calls.end, control.registry, gossip.drop_revoked, ending)
