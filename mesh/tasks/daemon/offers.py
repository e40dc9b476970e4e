"""Builds the list from which clients place tasks: the sites, their resources, and the paths between them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from mesh.common.codec import Malformed, convert
from mesh.common.resources import read_resources
from mesh.daemon.jobs.sleepers import Sleeper
from mesh.tasks.messages import Accelerator
from topology.network.paths import paths_between
from topology.snapshot import Site, Snapshot

#: An upper bound for validating the figures that other sites publish.
_MAX = 1e18


def offers(
    here: str,
    published: Mapping[str, Mapping[str, Any]],
    addresses: Mapping[str, str],
    snapshot: Snapshot,
    sleepers: Sequence[tuple[Sleeper, str]] = (),
) -> dict[str, Any]:
    """Build the JSON document that tells a client where it can run tasks.

        {"site", "sites": {name: {"address", "cores", ...}}, "paths": [[source, target, one_way_s, bytes_per_s], ...],
         "drained": {name: address}, "awaited": [name, ...], "asleep": {name: {"why", "wake_s", "cores", ...}}}

    `site` is the answering peer's own. `drained` sites accept no new tasks, but finish those they have and keep their
    data. The `awaited` ones among them have no machines, or will soon lose them, and are requesting new ones.

    `published` has the gossip entries that sites published (`TaskHost`). `addresses` has the sites that are up.
    Each of the `sleepers` comes with the reason `why` the caller cannot wake it, or "". Those that wake are `awaited`.
    """
    known = {site.name: site for site in snapshot.sites}
    asleep = {
        each.name: {"why": why, "wake_s": each.wake_s, "price": each.price_per_hour, **sound}
        for each, why in sleepers
        if (sound := _sound(published.get(each.name, {})))
    }
    addresses = {name: address for name, address in addresses.items() if name not in asleep}
    awaited = [name for name in addresses if published[name].get("machines") == 0]
    awaited += [each.name for each, _ in sleepers if each.is_waking and each.name in asleep]
    drained = {
        name: address
        for name, address in addresses.items()
        if name in awaited or (name in known and known[name].drained)
    }
    sites = {
        name: {"address": address, **_prices(known.get(name)), **sound}
        for name, address in addresses.items()
        if (sound := _sound(published[name])) and name not in drained
    }
    names = sorted({here, *sites, *drained, *asleep} & known.keys())
    paths = paths_between(snapshot, names, False, [])
    rows = [[*pair, path.one_way_s, path.bandwidth] for pair, path in paths.items() if path.reachable]
    return {"site": here, "sites": sites, "paths": rows, "drained": drained, "awaited": awaited, "asleep": asleep}


def _prices(site: Site | None) -> dict[str, Any]:
    """The prices an hour of a site, and of its devices that have one."""
    if site is None:
        return {"price": 0.0}
    priced = {each.name: each.price_per_hour for each in site.devices if each.price_per_hour}
    return {"price": site.price_per_hour, **({"device_prices": priced} if priced else {})}


def _sound(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of the task capacity that a site advertised in gossip; empty if a value is invalid."""
    figures = {name: entry.get(name) for name in ("cores", "memory", "speed", "load_s")}
    figures["machines"] = entry.get("machines", 1)
    if not all(isinstance(value, int | float) and 0 <= value < _MAX for value in figures.values()):
        return {}
    if not figures["cores"] or not figures["speed"]:
        return {}
    sound = list(_accelerators(entry.get("accelerators")))
    try:
        resources = dict(read_resources(entry.get("resources", {})))
    except ValueError:
        resources = {}
    return {**figures, "python": str(entry.get("python")), "accelerators": sound, "resources": resources}


def _accelerators(rows: Any) -> Iterator[list[Any]]:
    """The valid ones of the accelerators that a site advertised."""
    for row in rows if isinstance(rows, list | tuple) else ():
        with suppress(Malformed):
            yield list(convert(row, Accelerator))
