"""Says why no plan exists: which constraints prevent one, and by how much.

A constraint prevents a plan if one exists once it alone is lifted. If no single one does, memory is compared with what
the model needs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final

from topology.constraints import Constraints
from topology.cost.memory import needed_bytes
from topology.cost.weights import Share, memory_by_layer
from topology.errors import CUT_LINKS, Shortfall
from topology.model import JAX, ModelSpec
from topology.network.network_model import NetworkModel, Node, build_network_model
from topology.placement import placement
from topology.search.formats import smallest, unable
from topology.search.rings.candidate import Candidate
from topology.search.site_search import SearchOutcome, SiteSearch
from topology.snapshot import Device, Site, Snapshot

#: The work for each plan that is tried to see whether a constraint prevents one.
TRY_WORK: Final = 2_000
#: A device is tried with up to this many times the model's size on top, since a backend's buffers may exceed the model.
MAX_GROWTH: Final = 8

#: Limits: the objective that comes nearest to meeting each, the unit, and the figure.
_LIMITS: Final[dict[str, tuple[str, str, Callable[[Candidate], float]]]] = {
    "max_token_latency_ms": ("latency", "ms", lambda c: c.token_s * 1e3),
    "max_first_token_ms": ("first_token", "ms", lambda c: c.first_token_s * 1e3),
    "min_tokens_per_s": ("throughput", "tokens/s", lambda c: c.rate),
    "max_price_per_hour": ("cost", "an hour", lambda c: c.price_per_hour),
}
_FEWEST_SITES: Final[dict[str, Any]] = {"objective": "fewest_sites"}


def shortfalls(
    snapshot: Snapshot,
    model: ModelSpec,
    context: int,
    constraints: Constraints,
    *,
    strategy: str,
    outcome: SearchOutcome | None,
    origin: str | None = None,
    held: Mapping[str, str] | None = None,
) -> tuple[Shortfall, ...]:
    """Explain why no plan fits: what is required, available and missing for each unmet constraint. Never empty.

    `held` gives each device's weight format by `site/device`; None means the model's dtype.
    """

    def tried(asked: Constraints, *, ignore_unreachable: bool = False, on: Snapshot = snapshot) -> Candidate | None:
        network = build_network_model(
            on, model, asked, reserve=False, ignore_unreachable=ignore_unreachable, origin=origin, dtypes=held
        )
        return SiteSearch(network, model, context, asked, strategy, max_work=TRY_WORK).run().best

    def fits(device: str, more_bytes: int) -> bool:
        return tried(constraints, on=_enlarged(snapshot, device, more_bytes)) is not None

    network = build_network_model(snapshot, model, constraints, reserve=False, origin=origin, dtypes=held)
    asked = constraints
    constraints = replace(constraints, standbys=0, replicas=1)
    if asked != constraints and (plain := tried(constraints)) is not None:
        return _besides(asked, plain, network) or (_memory(network, model, context, constraints),)
    found: list[Shortfall] = []
    if outcome is not None and outcome.fastest is not None:
        missed = _limits(constraints, tried, outcome.fastest)
        if missed:
            return missed
    if not network.sites:
        if held and 0 < len(unable(snapshot, model, held, constraints)) == len(_allowed(snapshot, constraints)):
            return (Shortfall("backend", 1, 0, 1, "devices"),)
        minimum = smallest(model, set((held or {}).values()))
        return (_nowhere(snapshot, constraints, needed_bytes(minimum, context, 1, constraints.requests)),)
    if constraints.forced:
        found += _shape(constraints, network, model)
    if constraints.max_sites is not None:
        fewest = tried(replace(constraints, max_sites=None))
        if fewest is not None:
            needs = len(fewest.sites)
            found.append(Shortfall("max_sites", needs, constraints.max_sites, needs - constraints.max_sites, "sites"))
    joined = tried(constraints, ignore_unreachable=True)
    if joined is not None and len(joined.sites) > 1:
        sites = [each.nodes[0].site for each in joined.fits]
        pairs = list(zip(sites, [*sites[1:], sites[0]], strict=True))
        cut = sum(not network.path(a, b).reachable for a, b in pairs)
        found.append(Shortfall(CUT_LINKS, len(pairs), len(pairs) - cut, max(cut, 1), "links"))
    for name, lifted in (
        ("sites", replace(constraints, sites=())),
        ("exclude_sites", replace(constraints, exclude_sites=())),
        ("regions", replace(constraints, regions=())),
        ("exclude_regions", replace(constraints, exclude_regions=())),
        ("vendors", replace(constraints, vendors=())),
        ("needs", replace(constraints, needs=())),
        ("trusted_only", replace(constraints, trusted_only=False)),
        ("private", constraints.without("private")),
        ("trusted_sites", constraints.without("trusted_sites")),
    ):
        if lifted != constraints:
            wider = tried(lifted)
            if wider is not None:
                here = len(network.sites)
                extra = len(wider.sites - set(network.sites))
                if extra:
                    found.append(Shortfall(name, here + extra, here, extra, "sites"))
                else:
                    found.append(_devices(name, wider, network))
    if constraints.trusted_layers is not None:
        found += _trusted_layers(constraints, tried)
    if not found or (joined is None and not constraints.forced):
        found.insert(0, _memory(network, model, context, constraints, fits))
    return tuple(found)


def obstacles(snapshot: Snapshot, model: ModelSpec, held: Mapping[str, str], asked: Constraints) -> tuple[str, ...]:
    """Notes for a refusal about devices that are there but cannot help: by their site's state, or their backends."""
    reasons = {site.name: "it is drained or paused" for site in snapshot.sites if site.drained}
    reasons |= unable(snapshot, model, held, asked)
    notes = []
    for why in sorted(set(reasons.values())):
        first, *more = sorted(name for name, each in reasons.items() if each == why)
        notes.append(f"{first}{f' and {len(more)} more' if more else ''} left out: {why}")
    if snapshot.sites and not any(site.devices for site in snapshot.sites):
        notes.append("no site offers a device")
    return (*notes, *unshardable(model, set(held.values()), asked))


