"""The file format for planning without a running mesh: sites, their devices, and the links between them.

    {"sites": [{"name": "fra", "region": "eu-central",
                "devices": [{"name": "gpu0", "vendor": "nvidia", "kind": "cuda", "memory_bytes": 85899345920,
                             "flops": {"bfloat16": 3e14}, "memory_bandwidth_bytes_per_s": 2e12, "price_per_hour": 2.5}],
                "local_link": {"rtt_ms": 0.02, "bandwidth_bytes_per_s": 2e11}}, ...],
     "links": [{"from": "fra", "to": "nyc", "rtt_ms": 88, "bandwidth_bytes_per_s": 1.25e8, "loss": 0.001}, ...]}

A link counts for both directions unless the other one is listed too. Sites without a listed link cannot exchange
traffic. `rtt_ms` is twice the one-way latency of the direction.

`mesh topology --json` writes such a file for a running mesh (`cluster_document`). It then has more measurements, all
optional: the cost of layers on a device, the weights it holds, which links are estimates.
"""

from __future__ import annotations

import itertools
from dataclasses import asdict
from typing import Annotated, Any, Final, Literal

from pydantic import Field, ValidationInfo, field_validator
from pydantic_core import PydanticCustomError

from topology.constraints import nearest
from topology.files.document import Document, FormatError, Name, Whole, check
from topology.files.snapshot_keys import without_snapshot_keys
from topology.model import GGML
from topology.network.nodes import (
    MAX_FLOPS,
    MAX_LAYER_S,
    MAX_LOAD,
    MAX_MEMORY_BANDWIDTH,
    MAX_MEMORY_BYTES,
    MAX_SLOWDOWN,
    MAX_TOGETHER,
)
from topology.network.paths import MAX_AGE_S, MAX_LINK_BANDWIDTH, MAX_LOSS, MAX_RTT_S
from topology.snapshot import MAX_PRICE, Decoding, Device, Disk, Held, Link, ModelCopy, Site, Snapshot
from topology.versions import NewerDocument, check_version

#: The link inside a site that does not state its own: as `topology.snapshot.Site`.
LOCAL_RTT_MS: Final = 0.02
LOCAL_BANDWIDTH: Final = 2e9
#: Bounds on sizes, far above any mesh that could be planned: a file with more is a mistake.
MAX_SITES: Final = 10_000
MAX_DEVICES: Final = 1_000
MAX_DISK_BYTES: Final = 1 << 60

Rtt = Annotated[float, Field(ge=0, le=MAX_RTT_S * 1e3)]
Bandwidth = Annotated[float, Field(gt=0, le=MAX_LINK_BANDWIDTH)]
Seconds = Annotated[float, Field(ge=0, le=MAX_LAYER_S)]
Index = Annotated[Whole, Field(ge=0, le=2**31)]
Range = Annotated[list[Index], Field(min_length=2, max_length=2)]


