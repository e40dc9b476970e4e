"""Matches models against the setting `withhold`. An ambiguous pattern errs towards withholding. Pure."""

from __future__ import annotations

import fnmatch
import os
import re
from collections.abc import Collection, Iterable


def fits(text: str, pattern: str) -> bool:
    """Whether a model's name or path matches a glob pattern, ignoring case. A folder matches everything below it."""
    text, pattern = text.casefold(), os.path.expanduser(pattern).casefold().rstrip("/")  # noqa: PTH111 - a pattern
    return text == pattern or fnmatch.fnmatchcase(text, pattern) or fnmatch.fnmatchcase(text, f"{pattern}/*")


def effective(patterns: Iterable[str], held: Collection[str]) -> list[str]:
    """Return the glob patterns of the `withhold` setting, splitting any that may be a list separated by spaces or
    commas.

    `held` holds the names and paths of the site's models. "Clinic Model*" may be one pattern or a list of two. It
    counts as one if a model matches it, and otherwise both readings apply.
    """
    found: list[str] = []
    for pattern in patterns:
        words = re.findall(r"[^\s,]+", pattern)
        # In "a* b*" each word is a separate pattern, even if a model matches the whole string.
        is_one = not all("*" in word for word in words) and any(fits(text, pattern) for text in held)
        found += [pattern] if is_one else [pattern, *words]
    return found


def unmatched(patterns: Iterable[str], held: Collection[str]) -> list[str]:
    """The patterns that match none of the model names and paths in `held`."""
    return [
        pattern
        for pattern in patterns
        if not any(fits(text, each) for each in effective([pattern], held) for text in held)
    ]