def unshardable(model: ModelSpec, held: Collection[str], asked: Constraints) -> tuple[str, ...]:
    """Notes for a refusal of `shards`: why the weight formats `held` have none."""
    forms = [form for each in sorted(held) if _widest(asked) > 1 and (form := model.format(each))]
    notes = [f"llama.cpp cannot shard {form.name}: {form.no_sharding}" for form in forms if form.no_sharding]
    if any(form.backend == JAX for form in forms):
        notes.append("JAX computes each stage on one device")
    return tuple(notes)


def _allowed(snapshot: Snapshot, constraints: Constraints) -> list[Device]:
    sites = placement(snapshot, constraints).weights
    return [device for site in snapshot.sites if site.name in sites for device in site.devices]


def _widest(constraints: Constraints) -> int:
    return max(constraints.shards) if isinstance(constraints.shards, tuple) else constraints.shards or 1


def _limits(
    constraints: Constraints, tried: Callable[[Constraints], Candidate | None], fastest: Candidate
) -> tuple[Shortfall, ...]:
    """The shortfall of each performance or price limit that even the best plan for that limit misses.

    If the limits can only be met separately, all of them are reported.
    """
    requested = [(name, *how) for name, how in _LIMITS.items() if getattr(constraints, name) is not None]
    without: dict[str, Any] = dict.fromkeys((name for name, *_ in requested), None)
    free = replace(constraints, **without)
    for base in (free, constraints):
        found = []
        for name, objective, unit, figure in requested:
            changed: dict[str, Any] = {name: None, "objective": objective, "min_latency": "medium"}
            available = figure(tried(replace(base, **changed)) or fastest)
            if name == "max_price_per_hour":  # the least price of a token may take more devices than are needed
                available = min(available, figure(tried(replace(base, **changed | _FEWEST_SITES)) or fastest))
            limit = getattr(constraints, name)
            missing = limit - available if name == "min_tokens_per_s" else available - limit
            if missing > 0:
                found.append(Shortfall(name, limit, available, missing, unit))
        if found:
            return tuple(found)
    return ()


