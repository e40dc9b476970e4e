"""Waiting for the next owner of a job whose present one is lost."""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from mesh.common.backoff import Backoff
from mesh.daemon.owner.requests.streams import JobMoved
from mesh.errors import JobNotFound, MeshError
from mesh.rpc.errors import ConnectionLost

#: How long a stream waits for a successor of its job's lost owner. Gossip takes three seconds to be sure of a loss, and
#: the next successor waits five for the first one.
SUCCESSION_S = 20.0
#: Gossip takes up to this long to give up a site that it has lately seen come back. Successors may wait for that.
SUSPECTED_S = 60.0
#: The wait if the owner answers but does not know the job: it has restarted, and its first successor takes over soon.
RESTARTED_S = 5.0
#: The first and the longest back-off before the last owner is retried, as it may only have been slow. A change of owner
#: ends the wait at once.
RETRY_S, MAX_RETRY_S = 0.1, 1.0

#: The errors that a call raises if a job's owner is lost, or has just changed.
LOST = (ConnectionLost, JobMoved, JobNotFound)


class NotForwarded(JobNotFound):
    """The job has moved, and the calling peer has to go there itself. It receives a JobNotFound, and so it searches."""


class OwnerSearch:
    """The retry state of a call whose job has lost its owner.

    Retries continue if the job had `successors` when the call began, if `appointed()` says that it has some by now, or
    if `is_there()` says that the owner is still alive. `changed()` returns an event that is set when the owner may have
    changed.
    """

    def __init__(
        self,
        successors: bool,
        is_there: Callable[[], bool],
        changed: Callable[[], trio.Event],
        appointed: Callable[[], bool] = lambda: False,
    ) -> None:
        self._successors = successors
        self._appointed = appointed
        self._is_there = is_there
        self._changed = changed
        self._next = changed()
        self._lost: MeshError | None = None
        self._lost_s = self._until = math.inf
        self._backoff = Backoff(RETRY_S, MAX_RETRY_S)

    def over(self) -> None:
        """Reset the back-off and the deadline, because the job's owner has answered."""
        self._lost = None
        self._backoff.reset()

    async def go_on(self, error: MeshError) -> None:
        """Wait before retrying after an error in `LOST`. Raises the first such error if no owner takes over in time."""
        if isinstance(error, NotForwarded):
            raise error
        if self._lost is None:
            wait_s = RESTARTED_S if isinstance(error, JobNotFound) else SUCCESSION_S
            self._lost, self._lost_s, self._until = error, trio.current_time(), trio.current_time() + wait_s
        self._successors = self._successors or self._appointed()
        was_slow = isinstance(error, ConnectionLost) and self._is_there()
        if was_slow and self._successors:
            self._until = min(trio.current_time(), self._lost_s + SUSPECTED_S) + SUCCESSION_S
        if not (self._successors or was_slow) or trio.current_time() > self._until:
            raise self._lost
        with trio.move_on_after(self._backoff.next_s()):
            await self._next.wait()
        self._next = self._changed()
