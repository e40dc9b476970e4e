"""What CI runs of a table or of a generated test. `make long` runs the rest. The choice is the same in every run."""

import os
import zlib
from collections import defaultdict

import pytest


def examples(*, in_ci, thorough):
    """How many examples a property test gets. `make long` sets ISTHMUS_THOROUGH."""
    return thorough if os.environ.get("ISTHMUS_THOROUGH") else in_ci


def mark_long_rows(items):
    """Mark as `long` the rows that a parametrised test's marker `in_ci` leaves out.

    `in_ci("tcp", "jax")` keeps the rows whose id has one of these words. `in_ci(rows=4)` keeps four rows, with as many
    different values as possible. Every table keeps at least one row.
    """
    tables = defaultdict(list)
    for item in items:
        if item.get_closest_marker("in_ci") and not item.get_closest_marker("long"):
            tables[item.parent, item.originalname].append(item)
    for rows in tables.values():
        marker = rows[0].get_closest_marker("in_ci")
        named = [row for row in rows if any(word in row.callspec.id for word in marker.args)]
        kept = named or _varied(rows, marker.kwargs.get("rows", 1))
        for row in rows:
            if row not in kept:
                row.add_marker(pytest.mark.long)


def _varied(rows, count):
    """`count` rows, each with the most values that the rows before it lack. A hash of the id breaks ties."""

    def values(row):
        return {(name, _key(value)) for name, value in row.callspec.params.items()}

    left = sorted(rows, key=lambda row: zlib.crc32(row.name.encode()))
    kept, covered = [], set()
    while left and len(kept) < count:
        best = max(left, key=lambda row: len(values(row) - covered))
        left.remove(best)
        kept.append(best)
        covered |= values(best)
    return kept


def _key(value):
    return value if isinstance(value, str | int | float) else id(value)
