"""The images of a prompt, as a ring knows them: where their rows are, and what that means for chunks and prefixes.

Pure. An image's rows have the model's placeholder as their token id, so token ids alone do not identify a prefix.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import blake2b
from itertools import chain, zip_longest
from typing import Annotated, Any, NamedTuple

from msgspec import Meta

from mesh.common.codec import Malformed, convert

_Position = Annotated[int, Meta(ge=0, lt=2**32)]


class PromptImage(NamedTuple):
    """One image of a prompt. Every stage knows the first four fields, and only the first stage the others."""

    #: The position of its first row, and the position after its last one.
    start: _Position
    end: _Position
    #: The width of its grid of rows, if the model gives them positions in two dimensions (M-RoPE); otherwise 0.
    columns: _Position = 0
    #: Whether its rows attend to each other in both directions. They are then computed in one step.
    bidirectional: bool = False
    #: The first position of each tile. Tiles have equally many rows, and tokens of text may stand between them.
    tiles: tuple[_Position, ...] = ()
    #: A hash of `data`.
    digest: bytes = b""
    #: The file, such as a PNG.
    data: bytes = b""
    #: For a GGUF model, whose tiles may differ in size: the position after each. Every stage then knows its tiles.
    tile_ends: tuple[_Position, ...] = ()

    @property
    def for_later_stages(self) -> tuple[Any, ...]:
        """The fields that a step frame has."""
        return self._replace(digest=b"", data=b"") if self.tile_ends else self.layout

    @property
    def layout(self) -> tuple[int, int, int, bool]:
        """The fields that every stage knows."""
        return self.start, self.end, self.columns, self.bidirectional

    def overlaps(self, start: int, count: int) -> bool:
        """Whether any of the `count` positions from `start` on lies within the image."""
        return start < self.end and self.start < start + count


Images = Sequence[PromptImage]


def read_images(values: Iterable[Any]) -> tuple[PromptImage, ...]:
    """Parse a prompt's images from lists of their fields. Raises ValueError unless they are valid and in order."""
    images: tuple[PromptImage, ...] = convert(list(values), tuple[PromptImage, ...])
    end = 0
    for each in images:
        if not end <= each.start < each.end or (each.tile_ends and not _are_tiles_in_order(each)):
            raise Malformed("images that are empty or out of order")
        end = each.end
    return images


def _are_tiles_in_order(image: PromptImage) -> bool:
    bounds = [image.start, *chain(*zip(image.tiles, image.tile_ends, strict=False)), image.end]
    return len(image.tiles) == len(image.tile_ends) and bounds == sorted(bounds)


def chunk_end(images: Images, start: int, end: int) -> int:
    """Move the end of the chunk `[start, end)` out of a bidirectional image.

    The chunk then ends before the image, or after it if it begins there.
    """
    for image in images:
        if image.bidirectional and image.start < end < image.end:
            return image.start if image.start > start else image.end
    return end


def shared_length(ours: Images, theirs: Images, length: int) -> int:
    """Shorten a common prefix of `length` token ids to the part in which both prompts have the same whole images."""
    for one, other in zip_longest(ours, theirs):
        if one is None or other is None or (one.layout, one.digest) != (other.layout, other.digest) or one.end > length:
            return min(length, *(each.start for each in (one, other) if each is not None))
    return length


def image_digest(file: bytes) -> bytes:
    """The `digest` of the image in this file."""
    return blake2b(file, digest_size=16).digest()
