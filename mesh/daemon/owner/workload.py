"""The lifecycle that the owner's side of every kind of job shares: run, fail, cancel, release."""

from __future__ import annotations

import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any

import trio

from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.timing import GOSSIP_S
from mesh.errors import JobFailed, MeshError, RequestError
from mesh.protocol.job_states import JobState

if TYPE_CHECKING:
    from mesh.daemon.jobs.model import ModelInfo
    from mesh.daemon.owner.requests.no_requests import NoRequests
from mesh.daemon.owner.requests.job_traffic import JobTraffic

logger = logging.getLogger(__name__)


#: Checks the submission of a job that serves no model: its program, its options, its user, the sites of the mesh, and a
#: function that resolves a model's name for that user. Returns the job's name in listings, and its `WorkloadJob.work`.
ReadWork = Callable[
    [bytes, dict[str, Any], User, Sequence[str], Callable[[str], Awaitable[str]]], Awaitable[tuple[str, bytes]]
]


def user_error(job: str, error: Exception) -> MeshError:
    """The error that users see for an exception that ends a job or a ring."""
    if isinstance(error, MeshError):
        return error
    # An internal error must end this job only, not the daemon with all others.
    logger.error("job %s failed", job, exc_info=error)
    return JobFailed(f"an internal error at its owner: {type(error).__name__}: {error}")


class Workload(ABC):
    """The base class of an owner's control loop for one job. Start `run` in a nursery of the daemon."""

    #: The requests that the job answers.
    requests: JobTraffic | NoRequests

    def __init__(self, job: OwnedJob, on_change: Callable[[], None]) -> None:
        self.job = job
        #: Whether the job goes on with another owner.
        self.handed_over = False
        self._on_change = on_change
        self._scope = trio.CancelScope()
        self._released = trio.Event()
        self._released_at = math.inf

    @abstractmethod
    async def _run(self) -> None:
        """Run the job until its work is done. An exception fails the job: see `_user_error`."""

    @abstractmethod
    async def _release(self) -> None:
        """End the job's workers."""

    @abstractmethod
    def take_over(self, owner: str, quiet_s: float) -> None:
        """Prepare to continue a lost owner's job, with its workers where they are. Call this before `run`.

        `quiet_s` is the time since the owner's last message.
        """

    @abstractmethod
    def site_left(self, site: str, *, announced: bool = True) -> None:
        """Continue the job without a site that gossip reports as leaving (`announced`) or dead, if the job uses it."""

    def site_drained(self, site: str) -> None:  # noqa: B027 - most work looks for drains by itself
        """React to the news that a site is drained."""

    def site_sleeps(self, site: str) -> None:  # noqa: B027 - most work keeps its sites awake
        """Prepare for the sleep of a site that has just announced it."""

    @property
    def info(self) -> ModelInfo | None:
        """The model that the job serves; None until it has been inspected, and for a job that serves none."""
        return None

    async def publish(self, name: str, user: User) -> dict[str, Any]:
        """Turn the job's result into a model called `name`, and describe that. Raises MeshError."""
        raise RequestError(f"job {self.job.id} is no training: it serves a model that is there already")

    async def run(self) -> None:
        """Run the job until it has ended. A MeshError is stored in the job as its failure, and never raised."""
        try:
            with self._scope:
                await self._run()
        except Exception as error:
            # Caught outside the cancel scope, which first strips its own cancellation from an exception group. Inside,
            # a group with a cancellation would not match.
            self._fail_with(error)
        if not self.job.ended:
            self._transition(JobState.CANCELLED)
        await self._release()
        self._released_at = trio.current_time()
        self._released.set()

    def _fail_with(self, error: Exception) -> None:
        failure = self._user_error(error)
        if not self.cancelled:
            self._fail(failure)

    def _user_error(self, error: Exception) -> MeshError:
        """Convert an exception that ends the job into the error that users see."""
        return user_error(self.job.id, error)

    @property
    def may_be_shared(self) -> bool:
        """Whether a later submission of the same model may reuse this job instead of starting its own."""
        return False

    @property
    def cancelled(self) -> bool:
        """Whether the job has been cancelled. Its workers may still be shutting down."""
        return self._scope.cancel_called

    @property
    def frees_memory(self) -> bool:
        """Whether the job is ending, or ended so recently that other peers may not yet see its memory as free."""
        return (self.job.ended or self.cancelled) and trio.current_time() < self._released_at + GOSSIP_S

    def hand_over(self) -> None:
        """Stop coordinating the job, and leave its workers running for the next owner."""
        self.handed_over = True
        self.cancel()

    def cancel(self) -> None:
        """End the job and its workers."""
        self._scope.cancel()

    def unload(self) -> None:
        """End a job that nobody holds. Its state changes at once, so that it admits no request while its tasks stop."""
        self._transition(JobState.CANCELLED)
        self.cancel()

    def abort(self, error: MeshError) -> None:
        """Fail the job with `error`, and end its workers."""
        self._fail(error)
        self.cancel()

    async def evict(self, reason: str) -> None:
        """Fail the job for `reason` and wait until its workers are gone. The caller sets the timeout."""
        if not self.job.ended and self.job.held:
            self._fail(JobFailed(f"{reason}: submit it again when there is room"))
        self.unload()
        await self.wait_released()

    async def wait_released(self) -> None:
        """Wait until the job has ended and its workers are gone. The caller sets the timeout."""
        await self._released.wait()

    def _transition(self, state: JobState) -> None:
        self.job.transition(state)
        self._changed()

    def _fail(self, error: MeshError) -> None:
        self.job.fail(error)
        self._changed()

    def _changed(self) -> None:
        self._on_change()
