"""Combines the discovered hardware and the `--device` options into a site's devices, with memory and speed."""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Protocol

from mesh.common.boot import boot_id
from mesh.devices.calibration import Speed
from mesh.devices.device import LocalDevice
from mesh.devices.estimate import other_formats
from mesh.devices.groups import Candidate, MeasureGroup, with_groups
from mesh.devices.memory import share_memory
from mesh.devices.spec import DeviceSpec, named
from mesh.devices.vendors import label_of
from mesh.devices.vendors.cpu import usable_threads
from mesh.devices.vendors.hardware import DeviceNotice, Hardware
from mesh.errors import ConfigError, WorkerError
from mesh.processes.cgroup import Cgroup
from mesh.worker.backends.ggml.library import lacks_adapters
from topology.model import GGML
from topology.snapshot import Decoding, Device


class Measure(Protocol):
    """A callback that returns a device's speed at a thread count, cached or measured.

    Raises WorkerError if the device does not work.
    """

    def __call__(self, found: Hardware, threads: int) -> Speed: ...


def discover(
    specs: Sequence[DeviceSpec],
    *,
    cpu: Hardware,
    accelerators: Callable[[list[DeviceNotice]], list[Hardware]],
    measure: Measure,
    reserve: float,
    measure_group: MeasureGroup | None = None,
) -> list[LocalDevice]:
    """Build a site's devices: those in `specs`, or all discovered hardware if `specs` is empty.

    `accelerators` is called only if an accelerator may be needed, and may append to the notices that it is given. CPU
    threads and device memory are split evenly among the specs that do not set them. An accelerator that does not work
    is left out, with a notice. So are unnamed integrated graphics beside a card: they would take the memory in which
    the card keeps its experts. Like GPUs form groups only if there is a `measure_group`.

    Raises ConfigError if a spec names a missing device or too much memory, and WorkerError if no device is left.
    """
    hardware, notices = [cpu], list[DeviceNotice]()
    if not specs or any(spec.kind != "cpu" for spec in specs):
        hardware = [*accelerators(notices), cpu]
    wanted = named(specs or [DeviceSpec(found.kind, found.index) for found in hardware])
    chosen = [(spec, _matching(spec, hardware, notices)) for spec in wanted]
    share_memory(chosen, cpu)  # a mistake in the options is reported before anything is measured
    sharers = Counter(found for _, found in chosen)
    threads = {spec: spec.threads or max(1, found.threads // sharers[found]) for spec, found in chosen}
    speeds: dict[DeviceSpec, Speed | None] = {}
    for spec, found in sorted(chosen, key=lambda each: each[1].is_integrated):
        if not specs and found.is_integrated and any(other.is_card and speeds[its] for its, other in chosen):
            why = "left out: integrated graphics beside a card are used only if --device names them"
            notices.append(DeviceNotice(label_of(found.kind, found.index), why))
        else:
            speeds[spec] = _working_speed(spec, found, threads[spec], measure, notices)
    working = [(spec, found, speed) for spec, found in chosen if (speed := speeds.get(spec)) is not None]
    if not working:
        raise WorkerError(f"{notices[-1].what}: {notices[-1].found}; name another device with --device")
    memory = share_memory([(spec, found) for spec, found, _ in working], cpu)
    cpus = [str(spec.name) for spec, found, _ in working if found is cpu]
    host = max(cpus, key=lambda name: memory[name], default="")
    devices: list[Candidate] = []
    for spec, found, speed in working:
        has_ggml = any(held.startswith(f"{GGML} ") for held in speed.decoding)
        device = Device(
            str(spec.name),
            found.kind,
            found.vendor,
            *memory[str(spec.name)],
            flops=speed.flops,
            memory_bandwidth=speed.memory_bandwidth,
            reserve=reserve,
            price_per_hour=spec.price_per_hour,
            decoding=speed.decoding,
            preliminary=not speed.steady,
            shared_memory=found.shared_memory,
            # With shared memory, offloading experts to the CPU gains nothing. An emulated GPU may, for tests.
            host=host if found.ggml_device and (found.software or not found.shared_memory) else "",
            quantised_cache=has_ggml,
            whole_models=speed.whole_models,
            no_adapters=has_ggml and lacks_adapters(),
        )
        local = LocalDevice(
            device,
            found.torch_device if speed.flops else "cpu",
            threads[spec],
            local_rtt_s=None if speed.exchange_s is None else 2 * speed.exchange_s,
            host_sum_bandwidth=speed.host_sum_bandwidth,
            no_ggml=speed.no_ggml,
            ggml_device=found.ggml_device,
            pci_id=found.pci_id,
            dedicated_bytes=found.dedicated_bytes,
            model=found.model,
            notices=() if devices else tuple(dict.fromkeys(notices)),
            is_assumed=speed.is_assumed,
            hardware=_hardware(spec, found, threads[spec]),
        )
        devices.append(Candidate(local, spec, found, speed))
    return with_groups(devices, measure_group) if measure_group else [each.local for each in devices]


def _hardware(spec: DeviceSpec, found: Hardware, threads: int) -> str:
    """See `LocalDevice.hardware`. The user answers for a stated speed, and an emulated GPU stands for a real one."""
    if spec.bandwidth is not None or found.software or not boot_id():
        return ""
    if found.kind != "cpu":
        return f"{boot_id().hex()} {found.pci_id or label_of(found.kind, found.index)}"
    cores = sorted(os.sched_getaffinity(0)) if sys.platform == "linux" else []
    return f"{boot_id().hex()} {cores}" if 2 * threads > usable_threads(Cgroup()) else ""


def _matching(spec: DeviceSpec, hardware: Sequence[Hardware], notices: Sequence[DeviceNotice]) -> Hardware:
    for found in hardware:
        if (found.kind, found.index) == (spec.kind, spec.index):
            return found
    there = ", ".join(label_of(found.kind, found.index) for found in hardware)
    why = f" ({notices[0]})" if notices else ""
    raise ConfigError(f"device {str(spec)!r}: not on this machine; there are: {there}{why}")


def _working_speed(
    spec: DeviceSpec, found: Hardware, threads: int, measure: Measure, notices: list[DeviceNotice]
) -> Speed | None:
    """The device's speed, falling back to llama.cpp alone if PyTorch fails on it; None if the device does not work."""
    label = label_of(found.kind, found.index)
    try:
        return _speed(spec, found, threads, measure)
    except WorkerError as error:
        if found.kind == "cpu":
            raise
        if not (found.dtypes and found.ggml_device):
            notices.append(DeviceNotice(label, f"left out: {error}", "see the page on hardware for what to install"))
            return None
        notices.append(DeviceNotice(label, f"PyTorch does not compute there: {error}", "install a torch for this GPU"))
    return _working_speed(spec, replace(found, dtypes=(), torch_device="cpu"), threads, measure, notices)


def _speed(spec: DeviceSpec, found: Hardware, threads: int, measure: Measure) -> Speed:
    """The device's FLOP/s and memory bandwidth: as its `--device` option gives them, otherwise measured."""
    if spec.flops is not None and spec.bandwidth is not None:
        decoding = _as_given(found, spec.bandwidth, spec.flops)
        return Speed(dict.fromkeys(found.dtypes, spec.flops), spec.bandwidth, decoding=decoding)
    measured = measure(found, threads)
    flops = measured.flops if spec.flops is None else dict.fromkeys(found.dtypes, spec.flops)
    if spec.flops is None and spec.bandwidth is None:
        return measured
    bandwidth = measured.memory_bandwidth if spec.bandwidth is None else spec.bandwidth
    prompts = spec.flops or max((each.flops for each in measured.decoding.values()), default=0.0)
    return replace(measured, flops=flops, memory_bandwidth=bandwidth, decoding=_as_given(found, bandwidth, prompts))


def _as_given(found: Hardware, bandwidth: float, flops: float) -> dict[str, Decoding]:
    """Build the decode costs of each installed llama.cpp and JAX format from the speed that the user gave a device."""
    return dict.fromkeys(other_formats(found), Decoding(0.0, 0.0, bandwidth, flops=0.0 if found.dtypes else flops))