def _besides(requested: Constraints, plain: Candidate, network: NetworkModel) -> tuple[Shortfall, ...]:
    """The shortfalls for the case that one ring fits, but the requested standbys or replicas do not."""
    used = sum(len(each.nodes) for each in plain.fits)
    free = sum(len(nodes) for nodes in network.nodes.values()) - used
    found = []
    if requested.standbys:
        have = min(free, requested.standbys - 1)
        found.append(Shortfall("standbys", requested.standbys, have, requested.standbys - have, "devices"))
    if isinstance(requested.replicas, int) and requested.replicas > 1:
        have = min(1 + free // used, requested.replicas - 1)
        found.append(Shortfall("replicas", requested.replicas, have, requested.replicas - have, "rings"))
    return tuple(found) or _limits(replace(requested, standbys=0), lambda requested: plain, plain)


def _trusted_layers(requested: Constraints, tried: Callable[[Constraints], Candidate | None]) -> list[Shortfall]:
    """The shortfall if the trusted sites cannot hold `trusted_layers` layers; empty if that is not why no plan fits."""
    if tried(replace(requested, trusted_layers=None)) is None:
        return []
    want = requested.trusted_layers or 0
    low, high = 0, want
    while high - low > 1:
        middle = (low + high) // 2
        if tried(replace(requested, trusted_layers=middle)) is None:
            high = middle
        else:
            low = middle
    return [Shortfall("trusted_layers", want, low, want - low, "layers")]


def _devices(name: str, wider: Candidate, network: NetworkModel) -> Shortfall:
    """Count the devices that constraint `name` excludes from the otherwise feasible plan `wider`, as a shortfall."""
    here = {node.key for nodes in network.nodes.values() for node in nodes}
    used = {node.key for each in wider.fits for node in each.nodes}
    missing = max(len(used - here), 1)
    return Shortfall(name, len(used & here) + missing, len(used & here), missing, "devices")


def _memory(
    network: NetworkModel,
    model: ModelSpec,
    context: int,
    constraints: Constraints,
    fits: Callable[[str, int], bool] | None = None,
) -> Shortfall:
    """The memory shortfall: the model's size over as many stages as allowed, against the largest sites' free memory.

    The model counts in the smallest format that any device supports. The memory of a device that would dequantise it is
    scaled down accordingly. `fits(device, more_bytes)` says whether a plan exists if a device has more memory.
    """
    minimum = smallest(model, {node.dtype for nodes in network.nodes.values() for node in nodes})
    shrunk, model = minimum.layer_bytes / model.layer_bytes, minimum

    def room(node: Node) -> int:
        return node.real_bytes(node.usable_bytes) if node.format else int(node.usable_bytes * shrunk)

    capacities = sorted((sum(map(room, network.nodes[name])) for name in network.sites), reverse=True)
    maximum = min(len(capacities), constraints.max_sites or len(capacities), model.layers)
    available = sum(capacities[:maximum])
    need = needed_bytes(model, context, maximum, constraints.requests)
    if need <= available:
        # There is enough memory in total, but a layer or an end of the model does not fit into the pieces.
        piece = max(memory_by_layer(model, Share.whole(model), context, constraints.requests))
        roomiest = max((node for name in network.sites for node in network.nodes[name]), key=room)
        if fits and (more := _least(partial(fits, roomiest.key), piece, MAX_GROWTH * need)):
            free = roomiest.real_bytes(roomiest.usable_bytes)
            return Shortfall("memory", free + more, free, more, "bytes", roomiest.key)
        return Shortfall("memory", available + piece, available, piece, "bytes")
    return Shortfall("memory", need, available, need - available, "bytes")


def _least(suffices: Callable[[int], bool], low: int, high: int) -> int:
    """The least amount from `low` to `high` that suffices, at most a tenth too high; 0 if none does."""
    if suffices(low):
        return low
    if not suffices(high):
        return 0
    while high > 1.1 * low + 1:
        middle = max(math.isqrt(low * high), low + 1)
        low, high = (low, middle) if suffices(middle) else (middle, high)
    return high


def _enlarged(snapshot: Snapshot, key: str, more_bytes: int) -> Snapshot:
    """The snapshot with more free memory on the device `key`."""

    def grown(site: Site, device: Device) -> Device:
        if f"{site.name}/{device.name}" != key:
            return device
        return replace(device, memory_bytes=device.memory_bytes + more_bytes, free_bytes=device.free_bytes + more_bytes)

    sites = (replace(site, devices=tuple(grown(site, each) for each in site.devices)) for site in snapshot.sites)
    return replace(snapshot, sites=tuple(sites))


def _nowhere(snapshot: Snapshot, constraints: Constraints, need: int) -> Shortfall:
    """The shortfall when no site is eligible: because of a constraint, full memory, or no usable device."""
    devices = _allowed(snapshot, constraints)
    if devices and all(device.free_bytes == 0 < device.memory_bytes for device in devices):
        return Shortfall("memory", need, 0, need, "bytes")
    for name in ("regions", "exclude_regions", "exclude_sites", "sites", "trusted_only", "vendors", "needs"):
        if getattr(constraints, name) and snapshot.sites:
            return Shortfall(name, 1, 0, 1, "sites")
    return Shortfall("sites", 1, 0, 1, "sites")


def _shape(constraints: Constraints, network: NetworkModel, model: ModelSpec) -> list[Shortfall]:
    """The shortfall if the `stages` and `shards` constraints need more devices than the mesh has; else empty."""
    devices = sum(len(nodes) for nodes in network.nodes.values())
    stages, widest = constraints.stages or 1, _widest(constraints)
    wanted = sum(constraints.shards) if isinstance(constraints.shards, tuple) else widest * stages
    found = []
    if stages > devices:
        found.append(Shortfall("stages", stages, devices, stages - devices, "devices"))
    elif wanted > devices:
        found.append(Shortfall("shards", wanted, devices, wanted - devices, "devices"))
    elif widest > 1:
        able = sum(not node.format or bool(node.sharding) for nodes in network.nodes.values() for node in nodes)
        if able < widest:
            found.append(Shortfall("shards", widest, able, widest - able, "devices"))
    return found
