"""The `sites` of a cluster file."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Any, Final

from pydantic import BeforeValidator, Field, PlainValidator

from topology.files.devices import DeviceOrType, Range, read_devices, with_groups
from topology.files.document import (
    Document,
    Name,
    as_list,
    inside,
    mistake,
    shown,
)
from topology.files.links import LOCAL_BANDWIDTH, LOCAL_RTT_MS, LocalLinkEntry, NamedInterconnect
from topology.files.quantities import (
    NetworkRate,
    Price,
    Size,
    down_and_up,
    read_bandwidth,
    read_size,
)
from topology.hardware.interconnects import Interconnect, default_interconnect
from topology.hardware.processors import named_processor
from topology.locations.round_trips import Location, find_location, location_hint
from topology.network.paths import MAX_LINK_BANDWIDTH
from topology.snapshot import Disk, ModelCopy, Site

#: Bounds on sizes, far above any site that could be planned: a file with more is a mistake.
MAX_DEVICES: Final = 1_000
MAX_DISK_BYTES: Final = 1 << 60
#: A site's devices that are this far apart are not in one machine.
_NETWORK_RTT_S: Final = 100e-6
#: The bytes/s of an encrypted all-reduce over shared memory: 16 MiB in 18.2 ms (`python -m benchmarks.transport`).
HOST_SUM_BANDWIDTH: Final = 0.92e9


class CopyEntry(Document):
    """What a disk has of one model: see `topology.snapshot.ModelCopy`."""

    model: str = Field(max_length=4096)
    layers: list[Range] = Field(max_length=4096)
    size_bytes: int = Field(0, ge=0, le=MAX_DISK_BYTES)
    total_bytes: int = Field(0, ge=0, le=MAX_DISK_BYTES)
    is_at_hub: bool = False

    def on_disk(self) -> ModelCopy:
        """Convert this cluster file entry to the planner's `ModelCopy`."""
        layers = tuple((run[0], run[1]) for run in self.layers)
        return ModelCopy(self.model, layers, self.size_bytes, self.total_bytes, self.is_at_hub)


class DiskEntry(Document):
    """A site's store of weights: see `topology.snapshot.Disk`."""

    size: Size | None = Field(None, description="Its free space, from which the other figures then follow")
    copies: list[CopyEntry] = Field(default_factory=list, max_length=4096)
    room_bytes: int | None = Field(None, ge=0, le=MAX_DISK_BYTES)
    spare_room_bytes: int = Field(0, ge=0, le=MAX_DISK_BYTES)
    shares_spares: bool = False
    hub_bandwidth: float | None = Field(0.0, ge=0, le=MAX_DISK_BYTES)

    def disk(self) -> Disk:
        """Convert this cluster file entry to the planner's `Disk`."""
        copies = tuple(each.on_disk() for each in self.copies)
        room_bytes = self.size if self.room_bytes is None else self.room_bytes
        return Disk(copies, room_bytes, self.spare_room_bytes, self.shares_spares, self.hub_bandwidth)


class LineEntry(Document):
    """A site's connection to the Internet."""

    down: NetworkRate
    up: NetworkRate


def _line_table(value: Any) -> Any:
    if isinstance(value, dict):
        return value
    down, up = down_and_up(value)
    for rate in down, up:
        read_bandwidth(rate)  # here, so that an error names the key that the file has
    return {"down": down, "up": up}


def _disk_table(value: Any) -> Any:
    if isinstance(value, dict):
        return value
    read_size(value)
    return {"size": value}


def _location(value: Any) -> Location:
    if (location := find_location(str(value))) is None:
        raise mistake(f"no location is named {shown(value)}: {location_hint(str(value))}")
    return location


LineOrRate = Annotated[LineEntry, BeforeValidator(_line_table, json_schema_input_type=LineEntry | str)]
DiskOrSize = Annotated[DiskEntry, BeforeValidator(_disk_table, json_schema_input_type=DiskEntry | str)]
NamedLocation = Annotated[Location, PlainValidator(_location, json_schema_input_type=str)]


