"""Quarantines a poison request, one that breaks the ring: starts suspects one by one, and ends it after a few tries.

After a break every live request starts again. A request is a suspect if the ring broke twice in a row before it made
progress. It then starts alone, when all others have proven sound. If the ring breaks again, that request is the cause
and ends, and the other suspects start together again. So a request that always breaks the ring costs the others three
recoveries.

A break is *external* if no worker failed by itself: one was killed or stopped, or a connection broke. A request seldom
causes that, so it goes on. It may still be what exhausts a machine's memory, so it ends after `MAX_EXTERNAL_BREAKS`.
Pure.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

#: After this many breaks in a row without progress a request starts alone, and after this many it ends.
SUSPECT_BREAKS: Final = 2
MAX_BREAKS: Final = 3
#: Fewer than the failures after which the job gives up (`mesh.common.backoff.MAX_SETBACKS`).
MAX_EXTERNAL_BREAKS: Final = 8
#: A request that has got this many tokens since its start is no longer suspected of breaking the ring.
PROOF_TOKENS: Final = 8


class SuspectRequest(Protocol):
    """The attributes of a request that are needed to find a poison request, one that crashes the ring.

    `started_with` is the request's token count when it started in this epoch, or None if it has not started.
    """

    tokens: list[int]
    breaks: int
    acquitted: bool
    started_with: int | None

    @property
    def finished(self) -> bool: ...


def startable[R: SuspectRequest](requests: Sequence[R], *, new_epoch: bool) -> list[R]:
    """Choose the waiting requests to start now, in order of arrival.

    A request that is suspected of crashing the ring starts alone. `new_epoch` says that the epoch has just begun.
    """
    waiting = [request for request in requests if request.started_with is None and not request.finished]
    if all(request.breaks < SUSPECT_BREAKS for request in requests):
        return waiting
    if new_epoch and (trusted := [request for request in waiting if request.breaks < SUSPECT_BREAKS]):
        return trusted
    return [] if any(map(unproven, requests)) else waiting[:1]


def unproven(request: SuspectRequest) -> bool:
    """Whether a running request may still crash the ring: it has had fewer than `PROOF_TOKENS` tokens since it
    started.
    """
    if request.started_with is None or request.finished:
        return False
    return len(request.tokens) < request.started_with + PROOF_TOKENS


def count_break[R: SuspectRequest](requests: Sequence[R], *, is_external: bool = False) -> list[R]:
    """Count an unexplained ring failure against each request that had made little progress since it started.

    Returns the requests that have reached their limit and must be failed. They explain the breaks of the other
    suspects, which lose one. That happens once to a request, so that many poison requests do not excuse each other.
    """
    for request in requests:
        if request.started_with is not None:
            request.breaks = request.breaks + 1 if unproven(request) else 0
    limit = MAX_EXTERNAL_BREAKS if is_external else MAX_BREAKS
    poisoned = [request for request in requests if request.breaks >= limit and unproven(request)]
    for request in requests:
        if poisoned and request.breaks == SUSPECT_BREAKS and not request.acquitted:
            request.breaks, request.acquitted = SUSPECT_BREAKS - 1, True
    return poisoned
