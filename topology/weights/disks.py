"""Which layers of one model each site has on disk, and how long the missing layers take to arrive. Pure."""

from __future__ import annotations

import copy
import heapq
import math
import operator
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Final, NamedTuple

from topology.cost.weights import spanned_bytes
from topology.model import ModelSpec
from topology.network.encodings import LINE_RTT_S
from topology.network.paths import UNMEASURED_BANDWIDTH
from topology.plan import Plan, Shard, Stage
from topology.snapshot import ModelCopy, Site, Snapshot
from topology.weights.lines import Lines, lines_of

#: The most sources of a fetch, unless only others have some layer. Two saturate most links, and more only share them.
MAX_SOURCES: Final = 4
#: A link with less than this share of its source's uplink is limited by its target's downlink.
_AT_UPLINK: Final = 0.8
#: A line with at least this uplink, 800 Mbit/s, is fibre or in a data centre.
_SYMMETRIC_BYTES_PER_S: Final = 100e6
#: The share of a line's measured rate that weights get: they leave some of it to the household.
GOODPUT: Final = 0.9
_MAX_COMMON_BYTES: Final = 64 << 20
#: Stands for Hugging Face among the sources. No site has this name.
_HUB: Final = ""


class Transfer(NamedTuple):
    """The weights that have to travel for a ring."""

    #: By site, the bytes that its disk lacks. Sites that lack nothing are left out.
    lacking_bytes: Mapping[str, int]
    seconds: float
    #: The layers that no site in reach has, and Hugging Face neither. `seconds` assumes that they can be had.
    unavailable: frozenset[int]


