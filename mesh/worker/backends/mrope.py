"""The positions that Qwen's multimodal rotary embedding (M-RoPE) gives the rows of a prompt with images. Pure."""

from __future__ import annotations

import numpy as np

from mesh.protocol.images import Images


def mrope_positions(images: Images, start: int, count: int) -> np.ndarray:
    """Return time, row and column, [3, count], for the `count` positions from `start` on.

    For text all three are equal. An image's rows share one time, and the image takes as many positions as its longer
    side has rows, so everything after it moves forward.
    """
    places = np.arange(start, start + count)
    found, shift = np.tile(places, (3, 1)), 0
    for image in images:
        size = image.end - image.start
        inside = (places >= image.start) & (places < image.end)
        rows, columns = np.divmod(places[inside] - image.start, image.columns)
        found[:, inside] = image.start - shift + np.stack((np.zeros_like(rows), rows, columns))
        shift += size - max(size // image.columns, image.columns)
        found[:, places >= image.end] = places[places >= image.end] - shift
    return found
