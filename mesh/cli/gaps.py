"""The problems in a peer's status, as `mesh status`, `mesh reach` and `mesh doctor` show them."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple


class Gap(NamedTuple):
    """A connectivity problem: a site that does not answer, or a pair without a direct path. `advice` is the fix."""

    where: str
    found: str
    advice: str


def lost(document: Mapping[str, Any], *, but: Collection[str] = ()) -> Iterator[Gap]:
    """Yield a `Gap` for each problem in a peer's status document.

    `but` are the causes that the caller shows in its own way.
    """
    problems = (problem for problem in document["problems"] if problem.get("cause") not in but)
    yield from (Gap(*(str(problem.get(key)) for key in Gap._fields)) for problem in problems)
