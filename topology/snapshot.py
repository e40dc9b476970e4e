"""The planner's input: sites, devices and links at one moment, and their networkx graph.

Importing networkx takes 0.15 s and 14 MiB. So this package imports it inside the functions that search the graph, and
a process that only shows a snapshot, or looks up single links, never loads it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from functools import cached_property, wraps
from importlib import import_module
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, cast

from topology.dictionaries import SnapshotDict
from topology.documents import read_document
from topology.errors import abridged
from topology.stored import extended_sites
from topology.versions import DOCUMENT_VERSION, check_version
from topology.workers import Worker, WorkerState

if TYPE_CHECKING:
    import networkx as nx

#: The names of two sites.
Pair = tuple[str, str]

#: The most devices of one site in a running mesh: gossip carries the free memory of each.
MAX_SITE_DEVICES: Final = 256
#: The highest plausible price of an hour of a device or a site.
MAX_PRICE: Final = 1e6
#: Kinds of device that only one process at a time can open.
EXCLUSIVE_KINDS: Final = ("tpu",)
#: The converters behind `Snapshot.from_graph` and its inverses. They build on this module, so it loads them by name.
_GRAPH_FORMAT: Final = "topology.files.graph"


@dataclass(frozen=True, slots=True)
class Held:
    """Weights that a device has in memory or on disk.

    Attributes:
        model: The model's name.
        dtype: The dtype of the weights. Empty matches any dtype, because files are cast when they are loaded.
        start: The first layer.
        end: The layer after the last one.
        kv_heads: The range of KV heads, as in `Shard`.
        columns: The range of MLP columns.
        heads: The range of query heads; None for all that use `kv_heads`.
    """

    model: str
    dtype: str
    start: int
    end: int
    kv_heads: tuple[int, int]
    columns: tuple[int, int]
    heads: tuple[int, int] | None = None


@dataclass(frozen=True, slots=True)
class Decoding:
    """The cost model of decoding at batch size one on a device in one dtype, fitted to layers of several widths.

    A layer takes `layer_s` + output rows * `row_s` + bytes / `bandwidth`, so short rows cost more per byte than long
    ones.
    """

    #: Fixed seconds per layer, whatever its size.
    layer_s: float
    #: Seconds per output row of the layer's matrices.
    row_s: float
    #: Bytes/s.
    bandwidth: float
    #: The slowdown (1 or more) while another device of the site computes: cores share memory bandwidth and caches.
    together: float = 1.0
    #: Extra seconds for a step after an idle wait: a core that slept is slow at first, and its caches are cold.
    waking_s: float = 0.0
    #: Prefill FLOP/s, for formats that `Device.flops` does not list.
    flops: float = 0.0
    #: Seconds that the host takes to launch a layer's kernels one by one, on a GPU whose `layer_s` is that of a
    #: captured graph. For llama.cpp, a shard's `layer_s` with its stops for all-reduces. 0.0 where it was not measured.
    launch_s: float = 0.0


@dataclass(frozen=True, slots=True)
class GpuGroup:
    """How llama.cpp runs like GPUs of one machine in one worker, where it splits and sums each layer by itself."""

    #: The devices of a site that have the same name here can form a group.
    name: str
    #: One all-reduce of the group takes `sum_s`, plus the bytes of its float32 rows over `bandwidth` in bytes/s.
    sum_s: float
    bandwidth: float
    #: Whether the group can be a stage of a pipeline. Otherwise it takes whole models only.
    takes_stages: bool = False
    #: Those two figures for groups of two GPUs, of three, and so on. Any larger group has the ones above.
    smaller: tuple[tuple[float, float], ...] = ()

    def all_reduce_s(self, gpus: int, size_bytes: float) -> float:
        """Predict an all-reduce.

        Args:
            gpus: How many of the GPUs take part.
            size_bytes: The size of the float32 rows that each of them has.

        Returns:
            The seconds that it takes.
        """
        sum_s, bandwidth = self.smaller[gpus - 2] if gpus - 2 < len(self.smaller) else (self.sum_s, self.bandwidth)
        return sum_s + size_bytes / bandwidth


@dataclass(frozen=True, slots=True)
class Device:
    """A CPU or accelerator with its memory and measured speed.

    Attributes:
        name: Unique within its site. Plans call the device `site/name`.
        kind: Such as "cpu", "cuda" or "tpu".
        vendor: What the constraint `vendors` matches, such as "nvidia".

    Example:
        from topology import Device

        gpu = Device("gpu0", "cuda", "nvidia", 24 << 30, 24 << 30, flops={"float16": 8e13}, memory_bandwidth=9e11)
    """

    name: str
    kind: str
    vendor: str
    #: The total memory that jobs may use.
    memory_bytes: int
    #: The part of `memory_bytes` that is free now.
    free_bytes: int
    #: Matmul FLOP/s by dtype name. Empty for a device that only llama.cpp can use.
    flops: dict[str, float] = field(hash=False)
    #: Bytes/s.
    memory_bandwidth: float = 0.0
    #: The fraction of `memory_bytes` kept free to absorb the loss of another site. A plan uses it only if nothing else
    #: fits.
    reserve: float = 0.2
    #: In any currency, the same for the whole mesh.
    price_per_hour: float = 0.0
    #: The fraction of the device's time that others use.
    load: float = 0.0
    #: How many times as long real work takes now as the calibration predicts.
    slowdown: float = 1.0
    #: Weights that the device already has. Of equally good plans, the one that moves fewer weights wins.
    held: tuple[Held, ...] = ()
    #: By dtype name or llama.cpp format, such as "ggml q8_0". Empty if not measured: decoding is then assumed to be
    #: bound by `memory_bandwidth`.
    decoding: dict[str, Decoding] = field(default_factory=dict, hash=False)
    #: Whether the speeds are a first estimate, because the device is not calibrated yet.
    preliminary: bool = False
    #: Whether it is an accelerator that works in the machine's main memory. `memory_bytes` is its part of that, which
    #: no other device counts.
    shared_memory: bool = False
    #: The CPU device of the same machine, in whose memory llama.cpp can keep this GPU's experts; empty for none.
    host: str = ""
    #: Whether its llama.cpp workers can keep the KV cache in q8_0.
    quantised_cache: bool = False
    #: Whether its backend cannot compute a part of a model's graph, so that it gets whole models only.
    whole_models: bool = False
    #: Whether its llama.cpp is too old to load LoRA adapters.
    no_adapters: bool = False
    #: None if it forms no group with other GPUs.
    group: GpuGroup | None = None

    @property
    def exclusive(self) -> bool:
        """Whether only one process at a time can open the device, so that it takes one worker."""
        return self.kind in EXCLUSIVE_KINDS


@dataclass(frozen=True, slots=True)
class ModelCopy:
    """What a site's disk has of one model."""

    model: str
    #: The ranges `[start, end)` of whole layers, as the model's files number them.
    layers: tuple[tuple[int, int], ...]
    #: The bytes on this disk, with those of unfinished layers, and the bytes of the whole model. 0 if unknown.
    size_bytes: int = 0
    total_bytes: int = 0
    #: Whether Hugging Face has the model too.
    is_at_hub: bool = False


