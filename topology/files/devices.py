"""The `devices` of a site in a cluster file: by name, by name with overrides, or by their figures.

["2 x A100 80GB", "p5.48xlarge", "Ryzen 9 7950X 128 GB", {"type": "RTX 4090", "memory": "20 GiB"},
 {"name": "cpu0", "memory": "64 GiB", "flops": {"bfloat16": 2e12}, "memory_bandwidth": "80 GB/s"}]
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Annotated, Any, Final

from pydantic import BeforeValidator, Field

from topology.errors import TopologyError
from topology.files.document import (
    Count,
    Document,
    FormatError,
    Name,
    Whole,
    inside,
    refuse_both,
    shown,
)
from topology.files.quantities import (
    Price,
    Rate,
    Size,
)
from topology.hardware.data_sheets import device_guess, is_device_name
from topology.hardware.devices import named_device, with_llama_cpp
from topology.hardware.groups import assumed_groups
from topology.hardware.instances import named_instance
from topology.hardware.processors import named_processor, processor_guess
from topology.model import GGML, MAX_GROUP
from topology.network.nodes import (
    MAX_FLOPS,
    MAX_LAYER_S,
    MAX_LOAD,
    MAX_MEMORY_BANDWIDTH,
    MAX_MEMORY_BYTES,
    MAX_SLOWDOWN,
    MAX_TOGETHER,
)
from topology.snapshot import MAX_SITE_DEVICES, Decoding, Device, GpuGroup, Held

#: "2 x L4", "2x L4", "L4 x 2", and "L4:2" as SkyPilot and Slurm write it.
_COUNTED: Final = (
    re.compile(r"(?P<count>-?[\d.,]+)\s*[xX*\u00d7](?![tT][xX]?$)\s*(?P<type>.+)"),
    re.compile(r"(?P<type>.+?)(\s[xX]|[*:\u00d7])\s*(?P<count>\d+)"),
)
#: The keys that `Device` does not take as they are.
_CONVERTED: Final = {"name", "type", "count", "memory", "memory_bandwidth_bytes_per_s", "held", "decoding", "group"}

Seconds = Annotated[float, Field(ge=0, le=MAX_LAYER_S)]
Index = Annotated[Whole, Field(ge=0, le=2**31)]
Range = Annotated[list[Index], Field(min_length=2, max_length=2)]
_AllReduce = Annotated[tuple[Seconds, Annotated[float, Field(gt=0, le=MAX_MEMORY_BANDWIDTH)]], Field(strict=False)]


class DecodingEntry(Document):
    """The cost of one-row products on a device in one dtype: see `topology.snapshot.Decoding`."""

    layer_s: Seconds
    row_s: Seconds
    bandwidth: float = Field(gt=0, le=MAX_MEMORY_BANDWIDTH, description="bytes/s")
    together: float = Field(1.0, ge=1, le=MAX_TOGETHER)
    waking_s: Seconds = 0.0
    flops: float = Field(0.0, ge=0, le=MAX_FLOPS, description="Of long prompts, with llama.cpp")
    launch_s: Seconds = 0.0


class GroupEntry(Document):
    """How llama.cpp runs like GPUs in one worker: see `topology.snapshot.GpuGroup`."""

    name: str = Field(max_length=256)
    sum_s: Seconds
    bandwidth: float = Field(gt=0, le=MAX_MEMORY_BANDWIDTH, description="bytes/s")
    takes_stages: bool = False
    smaller: Annotated[tuple[_AllReduce, ...], Field(strict=False)] = Field(
        (), max_length=MAX_GROUP, description="[sum_s, bandwidth] of two GPUs, of three, and so on"
    )


class HeldEntry(Document):
    """Weights that a device already holds: see `topology.snapshot.Held`."""

    model: str = Field(max_length=4096)
    dtype: str = Field(max_length=200)
    start: Index
    end: Index
    kv_heads: Range
    columns: Range
    heads: Range | None = None

    def held(self) -> Held:
        """Convert this cluster file entry to the planner's `Held`, a record of weights that a device already has."""
        heads = None if self.heads is None else (self.heads[0], self.heads[1])
        spans = (self.kv_heads[0], self.kv_heads[1]), (self.columns[0], self.columns[1])
        return Held(self.model, self.dtype, self.start, self.end, *spans, heads)