class SiteEntry(Document):
    """A site with its devices."""

    name: Name
    location: NamedLocation | None = Field(None, description="A region of AWS, Azure or Google Cloud")
    region: str = Field("", max_length=200, description="Default: its location")
    line: LineOrRate | None = None
    devices: Annotated[list[DeviceOrType], BeforeValidator(as_list)] = Field(
        default_factory=list, max_length=MAX_DEVICES, description="Empty for a site that computes nothing"
    )
    interconnect: NamedInterconnect | None = Field(None, description='Between its devices, such as "NVLink"')
    local_link: LocalLinkEntry = Field(default_factory=LocalLinkEntry)
    trusted: bool = True
    price_per_hour: Price = Field(0.0, description="paid where any of its devices is used")
    relays: bool = Field(False, description="Relays between sites that cannot reach each other directly")
    drained: bool = Field(False, description="Takes no new shards")
    gpu_groups: bool = Field(True, description="Its named GPUs of one type are in one machine, and form a group")
    lossless: bool = Field(False, description="Its links get no default encoding, as when it emulates distance")
    relay_bandwidth: float = Field(0.0, ge=0, le=MAX_LINK_BANDWIDTH, description="bytes/s that it relays; 0: no limit")
    host_sum_bandwidth: float = Field(0.0, ge=0, le=MAX_LINK_BANDWIDTH, description="bytes/s of sums through the host")
    hardware: str = Field("", max_length=200, description="Sites with the same text run on the same devices")
    disk: DiskOrSize | None = Field(None, description="The weights on its disk, and the room for more")
    spare_weights: bool | None = Field(None, description="It keeps and sends spare copies; default: unless priced")

    @property
    def is_described(self) -> bool:
        """Whether the site has a location or named devices, which no peer writes."""
        return self.location is not None or any(entry.type for entry in self.devices)

    @property
    def assumed_interconnect(self) -> Interconnect | None:
        """The usual interconnect of several named devices, if the entry does not say what joins them."""
        counted = (entry.counted() for entry in self.devices)
        types = [name for count, name in counted if name and not named_processor(name) for _ in range(count)]
        is_open = None in self.local_link.figures(self.interconnect)
        return default_interconnect(types) if is_open and len(types) > 1 else None

    def site(self) -> Site:
        """Convert this cluster file entry to the planner's `Site`. Raises FormatError."""
        devices = read_devices(self.devices)
        with inside("local_link"):
            rtt_s, bandwidth = self.local_link.figures(self.interconnect or self.assumed_interconnect)
        is_one_machine = not (self.interconnect and self.interconnect.is_network) and (rtt_s or 0) < _NETWORK_RTT_S
        if not self.gpu_groups:
            devices = tuple(replace(device, group=None) for device in devices)
        elif is_one_machine and rtt_s is not None and bandwidth:
            devices = with_groups(devices, self.devices, rtt_s, bandwidth)
        # Saved files omit keys that are false or 0, so only a described site gets what a new peer does.
        stated = self.model_fields_set
        relays = self.relays if "relays" in stated else self.location is not None
        is_new = self.is_described or any(entry.is_described for entry in self.devices)
        on_host = min(HOST_SUM_BANDWIDTH, bandwidth or LOCAL_BANDWIDTH) if is_new and len(devices) > 1 else 0.0
        return Site(
            name=self.name,
            region=self.region or (self.location.name if self.location else ""),
            devices=devices,
            local_rtt_s=LOCAL_RTT_MS / 1e3 if rtt_s is None else rtt_s,
            local_bandwidth=bandwidth or LOCAL_BANDWIDTH,
            trusted=self.trusted,
            price_per_hour=self.price_per_hour,
            relays=relays,
            drained=self.drained,
            lossless=self.lossless,
            relay_bandwidth=self.relay_bandwidth,
            host_sum_bandwidth=self.host_sum_bandwidth if "host_sum_bandwidth" in stated else on_host,
            hardware=self.hardware,
            disk=self.disk.disk() if self.disk else None,
        )
