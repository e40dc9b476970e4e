"""Reads what a site publishes in gossip of its devices and its load. Pure.

The bounds are those of the declared types: a figure beyond them is a mistake or a lie. Every function raises one of
`MALFORMED` for an invalid entry.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Annotated, Any, Final

from msgspec import Meta, Struct
from msgspec.structs import asdict

from mesh.common.codec import Share, convert
from mesh.daemon.host.slowdown import MAX_SLOWDOWN
from mesh.daemon.host.weights.holdings import read_disk, read_held
from mesh.daemon.jobs.inventory import read_workers
from mesh.daemon.jobs.published import Sizes
from mesh.daemon.network.device_entries import each_device
from topology.model import MAX_GROUP
from topology.network.nodes import MAX_LAYER_S, MAX_TOGETHER
from topology.snapshot import MAX_PRICE, Decoding, Device, Disk, GpuGroup, Held, ModelCopy, Site

#: The exceptions for reading an invalid document.
MALFORMED: Final = (KeyError, TypeError, ValueError, AttributeError, OverflowError)
#: More heads and columns than any model has, because a layer on disk is always complete.
_ALL_HEADS, _ALL_COLUMNS = (0, 1 << 20), (0, 1 << 30)

# A float also takes an integer, so a size may be either.
_Bytes = Annotated[float, Meta(ge=0, le=1 << 46)]
_Speed = Annotated[float, Meta(ge=0, le=1e18)]
_Bandwidth = Annotated[float, Meta(ge=1, le=1e18)]
_Price = Annotated[float, Meta(ge=0, le=MAX_PRICE)]
_LayerTime = Annotated[float, Meta(ge=0, le=MAX_LAYER_S)]


class _PublishedDecoding(Struct):
    layer_s: _LayerTime
    row_s: _LayerTime
    bandwidth: _Speed
    together: Annotated[float, Meta(ge=0, le=MAX_TOGETHER)] = 1.0
    waking_s: _LayerTime = 0.0
    flops: _Speed = 0.0
    launch_s: _LayerTime = 0.0

    def __post_init__(self) -> None:
        self.together = max(1.0, self.together)


class _PublishedGroup(Struct):
    name: Annotated[str, Meta(max_length=256)]
    sum_s: _LayerTime
    bandwidth: _Bandwidth
    takes_stages: bool = False
    smaller: Annotated[tuple[tuple[_LayerTime, _Bandwidth], ...], Meta(max_length=MAX_GROUP)] = ()


class _PublishedDevice(Struct):
    """The fields of a `Device` that are taken from its site."""

    name: str
    kind: str
    vendor: str
    memory_bytes: _Bytes
    free_bytes: _Bytes
    flops: dict[str, _Speed]
    memory_bandwidth: _Speed
    reserve: Share
    #: No device may be reported as faster than it was measured.
    slowdown: Annotated[float, Meta(ge=1, le=MAX_SLOWDOWN)]
    decoding: dict[str, _PublishedDecoding] = {}
    preliminary: bool = False
    shared_memory: bool = False
    host: str = ""
    quantised_cache: bool = False
    whole_models: bool = False
    no_adapters: bool = False
    group: _PublishedGroup | None = None
    price_per_hour: _Price = 0.0


class _Capabilities(Struct):
    """The fields of a `Site` that are taken from its entry "capabilities" as they are."""

    region: str
    relays: bool = False
    relay_bandwidth: _Speed = 0.0
    price_per_hour: _Price = 0.0
    local_rtt_s: Annotated[float, Meta(ge=0, le=1)] | None = None
    local_bandwidth: _Bandwidth | None = None
    host_sum_bandwidth: _Speed = 0.0
    hardware: Annotated[str, Meta(max_length=200)] = ""


def read_site(name: str, capabilities: Any, load: Any, weights: Any, *, trusted: bool = True) -> Site:
    """Build a site from its entries "capabilities", "load" and "held". Only the first is needed."""
    load = as_mapping(load)
    rows = read_held(weights)
    # The whole layers on the site's disk count for each of its devices, in any dtype.
    held = tuple(
        Held(row["name"], "", start, end, _ALL_HEADS, _ALL_COLUMNS) for row in rows for start, end in row["layers"]
    )
    devices = tuple(_device(each, load, held) for each in each_device(capabilities["devices"]))
    if len({device.name for device in devices}) < len(devices):
        raise ValueError("two devices have one name")  # no plan could be made of a mesh with such a site
    given = {key: value for key, value in asdict(convert(capabilities, _Capabilities)).items() if value is not None}
    drained, lossless = load.get("drained") is True, capabilities.get("encodes") is not True
    if weights is not None:
        given["disk"] = _disk(rows, read_disk(weights), shares_spares=load.get("spares") is True)
    workers = read_workers(load.get("workers", ()))
    return Site(name, devices=devices, drained=drained, trusted=trusted, lossless=lossless, workers=workers, **given)


def with_listed(site: Site, weights: Any) -> Site:
    """A site with only those models that its entry "held" lists by name."""
    names = {row["name"] for row in read_held(weights)}
    devices = tuple(replace(each, held=tuple(run for run in each.held if run.model in names)) for each in site.devices)
    disk = site.disk and replace(site.disk, copies=tuple(each for each in site.disk.copies if each.model in names))
    return replace(site, devices=devices, disk=disk)


def _disk(rows: Iterable[Mapping[str, Any]], figures: Mapping[str, int], *, shares_spares: bool) -> Disk:
    """Build a site's disk from its models and the `read_disk` of its entry."""
    copies = tuple(
        ModelCopy(
            row["name"],
            tuple(row["layers"]),
            size_bytes=row["bytes"],
            total_bytes=row["total"] if row["root"] else 0,  # a folder that is not hashed may have other files too
            is_at_hub="hub" in row,
        )
        for row in rows
    )
    return Disk(copies, figures.get("room"), figures.get("spare_room", 0), shares_spares, figures.get("hub_rate"))


def _device(entry: Mapping[str, Any], load: Mapping[str, Any], held: tuple[Held, ...]) -> Device:
    free = as_mapping(load.get("free")).get(entry["name"], entry["free_bytes"])
    slowdown = as_mapping(load.get("slowdown")).get(entry["name"], 1.0)
    read = convert({**entry, "free_bytes": free, "slowdown": slowdown}, _PublishedDevice)
    fields: dict[str, Any] = asdict(read) | {
        "memory_bytes": int(read.memory_bytes),
        "free_bytes": int(min(read.memory_bytes, read.free_bytes)),
        "decoding": {dtype: Decoding(**asdict(each)) for dtype, each in read.decoding.items()},
        "group": read.group and GpuGroup(**asdict(read.group)),
    }
    return Device(**fields, held=held)


def read_sizes(sizes: Any) -> dict[str, int]:
    """Read bytes of memory by device."""
    return {device: int(size) for device, size in convert(sizes, Sizes).items()}


def as_mapping(value: Any) -> Mapping[str, Any]:
    """Return `value` if it is a mapping, and otherwise an empty one."""
    return value if isinstance(value, Mapping) else {}