class DecodingEntry(Document):
    """The cost of one-row products on a device in one dtype: see `topology.snapshot.Decoding`."""

    layer_s: Seconds
    row_s: Seconds
    bandwidth: float = Field(gt=0, le=MAX_MEMORY_BANDWIDTH, description="bytes/s")
    together: float = Field(1.0, ge=1, le=MAX_TOGETHER)
    waking_s: Seconds = 0.0
    flops: float = Field(0.0, ge=0, le=MAX_FLOPS, description="Of long prompts, with llama.cpp")
    launch_s: Seconds = 0.0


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

    name: Name
    vendor: str = Field("", max_length=200)
    kind: str = Field("", max_length=200)
    memory_bytes: Whole = Field(ge=0, le=MAX_MEMORY_BYTES, description="0: nothing of the device may be used")
    free_bytes: Whole | None = Field(None, ge=0, le=MAX_MEMORY_BYTES, description="Left of memory_bytes; default: all")
    decoding: dict[str, DecodingEntry] = Field(
        default_factory=dict, description='By dtype, or "ggml q8_0": as measured'
    )
    flops: dict[str, Annotated[float, Field(gt=0, le=MAX_FLOPS)]] = Field(
        description="Empty if only llama.cpp computes"
    )
    memory_bandwidth_bytes_per_s: float = Field(gt=0, le=MAX_MEMORY_BANDWIDTH)
    price_per_hour: float = Field(0.0, ge=0, le=MAX_PRICE)
    load: float = Field(0.0, ge=0, le=MAX_LOAD, description="Share of its time that other programs use")
    reserve: float = Field(0.0, ge=0, lt=1, description="Share of memory_bytes kept free unless nothing else fits")
    slowdown: float = Field(1.0, ge=1, le=MAX_SLOWDOWN, description="How many times as long as measured it takes now")
    preliminary: bool = Field(False, description="The speeds are a first estimate, until the device is calibrated")
    held: list[HeldEntry] = Field(default_factory=list, description="Weights that are there already")
    shared_memory: bool = Field(False, description="It is an accelerator that works in the machine's main memory")
    host: str = Field("", max_length=200, description="The CPU device whose memory may hold this GPU's experts")
    quantised_cache: bool = Field(False, description="llama.cpp can keep the KV cache in q8_0 there")
    whole_models: bool = Field(False, description="Its backend cannot compute a part of a model")
    no_adapters: bool = Field(False, description="Its llama.cpp is too old to load LoRA adapters")

    @field_validator("flops")
    @classmethod
    def _has_speeds(cls, flops: dict[str, float], info: ValidationInfo) -> dict[str, float]:
        if not flops and not any(held.startswith(f"{GGML} ") for held in info.data.get("decoding", ())):
            raise PydanticCustomError("too_short", "must not be empty")
        return flops

    def device(self) -> Device:
        """Convert this cluster file entry to the planner's `Device`."""
        return Device(
            name=self.name,
            kind=self.kind,
            vendor=self.vendor,
            memory_bytes=self.memory_bytes,
            free_bytes=self.memory_bytes if self.free_bytes is None else min(self.free_bytes, self.memory_bytes),
            flops=dict(self.flops),
            memory_bandwidth=self.memory_bandwidth_bytes_per_s,
            reserve=self.reserve,
            price_per_hour=self.price_per_hour,
            load=self.load,
            slowdown=self.slowdown,
            held=tuple(entry.held() for entry in self.held),
            decoding={dtype: Decoding(**entry.model_dump()) for dtype, entry in self.decoding.items()},
            preliminary=self.preliminary,
            shared_memory=self.shared_memory,
            host=self.host,
            quantised_cache=self.quantised_cache,
            whole_models=self.whole_models,
            no_adapters=self.no_adapters,
        )


class LocalLinkEntry(Document):
    """The link between any two devices of a site."""

    rtt_ms: Rtt = LOCAL_RTT_MS
    bandwidth_bytes_per_s: Bandwidth = LOCAL_BANDWIDTH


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

    copies: list[CopyEntry] = Field(default_factory=list, max_length=4096)
    room_bytes: int | None = Field(None, ge=0, le=MAX_DISK_BYTES)
    spare_room_bytes: int = Field(0, ge=0, le=MAX_DISK_BYTES)
    shares_spares: bool = False
    hub_bandwidth: float | None = Field(0.0, ge=0, le=MAX_DISK_BYTES)

    def disk(self) -> Disk:
        """Convert this cluster file entry to the planner's `Disk`."""
        copies = tuple(each.on_disk() for each in self.copies)
        return Disk(copies, self.room_bytes, self.spare_room_bytes, self.shares_spares, self.hub_bandwidth)


