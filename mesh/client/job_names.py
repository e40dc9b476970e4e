"""Asks a peer which jobs a name means, for both clients and the commands. `mesh.names.rules` decides."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from mesh.client.spec import model_name
from mesh.errors import JobNotFound, RequestError
from mesh.names.entries import JobLocation, KnownModel
from mesh.names.forms import is_path
from mesh.names.reference import parse
from mesh.names.rules import ModelIndex, adapter_called
from mesh.protocol.job_states import ENDED
from mesh.protocol.values import JobStatus
from mesh.wire.v1 import mesh_pb2 as pb


def is_name(job: str) -> bool:
    """Whether `job` has to be looked up in the list of jobs, because it does not have the form of an id."""
    return bool(job) and not re.fullmatch("[0-9a-f]{12}", job)


class Lookup(NamedTuple):
    """What a name means among the jobs that a peer knows."""

    #: The live jobs that answer requests for it, the preferred first.
    serving: list[JobStatus]
    #: The jobs that are listed under it, also trainings, ended jobs, and jobs of other content.
    listed: list[JobStatus]
    #: The live jobs that have it as an adapter.
    adapted: list[JobStatus]
    #: What it has resolved to. Without jobs, a request loads that model; empty if the name leads nowhere.
    name: str
    #: The refusal, if equally preferred jobs serve different models.
    tie: str
    #: The first job of `serving` if it is protected, so that a second job of the model would lack its constraints.
    protected: JobStatus | None = None
    #: The refusal of such a second job, if the protected one is this user's or has failed.
    protection: str = ""

    @property
    def called(self) -> list[JobStatus]:
        """The jobs that the name may stand for: those that serve it, trainings, and those that have ended."""
        return self.serving + [job for job in self.listed if job.workload or job.state in ENDED]


def request_for(name: str) -> pb.JobsRequest:
    """The request that lists a peer's jobs and looks `name` up. A path is made absolute."""
    name = model_name(name) if "/" in name or is_path(name) else name
    return pb.JobsRequest(name=name if name.isprintable() else "")


def needs_models(name: str, reply: pb.JobsReply) -> bool:
    """Whether `read_lookup` needs the peer's aliases and models, because no job has the name as it is."""
    lookup = read_lookup(name, reply, {})
    return not (lookup.serving or lookup.adapted or any(job.workload or job.id == name for job in lookup.listed))


def read_lookup(name: str, reply: pb.JobsReply, models: Mapping[str, Any]) -> Lookup:
    """Read the reply to a request for `name`. `models` is the reply of `Mesh.models` if it `needs_models`."""
    jobs = {job.job: JobStatus.from_wire(job) for job in reply.jobs}
    located = {
        job.id: JobLocation(
            job.id,
            (*job.names, job.model),
            "",
            job.state,
            own=False,
            mine=False,
            usable=True,
            adapters=tuple(job.adapters),
        )
        for job in jobs.values()
    }
    index = ModelIndex(
        models.get("aliases") or {},
        served=[KnownModel(job.model, job.model, job.names) for job in jobs.values() if job.state not in ENDED],
        held=[KnownModel(model, model) for model in models.get("on_request", ())],
        jobs=[located[job.id] for job in jobs.values() if not job.workload],
        startable=models.get("on_request", ()),
    )
    ref = parse(name)
    route = reply.route
    routed = [jobs[job] for job in route.jobs if job in jobs]
    adapted = [job for job in routed if adapter_called(located[job.id], route.name)]
    listed = [jobs[job.job] for job in index.listed(ref, list(located.values()), resolving=not routed)]
    serving = [job for job in routed if job not in adapted]
    protected = next((job for job in serving if job.id == route.protected_job), None)
    protection = "" if adapted and not serving else route.protection
    return Lookup(serving, listed, adapted, route.name, route.tie, protected, protection)


def one_of(name: str, called: Sequence[JobStatus]) -> JobStatus:
    """Select among the jobs that are `called` by `name`. Ended jobs match only if no live job does."""
    meant = [job for job in called if job.state not in ENDED]
    if not meant and called:
        # A model ends a job each time that it is unloaded, whereas each training has a result of its own.
        # The peer lists its own jobs first, the oldest first.
        latest = [job for job in called if job.owner == called[0].owner][-1]
        meant = list(called) if any(job.workload for job in called) else [latest]
    if len(meant) > 1:
        several = ", ".join(f"{job.id} ({job.model}, {job.state})" for job in meant[:10])
        raise RequestError(
            f"several jobs {f'are called {name!r:.80}' if name else 'run'}: name one by its id, {several}"
        )
    if meant:
        return meant[0]
    if not name:
        raise JobNotFound("no model is served yet: start one with `mesh run MODEL`")
    raise JobNotFound(f"no job {name!r:.80} is known here: `mesh ps` lists all jobs, and `mesh run` loads a model")
