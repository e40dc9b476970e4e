"""Named resources, such as `fpga=1`, that a site declares and that tasks hold while they run. Pure."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from typing import Final

#: Names with their amounts, sorted by name.
Resources = tuple[tuple[str, float], ...]

#: A site's resources travel in gossip.
MAX_RESOURCES: Final = 16
#: Amounts are counted in whole parts, so that ten tasks of 0.1 fill 1 exactly.
_PARTS: Final = 10_000
_MAX_AMOUNT: Final = 1e9
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:/-]{0,31}")


def read_resources(given: object) -> Resources:
    """Validate a mapping of names to amounts, and leave out amounts of 0. Raises ValueError."""
    if not isinstance(given, Mapping) or len(given) > MAX_RESOURCES:
        raise ValueError(f'give up to {MAX_RESOURCES} names with their amounts, such as {{"fpga": 1}}')
    for name, amount in given.items():
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise ValueError(f"{name!r:.40} is no resource's name: write up to 32 letters, digits and ._:/-")
        if not isinstance(amount, int | float) or not (amount == 0 or 1 / _PARTS <= amount <= _MAX_AMOUNT):
            raise ValueError(f"{name} is a number from {1 / _PARTS:g} to {_MAX_AMOUNT:g}, not {amount!r:.40}")
    return tuple(sorted((name, float(amount)) for name, amount in given.items() if amount))


def in_parts(resources: Resources) -> Counter[str]:
    """The amounts as whole numbers, which add up exactly. They are rounded down, so that six of 1/6 fit into 1."""
    return Counter({name: int(round(amount * _PARTS, 2)) for name, amount in resources})


def covers(declared: Resources, wanted: Resources) -> bool:
    """Whether `declared` has at least the amounts of `wanted`."""
    return not wanted or in_parts(wanted) <= in_parts(declared)


def overlap(one: Resources, other: Resources) -> bool:
    """Whether both name the same resource."""
    return any(name == its for name, _ in one for its, _ in other)
