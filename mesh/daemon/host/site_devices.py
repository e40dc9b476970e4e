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
from topology.slots import device_of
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
    host: LocalDevice | None = None,
    prefix_folder: tuple[object, ...] = (),
) -> Assignment:
    """Fill in the host's fields of an assignment: the torch and ggml device names, and the thread count.

    `host` is the CPU that computes a GPU's offloaded experts. Raises RequestError if the assignment needs PyTorch on a
    device that only llama.cpp supports.
    """
    if assignment.backend != GGML and not local.device.flops:
        raise RequestError(f"only llama.cpp computes on {local.device.name}")
    if local.device.whole_models and (assignment.stages > 1 or assignment.size > 1):
        raise WorkerError(f"{local.device.name}: it computes whole models only", reason=DEVICE_FAULT)

    def here(each: Assignment) -> Assignment:
        ggml_device = local.ggml_device if each.backend == GGML else ""
        threads = max(local.threads, host.threads) if host and each.host_experts else local.threads
        each = replace(each, whole_models=local.device.whole_models)
        return replace(each, device=local.torch_device, threads=threads, ggml_device=ggml_device)

    draft = assignment.draft and here(assignment.draft)
    if draft is not None and draft.backend == GGML and not draft.ggml_device:
        draft = replace(draft, device="cpu")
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
        why = str(error).removeprefix(f"{slot}: ")
        self._add_notice(slot, DeviceNotice(device_of(slot), f"left out for {model.rpartition('/')[2]}: {why}"))

    def note_group_failure(self, slot: str, shard: Assignment, why: str) -> None:
        """Log that a job does without the GPU group of its `shard`, and add that to the first GPU's notices."""
        found = f"failed as a GPU group with {shard.model.rpartition('/')[2]}: {why.removeprefix(f'{slot}: ')}"
        advice = "the job goes on with a worker for each GPU; `gpu_groups = false` keeps later jobs from trying"
        self._add_notice(slot, DeviceNotice(" + ".join((device_of(slot), *shard.members)), found, advice))

    def replace_notice(self, name: str, old: DeviceNotice | None, new: DeviceNotice | None) -> None:
        """Take one notice from a device, and give it another. Either may be None."""
        local = self.of(name)
        kept = tuple(notice for notice in local.notices if notice != old)
        self._devices[name] = replace(local, notices=(*kept, new) if new else kept)

    def _add_notice(self, slot: str, notice: DeviceNotice) -> None:
        local = self.of(slot)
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
        """A device's free memory minus jobs' reservations, also those of workers on other devices."""
        guests = sum(self._elsewhere(job, slot).get(name, 0) for job in self._jobs for slot in job.reserved_bytes)
        return self._devices[name].device.free_bytes - self._jobs.held_bytes(name) - guests

    def _elsewhere(self, job: HostedJob, slot: str, shard: Assignment | None = None) -> dict[str, int]:
        """The bytes that a slot's worker takes on other devices, with its present `shard` unless another is given.

        They are the other GPUs of its group, or the CPU that holds its experts.
        """
        shard = shard or job.shards.get(slot)
        if shard is not None and shard.host_bytes and device_of(slot) in self._devices:
            return {self.of(slot).device.host: shard.host_bytes}
        return {} if shard is None else dict.fromkeys(shard.members, shard.member_bytes)

    def bytes_of(self, job: HostedJob, slot: str) -> dict[str, int]:
        """The memory of a slot's worker, by device."""
        return {device_of(slot): job.reserved_bytes[slot], **self._elsewhere(job, slot)}

    def spare_of(self, job: HostedJob, slot: str) -> dict[str, int]:
        """The part of `bytes_of` that is published as free, without zeros."""
        if job.is_idle:
            return self.bytes_of(job, slot)
        shared = (local.device.name for local in self if not local.device.exclusive)
        devices = set(job.devices_of(slot)).intersection(shared)
        return {device: size for device in sorted(devices) if (size := job.spare_in(slot, device))}

    def idle_bytes(self, job: HostedJob, name: str) -> int:
        """The memory that a record's idle workers hold on a device, wherever they run."""
        return sum(self.bytes_of(job, slot)[name] for slot in self.idle_on(job, name))

    def idle_on(self, job: HostedJob, name: str) -> frozenset[str]:
        """The slots of a record's idle workers that hold memory on a device."""
        return frozenset(slot for slot in job.reserved_bytes if job.is_idle and name in self.bytes_of(job, slot))

    def demands(self, job: HostedJob, slot: str, shard: Assignment) -> dict[str, int]:
        """The bytes that a job needs on other devices for a `shard` in a slot, each to compare with `room_bytes`.

        Raises RequestError if the shard keeps experts in host memory, and the slot's device has no host.
        """
        if shard.host_bytes and not self.of(slot).device.host:
            raise RequestError(f"{self._site}/{slot} cannot keep experts in host memory")
        counted = self._elsewhere(job, slot) if slot in job.reserved_bytes else {}
        return {
            name: size - counted.get(name, 0) + job.reserved_bytes.get(name, 0)
            for name, size in self._elsewhere(job, slot, shard).items()
        }

    def members(self, slot: str, shard: Assignment) -> tuple[str, ...]:
        """llama.cpp's names of the other GPUs of a shard's group.

        Raises RequestError for an unknown device, and PlanError if the devices form no group for this shard: a plan
        can be older than the site's settings.
        """
        names = (device_of(slot), *shard.members)
        groups = [self.of(name).device.group for name in names] if shard.members else []
        kinds = {group.name if group and (group.takes_stages or shard.stages == 1) else None for group in groups}
        if groups and (len(kinds) > 1 or None in kinds or len(set(names)) < len(names) or shard.backend != GGML):
            raise PlanError(f"{', '.join(names)} form no GPU group at {self._site}")
        return tuple(self.of(name).ggml_device for name in shard.members)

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
        shard = job.shards.get(slot)
        for other, needed in (self.demands(job, slot, shard) if shard else {}).items():
            if (lacking := needed - self.room_bytes(job, other)) > 0:
                part = "GPU group" if shard and shard.members else "experts"
                raise PlanError(f"{self._site}/{other} lacks {format_bytes(lacking)} for the {part} of {slot}")
        if slot not in job.reserved_bytes and device.exclusive and self._jobs.workers_on(device.name):
            raise PlanError(f"{self._site}/{device.name} has a worker already, and only one process can open it")
        if slot not in job.reserved_bytes and self._jobs.workers_on(device.name) >= MAX_WORKERS:
            raise WorkerError(f"{self._site}/{device.name} has {MAX_WORKERS} workers already: no more fit")
