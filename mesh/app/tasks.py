"""Runs users' tasks at this site, if its operator allows them."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace

from mesh.common.resources import read_resources
from mesh.config import PeerConfig
from mesh.devices.local import LocalDevice
from mesh.errors import ConfigError
from mesh.gossip import Gossip
from mesh.launchers.nodes import Nodes
from mesh.processes import sandbox
from mesh.processes.forking import OpenProcess
from mesh.tasks.accelerators import accelerators
from mesh.tasks.daemon.host import TaskHost, open_host
from mesh.tasks.daemon.processes import TaskResources
from mesh.tasks.folders import folder_of
from topology.snapshot import Device

logger = logging.getLogger(__name__)

#: The share of CPU memory that a machine which runs tasks reserves for them.
MEMORY_SHARE = 0.5


def left_for_jobs(config: PeerConfig, devices: Sequence[LocalDevice]) -> list[LocalDevice]:
    """Return the devices as jobs may use them: if tasks are enabled, the CPU memory reserved for tasks is
    subtracted.
    """
    if config.tasks == "off":
        return list(devices)
    return [replace(local, device=_smaller(local.device)) if _is_processor(local) else local for local in devices]


def _is_processor(local: LocalDevice) -> bool:
    return local.device.kind == "cpu"


def _smaller(device: Device) -> Device:
    memory_bytes = int(device.memory_bytes * (1 - MEMORY_SHARE))
    return replace(device, memory_bytes=memory_bytes, free_bytes=min(device.free_bytes, memory_bytes))


def shared(config: PeerConfig, nodes: Nodes, tasks: TaskHost | None) -> list[LocalDevice]:
    """Offer a cluster's nodes to tasks, and return the nodes' devices with the memory that is left for jobs."""
    if tasks is None:
        return nodes.devices
    offers, devices = [], []
    for node in nodes:
        try:
            offers.append(_offer(config, node.devices, node.unconfined, node.name, node.open_process))
        except ConfigError as error:
            logger.warning("%s runs no tasks: %s", node.name, error)
            devices += node.devices
        else:
            devices += left_for_jobs(config, node.devices)
    tasks.use(offers)
    return devices


@asynccontextmanager
async def open_tasks(
    config: PeerConfig, devices: Sequence[LocalDevice], gossip: Gossip
) -> AsyncIterator[TaskHost | None]:
    """Yield the site's task host, or None if tasks are off. Raises ConfigError.

    `devices` are all devices of this machine. Tasks run on them, or else on the site's cluster nodes: see `shared`.
    """
    if config.tasks == "off":
        if config.resources:
            logger.warning("resources are for tasks, which are off here: add --tasks trusted")
        yield None
        return
    if config.engine == "local":
        offers = [_offer(config, devices, sandbox.lacking(config.data_dir))]
        folder = folder_of(config.data_dir)
    else:
        offers, folder = [], config.data_dir / "tasks"  # a folder that the nodes share
    async with open_host(folder, config.task_data, gossip.publish) as host:
        host.is_trusted_only = config.tasks != "on"
        host.use(offers)
        yield host


def _offer(
    config: PeerConfig,
    devices: Sequence[LocalDevice],
    unconfined: str,
    name: str = "",
    open_process: OpenProcess | None = None,
) -> TaskResources:
    """The resources that a machine offers to tasks. Raises ConfigError if it may not run any.

    `unconfined` is the reason why the machine cannot sandbox tasks; empty if it can.
    """
    processors = [local for local in devices if _is_processor(local)]
    if not processors:
        raise ConfigError("tasks: they run on a processor, and `device` names none")
    if unconfined and config.tasks == "on":
        raise ConfigError(f"tasks=on: {unconfined}; with tasks=trusted only administrators may run some")
    if unconfined:
        logger.warning("tasks may do what their account may: %s", unconfined)
    cores = sum(local.threads for local in processors)
    return TaskResources(
        name=name,
        cores=cores,
        memory_bytes=int(sum(local.device.memory_bytes for local in processors) * MEMORY_SHARE),
        speed=sum(_flops(local) for local in processors) / cores,
        confined=not unconfined,
        devices=accelerators(devices),
        open_process=open_process,
        resources=read_resources(config.resources),
        resource_files=config.resource_files,
    )


def _flops(local: LocalDevice) -> float:
    """A processor's FLOP/s in float32, or without PyTorch the most that llama.cpp reaches."""
    in_ggml = (each.flops for each in local.device.decoding.values())
    return local.device.flops.get("float32") or max(in_ggml, default=0.0)
