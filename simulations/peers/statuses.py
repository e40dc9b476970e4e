"""What the status of simulated peers tells users. It is read without a call, which would change the run."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from msgspec import structs

from mesh.daemon.owner.coordinator import Coordinator
from simulations.peers.peer import SimulatedSite


class ShownJob(NamedTuple):
    """A served model as the status of its `owner` shows it."""

    id: str
    owner: str
    #: As the user has given them.
    constraints: Mapping[str, Any]
    #: The status's JSON document of what the job survives; empty while it has none.
    survival: Mapping[str, Any]


def shown_jobs(site: SimulatedSite) -> Iterator[ShownJob]:
    """Yield the served models that a site's peer acts for."""
    for job in (each.job for each in site.registry or () if isinstance(each, Coordinator)):
        if not (job.ended or job.ownership.dormant or job.ownership.yielded):
            yield ShownJob(job.id, site.name, job.asked.to_dict(), structs.asdict(job.survival) if job.survival else {})
