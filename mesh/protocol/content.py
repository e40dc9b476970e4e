"""Converts the content parts of a chat message, texts and images, into the fields of a `ChatMessage`."""

from __future__ import annotations

import base64
import os
from collections.abc import Iterable, Mapping
from pathlib import Path

from mesh.errors import RequestError
from mesh.protocol.limits import MAX_IMAGE_BYTES, MAX_IMAGES
from mesh.wire.v1 import mesh_pb2 as pb
from topology.units import format_bytes


def read_parts(where: str, parts: Iterable[object]) -> tuple[str, list[pb.ChatImage]]:
    """Return the text and the images of a message's content parts. Raises RequestError.

    A part is `{"type": "text", "text": TEXT}`, `{"type": "image_url", "image_url": {"url": DATA_URL}}`, or
    `{"type": "image", "image": FILE}` with the file's bytes or its `Path`.
    """
    text, images = "", []
    for index, part in enumerate(parts):
        match part:
            case {"type": "text", "text": str(words)}:
                text += words
            case {"type": "image_url", "image_url": str(url) | {"url": str(url)}}:
                images.append(pb.ChatImage(offset=len(text), file=from_url(f"{where}, part {index}", url)))
            case {"type": "image", "image": bytes() | os.PathLike() as file}:
                images.append(pb.ChatImage(offset=len(text), file=_read(file)))
            case _:
                kind = part.get("type") if isinstance(part, Mapping) else type(part).__name__
                raise RequestError(
                    f"{where}, part {index} ({kind!r:.40}): give a text part, an image_url part with a data: URL, or "
                    "an image part with bytes or a pathlib.Path"
                )
    return text, images


def from_url(where: str, url: str) -> bytes:
    """Return the file in a `data:` URL. Raises RequestError for any other URL, because peers fetch nothing."""
    head, comma, encoded = url.partition(",")
    if not (comma and head.lower().startswith("data:") and head.lower().endswith(";base64")):
        raise RequestError(
            f"{where}: the peer fetches no URL: send the image itself, as data:image/png;base64,...", field=where
        )
    return from_base64(where, encoded)


def from_base64(where: str, encoded: str) -> bytes:
    """Decode base64 of either alphabet, which may have line breaks or lack its padding. Raises RequestError."""
    bare = "".join(encoded.split()).rstrip("=").replace("-", "+").replace("_", "/")
    try:
        return base64.b64decode(bare + "=" * (-len(bare) % 4), validate=True)
    except ValueError:
        raise RequestError(f"{where}: the image is not valid base64", field=where) from None


def image_files(request: pb.GenerateRequest) -> list[bytes]:
    """Return the files of a request's images, in order. Raises RequestError if they are too many or too large."""
    files = [image.file for message in request.chat.messages for image in message.images]
    if len(files) > MAX_IMAGES:
        raise RequestError(f"the prompt has {len(files)} images: the most is {MAX_IMAGES}", field="prompt")
    if (size := sum(map(len, files))) > MAX_IMAGE_BYTES:
        raise _too_large(f"the images have {size:,} bytes")
    return files


def _read(file: bytes | os.PathLike[str]) -> bytes:
    if isinstance(file, bytes):
        return file
    try:
        with Path(file).open("rb") as opened:
            data = opened.read(MAX_IMAGE_BYTES + 1)
    except OSError as error:
        raise RequestError(f"the image {file} cannot be read: {error.strerror}") from None
    if len(data) > MAX_IMAGE_BYTES:
        raise _too_large(f"the image {file} is too large")
    return data


def _too_large(what: str) -> RequestError:
    return RequestError(
        f"{what}: a request's images have at most {format_bytes(MAX_IMAGE_BYTES)}; scale them down, or send fewer",
        field="prompt",
    )
