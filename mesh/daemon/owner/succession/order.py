"""Which sites succeed a job's owner, and in which order. Pure."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import Any, Final

from mesh import compat
from topology import Constraints, Plan
from topology.network.trust import prompt_sites
from topology.snapshot import Snapshot

#: How many sites keep the record of a job beside its owner: two of three may be lost at once.
SUCCESSORS: Final = 2


def first(job: str, sites: Iterable[str], count: int = SUCCESSORS) -> tuple[str, ...]:
    """The `count` sites of highest random weight for this job (rendezvous hashing, Thaler and Ravishankar, 1998).

    A site that comes or goes changes the answer only where it is one of them.
    """
    return tuple(heapq.nlargest(count, sites, key=lambda site: blake2b(f"{job}/{site}".encode()).digest()))


def successors(
    job: str, owner: str, submitted: Mapping[str, Any], snapshot: Snapshot, plan: Plan | None = None
) -> tuple[str, ...]:
    """Choose a job's successors (backup owners), in takeover order.

    Successors see prompts and answers. So a `private` job has none, and with `trusted_sites` they are among those.
    Sites of earlier releases are left out if they could not continue the job.
    """
    may = prompt_sites(snapshot, Constraints.parse(submitted)) - {owner}
    return first(job, may - compat.unable_to_own(snapshot, submitted, plan))