class DeviceEntry(Document):
    """A device. `flops` is FLOP/s of matrix products by dtype; memory is what jobs may use."""

    name: Name | None = Field(None, description="Default: gpu0, gpu1 and so on, or cpu0")
    type: str = Field("", max_length=200, description='Such as "RTX 4090". The other keys override its figures')
    count: Count = Field(1, ge=1, le=MAX_SITE_DEVICES)
    memory: Size | None = None
    memory_bandwidth: Rate | None = None
    vendor: str = Field("", max_length=200)
    kind: str = Field("", max_length=200)
    memory_bytes: Whole | None = Field(
        None, ge=0, le=MAX_MEMORY_BYTES, description="0: nothing of the device may be used"
    )
    free_bytes: Whole | None = Field(None, ge=0, le=MAX_MEMORY_BYTES, description="Left of memory_bytes; default: all")
    decoding: dict[str, DecodingEntry] = Field(
        default_factory=dict, description='By dtype, or "ggml q8_0": as measured'
    )
    flops: dict[str, Annotated[float, Field(gt=0, le=MAX_FLOPS)]] | None = Field(
        None, description="Empty if only llama.cpp computes"
    )
    memory_bandwidth_bytes_per_s: float | None = Field(None, gt=0, le=MAX_MEMORY_BANDWIDTH)
    price_per_hour: Price = 0.0
    load: float = Field(0.0, ge=0, le=MAX_LOAD, description="Share of its time that other programs use")
    reserve: float = Field(0.0, ge=0, lt=1, description="Share of memory_bytes kept free unless nothing else fits")
    slowdown: float = Field(1.0, ge=1, le=MAX_SLOWDOWN, description="How many times as long as measured it takes now")
    preliminary: bool = Field(False, description="The speeds are a first estimate, until the device is calibrated")
    held: list[HeldEntry] = Field(default_factory=list, description="Weights that are there already")
    shared_memory: bool = Field(False, description="It is an accelerator that works in the machine's main memory")
    host: str = Field(
        "", max_length=200, description="The CPU whose memory may hold this GPU's experts; default: the site's"
    )
    quantised_cache: bool = Field(False, description="llama.cpp can keep the KV cache in q8_0 there")
    whole_models: bool = Field(False, description="Its backend cannot compute a part of a model")
    no_adapters: bool = Field(False, description="Its llama.cpp is too old to load LoRA adapters")
    group: GroupEntry | None = Field(None, description="As measured; default: GPUs of one type form a group")

    def counted(self) -> tuple[int, str]:
        """How many devices the entry stands for, and their type without a count. Raises FormatError."""
        count, written = self._written()
        instance = named_instance(written)
        return (count, written) if instance is None else (count * instance.gpus, instance.gpu)

    @property
    def is_described(self) -> bool:
        """Whether the entry has keys that no peer writes. It then means a device as a new peer would find it."""
        return bool(self.type) or (self.memory is not None and "decoding" not in self.model_fields_set)

    def _written(self) -> tuple[int, str]:
        """The entry's count, and its type of device or of instance. Raises FormatError."""
        for pattern in () if is_device_name(self.type) else _COUNTED:
            if match := pattern.fullmatch(self.type.strip()):
                if "count" in self.model_fields_set:
                    raise FormatError("count", f"{shown(self.type)} has a count already")
                if not match["count"].isdecimal() or not 1 <= int(match["count"]) <= MAX_SITE_DEVICES:
                    raise FormatError("", f"the count must be from 1 to {MAX_SITE_DEVICES}, not {match['count']}")
                return int(match["count"]), match["type"].strip()
        return self.count, self.type.strip()

    def guess(self) -> str:
        """A sentence on which device the entry's valid type is taken for; empty if it leaves no doubt."""
        has_memory = self.memory is not None or self.memory_bytes is not None
        _, written = self._written()
        if instance := named_instance(written):
            return f"{written!r} is {instance.gpus} x {instance.gpu}, without its CPU"
        return processor_guess(written) or device_guess(written, has_memory=has_memory) if self.type else ""

    def device(self) -> Device:
        """Convert this cluster file entry to the planner's `Device`. Raises FormatError."""
        stated = self._stated()
        device = replace(self._named(stated) if self.type else self._blank(stated), **stated)
        if self.is_described and not self.type:
            device = with_llama_cpp(device)
        if not device.flops and not any(held.startswith(f"{GGML} ") for held in device.decoding):
            raise FormatError("flops", "must not be empty")
        if device.memory_bytes > MAX_MEMORY_BYTES or device.memory_bandwidth > MAX_MEMORY_BANDWIDTH:
            key = "memory" if device.memory_bytes > MAX_MEMORY_BYTES else "memory_bandwidth"
            raise FormatError(key, "is more than any device has")
        return replace(device, free_bytes=min(stated.get("free_bytes", math.inf), device.memory_bytes))

    def _stated(self) -> dict[str, Any]:
        """The fields of `Device` that the entry gives."""
        refuse_both(self, "memory", "memory_bytes")
        refuse_both(self, "memory_bandwidth", "memory_bandwidth_bytes_per_s")
        stated = self.model_dump(include=self.model_fields_set - _CONVERTED) | {
            "memory_bytes": self.memory or self.memory_bytes,
            "memory_bandwidth": self.memory_bandwidth or self.memory_bandwidth_bytes_per_s,
            "held": tuple(entry.held() for entry in self.held),
            "decoding": {dtype: Decoding(**entry.model_dump()) for dtype, entry in self.decoding.items()} or None,
            "group": self.group and GpuGroup(**self.group.model_dump()),
        }
        return {key: value for key, value in stated.items() if value is not None}

    def _blank(self, stated: Mapping[str, Any]) -> Device:
        for field, key in (("memory_bytes", "memory"), ("flops", "flops"), ("memory_bandwidth", "memory_bandwidth")):
            if field not in stated:
                raise FormatError(key, 'is missing: give it, or a type such as "RTX 4090"')
        return Device(self.name or "", kind="", vendor="", memory_bytes=0, free_bytes=0, flops={}, reserve=0.0)

    def _named(self, stated: Mapping[str, Any]) -> Device:
        """The device of the entry's type. Its times of layers follow a stated bandwidth and stated FLOP/s."""
        _, device_type = self.counted()
        try:
            device = named_device(device_type, self.name or "", has_memory="memory_bytes" in stated)
        except TopologyError as error:
            raise FormatError("", str(error)) from None
        reading = stated.get("memory_bandwidth", device.memory_bandwidth) / device.memory_bandwidth
        computing = max(self.flops.values()) / max(device.flops.values()) if self.flops and device.flops else 1.0
        decoding = {
            held: replace(times, bandwidth=times.bandwidth * reading, flops=times.flops * computing)
            for held, times in device.decoding.items()
        }
        return replace(device, decoding=decoding)


