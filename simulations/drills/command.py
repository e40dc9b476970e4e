"""`mesh drill list` and `mesh drill run`. `mesh.cli.site.drill` has the options, `session` runs drills."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from simulations.drills.catalogue import descriptions


def catalogue() -> list[dict[str, str]]:
    """List the name and description of every drill (fault scenario)."""
    return [{"name": name, "about": about} for name, about in descriptions().items()]


def run(names: Sequence[str], **options: Any) -> dict[str, Any]:
    """Run the named drills (fault scenarios) and return their report. `options` are those of `session.run`."""
    from simulations.drills import session  # `mesh drill list` should not wait for this import

    return session.run(names, **options)
