"""Parses the JSON objects in clients' messages."""

from __future__ import annotations

import json
from typing import Any

from mesh.errors import RequestError

#: The size limit of a job's constraints as JSON. They name a few sites, each with up to 63 characters.
MAX_CONSTRAINTS_CHARACTERS = 1 << 18


def parse_object(text: str, what: str = "constraints") -> dict[str, Any]:
    """Parse a user's JSON object. Raises RequestError if the text is too long or not an object."""
    if len(text) > MAX_CONSTRAINTS_CHARACTERS:
        raise RequestError(f"{what} have at most {MAX_CONSTRAINTS_CHARACTERS} characters of JSON")
    try:
        document = json.loads(text or "{}")
    except ValueError, RecursionError:
        document = None
    if not isinstance(document, dict):
        raise RequestError(f"{what} must be a JSON object")
    return document
