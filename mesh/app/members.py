"""What a peer publishes about itself, and how it tracks and saves the other members."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import Annotated, Any

import trio
from msgspec import Meta, Struct

from mesh.app.datadir import DataDir
from mesh.common.codec import convert_valid
from mesh.config import PeerConfig
from mesh.daemon.host.weights.local_models import matches
from mesh.daemon.jobs.protected import ProtectedJobs
from mesh.daemon.network.device_entries import device_entries
from mesh.daemon.network.loads import LOAD
from mesh.daemon.network.presence import Presence, processor_name
from mesh.daemon.network.view import MeshView
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.restart.listed import listed_keys
from mesh.daemon.power.entry import POWER, read_power
from mesh.devices.local import LocalDevice
from mesh.errors import ConfigError
from mesh.gossip import Gossip
from mesh.gossip.distances import LINKS
from mesh.gossip.membership.absent import KnownSite
from mesh.version import RELEASE_KEY

logger = logging.getLogger(__name__)

#: How often the list of known members is saved, if it has changed.
REMEMBER_S = 5.0

#: Runs a function that blocks: `trio.to_thread.run_sync`, except in a simulation.
InThread = Callable[[Callable[[], None]], Awaitable[None]]


def backends(config: PeerConfig, devices: list[LocalDevice], *, rdma: bool) -> tuple[str, ...]:
    """The transport backends that workers listen on, at a machine with these `devices`, and with or without `rdma`.

    UCX pays where it finds RDMA or device memory. Between CPU workers of one machine it was measured slower than plain
    TCP (all-reduce of 2,304 bytes of two ranks: 52 against 28 us), and importing it costs every worker memory.
    """
    if config.transport != "auto":
        return (config.transport,)
    return ("ucx", "tcp") if rdma or any(local.device.kind != "cpu" for local in devices) else ("tcp",)


def _between_devices(devices: list[LocalDevice]) -> dict[str, float]:
    """Those figures of the site's local link that calibration has measured, as `topology.snapshot.Site` names them."""
    figures = {}
    if rtts_s := [local.local_rtt_s for local in devices if local.local_rtt_s is not None]:
        figures["local_rtt_s"] = max(rtts_s)
    if on_host := min((local.host_sum_bandwidth for local in devices), default=0.0):
        figures["host_sum_bandwidth"] = on_host
    # Nothing times NCCL. But llama.cpp's own sums take the same link, and use it no better.
    groups = {local.device.group for local in devices if local.device.kind != "cpu"}
    if len(groups) == 1 and (group := groups.pop()) is not None:
        figures["local_bandwidth"] = group.bandwidth
    return figures


def capabilities(config: PeerConfig, devices: list[LocalDevice]) -> dict[str, Any]:
    """Build the site's gossip entry "capabilities": its region, devices, listed models and transport settings."""
    between = _between_devices(devices)
    entries = device_entries(
        [local.device if config.gpu_groups else replace(local.device, group=None) for local in devices],
        processors=[processor_name(local.model) for local in devices],
        threads=[local.threads for local in devices],
    )
    entry = {"region": config.region, "devices": entries, "relays": config.relay_mbps > 0}
    entry["relay_bandwidth"] = config.relay_mbps * 1e6 / 8
    entry["encodes"] = not config.emulate  # a busy machine's loopback would pass for a slow line
    if hardware := "\n".join(sorted(local.hardware for local in devices if local.hardware)):
        entry["hardware"] = sha256(hardware.encode()).hexdigest()[:16]
    if config.location is not None:
        entry["location"] = list(config.location)
    if config.price_per_hour:
        entry["price_per_hour"] = config.price_per_hour
    if config.serve:
        entry["serve"] = listed_keys(config.serve)
    if config.transport != "auto":
        entry["transport"] = config.transport
    if config.trusted_fabric:
        entry["trusted_fabric"] = list(config.trusted_fabric)
    return {**entry, "ports": config.worker_ports, **between}


class _SiteSettings(Struct):
    """What the entry "capabilities" has of a site's configuration."""

    serve: list[str] = []
    trusted_fabric: list[str] = []
    ports: Annotated[str, Meta(pattern=r"\A([0-9]{1,5}(-[0-9]{1,5})?)?\Z")] = ""


