"""Run one language model on devices at several sites that are far apart.

    import mesh

    job = mesh.submit(model="smollm2:135m", constraints={"min_latency": "low"})
    job.wait()
    print(job.generate("The sea is", max_tokens=32).text)

or functions where their data lies:

    scans = mesh.put("scans/2026", site="clinic")
    print(mesh.task(count, scans).result())

`mesh.client.aio` has the same for trio. Each name loads what it needs at its first use, so a process that only imports
`mesh.errors` does not load gRPC.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from mesh.errors import (
    AddressInUse,
    ConfigError,
    DataDirInUse,
    DeadlineExceeded,
    IdentityError,
    IdentityRequired,
    JobCancelled,
    JobFailed,
    JobNotFound,
    MeshError,
    ModelError,
    NotAllowed,
    PeerBusy,
    PeerUnreachable,
    PlanError,
    QuotaExceeded,
    RequestError,
    WorkerError,
)

if TYPE_CHECKING:
    from mesh.client.blocking import Job, Mesh, Stream, connect, submit
    from mesh.client.training import train
    from mesh.protocol.values import Chunk, Generation, JobStatus
    from mesh.tasks.client.executor import Executor, map, put, task
    from topology.constraints import Constraints
    from topology.plan import Plan
    from topology.snapshot import Snapshot

__all__ = [
    "AddressInUse",
    "Chunk",
    "ConfigError",
    "Constraints",
    "DataDirInUse",
    "DeadlineExceeded",
    "Executor",
    "Generation",
    "IdentityError",
    "IdentityRequired",
    "Job",
    "JobCancelled",
    "JobFailed",
    "JobNotFound",
    "JobStatus",
    "Mesh",
    "MeshError",
    "ModelError",
    "NotAllowed",
    "PeerBusy",
    "PeerUnreachable",
    "Plan",
    "PlanError",
    "QuotaExceeded",
    "RequestError",
    "Snapshot",
    "Stream",
    "WorkerError",
    "connect",
    "map",
    "put",
    "submit",
    "task",
    "train",
]

_LAZY = {
    "Chunk": "mesh.protocol.values",
    "Constraints": "topology.constraints",
    "Executor": "mesh.tasks.client.executor",
    "Generation": "mesh.protocol.values",
    "Job": "mesh.client.blocking",
    "JobStatus": "mesh.protocol.values",
    "Mesh": "mesh.client.blocking",
    "Plan": "topology.plan",
    "Snapshot": "topology.snapshot",
    "Stream": "mesh.client.blocking",
    "connect": "mesh.client.blocking",
    "map": "mesh.tasks.client.executor",
    "put": "mesh.tasks.client.executor",
    "submit": "mesh.client.blocking",
    "task": "mesh.tasks.client.executor",
    "train": "mesh.client.training",
}


def __getattr__(name: str) -> Any:
    """Load a public name at its first use (PEP 562)."""
    if name not in _LAZY:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(importlib.import_module(_LAZY[name]), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
