"""Determines the owner of each job from the claims that sites publish in gossip. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from mesh.common.codec import Malformed, convert, convert_valid
from mesh.common.memo import once_per_document
from mesh.daemon.jobs.ids import id_is_of
from mesh.daemon.jobs.published import PublishedJob
from mesh.daemon.jobs.revisions import PublishedRevision
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.timing import FRESH_S
from mesh.protocol.job_states import JobState
from mesh.protocol.observed import Observed

#: What a site publishes as the state of a job that has ended for good: a user has ended it, or it has done its work.
WITHDRAWN, FINISHED = "withdrawn", str(JobState.FINISHED)
#: How long a job stays listed after gossip has declared its owner dead. The first successor takes a second or two to
#: publish the job, and the second successor waits five seconds for the first.
SUCCEEDED_S = 2 * FRESH_S

#: Whether a job of this id is the site's, by the appointments that it publishes: `Appointments.prove`.
Proves = Callable[[str, str, Any], bool]


#: The key in a successor's entry "jobs" under which it repeats the entries of jobs whose owner has fallen silent. A
#: site has no key of gossip left. The value is a list, so it is not taken for a claim.
ORPHANS = "orphans"
#: Such entries, by owner and job id.
Orphans = Mapping[tuple[str, str], PublishedJob]


def orphan_rows(orphans: Orphans) -> list[list[Any]]:
    """The value of `ORPHANS`: the owner, the id and the entry of each job, without its rings.

    With them the value would be nested deeper than gossip allows.
    """
    return [[*key, replace(entry, scaled={}, observed=Observed()).to_entry()] for key, entry in orphans.items()]


def orphans_of(owner: str, published: Mapping[str, Any]) -> dict[str, Any]:
    """The entries of an owner's jobs, by id, that its successors repeat. `published` has each site's entry "jobs"."""
    entries = {}
    for orphans in [jobs[ORPHANS] for jobs in published.values() if ORPHANS in jobs]:
        with suppress(Malformed):
            rows = convert(orphans, list[tuple[str, str, dict[str, Any]]])
            entries.update({job: entry for site, job, entry in rows if site == owner})
    return entries


def by_id(job: str, site: str, appointments: Any) -> bool:
    """Whether `site` created the job's id: an ownership check (`Proves`) that ignores appointments of successors."""
    return id_is_of(job, site)


def owned(
    published: Mapping[str, Any], proves: Proves, alive: Callable[[str], bool]
) -> dict[str, tuple[str, PublishedJob]]:
    """Map each job's id to its owner and that owner's published entry.

    A site's entry for a job that it cannot prove to own is ignored, because it could otherwise attract that job's
    prompts. If two sites own a job, as after a partition, the better claim wins.
    """
    claims = list(_claims(published, alive))
    ended = _ended(claims, proves)
    found: dict[str, tuple[str, PublishedJob]] = {}
    for site, job, entry in claims:
        is_valid = job not in ended and proves(job, site, entry.appointments)
        if is_valid and (job not in found or claim_of(site, entry) > claim_of(*found[job])):
            found[job] = (site, entry)
    return found


def withdrawn(published: Mapping[str, Any], proves: Proves, alive: Callable[[str], bool]) -> dict[str, str]:
    """The jobs that an owner has published as ended for good: `WITHDRAWN` or `FINISHED` by id.

    This overrides every claim, because the job may have ended on one side of a partition while the other side went on.
    """
    return _ended(_claims(published, alive), proves)


def _ended(claims: Iterable[tuple[str, str, PublishedJob]], proves: Proves) -> dict[str, str]:
    return {
        job: entry.state
        for site, job, entry in claims
        if entry.state in (WITHDRAWN, FINISHED) and proves(job, site, entry.appointments)
    }


def _claims(published: Mapping[str, Any], alive: Callable[[str], bool]) -> Iterator[tuple[str, str, PublishedJob]]:
    for site, jobs in published.items():
        if jobs and alive(site):
            for job, entry in _read_jobs(jobs).items():
                yield site, job, entry


@once_per_document
def _read_jobs(jobs: Mapping[str, Any]) -> dict[str, PublishedJob]:
    return {job: convert_valid(entry, PublishedJob) for job, entry in jobs.items() if isinstance(entry, dict)}


def between_owners(
    lost: Mapping[str, Any], proves: Proves, alive: Callable[[str], bool]
) -> dict[str, tuple[str, PublishedJob]]:
    """The jobs whose owner is `lost` and that a live successor can take over, with their state set to "recovering"."""
    return {
        job: (site, replace(entry, state=str(JobState.RECOVERING)))
        for job, (site, entry) in owned(lost, proves, lambda site: True).items()
        if any(map(alive, entry.successors))
    }


#: The job's rank (1 if any of its rings works, else 0; less 2 if it is provisional, or 3 if it is dormant; plus 5 for
#: each update of its service), and its epoch.
Claim = tuple[int, tuple[int, str]]


def claim_of(site: str, entry: PublishedJob) -> Claim:
    """The strength of a site's published claim to a job, as a comparable tuple.

    A later revision outranks all else, because no site may go back behind an update.
    A ready ring outranks any epoch, because a partitioned owner has no ring but raises its epoch for each site that it
    loses. A provisional job, whose site was out of everybody's reach, ranks below the others. A dormant job, which was
    only read from disk, ranks lowest: it could not take a provisional job's requests, so neither would yield. Both
    publish their counter as `dormant`. Sites must rank claims alike, or both would yield, and the job would be lost.
    """
    is_dormant = entry.dormant is not None and not entry.provisional
    rank = _rank(entry.state == JobState.READY, entry.revisions, provisional=entry.provisional, dormant=is_dormant)
    return rank, (entry.epoch if entry.dormant is None else entry.dormant, site)


def own_claim(job: OwnedJob) -> Claim:
    """The strength of this site's claim to own one of its jobs, as a tuple comparable with the result of `claim_of`."""
    title = job.ownership
    return _rank(job.is_ready, job.revisions, provisional=title.provisional, dormant=title.dormant), job.epoch


def _rank(is_ready: bool, revisions: Iterable[PublishedRevision], *, provisional: bool, dormant: bool) -> int:
    return is_ready - (3 if dormant else 2 * provisional) + 5 * sum(each.number - 1 for each in revisions)