class SiteEntry(Document):
    """A site with its devices."""

    name: Name
    region: str = Field("", max_length=200)
    devices: list[DeviceEntry] = Field(max_length=MAX_DEVICES, description="Empty for a site that computes nothing")
    local_link: LocalLinkEntry = Field(default_factory=LocalLinkEntry)
    trusted: bool = True
    price_per_hour: float = Field(0.0, ge=0, le=MAX_PRICE, description="paid where any of its devices is used")
    relays: bool = Field(False, description="Relays between sites that cannot reach each other directly")
    drained: bool = Field(False, description="Takes no new shards")
    widens: bool = Field(False, description="Has no effect; files of release 0.2 may have it")
    ggml_shards: bool = Field(False, description="Its release runs tensor-parallel shards of llama.cpp")
    lossless: bool = Field(False, description="Its links get no default encoding, as those of release 0.2.0")
    relay_bandwidth: float = Field(0.0, ge=0, le=MAX_LINK_BANDWIDTH, description="bytes/s that it relays; 0: no limit")
    disk: DiskEntry | None = Field(None, description="The weights on its disk, and the room for more")

    def site(self) -> Site:
        """Convert this cluster file entry to the planner's `Site`."""
        return Site(
            name=self.name,
            region=self.region,
            devices=tuple(entry.device() for entry in self.devices),
            local_rtt_s=self.local_link.rtt_ms / 1e3,
            local_bandwidth=self.local_link.bandwidth_bytes_per_s,
            trusted=self.trusted,
            price_per_hour=self.price_per_hour,
            relays=self.relays,
            drained=self.drained,
            widens=self.widens,
            ggml_shards=self.ggml_shards,
            lossless=self.lossless,
            relay_bandwidth=self.relay_bandwidth,
            disk=self.disk.disk() if self.disk else None,
        )


class LinkEntry(Document):
    """One direction of a pair of sites, or both if the other is not listed."""

    source: str = Field(alias="from")
    target: str = Field(alias="to")
    rtt_ms: Rtt
    bandwidth_bytes_per_s: Bandwidth
    loss: float = Field(0.0, ge=0, le=MAX_LOSS)
    jitter_ms: Rtt = 0.0
    reachable: bool = True
    directed: bool = Field(True, description="False: reported by one end, to be weighed against the other end")
    measured: bool = Field(True, description="False: the round trip is an estimate")
    bandwidth_measured: bool = Field(False, description="False: no transfer has shown the bandwidth yet")
    age_s: float | None = Field(None, ge=0, le=MAX_AGE_S, description="How long ago the round trip was measured")
    transport: str = Field("", max_length=200)
    via: str = Field("", max_length=200, description="The site that relays between the two")

    def link(self, *, back: bool = False) -> Link:
        """Convert this cluster file entry to the planner's `Link`, in the opposite direction if `back` is set."""
        return Link(
            source=self.target if back else self.source,
            target=self.source if back else self.target,
            rtt_s=self.rtt_ms / 1e3,
            jitter_s=self.jitter_ms / 1e3,
            loss=self.loss,
            bandwidth=self.bandwidth_bytes_per_s,
            reachable=self.reachable,
            directed=self.directed,
            measured=self.measured,
            bandwidth_measured=self.bandwidth_measured,
            age_s=self.age_s,
            transport=self.transport,
            via=self.via,
        )


class ClusterFile(Document):
    """The whole file."""

    version: Literal[1] = 1
    name: str = Field("", max_length=200)
    sites: list[SiteEntry] = Field(min_length=1, max_length=MAX_SITES)
    links: list[LinkEntry] = Field(default_factory=list)


def cluster_document(snapshot: Snapshot) -> dict[str, Any]:
    """Convert a snapshot to a cluster file's JSON, omitting default values. The inverse of `read_cluster`."""
    return {
        "version": 1,
        "sites": [_without_defaults(SiteEntry, _site_document(site)) for site in snapshot.sites],
        "links": [_without_defaults(LinkEntry, _link_document(link)) for link in snapshot.links],
    }


def _site_document(site: Site) -> dict[str, Any]:
    document = asdict(site)
    rtt_s, bandwidth = document.pop("local_rtt_s"), document.pop("local_bandwidth")
    document["local_link"] = {"rtt_ms": rtt_s * 1e3, "bandwidth_bytes_per_s": bandwidth}
    document["devices"] = [_device_document(device) for device in site.devices]
    return document


