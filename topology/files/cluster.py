"""The cluster file: a mesh that need not exist, with its jobs, their load, a timeline of faults, and expectations.

    {"sites": [{"name": "fra", "location": "eu-central-1", "devices": ["2 x A100 80GB"]}, ...],
     "links": [{"from": "fra", "to": "nyc", "rtt": "88 ms", "bandwidth": "1 Gbit/s"}, ...],
     "jobs": [...], "load": [...], "faults": [...], "expect": {...}, "duration": "45 min"}

Only `sites` is needed. Each list has a module beside this one, and `topology.files.scenario` fills in the defaults.

`mesh topology --json` writes such a file for a running mesh (`cluster_document`). It then has more measurements, all
optional: the cost of layers on a device, the weights it holds, which links are estimates.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, fields
from functools import cache
from typing import Annotated, Any, Final, Literal, NamedTuple

from pydantic import BeforeValidator, Field, PrivateAttr

from topology.errors import abridged
from topology.files.devices import DeviceEntry, HeldEntry
from topology.files.document import (
    Count,
    Document,
    FormatError,
    as_list,
    check,
    inside,
)
from topology.files.faults import MAX_FAULTS, FaultEntry
from topology.files.jobs import JobEntry
from topology.files.links import LinkEntry, read_links
from topology.files.load import MAX_LOADS, LoadEntry
from topology.files.quantities import (
    Amount,
    Period,
    Time,
    rate_guess,
)
from topology.files.site_names import SiteNames
from topology.files.sites import SiteEntry
from topology.files.snapshot_keys import without_snapshot_keys
from topology.locations.round_trips import location_guess
from topology.network.relays import with_relays
from topology.scenario import SiteLine
from topology.snapshot import Device, Link, Pair, Site, Snapshot, site_fields
from topology.versions import NewerDocument, check_version

#: A bound far above any mesh that could be planned: a file with more is a mistake.
MAX_SITES: Final = 10_000
#: Bounds on what a few words expand to: each two sites with a location get links, and "256 x L4" is 256 devices.
MAX_LOCATED_SITES: Final = 1_000
MAX_COUNTED_DEVICES: Final = 10_000
#: The keys whose text can be read in several ways, each with the function that says which way was taken.
_GUESSED: Final[Mapping[str, Callable[[str], str]]] = {
    **dict.fromkeys(("line", "down", "up", "bandwidth", "memory_bandwidth"), rate_guess),
    "location": location_guess,
}


class ExpectEntry(Document):
    """The limits that a drill must keep: see `topology.scenario.Metric`."""

    failed_requests: Count | None = Field(None, ge=0, le=2**53)
    longest_pause: Time | None = None
    first_token_p50: Time | None = None
    first_token_p95: Time | None = None
    tokens_per_s: Amount | None = Field(None, description="A minimum")
    cost_per_hour: Amount | None = None


class ClusterFile(Document):
    """The whole file."""

    version: Literal[1] = 1
    name: str = Field("", max_length=200)
    sites: list[SiteEntry] = Field(min_length=1, max_length=MAX_SITES)
    links: Annotated[list[LinkEntry], BeforeValidator(as_list)] = Field(default_factory=list)
    jobs: Annotated[list[JobEntry], BeforeValidator(as_list)] = Field(default_factory=list)
    load: Annotated[list[LoadEntry], BeforeValidator(as_list)] = Field(default_factory=list, max_length=MAX_LOADS)
    faults: Annotated[list[FaultEntry], BeforeValidator(as_list)] = Field(default_factory=list, max_length=MAX_FAULTS)
    expect: ExpectEntry | None = None
    duration: Period | None = Field(None, description="Of a drill; default: until some minutes after the last fault")
    simulator: dict[str, Any] = Field(default_factory=dict, description="Written by `python -m simulations`")
    #: Sentences on the texts that can be read in several ways. The fields hold only their converted values.
    _guesses: tuple[str, ...] = PrivateAttr(())


class Cluster(NamedTuple):
    """The sites and links of a file, with sentences on what was assumed and on the pairs without a link."""

    snapshot: Snapshot
    names: SiteNames
    lines: Mapping[str, SiteLine]
    assumptions: tuple[str, ...]
    unconnected: tuple[str, ...]
    #: The pairs of sites that RDMA joins, and each site with itself if it joins its devices.
    rdma: frozenset[Pair] = frozenset()


def cluster_document(snapshot: Snapshot, *, with_defaults: bool = False) -> dict[str, Any]:
    """Convert a snapshot to a cluster file's JSON, with or without default values. The inverse of `read_cluster`."""
    return {
        "version": 1,
        "sites": [site_document(site, with_defaults=with_defaults) for site in snapshot.sites],
        "links": [link_document(link, with_defaults=with_defaults) for link in snapshot.links],
    }


def site_document(site: Site, *, with_defaults: bool = False) -> dict[str, Any]:
    """A site as an entry of `sites`."""
    document = site_fields(site)
    rtt_s, bandwidth = document.pop("local_rtt_s"), document.pop("local_bandwidth")
    document["local_link"] = {"rtt_ms": rtt_s * 1e3, "bandwidth_bytes_per_s": bandwidth}
    document["devices"] = [device_document(device, with_defaults=with_defaults) for device in site.devices]
    return document if with_defaults else _without_defaults(SiteEntry, document)


