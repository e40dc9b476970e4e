"""Decides how long a call waits for a job's next owner, after the present one was lost.

`any_job` makes one `OwnerSearch` for each call, and consults it after every attempt that fails. The call is retried as
long as somebody may still answer: a successor of the owner, or the owner itself if it was only slow.
"""

from __future__ import annotations

import math
from typing import NamedTuple, Protocol

import trio

from mesh.common.backoff import Backoff
from mesh.errors import JobNotFound, MeshError, PeerUnreachable
from mesh.rpc.errors import ConnectionLost
from mesh.rpc.patience import Patience, Pings

#: How long a stream waits for a successor of its job's lost owner. Gossip takes three seconds to be sure of a loss, and
#: the next successor waits five for the first one.
SUCCESSION_S = 20.0
#: Gossip takes up to this long to give up a site that it has lately seen come back. Successors may wait for that.
SUSPECTED_S = 60.0
#: The wait if the owner answers but does not know the job: it has restarted, and its first successor takes over soon.
RESTARTED_S = 5.0
#: The first and the longest back-off before the last owner is retried, as it may only have been slow. A change of owner
#: ends the wait at once.
RETRY_S = 0.1
MAX_RETRY_S = 1.0


class JobMoved(PeerUnreachable):
    """Ends a call's stream because another site now owns the job. The stream continues at that site."""


#: The errors that a call raises if a job's owner is lost, or has just changed.
LOST = (ConnectionLost, JobMoved, JobNotFound)


class NotForwarded(JobNotFound):
    """The job has moved, and the calling peer has to go there itself. It receives a JobNotFound, and so it searches."""


class KnownOwner(NamedTuple):
    """What this peer knows of a job's owner at one moment."""

    #: The other site that publishes the job; empty if none does.
    site: str
    #: Whether a site could take the job over. That is assumed for this peer's own jobs.
    has_successors: bool


class JobOwners(Protocol):
    """What a search asks about the owners of jobs. `AnyJob` implements it."""

    def known_owner(self, job: str) -> KnownOwner:
        """Return what is known of the job's owner now."""

    def is_alive(self, site: str) -> bool:
        """Whether gossip still counts the site as alive."""

    def next_change(self) -> trio.Event:
        """Return an event that is set when any job's owner may have changed."""


class OwnerSearch:
    """The retry state of one call about a job, in case the job loses its owner.

    Retries continue if the job has had successors or a new owner since the call began, or if its owner is still alive.
    """

    def __init__(self, job: str, owners: JobOwners) -> None:
        owner = owners.known_owner(job)
        self._job = job
        self._owners = owners
        self._first_owner = owner.site
        self._has_successors = owner.has_successors
        #: This event is taken before each attempt, so that a change during the attempt is not missed.
        self._owner_changed = owners.next_change()
        #: The first error since the owner last answered. The caller gets it if the search fails.
        self._first_error: MeshError | None = None
        self._first_error_at = math.inf
        self._deadline = math.inf
        self._backoff = Backoff(RETRY_S, MAX_RETRY_S)
        self._patience = Patience()

    @property
    def pings(self) -> Pings:
        """The pings for the next attempt."""
        return self._patience.pings

    def note_answer(self) -> None:
        """Reset the back-off and the deadline, because the job's owner has answered."""
        self._first_error = None
        self._backoff.reset()
        self._patience.note_answer()

    async def wait_to_retry(self, error: MeshError) -> None:
        """Wait before retrying after an error in `LOST`. Raises the first such error if no owner takes over in time."""
        if isinstance(error, NotForwarded):
            raise error
        self._patience.note_failure(error)
        if self._first_error is None:
            wait_s = RESTARTED_S if isinstance(error, JobNotFound) else SUCCESSION_S
            self._first_error = error
            self._first_error_at = trio.current_time()
            self._deadline = trio.current_time() + wait_s
        self._has_successors = self._has_successors or self._has_gained_successor()
        was_slow = isinstance(error, ConnectionLost) and self._owners.is_alive(self._first_owner)
        if was_slow and self._has_successors:
            self._deadline = min(trio.current_time(), self._first_error_at + SUSPECTED_S) + SUCCESSION_S
        if not (self._has_successors or was_slow) or trio.current_time() > self._deadline:
            raise self._first_error
        with trio.move_on_after(self._backoff.next_s()):
            await self._owner_changed.wait()
        self._owner_changed = self._owners.next_change()

    def _has_gained_successor(self) -> bool:
        """Whether the job has successors by now, or one has taken it over already."""
        owner = self._owners.known_owner(self._job)
        return owner.has_successors or owner.site not in ("", self._first_owner)