def listed_by(gossip: Gossip, view: MeshView) -> dict[str, list[str]]:
    """The keys of the models that each live site lists in its configuration."""
    entries = gossip.entries("capabilities").items()
    return {site: convert_valid(entry, _SiteSettings).serve for site, entry in entries if view.alive(site)}


def is_serving(gossip: Gossip, view: MeshView, site: str) -> bool:
    """Whether a site is up and not drained. A peer that leaves drains first, and then ends its jobs."""
    load = gossip.entry(site, "load")
    return view.alive(site) and load is not None and not load.get("drained")


def trusts_fabric(config: PeerConfig, gossip: Gossip, site: str) -> bool:
    """Whether this site and `site` each list the other in `trusted_fabric`."""
    theirs = convert_valid(gossip.entries("capabilities").get(site), _SiteSettings).trusted_fabric
    return matches(site, config.trusted_fabric) and matches(config.site, theirs)


def ports_of(gossip: Gossip, site: str) -> str:
    """The published port range of a site's workers; empty if it has none."""
    return convert_valid(gossip.entries("capabilities").get(site), _SiteSettings).ports


async def watch_members(gossip: Gossip, registry: Registry, view: MeshView, presence: Presence) -> None:
    """Dispatch gossip's events until cancelled.

    Jobs are notified of sites that are suspected, dead, gone, drained or asleep, and the view of new link reports.
    Sites with an incompatible release are logged.
    """
    logged: dict[str, str] = {}
    with gossip.events(LINKS, LOAD, RELEASE_KEY, POWER) as events:
        async for event in events:
            presence.note(event.kind, event.site)
            reason = view.incompatibility(event.site) if event.key == RELEASE_KEY else None
            if reason and reason != logged.get(event.site):
                logged[event.site] = reason
                logger.warning("%s", reason)
            if (event.kind, event.key) == ("updated", LINKS):
                view.links_published(event.site)
            if event.key == LOAD and view.is_drained(event.site):
                for coordinator in registry:
                    coordinator.site_drained(event.site)
            if event.key == POWER and (power := read_power(gossip.entry(event.site, POWER))).is_asleep:
                for coordinator in () if power.is_preempted else registry:
                    coordinator.site_sleeps(event.site)
            if event.kind in ("suspect", "dead", "left"):
                for coordinator in registry:
                    coordinator.site_left(event.site, announced=event.kind == "left")


async def remember_members(
    gossip: Gossip,
    data: DataDir,
    site: str,
    cluster: str,
    in_thread: InThread,
    *,
    presence: Presence,
    protected: ProtectedJobs,
) -> None:
    """Save the known members, so that a restart finds the mesh without its seeds, and their protected jobs.

    Runs until cancelled.
    """

    def save(known: list[KnownSite], since: dict[str, int]) -> None:
        data.keep_known_peers(cluster, known)
        data.keep_offline_since(since)
        try:
            data.record_incarnation(next((each.incarnation for each in known if each.site == site), 0))
        except ConfigError as error:
            logger.warning("%s", error)

    def offline_since(known: list[KnownSite]) -> dict[str, int]:
        return {each.site: at for each in known if (at := presence.offline_since.get(each.site))}

    kept: list[KnownSite] = []
    kept_labels, kept_jobs = presence.last_labels, protected.known
    try:
        while True:
            await trio.sleep(REMEMBER_S)
            known = gossip.known()
            if known != kept:
                # A sync takes seconds while weights arrive, and probes must not wait.
                await in_thread(partial(save, known, offline_since(known)))
                kept = known
            if (labels := presence.labels()) != kept_labels:
                await in_thread(partial(data.keep_site_labels, labels))
                kept_labels = labels
            protected.refresh()  # an owner that returns without any job publishes no news of jobs
            if (jobs := protected.known) != kept_jobs:
                await in_thread(partial(data.keep_protected_jobs, jobs))
                kept_jobs = jobs
    finally:
        if protected.known != kept_jobs:
            data.keep_protected_jobs(protected.known)
        # Not the members: two sites that stop together would each save that the other has left, and never call it.
        data.keep_offline_since(offline_since(gossip.known()))
