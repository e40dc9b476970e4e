"""Finds out from the disk alone whether a model comes from the hub."""

from __future__ import annotations

import json
from pathlib import Path

from mesh.errors import ModelError
from mesh.models.remote.listing import Listing, listing_of_cached
from mesh.models.remote.outline import Outline
from mesh.weights.cache import ORIGIN_FILE
from mesh.weights.scan import parts


def listing_of(folder: Path, outline: str = "") -> Listing | None:
    """The hub's listing of a model with this `outline`, or in the weight cache, or in the Hugging Face cache."""
    try:
        if outline:
            return found.listing if (found := Outline.load(Path(outline))) else None
        if (saved := folder.parent / ORIGIN_FILE).is_file():
            return Listing.from_dict(json.loads(saved.read_bytes()))
        return listing_of_cached(parts(folder)[0])
    except OSError, ValueError, ModelError:
        return None
