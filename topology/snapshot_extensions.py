"""Keeps the fields that release 0.1.0 does not know out of the sites of a snapshot's document.

Its clients refuse unknown keys in sites, devices, decoding figures and links, but skip those at the top level. So later
fields travel under `extensions`, by name, and only where they are set:

    {"ams": {"widens": true, "devices": {"cuda0": {"host": "cpu", "decoding": {"float16": {"launch_s": 0.0004}}}}}}
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

EXTENSIONS: Final = "extensions"
#: The later fields of `Site`, `Device` and `Decoding`. Each has a default that is false.
_LATER: Final = (
    "widens",
    "ggml_shards",
    "lossless",
    "relay_bandwidth",
    "shared_memory",
    "host",
    "quantised_cache",
    "launch_s",
)


def take_extensions(entries: Iterable[tuple[str, dict[str, Any]]]) -> dict[str, Any]:
    """Remove the fields that release 0.1.0 does not know from a snapshot document's (name, entry) pairs, recursively.

    Returns the removed fields that were set, by entry name.
    """
    taken = {}
    for name, entry in entries:
        later = {key: entry.pop(key, None) for key in _LATER}
        later["devices"] = take_extensions((device["name"], device) for device in entry.get("devices", ()))
        later["decoding"] = take_extensions(entry.get("decoding", {}).items())
        if any(later.values()):
            taken[name] = {key: value for key, value in later.items() if value}
    return taken


def extended_sites(document: Mapping[str, Any]) -> list[Any]:
    """The sites of a snapshot document, with the fields stored under `extensions` merged back in.

    Raises KeyError or TypeError for a malformed document.
    """
    if EXTENSIONS not in document:
        return list(document["sites"])
    try:
        return [_extended(site, document[EXTENSIONS].get(site["name"], {})) for site in document["sites"]]
    except AttributeError as error:
        raise TypeError(f"malformed {EXTENSIONS}: {error}") from None


def _extended(entry: Mapping[str, Any], later: Mapping[str, Any]) -> dict[str, Any]:
    whole = {**later, **entry}
    if devices := later.get("devices"):
        whole["devices"] = [_extended(each, devices.get(each["name"], {})) for each in entry["devices"]]
    if decoding := later.get("decoding"):
        whole["decoding"] = {name: _extended(each, decoding.get(name, {})) for name, each in entry["decoding"].items()}
    return whole
