"""Determines the owner of each job from the claims that sites publish in gossip. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from mesh.daemon.jobs.ids import id_is_of
from mesh.daemon.owner.job import OwnedJob
from mesh.protocol.job_states import JobState

#: What a site publishes as the state of a job that has ended for good: a user has ended it, or it has done its work.
WITHDRAWN, FINISHED = "withdrawn", str(JobState.FINISHED)

#: Whether a job of this id is the site's, by the appointments that it publishes: `Appointments.prove`.
Proves = Callable[[str, str, Any], bool]


def by_id(job: str, site: str, appointments: Any) -> bool:
    """Whether `site` created the job's id: an ownership check (`Proves`) that ignores appointments of successors."""
    return id_is_of(job, site)


def owned(
    published: Mapping[str, Any], proves: Proves, alive: Callable[[str], bool]
) -> dict[str, tuple[str, Mapping[str, Any]]]:
    """Map each job's id to its owner and that owner's published entry.

    A site's entry for a job that it cannot prove to own is ignored, because it could otherwise attract that job's
    prompts. If two sites own a job, as after a partition, the better claim wins.
    """
    ended = withdrawn(published, proves, alive)
    found: dict[str, tuple[str, Mapping[str, Any]]] = {}
    for site, jobs in published.items():
        if not isinstance(jobs, Mapping) or not alive(site):
            continue
        for job, entry in jobs.items():
            if job in ended or not isinstance(entry, Mapping) or not proves(str(job), site, entry.get("appointments")):
                continue
            known = found.get(str(job))
            if known is None or claim_of(site, entry) > claim_of(*known):
                found[str(job)] = (site, entry)
    return found


def withdrawn(published: Mapping[str, Any], proves: Proves, alive: Callable[[str], bool]) -> dict[str, str]:
    """The jobs that an owner has published as ended for good: `WITHDRAWN` or `FINISHED` by id.

    This overrides every claim, because the job may have ended on one side of a partition while the other side went on.
    """
    return {
        str(job): entry["state"]
        for site, jobs in published.items()
        if isinstance(jobs, Mapping) and alive(site)
        for job, entry in jobs.items()
        if isinstance(entry, Mapping)
        and entry.get("state") in (WITHDRAWN, FINISHED)
        and proves(str(job), site, entry.get("appointments"))
    }


def between_owners(
    lost: Mapping[str, Any], proves: Proves, alive: Callable[[str], bool]
) -> dict[str, tuple[str, Mapping[str, Any]]]:
    """The jobs whose owner is `lost` and that a live successor can take over, with their state set to "recovering"."""
    return {
        job: (site, {**entry, "state": str(JobState.RECOVERING)})
        for job, (site, entry) in owned(lost, proves, lambda site: True).items()
        if any(map(alive, published_successors(entry)))
    }


#: The job's rank (1 if its ring works, else 0; less 2 if it is dormant or provisional), and its epoch.
Claim = tuple[int, tuple[int, str]]


def claim_of(site: str, entry: Mapping[str, Any]) -> Claim:
    """The strength of a site's published claim to a job, as a comparable tuple.

    A ready ring outranks any epoch, because a partitioned owner has no ring but raises its epoch for each site that it
    loses. A dormant job, which was only read from disk, ranks lowest. It publishes its counter as `dormant` and 0 as
    its `epoch`, so that peers that do not know dormant jobs do not yield to it either. A provisional job, whose site
    was out of everybody's reach, is published in the same way: sites of two releases must never both yield.
    """
    is_dormant = "dormant" in entry
    counter = entry.get("dormant" if is_dormant else "epoch")
    rank = int(entry.get("state") == JobState.READY) - 2 * is_dormant
    return rank, (counter if type(counter) is int and 0 <= counter < 2**63 else 0, site)


def own_claim(job: OwnedJob) -> Claim:
    """The strength of this site's claim to own one of its jobs, as a tuple comparable with the result of `claim_of`."""
    return int(job.is_ready) - 2 * job.ownership.is_weak, job.epoch


def published_successors(entry: Mapping[str, Any]) -> tuple[str, ...]:
    """The successor sites that a job's owner lists in its gossip entry for the job, in takeover order."""
    published = entry.get("successors")
    return tuple(map(str, published)) if isinstance(published, list) else ()