@dataclass(frozen=True, slots=True)
class Disk:
    """A site's store of weights."""

    copies: tuple[ModelCopy, ...] = ()
    #: The bytes that a ring's layers may still take; None if unknown.
    room_bytes: int | None = None
    #: The bytes that spare copies may still take, and whether the site sends, relays and receives them now.
    spare_room_bytes: int = 0
    shares_spares: bool = False
    #: The bytes/s from Hugging Face. 0 if they were not measured, and None if the site may not go there.
    hub_bandwidth: float | None = 0.0


@dataclass(frozen=True, slots=True)
class Site:
    """One peer's machine with its devices: a node of the graph.

    Attributes:
        name: Unique within the mesh.
        region: What the constraints `regions` and `exclude_regions` match; may be empty.
        devices: Empty for a site that only relays or stores weights.
        local_rtt_s: The round trip between two of its devices.
        local_bandwidth: The bytes/s between two of its devices.
    """

    name: str
    region: str
    devices: tuple[Device, ...]
    local_rtt_s: float = 20e-6
    local_bandwidth: float = 2e9
    #: False for a site that must not see data that the user restricts to trusted sites.
    trusted: bool = True
    #: Paid once if any of the site's devices is used.
    price_per_hour: float = 0.0
    #: Whether the site relays traffic between sites that cannot connect directly.
    relays: bool = False
    #: Whether the site is about to shut down and takes no new shards.
    drained: bool = False
    #: Whether its links get no `topology.constraints.DEFAULT_CODE`, as when it emulates distance.
    lossless: bool = False
    #: The bytes/s that it relays at most, for all pairs together; 0 if unknown.
    relay_bandwidth: float = 0.0
    #: None if nothing is known of it. Its devices' `held` then say which layers it has.
    disk: Disk | None = None
    #: The bytes/s of an all-reduce between two of its workers that passes the host's memory, as all do but NCCL's and
    #: those of a `GpuGroup`. 0 if unknown: `local_bandwidth` then counts.
    host_sum_bandwidth: float = 0.0
    #: Sites with the same text here run on the same devices of one machine, and so cannot work at the same time. It
    #: may be empty.
    hardware: str = ""
    #: The inventory that it has reported together with its devices' free memory. Documents leave it out.
    workers: tuple[Worker, ...] = field(default=(), repr=False)