class Disks:
    """The layers of `model` on the disks of a snapshot. A site without a `disk` has its layers of `running`."""

    def __init__(self, snapshot: Snapshot, model: ModelSpec, running: Plan | None = None) -> None:
        self.model, self._snapshot = model, snapshot
        self._sites = {site.name: site for site in snapshot.sites}
        copies = {name: _copies(site, model.name) for name, site in self._sites.items()}
        everywhere = [each for own in copies.values() for each in own]
        loaded = layers_by_site(running) if running is not None else {}
        #: The layers that each site has, as plans number them. Sites with none are left out.
        self.layers: dict[str, frozenset[int]] = {}
        for name, site in self._sites.items():
            if own := _whole_layers(model, copies[name]).union(() if site.disk else loaded.get(name, ())):
                self.layers[name] = own
        self._stored_bytes = {name: max(each.size_bytes for each in own) for name, own in copies.items() if own}
        # Of a model that no store has hashed, such as a withheld one, nobody knows where else it lies.
        total_bytes = max((each.total_bytes for each in everywhere), default=0)
        self._is_tracked = bool(total_bytes)
        self._is_at_hub = any(each.is_at_hub for each in everywhere)
        self.layer_bytes, self._embedding_bytes, self._head_bytes = _stored_sizes(model, total_bytes)
        #: The bytes of headers and of the tokenizer, which every site needs.
        self._common_bytes = min(max(0.0, total_bytes - self.size_bytes(range(model.layers))), _MAX_COMMON_BYTES)
        self._sources: dict[tuple[str, frozenset[str]], dict[str, float]] = {}
        self._holders: dict[int, frozenset[str]] = {}

    def without(self, lost: Collection[str]) -> Disks:
        """The disks that are left after the loss of some sites."""
        left = copy.copy(self)
        left.layers, left._holders = {site: own for site, own in self.layers.items() if site not in lost}, {}
        return left

    def size_bytes(self, layers: Collection[int]) -> float:
        """The stored size of some layers. The first includes the embedding, and the last the LM head."""
        ends = self._embedding_bytes * (0 in layers), self._head_bytes * (self.model.layers - 1 in layers)
        return len(layers) * self.layer_bytes + (max(ends) if self.model.tied_embeddings else sum(ends))

    def shares(self, stage: Stage) -> dict[str, float]:
        """The part of a stage's weights that each of its shards holds, by the shard's key."""
        if len(stage.shards) == 1:
            return {stage.rank0.key: 1.0}
        sizes = {each.key: spanned_bytes(self.model, each.spans(self.model)) for each in stage.shards}
        total_bytes = max(1, sum(sizes.values()))
        return {key: size_bytes / total_bytes for key, size_bytes in sizes.items()}

    def lacking_bytes(self, site: str, layers: Iterable[int]) -> float:
        """The bytes that a site's disk lacks of these layers."""
        own = self.layers.get(site, frozenset())
        if not (missing := set(layers) - own):
            return 0.0
        unfinished_bytes = max(0.0, self._stored_bytes.get(site, 0) - self.size_bytes(own)) - self._common_bytes
        # Unfinished layers are most likely the wanted ones, but they need not be.
        size_bytes = self.size_bytes(own | missing) - self.size_bytes(own)
        return max(size_bytes - unfinished_bytes, len(missing) * self.layer_bytes / 2)

    def transfer(self, stages: Sequence[Stage], *, only: Collection[str] | None = None) -> Transfer:
        """Estimate the transfer of what these stages' sites lack, or `only` some of those sites.

        All sites fetch at once. Each takes a layer from its holders in proportion to their rates, and all that a site
        sends or relays over its line shares its uplink. Sources add up as far as the site's line may allow.
        """
        wanted: dict[str, dict[int, float]] = defaultdict(lambda: defaultdict(float))
        for stage in stages:
            shards = [shard for shard in stage.shards if only is None or shard.site in only]
            share_of = self.shares(stage) if shards else {}
            for shard in shards:
                share = share_of[shard.key]
                for layer in set(range(stage.start, stage.end)).difference(self.layers.get(shard.site, ())):
                    wanted[shard.site][layer] += share
        lacking: dict[str, int] = {}
        unavailable: set[int] = set()
        busy_s: dict[tuple[str, ...], float] = defaultdict(float)
        for site, shares in wanted.items():
            lacking[site] = math.ceil(self.lacking_bytes(site, shares) * sum(shares.values()) / len(shares))
            for holders, count in Counter(map(self._holders_of, shares)).items():
                if not (sources := self._sources_of(site, holders)):
                    unavailable.update(layer for layer in shares if self._holders_of(layer) == holders)
                self._send(busy_s, site, sources, lacking[site] * count / len(shares))
        return Transfer(lacking, max(busy_s.values(), default=0.0), frozenset(unavailable if self._is_tracked else ()))

    def layer_s(self, site: str) -> float:
        """The seconds in which a site fetches one layer, as the mean of those that it lacks. For searches."""
        whole = Stage(0, self.model.layers, (Shard(site, "", (0, 0), (0, 0), (0, 0), 0),))
        transfer = self.transfer([whole])
        return transfer.seconds * self.layer_bytes / max(1, transfer.lacking_bytes.get(site, 0))

    def _send(self, busy_s: dict[tuple[str, ...], float], site: str, sources: Mapping[str, float], size: float) -> None:
        """Add the time of sending `size` bytes to a site to each link, uplink and downlink on the way."""
        lines = self._lines
        sources = sources or {_HUB: self._hub_rate(site) or lines.downlink(site)}
        seconds = size / GOODPUT / sum(sources.values())
        busy_s["line", site] += size / GOODPUT / self._line_rate(site, sources)
        for source, rate in sources.items():
            busy_s["link", source, site] += seconds
            for link in lines.legs(source, site):
                if link.rtt_s >= LINE_RTT_S:
                    busy_s["uplink", link.source] += seconds * rate / lines.uplink(link.source)
                if link.rtt_s < LINE_RTT_S or link.bandwidth < _AT_UPLINK * lines.uplink(link.source):
                    busy_s["downlink", link.target] += seconds * rate / lines.downlink(link.target)

    def _line_rate(self, site: str, sources: Mapping[str, float]) -> float:
        """The most bytes/s that a site can take from these sources together; infinite if nothing tells.

        Hugging Face fills most lines by itself. And a fast line is no faster down than up.
        """
        lines, hub_rate = self._lines, sources.get(_HUB, 0.0)
        if lines.uplink(site) >= _SYMMETRIC_BYTES_PER_S:
            return max(hub_rate, lines.uplink(site), lines.downlink(site))
        return max(hub_rate, sum(sources.values()) - hub_rate) if hub_rate else math.inf

    def _holders_of(self, layer: int) -> frozenset[str]:
        if layer not in self._holders:
            self._holders[layer] = frozenset(site for site, own in self.layers.items() if layer in own)
        return self._holders[layer]

    def _sources_of(self, site: str, holders: frozenset[str]) -> dict[str, float]:
        """The bytes/s from each source that a site would use for a layer with these holders."""
        if (site, holders) not in self._sources:
            rates = heapq.nlargest(MAX_SOURCES, ((self._lines.rate(each, site), each) for each in holders))
            if self._is_at_hub and (hub_rate := self._hub_rate(site)) is not None:
                # Until it is measured, Hugging Face counts only where no site has the layer.
                rates.append((hub_rate or (0.0 if any(rate for rate, _ in rates) else UNMEASURED_BANDWIDTH), _HUB))
            self._sources[site, holders] = {source: rate for rate, source in rates if rate}
        return self._sources[site, holders]

    def _hub_rate(self, name: str) -> float | None:
        site = self._sites.get(name)
        return site.disk.hub_bandwidth if site and site.disk else 0.0

    @cached_property
    def _lines(self) -> Lines:
        return lines_of(self._snapshot)