def _device_document(device: Device) -> dict[str, Any]:
    document = asdict(device)
    document["memory_bandwidth_bytes_per_s"] = document.pop("memory_bandwidth")
    document["held"] = [_without_defaults(HeldEntry, asdict(held)) for held in device.held]
    return _without_defaults(DeviceEntry, document)


def _link_document(link: Link) -> dict[str, Any]:
    document = asdict(link)
    document["from"], document["to"] = document.pop("source"), document.pop("target")
    document["rtt_ms"], document["jitter_ms"] = document.pop("rtt_s") * 1e3, document.pop("jitter_s") * 1e3
    document["bandwidth_bytes_per_s"] = document.pop("bandwidth")
    return document


def _without_defaults(kind: type[Document], document: dict[str, Any]) -> dict[str, Any]:
    fields = {field.alias or name: field for name, field in kind.model_fields.items()}
    return {
        key: value for key, value in document.items() if value != fields[key].get_default(call_default_factory=True)
    }


def read_cluster(document: Any) -> tuple[Snapshot, tuple[str, ...]]:
    """Convert a parsed cluster file into a snapshot, plus notes on pairs of sites without a link.

    Raises FormatError, one line with the location of the mistake, for any invalid content.
    """
    try:
        check_version(document, "cluster file")
    except NewerDocument as error:
        raise FormatError("version", str(error)) from None
    parsed = check(ClusterFile, without_snapshot_keys(document))
    known: dict[str, int] = {}
    for index, site in enumerate(parsed.sites):
        if site.name in known:
            raise FormatError(f"sites[{index}].name", f"{site.name!r} is the name of sites[{known[site.name]}] already")
        known[site.name] = index
        devices: dict[str, int] = {}
        for place, device in enumerate(site.devices):
            if device.name in devices:
                raise FormatError(
                    f"sites[{index}].devices[{place}].name",
                    f"{device.name!r} is the name of devices[{devices[device.name]}] already",
                )
            devices[device.name] = place
    links = _links(parsed, known)
    missing = [pair for pair in itertools.combinations(sorted(known), 2) if pair not in links]
    for a, b in missing:
        for source, target in ((a, b), (b, a)):
            links[source, target] = Link(source, target, MAX_RTT_S, reachable=False, directed=True)
    notes: tuple[str, ...] = ()
    if missing:
        some = ", ".join(f"{a} - {b}" for a, b in missing[:3]) + (", ..." if len(missing) > 3 else "")
        pairs = len(known) * (len(known) - 1) // 2
        notes = (f"no link is given for {len(missing)} of {pairs} pairs of sites ({some}): they count as unreachable",)
    return Snapshot(tuple(entry.site() for entry in parsed.sites), tuple(links.values())), notes


def _links(parsed: ClusterFile, known: dict[str, int]) -> dict[tuple[str, str], Link]:
    """A cluster file's links by (source, target). A link that is listed in one direction only applies to both."""
    listed: dict[tuple[str, str], int] = {}
    for index, entry in enumerate(parsed.links):
        for key, name in (("from", entry.source), ("to", entry.target)):
            if name not in known:
                hint = nearest(name, known, "known")
                raise FormatError(f"links[{index}].{key}", f"no site is named {name!r}: {hint}")
        if entry.source == entry.target:
            raise FormatError(f"links[{index}]", f"joins {entry.source!r} to itself: that is its local_link")
        pair = (entry.source, entry.target)
        if pair in listed:
            raise FormatError(f"links[{index}]", f"{pair[0]} -> {pair[1]} is links[{listed[pair]}] already")
        listed[pair] = index
    links = {(entry.target, entry.source): entry.link(back=True) for entry in parsed.links}
    return links | {(entry.source, entry.target): entry.link() for entry in parsed.links}