def site_fields(site: Site) -> dict[str, Any]:
    """The plain values that documents have of a site."""
    document = asdict(replace(site, workers=()))
    del document["workers"]
    return document


@dataclass(frozen=True, slots=True)
class Link:
    """The network link from one site to another: an edge of the graph.

    Attributes:
        source: The name of the site that sends.
        target: The name of the site that receives.
        jitter_s: The spread of the round trip.
        loss: The fraction of packets that are lost.

    Example:
        from topology import Link

        link = Link("fra", "dub", rtt_s=0.024, bandwidth=125e6)
    """

    source: str
    target: str
    #: The minimum measured RTT; `jitter_s` is its spread.
    rtt_s: float
    jitter_s: float = 0.0
    loss: float = 0.0
    #: Bytes/s.
    bandwidth: float = 125e6
    #: False if the RTT is an estimate.
    measured: bool = True
    #: False if the two sites cannot exchange traffic.
    reachable: bool = True
    #: True: the figures are for this direction alone, from a source that knows both directions, and `rtt_s` is twice
    #: the one-way latency. False: they are one end's report on the pair, to be combined with the other end's.
    directed: bool = False
    #: Seconds since the RTT was measured or last published (a site republishes it when it changes); None for an
    #: estimate. Ignored when links are compared.
    age_s: float | None = field(default=None, compare=False)
    #: False until a transfer has measured the bandwidth.
    bandwidth_measured: bool = False
    #: The transport backend that measured best; empty if none were compared. Users are shown the one in use.
    transport: str = ""
    #: The site that relays for the pair (`topology.network.relays`); empty for a direct link. The other figures still
    #: describe the direct link.
    via: str = ""

    @property
    def legs(self) -> tuple[Pair, ...]:
        """The (source, target) of each link that the traffic crosses: this one, or those to and from its relay."""
        return ((self.source, self.via), (self.via, self.target)) if self.via else ((self.source, self.target),)


_ENDS: Final[Callable[[Link], Pair]] = attrgetter("source", "target")


class _SortedLinks(tuple[Link, ...]):
    """Links in the order of their ends. A snapshot's many copies need not sort tens of thousands of them again."""

    __slots__ = ()


_OF_LINK = tuple(each.name for each in fields(Link))


@dataclass(frozen=True, slots=True)
class PathNote:
    """A diagnostic note on how two sites are connected, for `topology.network.pair_report`. The site names are
    sorted.
    """

    sites: tuple[str, str]
    kind: str
    why: str = ""
    advice: str = ""


