"""Reads the planner's documents as releases up to 0.6 stored them.

Those have some fields of a format under `format_details`, and some of a site under `extensions`, by name:

    {"ams": {"lossless": true, "devices": {"cuda0": {"host": "cpu", "decoding": {"float16": {"launch_s": 0.0004}}}}}}
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

EXTENSIONS: Final = "extensions"
#: The keys of a site that said which release it ran.
DROPPED_SITE_KEYS: Final = ("widens", "ggml_shards", "older_workers")


def present_model(document: Mapping[str, Any]) -> dict[str, Any]:
    """A model's document with each format's details in place. Raises ValueError if their counts differ.

    Sizes that its tables of layers replace are left out, so that it equals today's description of the same files. A
    model that was stored with its widest KV cache in place of the mean one still differs, so its job is planned anew.
    """
    stored = document.get("formats", ())
    pairs = zip(stored, document.get("format_details") or [{}] * len(stored), strict=True)
    formats = [{**each, **details} for each, details in pairs]
    formats = [{**each, "dense_bytes": 0} if each.get("layer_weights") else each for each in formats]
    margins = {"cache_margin": 0, "state_margin_bytes": 0} if document.get("layer_caches") else {}
    return {**document, **margins, "formats": formats}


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
