"""Opens a peer's basic resources: its address, devices, identity, gossip, child processes and files."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

import trio

from mesh.app.datadir import DataDir
from mesh.app.helpers import HelperCalls, open_helpers
from mesh.app.members import backends
from mesh.app.messages import MessageLog, open_log
from mesh.app.reaching import PeerDialer
from mesh.app.tasks import left_for_jobs, open_tasks
from mesh.common.address import join_address, split_address
from mesh.common.trio_resolver import TrioResolver
from mesh.config import PeerConfig
from mesh.daemon.host.machine import Machine
from mesh.daemon.host.places import advertised, data_place, own_host
from mesh.daemon.host.weights.holdings import HELD
from mesh.daemon.host.weights.opening import open_weights
from mesh.daemon.host.weights.weights import SiteWeights
from mesh.daemon.host.workers import WorkerPool
from mesh.daemon.jobs.model import SubprocessInspector
from mesh.daemon.network.nat.settings import SwitchSettings
from mesh.daemon.network.nat.switch import Switch
from mesh.daemon.trust.account import LocalPeers, account_secret
from mesh.daemon.trust.cluster import Cluster
from mesh.daemon.trust.opening import open_cluster
from mesh.daemon.trust.reissue import reissued
from mesh.devices.local import LocalDevice, log_notices
from mesh.gossip import Gossip, GossipConfig, open_gossip
from mesh.gossip.shell import open_udp
from mesh.launchers.nodes import Nodes
from mesh.launchers.opening import nodes_of
from mesh.models.remote.outline import OUTLINES
from mesh.processes.forking import ForkServer
from mesh.tasks.daemon.host import TaskHost
from topology.weights.rules import keeps_spares
from transport.place import BindAddress
from transport.ucx import rdma

#: The name of the mesh of peers without an identity.
DEFAULT_CLUSTER = "isthmus"


@dataclass(frozen=True, kw_only=True)
class Bootstrap:
    """The basic resources of a running peer, on which the control plane and the servers are built."""

    #: Where gossip and gRPC listen.
    address: str
    #: Where other peers find gossip and gRPC, if that differs from `address`.
    advertise: str
    place: BindAddress
    #: The name by which gossip distinguishes this mesh from others.
    mesh: str
    cluster: Cluster | None
    #: Makes and checks credentials: `cluster`, or for a peer without an identity, the secret of its OS account.
    proofs: Cluster | LocalPeers
    reaching: PeerDialer
    #: None for a peer without an identity.
    switch: Switch | None
    #: The devices that jobs may use, without the devices of `nodes`, which come and go.
    devices: list[LocalDevice]
    #: The transport backends that processes on this machine listen on.
    backends: tuple[str, ...]
    log: MessageLog
    gossip: Gossip
    nursery: trio.Nursery
    helper_calls: HelperCalls
    forks: ForkServer
    pool: WorkerPool
    weights: SiteWeights
    tasks: TaskHost | None
    nodes: Nodes | None


def _node_machine(config: PeerConfig, nodes: Nodes, device: str) -> Machine:
    """Describe the cluster node that holds `device`. Its workers offer the UCX transport only if the node has RDMA,
    which UCX needs to reach other nodes.
    """
    machine = nodes.machine(device)
    return machine._replace(backends=backends(config, [], rdma=machine.rdma))


@asynccontextmanager
async def open_foundation(
    config: PeerConfig, data: DataDir, forks: ForkServer, found: list[LocalDevice]
) -> AsyncIterator[Bootstrap]:
    """Open a peer's basic resources in the order of `Bootstrap`'s fields, and yield them. Raises MeshError."""
    trio.socket.set_custom_hostname_resolver(TrioResolver())
    host, port = await own_host(config)
    address, advertise = join_address(host, port), advertised(config, host, port)
    nodes = nodes_of(config)
    log_notices(found)
    devices = left_for_jobs(config, found)
    is_priced = any((config.price_per_hour, *(spec.price_per_hour for spec in config.specs)))
    transports = backends(config, devices, rdma=bool(await trio.to_thread.run_sync(rdma.usable_devices)))
    cluster = open_cluster(
        config.data_dir,
        config.site,
        reissue=lambda own: reissued(own, data.known_peers(own.cluster), config.join, config.proxy),
    )
    place = data_place(config, host, advertise)
    proofs = cluster or LocalPeers(account_secret(), config.site, (address, advertise))
    reaching = PeerDialer(config, proofs)
    gossip_config = GossipConfig(
        site=config.site,
        address=address,
        advertise=advertise,
        incarnation=data.next_incarnation(),
        seeds=config.join,
        cluster=DEFAULT_CLUSTER if cluster is None else cluster.identity.cluster,
        delays=reaching.delays,
        cut=reaching.cut,
    )
    prover = None if cluster is None else cluster.prover
    switch = None if cluster is None else _switch(config, cluster, gossip_config)
    datagrams = None if switch is None else switch.datagrams
    async with (
        open_log() as log,
        open_gossip(
            gossip_config, datagrams=datagrams, sealer=proofs.sealer, prover=prover, exchange=reaching.exchange
        ) as gossip,
        trio.open_nursery() as nursery,
        open_helpers(forks.open_process) as helper_calls,
        WorkerPool.open(
            place=place,
            backends=transports,
            open_process=forks.open_process,
            machine=None if nodes is None else partial(_node_machine, config, nodes),
        ) as pool,
        open_weights(
            config.site,
            config.data_dir / "weights",
            SubprocessInspector(config.data_dir / "models", forks.run_process),
            place=place,
            limit_bytes=config.weights_cache_bytes,
            rate_bytes_per_s=config.weights_rate_bytes_per_s,
            models=config.models,
            texts=config.data_dir / "texts",
            published=config.data_dir / "published",
            withhold=config.withhold,
            download_drafts=config.download_drafts,
            keeps_spares=keeps_spares(config.spare_weights, is_priced=is_priced),
            delay_s=reaching.delay_s,
            publish=lambda rows: gossip.publish(HELD, rows),
            held=lambda: gossip.entries(HELD),
            sent=gossip.transferred,
            trust_weights=config.trust_weights,
            trust_texts=config.trust_texts,
            outlines=config.data_dir / "models" / OUTLINES,
        ) as weights,
        open_tasks(config, found, gossip) as tasks,
    ):
        yield Bootstrap(
            address=address,
            advertise=advertise,
            place=place,
            mesh=gossip_config.cluster,
            cluster=cluster,
            proofs=proofs,
            reaching=reaching,
            switch=switch,
            devices=devices,
            backends=transports,
            log=log,
            gossip=gossip,
            nursery=nursery,
            helper_calls=helper_calls,
            forks=forks,
            pool=pool,
            weights=weights,
            tasks=tasks,
            nodes=nodes,
        )


def _switch(config: PeerConfig, cluster: Cluster, gossip: GossipConfig) -> Switch:
    host, port = split_address(gossip.address)
    settings = SwitchSettings(
        identity=cluster.identity,
        wall=cluster.wall,
        host=host,
        port=port,
        advertise=gossip.advertise or gossip.address,
        follows_route=config.advertise is None and split_address(config.listen)[0] in ("0.0.0.0", "::"),
        proxy=config.proxy,
        relay_bytes_per_s=config.relay_mbps * 1e6 / 8,
        on_nodes=config.engine != "local",
        probes=config.probes,
        excluded_interfaces=config.exclude_interfaces,
        seeds=config.join,
    )
    return Switch(settings, open_udp(gossip), cluster.credentials, config.inbound)
