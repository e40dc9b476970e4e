"""The entries of `/v1/models`."""

from __future__ import annotations

from typing import Any

from mesh.names.entries import JobLocation
from mesh.names.rules import adapter_called


def described(name: str, job: JobLocation, created_s: int) -> dict[str, Any]:
    """Build the entry of `/v1/models` for a model that a job serves."""
    context = {"max_model_len": job.context} if job.context else {}
    parent = {"parent": job.names[-1]} if adapter_called(job, name) else {}
    return {**_entry(name, created_s), "job": job.job, "state": job.state, **context, **parent}


def startable(name: str, created_s: int) -> dict[str, Any]:
    """Build the entry of `/v1/models` for a model that is not running yet, and starts on its first request."""
    return {**_entry(name, created_s), "state": "startable"}


def _entry(name: str, created_s: int) -> dict[str, Any]:
    return {"id": name, "object": "model", "created": created_s, "owned_by": "isthmus"}
