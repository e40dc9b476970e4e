"""This site's devices, and the accounting of their memory between jobs."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Final

from mesh.daemon.host.hosted import HostedJob, HostedJobs
from mesh.devices.local import LocalDevice
from mesh.devices.vendors.hardware import DeviceNotice
from mesh.errors import DEVICE_FAULT, PlanError, RequestError, WorkerError
from mesh.protocol.assignment import Assignment
from topology.model import GGML
from topology.plan import device_of
from topology.snapshot import MAX_SITE_DEVICES
from topology.units import format_bytes

logger = logging.getLogger(__name__)

#: The most workers on one device. Each is a torch process, whose overhead no plan accounts for.
MAX_WORKERS: Final = 32
_MAX_NOTICES: Final = 32


def placed(
    assignment: Assignment,
    local: LocalDevice,
    *,
    learns: bool,
    host: LocalDevice | None = None,
    prefix_folder: tuple[object, ...] = (),
) -> Assignment:
    """Fill in the host's fields of an assignment: the torch and ggml device names, and the thread count.

    `learns` says whether the draft model may be distilled from completions. `host` is the CPU that computes a GPU's
    offloaded experts. Raises RequestError if the assignment needs PyTorch on a device that only llama.cpp supports.
    """
    if assignment.backend != GGML and not local.device.flops:
        raise RequestError(f"only llama.cpp computes on {local.device.name}")
    if local.device.whole_models and (assignment.stages > 1 or assignment.size > 1):  # from an older release's planner
        raise WorkerError(f"{local.device.name}: it computes whole models only", reason=DEVICE_FAULT)

    def here(each: Assignment) -> Assignment:
        ggml_device = local.ggml_device if each.backend == GGML else ""
        threads = max(local.threads, host.threads) if host and each.host_experts else local.threads
        each = replace(each, whole_models=local.device.whole_models)
        return replace(each, device=local.torch_device, threads=threads, ggml_device=ggml_device)

    draft = assignment.draft and here(assignment.draft)
    if draft is not None and draft.backend == GGML:
        draft = draft if draft.ggml_device else replace(draft, device="cpu")
    elif draft is not None:
        draft = draft.changed(learns=learns)
    return here(assignment).changed(draft=draft, prefix_folder=prefix_folder)


class SiteDevices:
    """The site's devices, and the memory that remains on them after the reservations of `jobs`.

    The free memory of a `LocalDevice` accounts only for other programs, not for jobs.
    """

    def __init__(self, site: str, jobs: HostedJobs) -> None:
        self._site = site
        self._jobs = jobs
        self._devices: dict[str, LocalDevice] = {}

    def __iter__(self) -> Iterator[LocalDevice]:
        return iter(self._devices.values())

    def use(self, devices: Iterable[LocalDevice]) -> None:
        """Replace the list of devices, keeping at most the first `MAX_SITE_DEVICES`."""
        found = list(devices)
        if len(found) > MAX_SITE_DEVICES:
            logger.warning(
                "%s has %d devices and jobs use the first %d, the most of one site: start more sites for the others",
                *(self._site, len(found), MAX_SITE_DEVICES),
            )
        self._devices = {device.device.name: device for device in found[:MAX_SITE_DEVICES]}

    def calibrated(self, devices: Iterable[LocalDevice]) -> None:
        """Update the devices' speeds from a new calibration. Preliminary estimates are ignored."""
        for now in devices:
            if not now.device.preliminary and now.device.name in self._devices:
                self._devices[now.device.name] = self._devices[now.device.name].calibrated(now)

    def note_fault(self, slot: str, model: str, error: WorkerError) -> None:
        """Log that a device is left out of a model's plans, and add that to its notices."""
        local, why = self.of(slot), str(error).removeprefix(f"{slot}: ")
        notice = DeviceNotice(local.device.name, f"left out for {model.rpartition('/')[2]}: {why}")
        logger.warning("%s", notice)
        notices = tuple(dict.fromkeys((*local.notices, notice)))[-_MAX_NOTICES:]
        self._devices[local.device.name] = replace(local, notices=notices)

    def of(self, slot: str) -> LocalDevice:
        """The device of a worker slot ("cpu0" for "cpu0#1"). Raises RequestError if there is no such device."""
        name = device_of(slot)
        if name not in self._devices:
            raise RequestError(f"{self._site} has no device {name!r}: it has {', '.join(sorted(self._devices))}")
        return self._devices[name]

    def free_bytes(self) -> dict[str, int]:
        """The free memory of each device, by name."""
        return {
            name: 0 if local.device.exclusive and self._jobs.workers_on(name) else max(0, self._left_bytes(name))
            for name, local in self._devices.items()
        }

    def in_use(self) -> set[str]:
        """The devices on which jobs hold memory."""
        return {name for name, local in self._devices.items() if self._left_bytes(name) < local.device.free_bytes}

    def set_free_bytes(self, free_bytes: Mapping[str, int]) -> None:
        """Update how much memory other programs leave free on each device."""
        for name in free_bytes.keys() & self._devices.keys():
            local = self._devices[name]
            self._devices[name] = replace(local, device=replace(local.device, free_bytes=free_bytes[name]))

    def _left_bytes(self, name: str) -> int:
        """A device's free memory minus jobs' reservations. Experts offloaded from a GPU count against its host CPU."""
        guests = self._offloading_to(name)
        slots = ((job, slot) for job in self._jobs for slot in job.reserved_bytes if device_of(slot) in guests)
        experts = sum(job.shards[slot].host_bytes for job, slot in slots if slot in job.shards) if guests else 0
        return self._devices[name].device.free_bytes - self._jobs.held_bytes(name) - experts

    def _offloading_to(self, name: str) -> set[str]:
        """The GPUs that may keep experts in a device's memory."""
        return {other for other, local in self._devices.items() if local.device.host == name}

    def parked_bytes(self, job: HostedJob, name: str) -> int:
        """The memory that a job's parked workers hold on a device, including experts offloaded to it."""
        own = (job.reserved_bytes[slot] for slot in job.parked if device_of(slot) == name)
        guests = self._offloading_to(name)
        return sum(own) + sum(job.shards[slot].host_bytes for slot in job.parked if device_of(slot) in guests)

    def host_demand(self, job: HostedJob, slot: str, host_bytes: int) -> tuple[str, int]:
        """Compute the host memory that a GPU worker needs to offload `host_bytes` of MoE expert weights.

        Returns the host device's name and the bytes that the job needs on it, to compare with `room_bytes`. Raises
        RequestError if the slot's device has no host.
        """
        host = self.of(slot).device.host
        if not host:
            raise RequestError(f"{self._site}/{slot} cannot keep experts in host memory")
        counted = job.shards[slot].host_bytes if slot in job.reserved_bytes and slot in job.shards else 0
        return host, host_bytes - counted + job.reserved_bytes.get(host, 0)

    def room_bytes(self, job: HostedJob, slot: str) -> int:
        """The memory available to the job's worker in a slot, including what that worker has already reserved."""
        return self._left_bytes(self.of(slot).device.name) + job.reserved_bytes.get(slot, 0)

    def check_capacity(self, job: HostedJob, slot: str, memory_bytes: int) -> None:
        """Raise PlanError unless a worker of `memory_bytes` fits in a slot, replacing the job's reservation there.

        Raises WorkerError if the device already has `MAX_WORKERS` workers.
        """
        device, free_bytes = self.of(slot).device, self.room_bytes(job, slot)
        if memory_bytes > free_bytes:
            raise PlanError(
                f"{self._site}/{slot} has {format_bytes(free_bytes)} left, "
                f"the worker needs {format_bytes(memory_bytes)}"
            )
        if slot in job.shards and (host_bytes := job.shards[slot].host_bytes):
            host, needed = self.host_demand(job, slot, host_bytes)
            if (lacking := needed - self.room_bytes(job, host)) > 0:
                raise PlanError(f"{self._site}/{host} lacks {format_bytes(lacking)} for the experts of {slot}")
        if slot not in job.reserved_bytes and device.exclusive and self._jobs.workers_on(device.name):
            raise PlanError(f"{self._site}/{device.name} has a worker already, and only one process can open it")
        if slot not in job.reserved_bytes and self._jobs.workers_on(device.name) >= MAX_WORKERS:
            raise WorkerError(f"{self._site}/{device.name} has {MAX_WORKERS} workers already: no more fit")
