"""Finding the job for a request's `model`: a job's id, a name that its submitter chose, its model or an adapter."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from mesh.daemon.services.any_job import JobLocation
from mesh.errors import JobNotFound, RequestError
from mesh.models.gguf_names import is_gguf
from mesh.names.catalog import catalog
from mesh.names.fingerprint import LocalFile
from mesh.names.forms import LATEST, name_key
from mesh.protocol.job_states import ENDED, JobState
from mesh.protocol.options import nearest


def find(model: str, jobs: Iterable[JobLocation]) -> JobLocation:
    """The job for `model`. Among several it prefers usable ones, then the caller's own, then ready ones.

    Of a folder `NAME` and a file `NAME.gguf`, each gets the requests that spell it so.
    An empty `model` is allowed if only one model is served. Raises JobNotFound, and a failed job's error.
    """
    known = list(jobs)
    there = live(known)
    if not model:
        if len({job.names[-1] for job in there}) > 1:
            raise RequestError(f"model: name one of {', '.join(names(there))}", field="model")
        meant = there
    else:
        meant = [job for job in there if is_called(job, model)]
    if meant:
        return max(
            meant,
            key=lambda job: (job.usable, _has_same_suffix(job, model), job.mine, job.state == JobState.READY, job.own),
        )
    for job in reversed(known):
        if job.error is not None and job.usable and (not model or is_called(job, model)):
            raise type(job.error)(str(job.error))
    if not there:
        raise JobNotFound(
            "no model is served in this mesh yet: start one with `mesh submit MODEL`, "
            "or see in `mesh status` if sites are missing"
        )
    raise JobNotFound(f"no job of this mesh serves {model!r:.200}{nearest(model, names(there))}")


def with_content(model: str, file: LocalFile, jobs: Iterable[JobLocation]) -> list[JobLocation]:
    """The jobs that may answer for `model`, which is also the name of `file`. They are all called `model` then.

    The first of these that has a job decides:

    1. This peer's jobs that have another file of this name, unless `model` is exact.
    2. Jobs of this name whose content is the file's or unknown, and jobs with an alias or an adapter of this name.
    3. This peer's job that somebody holds, with the file's former content: a new job would lack its constraints.
    4. This peer's jobs that nobody holds, with the same file under another name.
    """

    def rank(job: JobLocation) -> int:
        is_named = _is_own_name(job, model) or (job.own and job.path == file.listed)
        is_of_file = name_key(job.path) in (name_key(file.path), name_key(file.listed))
        is_copy = job.fingerprint.sampled == file.fingerprint.sampled and is_called(job, Path(file.path).name)
        is_same = job.fingerprint == file.fingerprint if job.own else is_copy
        is_alias = name_key(model) in map(name_key, (*job.names[:-1], *job.adapters))
        is_namesake = is_named and not (is_of_file or is_same) and _has_same_suffix(job, file.listed)
        rules = (
            is_namesake and job.own and job.usable and not file.is_exact,
            is_alias or (is_named and not job.fingerprint.sampled) or (is_same and (is_named or file.is_exact)),
            is_named and job.own and not job.gives_way,
            is_same and job.own and job.gives_way and job.usable and not job.adapters,
        )
        return len(rules) - rules.index(True) if any(rules) else 0

    there = live(jobs)
    best = max(map(rank, there), default=0)
    return [job if is_called(job, model) else job._replace(path=model) for job in there if 0 < rank(job) == best]


def _has_same_suffix(job: JobLocation, model: str) -> bool:
    is_by_model = name_key(model) == name_key(job.names[-1]) and model not in job.names[:-1]
    return not is_by_model or is_gguf(job.names[-1]) == is_gguf(model.removesuffix(LATEST))


def not_startable(typed: str, name: str, error: JobNotFound, *, is_on: bool) -> JobNotFound:
    """The error for a model that is neither served nor may be started. `name` is what `typed` has resolved to."""
    is_known = name != typed.removesuffix(LATEST) or any(name == each.model for each in catalog())
    advice = f"{name:.200} is not served: start it with `mesh submit {shlex.quote(typed[:200])}`" if is_known else error
    if is_on:
        return JobNotFound(f"{advice} (a request starts only the models that /v1/models lists)")
    return JobNotFound(f"{advice} (requests start no models at this peer, because its `keep_alive` is 0)")


def live(jobs: Iterable[JobLocation]) -> list[JobLocation]:
    """The jobs that have not ended."""
    return [job for job in jobs if job.state not in ENDED]


def is_called(job: JobLocation, name: str) -> bool:
    """Whether `name` is one of the job's names or adapters, ignoring case. The last part of a model's is enough."""
    return _is_own_name(job, name) or bool(adapter_called(job, name))


def adapter_called(job: JobLocation, name: str) -> str:
    """The job's adapter that a request for the model `name` chooses; empty if it chooses none."""
    found = (each for each in job.adapters if name_key(each) == name_key(name))
    return "" if _is_own_name(job, name) else next(found, "")


def _is_own_name(job: JobLocation, name: str) -> bool:
    called = {job.job, job.path, *job.names, job.names[-1].rpartition("/")[2]}
    # Gossip carries only the end of a long name.
    is_cut = job.names[-1].startswith("...") and not job.own and name.endswith(job.names[-1].removeprefix("..."))
    return is_cut or name_key(name) in map(name_key, filter(None, called))


def names(jobs: Iterable[JobLocation]) -> list[str]:
    """Return all model names under which these jobs are served, without duplicates."""
    return list(dict.fromkeys(name for job in jobs for name in (*job.names, *job.adapters)))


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