@dataclass(frozen=True)
class Snapshot:
    """The planner's input: the mesh's sites, devices and links at one moment.

    You get one from a running mesh with `Mesh.topology`, or from your own graph with `from_graph`. Snapshots with the
    same sites and links are equal, whatever their order.

    Attributes:
        sites: The sites, sorted by name.
        links: The links, sorted by source and target. A pair without any counts as far apart, but reachable.
    """

    sites: tuple[Site, ...]
    links: tuple[Link, ...]
    #: For display only; the planner ignores them.
    notes: tuple[PathNote, ...] = field(default=(), compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "sites", tuple(sorted(self.sites, key=lambda site: site.name)))
        if type(self.links) is not _SortedLinks:
            object.__setattr__(self, "links", _SortedLinks(sorted(self.links, key=_ENDS)))

    def __repr__(self) -> str:
        names = abridged(site.name for site in self.sites)
        devices = sum(len(site.devices) for site in self.sites)
        return f"<Snapshot sites=[{names}] devices={devices} links={len(self.links)}>"

    def __getstate__(self) -> dict[str, Any]:
        """Pickle and copy the fields only. The graph is larger than they are, and is built again when needed."""
        return {attribute.name: getattr(self, attribute.name) for attribute in fields(self)}

    @cached_property
    def graph(self) -> nx.DiGraph[str]:
        """The frozen graph on which paths, relays and groups of sites are found. It is built once.

        A node is a site's name, with the `Site` as attribute `site`. An edge has its `Link` as attribute `link`, even
        if that is not `reachable`. For plain attributes, or a graph that you may change, use `to_graph`.
        """
        import networkx as nx

        names = {site.name for site in self.sites}
        links = (link for link in self.links if link.source in names and link.target in names)
        graph: nx.DiGraph[str] = nx.DiGraph()
        graph.add_nodes_from((site.name, {"site": site}) for site in self.sites)
        graph.add_edges_from((link.source, link.target, {"link": link}) for link in links)
        nx.freeze(graph)
        return graph

    def link(self, source: str, target: str) -> Link | None:
        """Look up the link from one site to another.

        Args:
            source: The name of the site that sends.
            target: The name of the site that receives.

        Returns:
            The link, or None if nothing is known of it.
        """
        index = bisect_left(self.links, (source, target), key=_ENDS)
        is_listed = index < len(self.links) and _ENDS(self.links[index]) == (source, target)
        return self.links[index] if is_listed else None

    def legs(self, source: str, target: str) -> list[Link]:
        """List the links that traffic crosses from one site to another.

        Args:
            source: The name of the site that sends.
            target: The name of the site that receives.

        Returns:
            The direct link, or the links to and from the pair's relay. Empty if one of them is unknown.
        """
        link = self.link(source, target)
        if link is None or not link.via:
            return [link] if link else []
        first, second = (self.link(*leg) for leg in link.legs)
        return [first, second] if first and second else []

    def both_ways(self, one: str, other: str) -> list[Link]:
        """Look up both directions between two sites.

        Args:
            one: The name of a site.
            other: The name of another site.

        Returns:
            The links from `one` to `other` and back, as far as they are known.
        """
        return [link for link in (self.link(one, other), self.link(other, one)) if link is not None]

    @property
    def preliminary(self) -> frozenset[str]:
        """The devices, as `site/device`, whose speeds are only estimates and not yet calibrated."""
        return frozenset(f"{site.name}/{each.name}" for site in self.sites for each in site.devices if each.preliminary)

    @property
    def calibrated(self) -> frozenset[str]:
        """The devices, as `site/device`, whose speeds are not `preliminary`."""
        return frozenset(f"{site.name}/{each.name}" for site in self.sites for each in site.devices) - self.preliminary

    def without_groups(self) -> Snapshot:
        """Leave the GPU groups out.

        Returns:
            A copy in which no device forms a group with others.
        """
        sites = (replace(site, devices=tuple(replace(d, group=None) for d in site.devices)) for site in self.sites)
        return replace(self, sites=tuple(sites))

    def without_devices(self, keys: Collection[str]) -> Snapshot:
        """Leave some devices out.

        Args:
            keys: The devices, as `site/device`.

        Returns:
            A copy. A site with no device left is removed too, unless it has weights on disk or relays for two others.
        """
        left = [
            replace(site, devices=tuple(each for each in site.devices if f"{site.name}/{each.name}" not in keys))
            for site in self.sites
        ]
        kept = {site.name for site in left if site.devices or (site.disk and site.disk.copies)}
        return replace(self, sites=tuple(left)).computing_at(kept)

    def computing_at(self, names: Collection[str]) -> Snapshot:
        """Narrow the snapshot to some sites.

        Args:
            names: The sites that may compute.

        Returns:
            A copy with these sites and the relays between them. The relays' devices are removed.
        """
        relays = {link.via for link in self.links if link.via and link.source in names and link.target in names}
        kept = (site for site in self.sites if site.name in names or site.name in relays)
        return self._among(tuple(site if site.name in names else replace(site, devices=()) for site in kept))

    def with_clients(self, names: Collection[str], whole: Snapshot) -> Snapshot:
        """Add sites that requests pass, although they may not compute.

        Args:
            names: The sites to add if they are missing. Names that `whole` lacks too are ignored.
            whole: The snapshot that this one was narrowed from.

        Returns:
            A copy with those sites and their links, but without their devices and weights.
        """
        present = {site.name for site in self.sites}
        missing = [site for site in whole.sites if site.name in names and site.name not in present]
        if not missing:
            return self
        added = {site.name for site in missing}
        present |= added
        links = (
            link for link in whole.links if {link.source, link.target} <= present and added & {link.source, link.target}
        )
        # An unknown disk would count as a source of the layers that the site has served.
        sites = (replace(site, devices=(), disk=site.disk and Disk()) for site in missing)
        return Snapshot((*self.sites, *sites), (*self.links, *links))

    def without(self, names: Collection[str]) -> Snapshot:
        """Leave some sites out, as if they were lost.

        Args:
            names: The sites to leave out. Unknown names are ignored.

        Returns:
            A copy without these sites and their links.
        """
        return self._among(tuple(site for site in self.sites if site.name not in names))

    def _among(self, sites: tuple[Site, ...]) -> Snapshot:
        names = {site.name for site in sites}
        return Snapshot(
            sites, _SortedLinks(link for link in self.links if link.source in names and link.target in names)
        )

    def with_freed(self, held_bytes: Mapping[str, int]) -> Snapshot:
        """Release memory, as when a job ends.

        Args:
            held_bytes: The bytes to free by `site/device`, such as `Plan.memory_bytes`. Negative ones are taken.

        Returns:
            A copy with that much more free memory, up to each device's total.
        """

        def freed(site: Site, device: Device) -> Device:
            held = held_bytes.get(f"{site.name}/{device.name}", 0)
            free = device.memory_bytes if held and device.exclusive else device.free_bytes + held
            return replace(device, free_bytes=min(device.memory_bytes, free))

        sites = (replace(site, devices=tuple(freed(site, device) for device in site.devices)) for site in self.sites)
        return Snapshot(tuple(sites), self.links)

    def without_workers(self, rings: Collection[str]) -> Snapshot:
        """Release the memory that sites report for the workers of some rings, and for any worker that is ending.

        Args:
            rings: The ids of the rings or trainings.

        Returns:
            A copy in which that memory is free. The sites still list the workers, now without memory of their own.
        """
        freed = Counter[str]()

        def released(site: Site, worker: Worker) -> Worker:
            if worker.ring not in rings and worker.state is not WorkerState.ENDING:
                return worker
            freed.update({f"{site.name}/{device}": size for device, size in worker.taken_bytes.items()})
            return replace(worker, memory_bytes=worker.spare_bytes)

        sites = tuple(replace(s, workers=tuple(released(s, worker) for worker in s.workers)) for s in self.sites)
        return Snapshot(sites, self.links).with_freed(freed)

    def to_dict(self) -> SnapshotDict:
        """A JSON document, the inverse of `from_dict`.

        Returns:
            Plain values that `json.dumps` accepts.
        """
        # A link has plain fields only. `asdict` copies deeply, which takes ten times as long for thousands of links.
        links = tuple({name: getattr(link, name) for name in _OF_LINK} for link in self.links)
        sites = tuple(map(site_fields, self.sites))
        document: dict[str, Any] = {"version": DOCUMENT_VERSION, "sites": sites, "links": links}
        return cast(SnapshotDict, {**document, "notes": tuple(map(asdict, self.notes))} if self.notes else document)

    @classmethod
    def from_dict(cls, document: Mapping[str, Any]) -> Snapshot:
        """Rebuild a snapshot from its JSON document.

        Args:
            document: The output of `to_dict`. Unknown keys are skipped.

        Returns:
            The snapshot.

        Raises:
            KeyError: A required key is missing.
            TypeError: A value has the wrong type.
            NewerDocument: The document is in the format of a later release.
        """
        check_version(document, "snapshot")
        sites = [
            {**site, "region": site["region"] or "", "devices": list(map(device_from, site["devices"]))}
            for site in extended_sites(document)
        ]
        return read_document({**document, "sites": sites, "links": list(document["links"])}, cls)

    @classmethod
    def from_graph(cls, graph: nx.Graph[Any]) -> Snapshot:
        """Build a snapshot from your own networkx graph, or from one that `to_graph` or `graph` gave.

        An edge counts for both directions unless the other one is there too. Sites without an edge cannot exchange
        traffic, unless both have a `location`.

        Args:
            graph: A Graph or DiGraph. Nodes are sites and edges are links, with the keys of a cluster file as their
                attributes. Attributes for drawing, `weight`, and those that begin with "_" are ignored.

        Returns:
            The snapshot, in which each site is named `str(node)`.

        Raises:
            TopologyError: An attribute is unknown, missing or invalid. The message names its node or edge.

        Example:
            import networkx as nx
            from topology import Snapshot

            graph = nx.Graph()
            graph.add_node("fra", devices=["2 x A100 80GB"])
            graph.add_node("dub", devices=["4 x L4"])
            graph.add_edge("fra", "dub", rtt="24 ms", bandwidth="1 Gbit/s")
            print(Snapshot.from_graph(graph))  # <Snapshot sites=[dub, fra] devices=6 links=2>
        """
        snapshot: Snapshot = import_module(_GRAPH_FORMAT).read_graph(graph)
        return snapshot

    def to_graph(self) -> nx.DiGraph[str]:
        """Convert the snapshot to a new graph with plain attributes, the inverse of `from_graph`.

        Returns:
            A graph with the keys of a cluster file, such as `rtt_ms` and `bandwidth_bytes_per_s` on its edges. Default
            values are left out, and `devices` is JSON text. Sites that have no path in either direction get no edge.
        """
        graph: nx.DiGraph[str] = import_module(_GRAPH_FORMAT).plain_graph(self)
        return graph

    def to_graphml(self) -> str:
        """Export the snapshot as GraphML.

        Returns:
            The text of a file, from which `networkx.read_graphml` reads the graph of `to_graph`.
        """
        text: str = import_module(_GRAPH_FORMAT).graphml(self)
        return text


def per_snapshot[T](compute: Callable[[Snapshot], T]) -> Callable[[Snapshot], T]:
    """Decorator: keep a function's result with its snapshot, like a `cached_property` that another module defines.

    `functools.cache` would hash every link at each call, and keep the snapshot alive.
    """
    key = f"{compute.__module__}.{compute.__qualname__}"

    @wraps(compute)
    def cached(snapshot: Snapshot) -> T:
        results: dict[str, T] = vars(snapshot)
        if key not in results:
            results[key] = compute(snapshot)
        return results[key]

    return cached


def device_from(document: dict[str, Any]) -> Device:
    """Rebuild a device from the output of `asdict`. Raises KeyError or TypeError for a malformed document."""
    if "memory_bandwidth_bytes_per_s" in document and "memory_bandwidth" not in document:
        raise TypeError("a cluster file, not a snapshot: read it with topology.files.cluster.read_cluster")
    return read_document({"slowdown": document["pace"], **document} if "pace" in document else document, Device)
