"""Collects the revisions that this peer's jobs carry, and those that gossip has."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from mesh.daemon.jobs.published import PublishedJob
from mesh.daemon.jobs.revisions import Carrier, Services
from mesh.daemon.owner.succession.claims import claim_of, own_claim
from mesh.daemon.owner.workload import Workload


def services_of(own: Iterable[Workload], others: Mapping[str, tuple[str, PublishedJob]]) -> Services:
    """The services of the mesh. `others` has the owner and the entry of each job of another peer, by its id."""
    jobs = (each.job for each in own if each.job.revisions and not (each.job.ended or each.job.withdrawn))
    carriers = [Carrier(job.id, revision, own_claim(job)) for job in jobs for revision in job.revisions]
    for job, (owner, entry) in others.items():
        carriers += (Carrier(job, revision, claim_of(owner, entry)) for revision in entry.revisions)
    return Services(carriers)
