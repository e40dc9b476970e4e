"""The base of the blocking and the async job handle: properties, cancellation, and when a wait is over."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import TYPE_CHECKING

from mesh.errors import DeadlineExceeded, JobFailed, JobNotFound, MeshError, PeerUnreachable
from mesh.names.forms import name_key
from mesh.protocol.job_states import JobState
from mesh.protocol.modelfile import Modelfile
from mesh.wire.v1 import mesh_pb2 as pb

if TYPE_CHECKING:
    from mesh.protocol.documents import RevisionReport, UpdatePreview
    from mesh.protocol.values import JobStatus

logger = logging.getLogger(__name__)


def warn_of(status: JobStatus) -> None:
    """Log the warnings in the plan of a job that was just submitted."""
    for reason in (status.plan_document or {}).get("why", ()):
        if reason.startswith("warning: ") and reason.isprintable():  # see topology.network.eligible
            logger.warning("%s", reason)


class Handle:
    """A client's handle to a job, with the last received status. Subclasses make the calls."""

    def __init__(
        self,
        status: JobStatus,
        *,
        submitted: bool = False,
        modelfile_json: str = "",
        name: str = "",
        follows: bool = True,
    ) -> None:
        """Wrap a job's status. `submitted` marks a handle from `submit`, which stands for one submission.

        With the `name` of one of the job's services, the handle `follows` that service to its later jobs.
        """
        self._last = status
        self._submitted = submitted
        self._withdrawn = False
        #: The request of a `cancel` that has no answer yet. The next one sends it again, with the same id.
        self._unanswered_cancel: pb.JobRef | None = None
        #: Whether the submission was answered with a job that already existed.
        self.shared = status.shared
        #: The Modelfile of the submitted name, which applies to the requests of this handle; None without one.
        self.modelfile = Modelfile.read(modelfile_json)
        #: What the submission has done to its service; None for a handle of no submission under a name.
        self.update: UpdatePreview | None = None
        self._name = name
        own = self._revision
        #: The id of the service that the handle follows.
        self._service = own["service"] if own and follows else ""
        #: The revision of its submission, and whether the update to that revision is still under way.
        self._own = own if submitted else None
        self._is_updating = bool(self._own and self._own["pending"])

    @property
    def _revision(self) -> RevisionReport | None:
        return next((each for each in self._last.revisions if name_key(each["name"]) == name_key(self._name)), None)

    @property
    def _reference(self) -> pb.JobRef:
        """The job of the handle's update while that is under way, and afterwards the job that has the name."""
        awaited = self._own["id"] if self._own and self._is_updating else ""
        return pb.JobRef(job=self.id, service=self._service, revision=awaited)

    def _for_service(self, request: pb.GenerateRequest) -> pb.GenerateRequest:
        request.service = self._service
        return request

    def _note_status(self, status: JobStatus) -> None:
        self._last = status
        if self._own and (now := self._revision) and now["id"] == self._own["id"] and not now["pending"]:
            self._is_updating = False

    def _is_ready(self) -> bool:
        """Whether a wait is over, by the last status. Raises the error of the job, or of the handle's update."""
        now = self._revision
        if failure := self._last.failure or self._update_failure():
            self._is_updating = False
            raise failure
        if now is None or not now["pending"]:
            self._is_updating = False
        return self._last.state == JobState.READY and not self._is_updating

    def _update_failure(self) -> MeshError | None:
        """Why the job of an update in place has another revision by now, unless that is a later update."""
        own, now = self._own, self._revision
        if not (own and now and self._is_updating) or now["id"] == own["id"]:
            return None
        if now["number"] <= own["number"]:
            return JobFailed(f"revision {own['number']} of {own['name']} has lost to one that did not know of it")
        return JobFailed(now["failure"]) if now["failure"] else None

    @property
    def revision(self) -> int:
        """The number of the job's revision of the handle's service; 0 for a handle of no service."""
        return own["number"] if (own := self._revision) else 0

    @property
    def id(self) -> str:
        """The job's id, which is unique in the mesh. For a service, that of the job which was last seen to serve it."""
        return self._last.id

    @property
    def model(self) -> str:
        """The model's name as submitted."""
        return self._last.model

    @property
    def owner(self) -> str:
        """The site whose peer coordinates the job."""
        return self._last.owner

    @property
    def last(self) -> JobStatus:
        """The last received status."""
        return self._last

    def __repr__(self) -> str:
        return f"<Job {self.id} {self.model} {self._last.state}>"

    def _cancel_request(self, unless_shared: bool | None, keep_alive_s: float) -> pb.JobRef | None:
        """Build the request for `cancel`.

        Returns None if this submission is already withdrawn: a second request would withdraw somebody else's.
        """
        if unless_shared is None:
            if self._unanswered_cancel is None and not self._withdrawn:
                self._unanswered_cancel = self._withdrawal(unless_shared=self._submitted)
            return self._unanswered_cancel
        return self._withdrawal(unless_shared=unless_shared, keep_alive_s=keep_alive_s)

    def _withdrawal(self, *, unless_shared: bool, keep_alive_s: float = 0.0) -> pb.JobRef:
        name, revision = self._name if self._revision else "", self._own["id"] if self._own else ""
        return pb.JobRef(
            job=self.id, unless_shared=unless_shared, keep_alive_s=keep_alive_s, name=name, revision=revision
        )

    def _note_cancelled(self, status: JobStatus, unless_shared: bool | None) -> None:
        """Record the peer's reply to a cancellation."""
        self._last = status
        self._withdrawn = self._submitted and unless_shared is None
        self._submitted = False
        self._unanswered_cancel = None

    def _has_progressed_since(self, before: JobStatus) -> bool:
        """Return whether the job has come nearer to being ready, so that a further wait is worth it."""
        if self._last.state == JobState.RECOVERING and self._last.waiting_for:
            return False  # its attempts raise the epoch, and may go on for ever
        return self._last.failure is None and self._last.position != before.position

    def _timeout_error(self, timeout_s: float) -> DeadlineExceeded:
        """Build the error for a job that did not become ready in time."""
        last = self._last
        loaded = f", {last.loaded_bytes} of {last.total_bytes} bytes loaded" if last.total_bytes else ""
        if (own := self._revision) and self._is_updating and last.state == JobState.READY:
            return DeadlineExceeded(f"{own['name']} still waited for {own['pending']} after {timeout_s:g} s")
        return DeadlineExceeded(f"job {last.id} was still {last.state} after {timeout_s:g} s{loaded}")


def status_of(job: str, jobs: Iterable[JobStatus]) -> JobStatus:
    """Return the status in `jobs` whose id is `job`. Raises JobNotFound."""
    for status in jobs:
        if status.id == job:
            return status
    raise JobNotFound(f"no job {job!r} is known here: `mesh ps` lists all jobs")


def watch_ended(job: str, address: str) -> MeshError:
    """Build the error for a watch that the peer closed although the job was neither ready nor ended."""
    return PeerUnreachable(f"the peer at {address} stopped reporting job {job}: is it shutting down?")
