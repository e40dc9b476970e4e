"""Starts a cluster member's LAN services: mDNS, port mapping, and watching for a change of the machine's address."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress

import trio

from mesh.app.bootstrap import Bootstrap
from mesh.common.address import join_address, split_address
from mesh.config import PeerConfig, is_loopback
from mesh.daemon.lan.discovery import CHECK_S, LanDiscovery
from mesh.daemon.lan.interfaces import has_address
from mesh.daemon.lan.port_mapping import PortMapper, protocols_of
from transport.place import way_out

logger = logging.getLogger(__name__)


async def start_lan_services(config: PeerConfig, base: Bootstrap) -> None:
    """Start mDNS, port mapping and the address watcher, as configured. A peer on loopback starts none of them."""
    cluster, switch, proven = base.cluster, base.switch, base.reaching.proven
    assert cluster is not None and switch is not None and proven is not None
    host, port = split_address(base.address)
    if is_loopback(host):
        if config.port_mapping:
            logger.warning(
                "port_mapping does nothing while the peer listens on loopback: give --listen 0.0.0.0:%d", port
            )
        return

    def join(addresses: list[str]) -> None:
        switch.discovered(addresses)
        base.gossip.join(addresses)

    def offer(address: str) -> None:
        switch.mapped = address

    if host == "0.0.0.0" and config.advertise is None and config.inbound != "on":
        base.nursery.start_soon(_follow_address, base.advertise, switch.readdress)
    if config.mdns:
        cluster_id, members = cluster.identity.anchor.cluster_id, base.gossip.members
        discovery = LanDiscovery(
            cluster_id,
            config.site,
            base.address,
            members=members,
            site_at=proven.site_at,
            join=join,
            excluded=config.exclude_interfaces,
        )
        base.nursery.start_soon(discovery.run)
    if config.port_mapping:
        mapper = PortMapper(port, offer, protocols_of(cluster.identity.folder / "key.pem"))
        await base.nursery.start(mapper.run)  # the first invitation has to name the mapped address


async def _follow_address(address: str, readdress: Callable[[str], None]) -> None:
    """Call `readdress` with the default route's address whenever the machine loses its address, until cancelled."""
    host, port = split_address(address)
    while True:
        await trio.sleep(CHECK_S)
        if not has_address(host):
            with suppress(OSError):  # the machine is offline, and may get the same address back
                host = way_out("0.0.0.0")
                readdress(join_address(host, port))