def layers_by_site(plan: Plan) -> dict[str, set[int]]:
    """The layers of which each site holds a part in a plan's first ring, standbys included."""
    places = [(shard.site, stage) for stage in plan.stages for shard in stage.shards]
    found: dict[str, set[int]] = {}
    for site, stage in (*places, *((each.site, plan.stages[each.stage]) for each in plan.standbys)):
        found.setdefault(site, set()).update(range(stage.start, stage.end))
    return found


def with_layers(snapshot: Snapshot, model: ModelSpec, layers: Mapping[str, Collection[int]]) -> Snapshot:
    """A copy of the snapshot in which sites have these layers on disk too, whatever they announce."""

    def extended(site: Site) -> Site:
        if site.disk is None or site.name not in layers:
            return site
        missing = sorted(set(layers[site.name]) - _whole_layers(model, _copies(site, model.name)))
        added = ModelCopy(model.name, tuple((model.file_layer(each), model.file_layer(each + 1)) for each in missing))
        return replace(site, disk=replace(site.disk, copies=(*site.disk.copies, added))) if missing else site

    sites = tuple(map(extended, snapshot.sites))
    return snapshot if all(map(operator.is_, sites, snapshot.sites, strict=True)) else replace(snapshot, sites=sites)


def _copies(site: Site, model: str) -> list[ModelCopy]:
    if site.disk is not None:
        return [each for each in site.disk.copies if each.model == model]
    runs = {(each.start, each.end) for device in site.devices for each in device.held if each.model == model}
    return [ModelCopy(model, tuple(runs))] if runs else []


def _whole_layers(model: ModelSpec, copies: Iterable[ModelCopy]) -> frozenset[int]:
    """The layers of these copies, as plans number them."""
    last = model.file_layer(model.layers)
    own = frozenset(layer for each in copies for start, end in each.layers for layer in range(start, min(end, last)))
    if not model.group_starts:
        return own
    return frozenset(n for n in range(model.layers) if own.issuperset(range(*model.group_starts[n : n + 2])))


def _stored_sizes(model: ModelSpec, total_bytes: int) -> tuple[float, float, float]:
    """The bytes in the model's files of a layer, the embedding and the LM head. `total_bytes` is 0 if unknown."""
    layer, embedding = float(model.layer_bytes), model.embedding_bytes
    head = embedding
    if (own := next((each for each in model.formats if each.own), None)) is not None:
        layer, embedding = own.layer_bytes, own.embedding_bytes
        head = embedding if model.tied_embeddings else own.head_bytes
    elif model.file_bytes_per_weight:
        layer = model.layer_parameters * model.file_bytes_per_weight
    # A format states its largest layer, and a plan's dtype may be wider than that of the files.
    computed = model.layers * layer + embedding + (0 if model.tied_embeddings else head)
    scale = min(1.0, total_bytes / computed) if total_bytes else 1.0
    return layer * scale, embedding * scale, head * scale
