"""Finds the paths of images in a chat's message, as ollama's command does."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any, Final

_SUFFIX: Final = r"\.(?:png|jpe?g|webp|gif)"
#: In quotes, or with a backslash before each space: terminals paste a dropped file in one of these ways.
_PATH: Final = re.compile(
    rf"""(?<!\S)(?:(['"])(?P<quoted>[^'"\n]+{_SUFFIX})\1|(?P<bare>(?:\\.|[^\s\\])+{_SUFFIX}))(?=[.,;:!?]*(?:\s|$))""",
    re.IGNORECASE,
)


def parts_of(message: str) -> list[dict[str, Any]]:
    """Split a message into content parts, with an image in place of each path of an existing image file."""
    parts: list[dict[str, Any]] = []
    done = 0
    for found in _PATH.finditer(message):
        path = os.path.expanduser(found["quoted"] or re.sub(r"\\(.)", r"\1", found["bare"]))  # noqa: PTH111
        if os.path.isfile(path):  # noqa: PTH113 - those of Path raise for some names
            parts += [{"type": "text", "text": message[done : found.start()]}, {"type": "image", "image": Path(path)}]
            done = found.end()
    return [part for part in (*parts, {"type": "text", "text": message[done:]}) if part.get("text") != ""]
