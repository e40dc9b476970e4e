"""How a GGUF model with a projector (`mmproj`) shows an image to its decoder. llama.cpp's mtmd decides that.

It needs no weights for this, only two outlines that the inspector writes. So a site that lacks the weights can own
the job.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from mesh.errors import ModelError, RequestError
from mesh.models.library_process import LibraryProcess
from mesh.models.vision.families import MAX_TILES, ImageTokens, VisionFamily

#: The headers of the decoder and of the projector. Their suffix makes them small files of the model, and not weights.
OUTLINES: Final = ("decoder_outline.model", "projector_outline.model")


class ImageLayout(NamedTuple):
    """The tokens that stand for an image: see `mesh.models.vision.families.ImageTokens`."""

    ids: list[int]
    spans: list[tuple[int, int]]
    columns: int
    bidirectional: bool


class ProjectorVision(VisionFamily, LibraryProcess):
    """The images of the model whose `OUTLINES` are in `folder`. Its chat template sees a mark, as in llama-server."""

    token = written = slot = "<__media__>"

    def __init__(self, folder: Path) -> None:
        VisionFamily.__init__(self, {}, {})
        LibraryProcess.__init__(self, "mesh.worker.backends.ggml.projector", folder)

    def tokens(self, height: int, width: int) -> ImageTokens:
        """Ask llama.cpp for the token ids and the tiles of an image of so many pixels."""
        try:
            ids, spans, columns, self.bidirectional = self._call(ImageLayout, "layout", height, width)
        except ModelError as error:
            raise RequestError(f"the projector does not take it: {str(error)[:300]}") from None
        if len(spans) > MAX_TILES:
            raise RequestError(f"it would have {len(spans)} tiles, and the most is {MAX_TILES}: scale it down")
        return ImageTokens(self.slot, len(ids), columns=columns, ids=ids, spans=spans)
