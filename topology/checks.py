"""Validators for single constraint values. Each takes a name and a value, and returns the normalised value.

All raise ConstraintError, which names the constraint and, for an unknown word, the closest known one.
"""

from __future__ import annotations

import difflib
import re
import sys
from collections.abc import Callable, Iterable
from typing import Any

from topology.errors import ConstraintError

Check = Callable[[str, Any], Any]

#: The largest integer that a constraint accepts, because integers in messages between processes have a fixed width.
MOST = 2**31 - 1


def nearest(name: str, known: Iterable[str], what: str) -> str:
    """A hint for an error message: the closest known name, or all known names if none is close."""
    names = sorted(known)
    if (closest := _closest(name, names)) is not None:
        return f"did you mean {closest!r}?"
    return f"{what} are {', '.join(names)}" if names else f"none are {what}"


def _guess(name: str, known: Iterable[str]) -> str:
    """The end of an error message that has listed the known names already: the closest one, if any is close."""
    closest = _closest(name, known)
    return "" if closest is None else f": did you mean {closest!r}?"


def _closest(name: str, known: Iterable[str]) -> str | None:
    folded = {each.casefold(): each for each in sorted(known)}
    return next(map(folded.get, difflib.get_close_matches(name.casefold(), folded, n=1, cutoff=0.5)), None)


def _spelt(value: Any, names: Iterable[str]) -> str | None:
    """The entry of `names` that `value` matches, ignoring case and hyphens versus underscores; None if none matches."""
    wanted = value.strip().casefold().replace("-", "_") if isinstance(value, str) else None
    return next((name for name in names if name.replace("-", "_") == wanted), None)


def split(text: str) -> list[str]:
    """Split a list written as one string at commas and semicolons, except inside a glob's brackets (`[a,b]`)."""
    return [entry.strip() for entry in re.split(r"[,;](?![^\[]*\])", text) if entry.strip()]


def word(allowed: Iterable[str], *, optional: bool = True) -> Check:
    """Build a validator for a constraint whose value is one word of `allowed`, or None if `optional`."""
    names = list(allowed)

    def check(name: str, value: Any) -> str | None:
        if value is None and optional:
            return None
        if (known := _spelt(value, names)) is None:
            raise ConstraintError(f"{name} must be one of {', '.join(names)}, not {value!r}{_guess(str(value), names)}")
        return known

    return check


def one_or_some(allowed: Iterable[str], *others: str) -> Check:
    """Build a validator for a constraint that is None, one word of `allowed` or `others`, or a list of `allowed` words.

    The validator returns a list sorted, and a list of one word as that word.
    """
    names = list(allowed)
    one = word([*names, *others])

    def check(name: str, value: Any) -> str | tuple[str, ...] | None:
        if isinstance(value, str) and len(split(value)) > 1:
            value = split(value)
        if not isinstance(value, (list, tuple, set, frozenset)):
            found: str | None = one(name, value)
            return found
        several = tuple(sorted({str(word(names)(name, entry)) for entry in value if entry is not None}))
        if not several:
            raise ConstraintError(f"{name} must be one of {', '.join(names)} or a list of them, not an empty list")
        return several if len(several) > 1 else several[0]

    return check


def words(allowed: Iterable[str]) -> Check:
    """A validator that accepts any subset of `allowed` and returns it sorted."""
    names = list(allowed)

    def check(name: str, value: Any) -> tuple[str, ...]:
        found = []
        for entry in texts(name, value):
            if (known := _spelt(entry, names)) is None:
                raise ConstraintError(f"{name} takes {', '.join(sorted(names))}, not {entry!r}{_guess(entry, names)}")
            found.append(known)
        return tuple(sorted(set(found)))

    return check


def text(name: str, value: Any) -> str:
    """Validate a name. False becomes "off", because the command line parses "off" and "no" as False."""
    if value is False:
        return "off"
    if not isinstance(value, str) or not value.strip():
        raise ConstraintError(f"{name} must be a name, not {value!r}")
    return _spelt(value, ("auto", "off")) or value


def texts(name: str, value: Any) -> tuple[str, ...]:
    """Validate a name or a list of names; return them sorted, without duplicates."""
    return tuple(sorted(texts_in_order(name, value)))


def texts_in_order(name: str, value: Any) -> tuple[str, ...]:
    """Validate a name or a list of names; return them without duplicates."""
    entries = [value] if isinstance(value, str) else value
    if not isinstance(entries, (list, tuple, set, frozenset)) or not all(
        isinstance(entry, str) and split(entry) for entry in entries
    ):
        raise ConstraintError(f"{name} must be a name or a list of names, not {value!r}")
    return tuple(dict.fromkeys(each for entry in entries for each in split(entry)))


def count(name: str, value: Any) -> int | None:
    """Validate an integer of at least 1, or None."""
    return None if value is None else whole(name, value, least=1)


def count_or_none(name: str, value: Any) -> int:
    """Validate an integer of at least 0; None becomes 0."""
    return 0 if value is None else whole(name, value, least=0)


def whole(name: str, value: Any, *, least: int, most: int | None = None) -> int:
    """Validate an integer from `least` to `most`."""
    bad = isinstance(value, bool) or not isinstance(value, int) or value < least
    if bad or (most is not None and value > most):
        bounds = f"of at least {least}" if most is None else f"from {least} to {most}"
        raise ConstraintError(f"{name} must be a whole number {bounds}, not {value!r}")
    if value > MOST:
        raise ConstraintError(f"{name} must be at most {MOST}")
    return int(value)


def between(least: int, most: int) -> Check:
    """A validator that accepts an integer from `least` to `most`."""
    return lambda name, value: whole(name, value, least=least, most=most)


def widths(name: str, value: Any) -> int | tuple[int, ...] | None:
    """Validate shard counts: one integer for all stages, or a list with one per stage."""
    if isinstance(value, (list, tuple)):
        if not value:
            raise ConstraintError(f"{name} must be a whole number or one number a stage, not an empty list")
        return tuple(count(name, entry) or 1 for entry in value)
    return count(name, value)


def amount(unit: str) -> Check:
    """A validator that accepts a finite positive number, or None."""

    def check(name: str, value: Any) -> float | None:
        if value is None:
            return None
        number = isinstance(value, (int, float)) and not isinstance(value, bool)
        if not number or not 0 < value <= sys.float_info.max:
            raise ConstraintError(f"{name} must be a number of {unit} above 0, not {value!r}")
        return float(value)

    return check


def flag(name: str, value: Any) -> bool:
    """Validate a boolean. The strings "true" and "false" from a command line are accepted too."""
    if isinstance(value, str) and value.lower() in ("true", "false"):
        return value.lower() == "true"
    if not isinstance(value, bool):
        raise ConstraintError(f"{name} must be true or false, not {value!r}")
    return value


def replicas(name: str, value: Any) -> int | str | None:
    """Validate the number of rings: an integer of at least 1, "auto" (or True), or None. False means 1."""
    if value is None:
        return None
    if isinstance(value, str) and value.lower() in ("auto", "true", "false"):
        return 1 if value.lower() == "false" else "auto"
    if isinstance(value, bool):
        return "auto" if value else 1
    if not isinstance(value, int) or value < 1:
        raise ConstraintError(f'{name} must be a whole number of at least 1, or "auto", not {value!r}')
    return whole(name, value, least=1)
