"""Holds the draft model and its training data in the first stage's worker."""

from __future__ import annotations

from dataclasses import replace

from mesh.errors import WorkerError
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import Backend, Loader
from mesh.worker.speculative.completions import CompletionBuffer


class LoadedDraftModel:
    """Holds a job's draft model across epochs.

    `backend` is None without a draft model, and `completions` is None if none are recorded.
    """

    def __init__(self, load: Loader) -> None:
        self.backend: Backend | None = None
        self.completions: CompletionBuffer | None = None
        self._load = load
        self._assignment: Assignment | None = None
        self._path = ""

    def prepare(self, assignment: Assignment | None) -> None:
        """Load an epoch's draft model. If the assignment is unchanged, the current model stays, even a
        distilled one.
        """
        if self.backend is not None and assignment == self._assignment:
            return
        self._close()
        self._assignment, self.completions = assignment, None
        if assignment is not None:
            self.completions = CompletionBuffer() if assignment.drafting.learns else None
            self._open(assignment.model)

    def exchange(self, path: str) -> Backend:
        """Replace the draft model with the one at `path`. If loading fails, there is none until the next epoch."""
        self._close()  # both may not fit in memory
        return self._open(path)

    def training_data(self) -> dict[str, object]:
        """Return the draft model's path and recent completions to distil it on, as the reply to `GiveAnswers`."""
        answers = [] if self.completions is None else self.completions.take()
        return {"draft": self._path, "answers": [[list(each.tokens), each.began] for each in answers]}

    def drop_all(self) -> None:
        """Free the draft model's KV caches at the end of an epoch."""
        if self.backend is not None:
            self.backend.drop_all()

    def _open(self, path: str) -> Backend:
        if self._assignment is None:
            raise WorkerError("this worker has no draft model")
        self.backend = self._load(replace(self._assignment, model=path), None, lambda done, total: None)
        self._path = path
        return self.backend

    def _close(self) -> None:
        if self.backend is not None:
            self.backend.close()
            self.backend = None
