"""Starts models on demand for a request, and keeps them while they are used, like Ollama's `keep_alive`."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Final

import trio

from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.deployment.eviction import POLL_S
from mesh.daemon.owner.job import MAX_KEEP_ALIVE_S, OwnedJob
from mesh.daemon.owner.registry import Registry
from mesh.daemon.services.any_job import AnyJob
from mesh.daemon.services.mesh_service import MeshServicer
from mesh.daemon.services.model_directory import ModelDirectory
from mesh.daemon.trust.guard import Caller, check, user_of
from mesh.errors import DeadlineExceeded, MeshError, PlanError
from mesh.names.forms import is_path
from mesh.protocol.job_states import ENDED
from mesh.rpc.channel import PLAN_S
from mesh.wire.v1 import mesh_pb2

#: After this long a model that is still loading may be evicted like an idle one.
LOAD_S: Final = 3600.0
#: The least idle time that a request may ask for. The job has to last until that request has reached it.
MIN_KEEP_ALIVE_S: Final = 5.0


class OnDemand:
    """Starts a model that some site holds when a request names it, with the rights of `mesh submit`.

    `keep_alive_s` is how long such a model may stay idle; with 0 no model is started.
    """

    def __init__(
        self,
        site: str,
        service: MeshServicer,
        registry: Registry,
        jobs: AnyJob,
        directory: ModelDirectory,
        *,
        nursery: trio.Nursery,
    ) -> None:
        self.keep_alive_s = directory.keep_alive_s
        self._site = site
        self._service = service
        self._registry = registry
        self._jobs = jobs
        self._directory = directory
        self._nursery = nursery
        #: One model is placed at a time, or two would count on the same memory.
        self._placing = trio.Lock()
        #: The last job that a request has started, by the model's name.
        self._started: dict[str, OwnedJob] = {}
        #: The idle time that each of them will get, by id, while it is not ready yet.
        self.loading: dict[str, float] = {}

    async def names(self, caller: Caller) -> list[str]:
        """List the names of the models that the caller's requests may start at this peer."""
        return await self._directory.on_request(user_of(caller, self._site))

    async def listed(self, caller: Caller) -> list[str]:
        """Those `names` that this peer can inspect. A request for another is told where to submit it."""
        return sorted(set(await self.names(caller)) - self._directory.lacking_pytorch())

    def may_stand_in(self, name: str) -> bool:
        """See `ModelDirectory.may_stand_in`."""
        return self._directory.may_stand_in(name)

    def share(self, name: str, caller: Caller) -> str:
        """Let the caller use the job that a request has started here for one of `names`. Returns its id, or ""."""
        job, user = self._started.get(name), user_of(caller, self._site)
        if job is None or job.ended or job.id not in self._registry or (job.held and job.id not in self.loading):
            return ""
        if not job.rights.may_use(user):
            if is_path(job.model):  # an administrator's own file may have the name of a model that the caller may load
                return ""
            self._registry.grant(User(job.rights.submitter), job.id, [user.name])
        return job.id

    def keep(self, job_id: str, caller: Caller, seconds: float) -> None:
        """Set how long a job may stay idle from now on, if a request has started it here and the caller may end it."""
        job = next((each for each in self._started.values() if each.id == job_id), None)
        user = user_of(caller, self._site)
        if job is None or job.ended or job_id not in self._registry or not job.rights.owned_by(user):
            return
        seconds = min(max(seconds, MIN_KEEP_ALIVE_S), MAX_KEEP_ALIVE_S)
        job.used_at_s = trio.current_time()
        if job_id in self.loading:
            self.loading[job_id] = seconds
        elif not job.held and seconds != job.keep_alive_s:
            self._registry.cancel(user, job_id, unless_shared=True, keep_alive_s=seconds)

    async def start(self, name: str, caller: Caller, credential: str) -> str:
        """Start a job for one of `names`, and return its id. Waits for busy models whose memory it needs.

        The wait comes before the submission, because a request must not cut off others' answers. A job would: after
        `eviction.FINISH_S`, or at once if their owner runs 0.2.

        Raises NotAllowed for a caller who may not submit, DeadlineExceeded, and any error of the submission.
        """
        check("/mesh.wire.v1.Mesh/Submit", caller)
        model = (await self._directory.held(user_of(caller, self._site))).get(name, name)
        with trio.move_on_after(PLAN_S):
            while True:
                async with self._placing:
                    if job := self.share(name, caller):
                        return job
                    in_the_way = await self._in_the_way(model, caller)
                    if not await self._any_busy(in_the_way, caller, credential):
                        return await self._submit(name, model, caller)
                while await self._any_busy(in_the_way, caller, credential):  # noqa: ASYNC110 - it may be another site's
                    await trio.sleep(POLL_S)
        raise DeadlineExceeded(f"{name} has no plan after {PLAN_S:.0f} s: see in `mesh ps` what is busy, and try again")

    async def _in_the_way(self, model: str, caller: Caller) -> list[str]:
        """The jobs that `model` would evict. If it does not fit, those that it may evict once they are ready."""
        loading = list(self.loading)
        if not loading and not any(job.gives_way and job.state not in ENDED for job in self._jobs.known(caller)):
            return []
        try:
            plan = await self._service.plan(mesh_pb2.JobSpec(model=model, strategy="auto"), caller)
        except PlanError:
            return loading
        return list(json.loads(plan.json).get("displaces", ()))

    async def _any_busy(self, jobs: list[str], caller: Caller, credential: str) -> bool:
        for job in jobs:
            with suppress(MeshError):
                found = await self._jobs.describe(mesh_pb2.JobRef(job=job), caller, credential)
                serving = json.loads(found.json)["serving"]
                if job in self.loading or serving["running"] or serving["waiting"]:
                    return True
        return False

    async def _submit(self, name: str, model: str, caller: Caller) -> str:
        status = await self._service.submit(mesh_pb2.JobSpec(model=model, strategy="auto", foreground=True), caller)
        job = self._registry.get(status.job).job
        if not status.shared:
            self._started[name] = job
            self.loading[job.id] = self.keep_alive_s
        self._nursery.start_soon(self._hold_until_ready, job, user_of(caller, self._site))
        return job.id

    async def _hold_until_ready(self, job: OwnedJob, user: User) -> None:
        """A job that nobody holds may be evicted, so the submission is taken back only when it has its memory."""
        with trio.move_on_after(LOAD_S), suppress(MeshError):
            await job.wait_ready()
        keep_alive_s = self.loading.pop(job.id, self.keep_alive_s)
        if not job.ended:
            with suppress(MeshError):
                self._registry.cancel(user, job.id, unless_shared=True, keep_alive_s=keep_alive_s)
