"""The owner's state of a job that serves no model, such as a training: it has workers, but no plan."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any

from mesh.daemon.owner.job import OwnedJob
from mesh.wire.v1 import mesh_pb2


@dataclass(eq=False)
class WorkloadJob(OwnedJob):
    """A job of the kind `workload`. The core keeps and replicates it, and only that workload reads its fields."""

    #: Its specification.
    work: bytes = field(default=b"", repr=False)
    #: The user's program, if it is kept out of `work`. Successors do not get it.
    program: str = field(default="", repr=False)
    #: The bytes of memory of each worker, by `site/device`.
    workers: dict[str, int] = field(default_factory=dict)
    #: Its progress, for its user.
    report: dict[str, Any] = field(default_factory=dict)

    @property
    def held_bytes(self) -> dict[str, int]:
        """The memory of the job's workers, by `site/device`."""
        return {} if self.ended else self.workers

    @property
    def sites(self) -> frozenset[str]:
        """The sites that have workers of the job."""
        return frozenset(worker.split("/")[0] for worker in self.workers)

    def begin_workload_epoch(self, workers: dict[str, int]) -> None:
        """Start the next epoch of a job that does not serve a model, and so has a set of `workers` but no plan."""
        self.workers, self.counter = workers, self.counter + 1
        self.notify()

    def set_work(self, work: bytes) -> None:
        """Replace the job's serialised workload specification, such as after a training has chosen its strategy."""
        self.work = work
        self.notify()

    def set_report(self, report: dict[str, Any]) -> None:
        """Replace the progress report of the job's workload, such as a training, and notify watchers."""
        self.report = report
        self.notify()

    def status(self) -> mesh_pb2.JobStatus:
        """Build the job's status message for clients, with its report."""
        status = super().status()
        status.report_json = json.dumps(self.report) if self.report else ""
        return status
