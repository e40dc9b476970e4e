"""Prepares the images of a chat for a ring's server: checks their files, and puts their tokens into the prompt."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from mesh.errors import RequestError, context_exceeded
from mesh.models.text.content_parts import IMAGE_MARK
from mesh.models.text.tokenizer import Text
from mesh.models.vision.families import SUPPORTED, ImageTokens, VisionFamily
from mesh.protocol.content import image_files
from mesh.protocol.images import PromptImage, image_digest
from mesh.wire.v1 import mesh_pb2

#: The most pixels of all images of a request. A small file can take a second to decode.
MAX_REQUEST_PIXELS: Final = 1 << 28


def marked(message: mesh_pb2.ChatMessage) -> str:
    """The content of a message, with `IMAGE_MARK` in the place of each of its images."""
    content = message.content
    cuts = [0, *sorted(image.offset for image in message.images), len(content)]
    return IMAGE_MARK.join(content[start:end] for start, end in pairwise(cuts))


class ChatImages:
    """The images of one request, which may have none, for the model of `text` and a prompt of under `context` tokens.

    Raises RequestError if the model takes no images, or one of them is unusable.
    """

    def __init__(self, text: Text, request: mesh_pb2.GenerateRequest, context: int | None) -> None:
        self._text = text
        self._files = image_files(request)
        self._tokens = self._measure(context) if self._files else []
        #: The images without their files, once the prompt is encoded.
        self.placed: list[PromptImage] = []

    def __len__(self) -> int:
        return len(self._files)

    @property
    def _family(self) -> VisionFamily:
        if self._text.no_vision:
            raise RequestError(self._text.no_vision, field="prompt")
        if self._text.vision is None:
            raise RequestError(
                f"this model reads only text: for images serve a GGUF file with its mmproj beside it, or {SUPPORTED}",
                field="prompt",
            )
        return self._text.vision

    def _measure(self, context: int | None) -> list[ImageTokens]:
        """Decode every image, so that no worker gets a damaged one, and return the tokens of each."""
        from mesh.models.vision.decoding import decode  # a helper without such requests does not load Pillow

        family, found, pixels = self._family, [], 0
        for number, file in enumerate(self._files, start=1):
            try:
                width, height = decode(file).size
                found.append(family.tokens(height, width))
            except RequestError as error:
                raise RequestError(f"image {number} of the prompt: {error}", field="prompt") from None
            if (pixels := pixels + width * height) > MAX_REQUEST_PIXELS:
                raise RequestError(
                    f"the images have more than {MAX_REQUEST_PIXELS:,} pixels: scale them down", field="prompt"
                )
            if context is not None and (rows := sum(each.rows * each.tiles for each in found)) >= context:
                raise context_exceeded(f"{rows} tokens", context)
        return found

    def encode(self, rendered: str, context: int | None, *, add_special_tokens: bool) -> list[int]:
        """Tokenise a chat template's text, with each image's tokens in its place. Raises RequestError."""
        if not self._files:
            return self._text.encode(rendered, context=context, add_special_tokens=add_special_tokens)
        first, *rest = rendered.split(self._family.slot)
        if len(rest) != len(self._files):
            raise self._mismatch(self._family.slot, dropped=len(rest) < len(self._files))
        if self._tokens[0].ids:
            return self._spliced(first, rest, context, add_special_tokens=add_special_tokens)
        text = first + "".join(tokens.text + after for tokens, after in zip(self._tokens, rest, strict=True))
        ids = self._text.encode(text, context=context, add_special_tokens=add_special_tokens)
        self.placed = self._locate(ids)
        return ids

    def _spliced(self, first: str, rest: Sequence[str], context: int | None, *, add_special_tokens: bool) -> list[int]:
        """Tokenise the texts between the images one by one, as llama.cpp does."""
        ids = self._text.encode(first, context=context, add_special_tokens=add_special_tokens) if first else []
        for tokens, file, after in zip(self._tokens, self._files, rest, strict=True):
            starts, ends = (tuple(len(ids) + each for each in side) for side in zip(*tokens.spans, strict=True))
            both_ways = self._family.bidirectional
            image = PromptImage(
                starts[0], ends[-1], tokens.columns, both_ways, starts, image_digest(file), tile_ends=ends
            )
            self.placed.append(image)
            ids += [
                *tokens.ids,
                *(self._text.encode(after, context=context, add_special_tokens=False) if after else ()),
            ]
            if context is not None and len(ids) >= context:
                raise context_exceeded(f"{len(ids)} tokens", context)
        return ids

    def _locate(self, ids: Sequence[int]) -> list[PromptImage]:
        """Find the images in the token ids of the expanded prompt. Raises RequestError."""
        family = self._family
        token = self._text.encode(family.token, add_special_tokens=False)
        rows = [position for position, each in enumerate(ids) if [each] == token]
        if len(rows) != (wanted := sum(each.rows * each.tiles for each in self._tokens)):
            raise self._mismatch(family.token, dropped=len(rows) < wanted)
        found = []
        for tokens, file in zip(self._tokens, self._files, strict=True):
            count = tokens.rows * tokens.tiles
            own, rows = rows[:count], rows[count:]
            tiles, digest = tuple(own[:: tokens.rows]), image_digest(file)
            found.append(PromptImage(own[0], own[-1] + 1, tokens.columns, family.bidirectional, tiles, digest))
        return found

    @staticmethod
    def _mismatch(token: str, *, dropped: bool) -> RequestError:
        if dropped:
            return RequestError("the model's chat template or tokenizer drops an image of this chat", field="prompt")
        return RequestError(f"a chat with images cannot have {token} in its text: it stands for one", field="prompt")
