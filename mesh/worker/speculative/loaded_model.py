"""Holds the draft model in the first stage's worker."""

from __future__ import annotations

from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import Backend, Loader


class LoadedDraftModel:
    """Holds a job's draft model across epochs. `backend` is None without one."""

    def __init__(self, load: Loader) -> None:
        self.backend: Backend | None = None
        self._load = load
        self._assignment: Assignment | None = None

    def prepare(self, assignment: Assignment | None) -> None:
        """Load an epoch's draft model. If the assignment is unchanged, the current model stays."""
        if self.backend is not None:
            if assignment == self._assignment:
                return
            self.backend.close()
            self.backend = None
        self._assignment = assignment
        if assignment is not None:
            self.backend = self._load(assignment, None, lambda done, total: None)

    def drop_all(self) -> None:
        """Free the draft model's KV caches at the end of an epoch."""
        if self.backend is not None:
            self.backend.drop_all()
