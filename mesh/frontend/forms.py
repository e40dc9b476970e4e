"""What the bodies of all APIs share. Each API's chat is translated into the body of `/v1/chat/completions`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from pydantic import BaseModel, ConfigDict

from mesh.errors import RequestError

#: A body of `/v1/chat/completions`, or of `/v1/completions` if it has a `prompt`.
Document = dict[str, Any]


class Form(BaseModel):
    """A part of a body. Unknown fields are kept."""

    model_config = ConfigDict(extra="allow", protected_namespaces=())


class TranslatedBody(Form):
    """A body of another API."""

    def translated(self) -> Document:
        """Convert this request body to the equivalent body of OpenAI's API. Raises RequestError."""
        raise NotImplementedError


def overlaid(extra: Document, own: Document) -> Document:
    """A translated body with one choice: its API's `own` fields that were given, over the `extra` ones of other APIs.

    Raises RequestError.
    """
    if extra.get("n") not in (None, 1):
        raise unsupported("n", "this API has one answer")
    return extra | {name: value for name, value in own.items() if value is not None} | {"n": 1}


def joined(texts: Iterable[str]) -> str:
    """Join the text parts of a chat message, with a newline wherever no white space separates two parts."""
    found: list[str] = []
    for text in filter(None, texts):
        apart = not found or found[-1][-1].isspace() or text[0].isspace()
        found.append(text if apart else f"\n{text}")
    return "".join(found)


def content_of(pieces: Iterable[str | Document]) -> str | list[Document]:
    """The content of a chat message with these texts and image parts: one text, or a list of parts if it has images."""
    parts: list[Document] = []
    texts: list[str] = []
    for piece in pieces:
        if isinstance(piece, str):
            texts.append(piece)
        else:
            parts += [{"type": "text", "text": joined(texts)}, piece]
            texts = []
    return [*parts, {"type": "text", "text": joined(texts)}] if parts else joined(texts)


def image_part(url: str) -> Document:
    """The content part of OpenAI's chat for the image at `url`."""
    return {"type": "image_url", "image_url": {"url": url}}


def unknown_content(field: str, kind: str) -> RequestError:
    """The error for content that is neither text nor an image, such as audio or a PDF."""
    return RequestError(f"{field}: only text and images are supported, not {kind:.40}", field=field)


def unsupported(field: str, instead: str = "leave it out") -> RequestError:
    """The error for an unsupported field that would change the answer."""
    return RequestError(f"{field} is not supported: {instead}", field=field)
