"""The oracle's findings, and the list of those that known faults of the product cause.

A run reports an expected finding, but a seed does not fail for it. Whoever mends a fault deletes its row.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final, NamedTuple

#: The names of the oracle's three checks.
WAIT: Final = "answers_take_the_quickest_way_back"
RELOAD: Final = "healthy_workers_stay"
PROMISE: Final = "promised_pauses_hold"


class Finding(NamedTuple):
    """A failed check of the oracle, and what had happened to its job since that last served undisturbed."""

    check: str
    what: str
    has_outage: bool = False
    #: Whether the job's ring computes, though not for the client that waits.
    has_busy_ring: bool = False
    has_replicas: bool = False
    has_other_jobs: bool = False
    has_stated_context: bool = False
    waits_for_memory: bool = False
    has_lost_owner: bool = False
    has_lost_device: bool = False
    has_lost_relay: bool = False
    #: Whether a fault has made a healthy site seem lost.
    had_gray_fault: bool = False
    #: Whether workers that had their weights were left unused, or ended.
    has_idle_workers: bool = False
    #: Whether the job is loading a ring that will decode faster than the quickest way would.
    loads_a_faster_ring: bool = False


class KnownFault(NamedTuple):
    """A fault of the product in `words`, the checks that it fails, and when it does."""

    words: str
    checks: Collection[str]
    explains: Callable[[Finding], bool]


EXPECTED: Final = (
    KnownFault(
        "replicas are lost with their job's owner",
        (WAIT, RELOAD, PROMISE),
        lambda finding: finding.has_replicas and finding.has_lost_owner,
    ),
    KnownFault(
        "after the loss of one device, a job drops the workers of its other devices",
        (WAIT, RELOAD),
        lambda finding: finding.has_lost_device and finding.has_idle_workers and not finding.has_busy_ring,
    ),
    KnownFault(
        "a job waits for room for its stated context, although shorter requests would fit",
        (WAIT,),
        lambda finding: finding.has_stated_context and finding.waits_for_memory,
    ),
    KnownFault(
        "a recovery dials a relay that is gone", (WAIT, RELOAD, PROMISE), lambda finding: finding.has_lost_relay
    ),
    KnownFault(
        "the fallback plans of two jobs count on the same memory", (PROMISE,), lambda finding: finding.has_other_jobs
    ),
    KnownFault(
        "a recovery lets clients wait for a faster ring, while a slower one could answer",
        (WAIT,),
        lambda finding: finding.loads_a_faster_ring and not finding.has_idle_workers,
    ),
    KnownFault(
        "a job gives up its workers at a site that only seemed lost",
        (WAIT, RELOAD),
        lambda finding: finding.had_gray_fault and finding.has_idle_workers and not finding.has_busy_ring,
    ),
    KnownFault(
        "a ring is slow to work off the requests that have queued up in an outage",
        (WAIT,),
        lambda finding: finding.has_outage and finding.has_busy_ring,
    ),
)


def known_as(finding: Finding) -> str:
    """The words of the known fault that explains a finding; empty if none does."""
    return next((each.words for each in EXPECTED if finding.check in each.checks and each.explains(finding)), "")
