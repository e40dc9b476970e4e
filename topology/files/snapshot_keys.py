"""Reads the output of `Snapshot.to_dict` as a cluster file.

Up to release 0.6, `mesh topology --json` printed both sets of keys. If a file has both keys for a value, the cluster
file's key wins.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from topology.stored import DROPPED_SITE_KEYS, EXTENSIONS, extended_sites

#: By kind of entry: the key of a snapshot, and the one that a cluster file has for it.
SNAPSHOT_KEYS: Final = {
    "SiteEntry": {"local_rtt_s": "rtt_ms", "local_bandwidth": "bandwidth_bytes_per_s"},  # those of its `local_link`
    "DeviceEntry": {"memory_bandwidth": "memory_bandwidth_bytes_per_s", "pace": "slowdown"},
    "LinkEntry": {
        "source": "from",
        "target": "to",
        "rtt_s": "rtt_ms",
        "jitter_s": "jitter_ms",
        "bandwidth": "bandwidth_bytes_per_s",
    },
}


def without_snapshot_keys(document: Any) -> Any:
    """Convert a parsed file's snapshot keys to cluster file keys. Malformed parts are left for validation to report."""
    if not isinstance(document, dict):
        return document
    if EXTENSIONS in document:
        with suppress(KeyError, TypeError):
            document = {**document, "sites": extended_sites(document)}
            del document[EXTENSIONS]
    converters = {"sites": _site, "links": _link}
    return {
        key: [*map(converters[key], value)] if key in converters and isinstance(value, list) else value
        for key, value in document.items()
        if key != "paths"
    }


def _site(site: Any) -> Any:
    if not isinstance(site, dict):
        return site
    site = {key: value for key, value in site.items() if key not in DROPPED_SITE_KEYS}
    if "local_rtt_s" not in site:
        return site
    local = _renamed({key: site[key] for key in SNAPSHOT_KEYS["SiteEntry"] if key in site}, "SiteEntry")
    converted = {"local_link": local, **{key: site[key] for key in site if key not in SNAPSHOT_KEYS["SiteEntry"]}}
    if isinstance(devices := site.get("devices"), list):
        converted["devices"] = [_renamed(each, "DeviceEntry") if isinstance(each, dict) else each for each in devices]
    return converted


def _link(link: Any) -> Any:
    # Convert only links that a snapshot wrote: in a hand-written file, a `bandwidth` without a unit is a mistake.
    return _renamed(link, "LinkEntry") if isinstance(link, dict) and "source" in link else link


def _renamed(entry: dict[str, Any], kind: str) -> dict[str, Any]:
    with_unit = [key for key in ("bandwidth", "memory_bandwidth") if isinstance(entry.get(key), str)]
    names = {key: name for key, name in SNAPSHOT_KEYS[kind].items() if key not in with_unit}
    converted = {
        name: entry[key] * 1000 if name.endswith("_ms") and type(entry[key]) in (int, float) else entry[key]
        for key, name in names.items()
        if key in entry
    }
    return converted | {key: value for key, value in entry.items() if key not in names}
