"""Resolves a model's name without a peer: by this machine's files, its cache of the hub, and the catalog."""

from __future__ import annotations

import os

from mesh.models.hub import cache_folder
from mesh.names.entries import KnownModel
from mesh.names.hub_cache import cached_models
from mesh.names.rules import ModelIndex


def resolve_here(typed: str) -> str:
    """Resolve a model name to a path or hub name. Raises ModelError if the name is unknown or ambiguous."""
    if os.path.exists(os.path.expanduser(typed)) or ("/" not in typed and typed.endswith(".json")):  # noqa: PTH110, PTH111
        return typed
    held = [KnownModel(model.name, model.name) for model in cached_models(cache_folder())]
    return ModelIndex(held=held, endpoint=os.environ.get("HF_ENDPOINT", "")).resolve(typed)
