"""The state that a job and each of its rings have alike, and notifications when it changes."""

from __future__ import annotations

import logging
from dataclasses import KW_ONLY, dataclass, field

import trio

from mesh.daemon.jobs.progress import JobProgress
from mesh.daemon.owner.recovery import RecoveryLog
from mesh.errors import JobCancelled, JobFailed, MeshError
from mesh.protocol.job_states import ENDED, JobState, next_state
from topology.plan import Plan

logger = logging.getLogger(__name__)


@dataclass(eq=False)
class Lifecycle:
    """The base class of `OwnedJob` and `RingState`. Its methods wake the tasks that wait in `changed`."""

    id: str
    _: KW_ONLY
    #: See `mesh.protocol.job_states`.
    state: JobState = JobState.PLANNING
    #: The number of the present epoch; 0 before the first.
    counter: int = 0
    plan: Plan | None = None
    #: Whether any epoch has served: here, before a restart, or at a former owner.
    has_served: bool = False
    #: What it waits for, in words for its users; empty if nothing holds it up.
    waiting: str = ""
    #: While it is `waiting` for sleeping sites: the sites of its next plan, which have to stay awake for each other.
    #: Empty while it is asleep itself, and None at all other times.
    wakes: tuple[str, ...] | None = None
    #: Why it has failed.
    error: MeshError | None = None
    progress: JobProgress = field(default_factory=JobProgress)
    recovery_log: RecoveryLog = field(default_factory=RecoveryLog, repr=False)
    _changed: trio.Event = field(default_factory=trio.Event, repr=False)

    @property
    def is_ready(self) -> bool:
        """Whether it serves requests."""
        return self.state == JobState.READY

    @property
    def is_asleep(self) -> bool:
        """Whether it holds nothing because its sites sleep, and would wake them for a request."""
        return self.wakes == () and not self.ended

    @property
    def ended(self) -> bool:
        """Whether it has ended for good."""
        return self.state in ENDED

    def transition(self, wanted: JobState) -> None:
        """Enter a state, unless it has ended. Raises TransitionError where `TRANSITIONS` does not allow it."""
        before, self.state = self.state, next_state(self.state, wanted)
        if self.state != before:
            why = f" {self._failure}" if self.state == JobState.FAILED and self.error else ""
            logger.info("job %s, epoch %d: %s%s", self.id, self.counter, self.state, why)
        self.notify()

    @property
    def _failure(self) -> str:
        return f"because {self.error}"

    def fail(self, error: MeshError) -> None:
        """End it with an error, unless it has ended."""
        if not self.ended:
            self.error = error
            self.transition(JobState.FAILED)

    def note_loss(self, reason: str) -> None:
        """Record the loss of a site, a worker or a connection, and enter the recovering state."""
        self.recovery_log.note_loss(reason)
        self.transition(JobState.RECOVERING)

    def set_progress(self, progress: JobProgress) -> None:
        """Record how far the weights are fetched or loaded."""
        self.progress = progress
        self.notify()

    def set_waiting(self, what: str) -> None:
        """Set the text that shows users what it waits for; empty when the wait is over."""
        self.waiting, self.wakes = what, None
        self.notify()

    def set_waking(self, what: str, wakes: tuple[str, ...]) -> None:
        """As `set_waiting`, while it waits for sleeping sites. It sleeps itself if it `wakes` none."""
        self.waiting, self.wakes = what, wakes
        self.notify()

    def notify(self) -> None:
        """Wake the tasks that wait for a change. Call it after changing a part, such as `recovery_log`."""
        self._changed.set()
        self._changed = trio.Event()

    async def changed(self) -> None:
        """Wait for the next change. The caller sets the timeout."""
        await self._changed.wait()

    async def wait_ready(self) -> None:
        """Wait until requests can start. Raises its error once it has ended. The caller sets the timeout."""
        while not self.is_ready:
            self.raise_if_ended()
            await self.changed()

    def raise_if_ended(self) -> None:
        """If it has ended, raise its error as a new exception of the same class."""
        if self.state == JobState.CANCELLED:
            raise JobCancelled(f"job {self.id} was cancelled", reason=self._cancel_reason)
        if self.state == JobState.FAILED:
            error = self.error or JobFailed(f"job {self.id} failed")
            raise type(error)(str(error))

    @property
    def _cancel_reason(self) -> str:
        return ""