def device_document(device: Device, *, with_defaults: bool = False) -> dict[str, Any]:
    """A device as an entry of a site's `devices`."""
    document = asdict(device)
    document["memory_bandwidth_bytes_per_s"] = document.pop("memory_bandwidth")
    if with_defaults:
        return document
    document["held"] = [_without_defaults(HeldEntry, held) for held in document["held"]]
    return _without_defaults(DeviceEntry, document)


def link_document(link: Link, *, with_defaults: bool = False) -> dict[str, Any]:
    """A link as an entry of `links`."""
    document = {field.name: getattr(link, field.name) for field in fields(link)}  # `asdict` takes ten times as long
    document["from"], document["to"] = document.pop("source"), document.pop("target")
    document["rtt_ms"], document["jitter_ms"] = document.pop("rtt_s") * 1e3, document.pop("jitter_s") * 1e3
    document["bandwidth_bytes_per_s"] = document.pop("bandwidth")
    return document if with_defaults else _without_defaults(LinkEntry, document)


def _without_defaults(kind: type[Document], document: dict[str, Any]) -> dict[str, Any]:
    defaults = _defaults(kind)
    return {key: value for key, value in document.items() if value != defaults[key]}


@cache
def _defaults(kind: type[Document]) -> dict[str, Any]:
    known = kind.model_fields.items()
    return {field.alias or name: field.get_default(call_default_factory=True) for name, field in known}


def read_cluster(document: Any) -> tuple[Snapshot, tuple[str, ...]]:
    """Convert a parsed cluster file into a snapshot, plus notes on assumed figures and on pairs without a link.

    Raises FormatError, one line with the location of the mistake, for any invalid content.
    """
    cluster = cluster_of(check_cluster(document))
    return cluster.snapshot, (*cluster.assumptions, *cluster.unconnected)


def check_cluster(document: Any) -> ClusterFile:
    """Check the keys and values of a parsed cluster file. Raises FormatError."""
    try:
        check_version(document, "cluster file")
    except NewerDocument as error:
        raise FormatError("version", str(error)) from None
    file = check(ClusterFile, without_snapshot_keys(document))
    file._guesses = tuple(_text_guesses([document.get(key) for key in ("sites", "links", "faults")]))
    return file


def _text_guesses(part: Any) -> Iterator[str]:
    """Yield a sentence, or an empty one, for each text of `_GUESSED` in a part of a valid document."""
    if isinstance(part, list | tuple):
        for item in part:
            yield from _text_guesses(item)
    elif isinstance(part, dict):
        for key, value in part.items():
            if isinstance(value, str) and key in _GUESSED:
                yield _GUESSED[key](value)
            elif isinstance(value, dict | list | tuple):
                yield from _text_guesses(value)


def cluster_of(file: ClusterFile) -> Cluster:
    """Build the sites and links of a checked file. Raises FormatError."""
    locations = {site.name: site.location for site in file.sites if site.location}
    if len(locations) > MAX_LOCATED_SITES:
        raise FormatError("sites", f"at most {MAX_LOCATED_SITES:,} may have a location, not {len(locations):,}")
    sites = _sites(file.sites)
    names = SiteNames(sites, locations)
    lines = {site.name: SiteLine(site.line.down, site.line.up) for site in file.sites if site.line}
    links, assumptions, unconnected = read_links(file.links, names, locations, lines)
    guesses = dict.fromkeys([*(device.guess() for site in file.sites for device in site.devices), *file._guesses])
    assumptions = (*assumptions, *_interconnects(file.sites), *filter(None, guesses))
    rdma = {(link.source, link.target) for link in links if link.transport == "ucx"}
    rdma |= {(site.name, site.name) for site in file.sites if site.interconnect and site.interconnect.is_rdma}
    return Cluster(with_relays(Snapshot(sites, links)), names, lines, assumptions, unconnected, frozenset(rdma))


def _sites(entries: Sequence[SiteEntry]) -> tuple[Site, ...]:
    sites: dict[str, Site] = {}
    counted = 0
    for index, entry in enumerate(entries):
        with inside(f"sites[{index}]"):
            if entry.name in sites:
                first = list(sites).index(entry.name)
                raise FormatError("name", f"{entry.name!r} is the name of sites[{first}] already")
            sites[entry.name] = entry.site()
            counted += sum(device.counted()[0] for device in entry.devices if device.name is None)
            if counted > MAX_COUNTED_DEVICES:
                raise FormatError("devices", f"a file has at most {MAX_COUNTED_DEVICES:,} devices")
    return tuple(sites.values())


def _interconnects(entries: Sequence[SiteEntry]) -> list[str]:
    """A sentence on the interconnects that were assumed, if any."""
    sites: dict[str, list[str]] = {}
    for entry in entries:
        if interconnect := entry.assumed_interconnect:
            sites.setdefault(interconnect.name, []).append(entry.name)
    listed = "; ".join(f"{name} at {abridged(names)}" for name, names in sites.items())
    return [f"interconnect: {listed}"] if sites else []
