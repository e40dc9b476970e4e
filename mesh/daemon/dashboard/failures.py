"""The gossip entry "failures", in which a site says why its last jobs failed.

    {job: {"model", "names", "user", "error"}}

A protected job also has "protected", "fingerprint" and "for", so that no other site loads its model for a request.

A failed job is absent from the entry "jobs", because peers take every job there for a live one.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final

from mesh.common.codec import convert_valid
from mesh.daemon.jobs.published import PublishedJob
from mesh.protocol.job_states import JobState

if TYPE_CHECKING:
    from mesh.daemon.owner.job import OwnedJob
    from mesh.gossip import Gossip

FAILURES: Final = "failures"
#: How many failed jobs a site publishes, and how many characters of each one's error and model name.
MAX_FAILURES, ERROR_CHARACTERS, MODEL_CHARACTERS = 2, 300, 64
#: The folders of an absolute path.
_FOLDERS: Final = re.compile(r"(?<![\w:/.])/(?:[^\s/]+/)+")


def publish_failures(gossip: Gossip, site: str, jobs: Iterable[OwnedJob]) -> None:
    """Publish the last failed ones of this `site`'s `jobs`, which are given oldest first, protected ones above all."""
    failed = sorted((job for job in jobs if job.state == JobState.FAILED), key=lambda job: job.is_protected)
    entry = {
        job.id: {
            "model": job.model_name[-MODEL_CHARACTERS:],
            "names": job.names[:1],
            "user": job.rights.submitter,
            "error": _reason(job, site),
            **(_protection(job) if job.is_protected else {}),
        }
        for job in failed[-MAX_FAILURES:]
    }
    if entry or gossip.entry(site, FAILURES):
        with suppress(ValueError):  # the site's other entries leave no space for it
            gossip.publish(FAILURES, entry)


def _protection(job: OwnedJob) -> dict[str, object]:
    granted = job.rights.published if job.rights.granted else None
    return {"protected": True, "fingerprint": job.fingerprint.sampled, "for": granted}


def _reason(job: OwnedJob, site: str) -> str:
    """A job's error as every member may read it: without folders, and never a training's, which may quote its data."""
    if job.workload:
        return f"the page of {site} says why"
    text = str(job.error or "")
    if job.model.startswith("/"):  # its folders may have spaces in their names
        text = text.replace(job.model, job.model_name)
    return _FOLDERS.sub("", text[: 4 * ERROR_CHARACTERS])[:ERROR_CHARACTERS]


def read_failures(gossip: Gossip) -> dict[str, tuple[str, PublishedJob]]:
    """The failed jobs that live sites publish, by id: the site, and its entry."""
    return {
        job: (site, convert_valid(entry, PublishedJob))
        for site, jobs in gossip.entries(FAILURES).items()
        for job, entry in islice(jobs.items(), MAX_FAILURES)
        if isinstance(entry, Mapping)
    }
