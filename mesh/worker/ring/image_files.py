"""Sends the files of images to a standby of the first stage, which encodes them itself. Pure.

A step frame says only where its images are. Their files follow the token ids in the frame's payload.
"""

from __future__ import annotations

from collections.abc import Sequence

from mesh.common.codec import Malformed, Natural, decode, encode
from mesh.protocol.images import PromptImage, read_images
from mesh.protocol.worker import ProtocolError
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.ring.frames import StepFrame


class ImageSender:
    """Packs each image's file once for one standby, whose backend keeps the encoded image until it is computed."""

    def __init__(self) -> None:
        #: By sequence id, the first position of the last image that was sent.
        self._sent: dict[int, int] = {}

    def pack(self, parts: Sequence[BatchSlice]) -> bytes:
        """Return the images that the standby needs for `parts` and does not have; nothing if there are none."""
        found = []
        for index, part in enumerate(parts):
            for image in part.images:
                if image.overlaps(part.position, part.num_tokens) and self._sent.get(part.seq_id) != image.start:
                    self._sent[part.seq_id] = image.start
                    found.append((index, image))
        return encode(found) if found else b""

    def drop(self, seq_id: int) -> None:
        """Forget a sequence. Unknown ids are ignored."""
        self._sent.pop(seq_id, None)


def with_files(step: StepFrame, packed: memoryview) -> StepFrame:
    """Complete the images of `step` with the output of `ImageSender.pack`. Raises ProtocolError."""
    parts = list(step.parts)
    try:
        for index, fields in decode(packed, list[tuple[Natural, PromptImage]]) if packed else ():
            (image,) = read_images([fields])
            images = tuple(image if each.layout == image.layout else each for each in parts[index].images)
            parts[index] = parts[index]._replace(images=images)
    except (Malformed, IndexError) as error:
        raise ProtocolError(f"step frame with malformed images ({error})") from error
    return step._replace(parts=parts)