def _as_table(value: Any) -> Any:
    return {"type": value} if isinstance(value, str) else value


DeviceOrType = Annotated[DeviceEntry, BeforeValidator(_as_table, json_schema_input_type=DeviceEntry | str)]


def read_devices(entries: Sequence[DeviceEntry]) -> tuple[Device, ...]:
    """Convert a site's entries to its devices, and name those without a name. Raises FormatError.

    A described GPU may keep experts in the memory of the site's first CPU.
    """
    names = [entry.name for entry in entries]
    free_names = {prefix: _free_names(prefix, names) for prefix in ("gpu", "cpu")}
    devices: list[Device] = []
    takes_host: list[bool] = []
    for index, entry in enumerate(entries):
        with inside(f"devices[{index}]"):
            count, _ = entry.counted()
            if entry.name and names.index(entry.name) < index:
                raise FormatError("name", f"{entry.name!r} is the name of devices[{names.index(entry.name)}] already")
            if entry.name and count > 1:
                raise FormatError("name", f"cannot be the name of {count} devices: leave it out")
            if count > 1 and len(devices) + count > MAX_SITE_DEVICES:
                raise FormatError("", f"a site has at most {MAX_SITE_DEVICES} devices")
            device = entry.device()
        unused = free_names["cpu" if named_processor(entry.counted()[1]) else "gpu"]
        devices += [replace(device, name=entry.name or next(unused)) for _ in range(count)]
        takes_host += [entry.is_described and "host" not in entry.model_fields_set] * count
    host = next((device.name for device in devices if device.kind == "cpu"), "")
    return tuple(
        replace(device, host=host)
        if takes and device.kind not in ("", "cpu", "tpu") and not device.shared_memory
        else device
        for device, takes in zip(devices, takes_host, strict=True)
    )


def with_groups(
    devices: Sequence[Device], entries: Sequence[DeviceEntry], rtt_s: float, bandwidth: float
) -> tuple[Device, ...]:
    """Let those of the `entries`' devices form groups that are of one type. The link between them has these figures."""
    types = [name for count, name in (entry.counted() for entry in entries) for _ in range(count)]
    groups = assumed_groups(types, rtt_s, bandwidth)
    return tuple(replace(device, group=device.group or group) for device, group in zip(devices, groups, strict=True))


def _free_names(prefix: str, taken: Sequence[str | None]) -> Iterator[str]:
    return (name for number in itertools.count() if (name := f"{prefix}{number}") not in taken)
