"""Starts models on demand for a request, and keeps them while they are used, like Ollama's `keep_alive`.

Models that need others' memory take turns. No request waits for a turn that cannot help it: its role, its quota, its
prompt and the model's size are checked first. Once the model has a job, `mesh.daemon.serving.router` does that.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.job import MAX_KEEP_ALIVE_S, OwnedJob
from mesh.daemon.owner.registry import Registry
from mesh.daemon.services.mesh_service import MeshServicer
from mesh.daemon.services.model_directory import ModelDirectory
from mesh.daemon.services.prospects import Prospect, Prospects
from mesh.daemon.trust.guard import Caller, check, user_of
from mesh.errors import DeadlineExceeded, MeshError, PlanError
from mesh.names.forms import is_path
from mesh.protocol.job_states import JobState
from mesh.rpc.channel import PLAN_S
from mesh.wire.v1 import mesh_pb2

#: After this long a model that is still loading may be evicted like an idle one.
LOAD_S: Final = 3600.0
#: The least idle time that a request may ask for. The job has to last until that request has reached it.
MIN_KEEP_ALIVE_S: Final = 5.0
#: How often a model looks at those that other peers are loading.
_POLL_S: Final = 0.25


@dataclass
class _Start:
    """What the requests share that are starting the same model."""

    placing: trio.Lock = field(default_factory=trio.Lock)
    inspecting: trio.Lock = field(default_factory=trio.Lock)
    prospect: Prospect | None = None
    requests: int = 0


class OnDemand:
    """Starts a model that some site holds when a request names it, with the rights of `mesh submit`.

    `keep_alive_s` is how long such a model may stay idle; with 0 no model is started.
    """

    def __init__(
        self,
        site: str,
        service: MeshServicer,
        registry: Registry,
        directory: ModelDirectory,
        prospects: Prospects,
        *,
        nursery: trio.Nursery,
    ) -> None:
        self.keep_alive_s = directory.keep_alive_s
        self._site = site
        self._service = service
        self._registry = registry
        self._directory = directory
        self._prospects = prospects
        self._nursery = nursery
        #: One model is placed at a time, or two would count on the same memory.
        self._placing = trio.Lock()
        #: Models that need others' memory take turns in the order of their first requests, which the others wait for.
        self._turns = trio.StrictFIFOLock()
        self._starting: defaultdict[str, _Start] = defaultdict(_Start)
        self._loaded = trio.Event()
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

    def share(self, name: str, caller: Caller) -> str:
        """Let the caller use the job that a request has started here for one of `names`. Returns its id, or ""."""
        job, user = self._started.get(name), user_of(caller, self._site)
        if job is None or job.ended or job.id not in self._registry or (job.held and job.id not in self.loading):
            return ""
        if not job.rights.may_use(user, is_open=self._registry.is_open()):
            # An administrator's own file may have the name of a model that the caller may load.
            if is_path(job.model) or not job.rights.grants_on_request(user):
                return ""
            self._registry.grant(User(job.rights.submitter), job.id, [user.name])
        return job.id

    def keep(self, job_id: str, caller: Caller, seconds: float) -> None:
        """Set how long a job may stay idle from now on, if requests load it here and the caller may end it."""
        if job_id not in self._registry:
            return
        job = self._registry.get(job_id).job
        loads_on_request = job.is_protected or job in self._started.values()
        if job.ended or not (loads_on_request and job.rights.owned_by(user_of(caller, self._site))):
            return
        seconds = min(max(seconds, MIN_KEEP_ALIVE_S), MAX_KEEP_ALIVE_S)
        job.used_at_s = trio.current_time()
        if job_id in self.loading:
            self.loading[job_id] = seconds
        elif not job.held and seconds != job.keep_alive_s:
            self._registry.keep_for(job_id, seconds)

    async def start(self, name: str, caller: Caller, requests: Sequence[mesh_pb2.GenerateRequest] = ()) -> str:
        """Start a job for one of `names`, which is to answer `requests`, and return its id once it has its turn.

        Raises NotAllowed for a caller who may not submit, QuotaExceeded, RequestError for a request that the job would
        refuse, DeadlineExceeded, and any error of the submission.
        """
        check("/mesh.wire.v1.Mesh/Submit", caller)
        user = user_of(caller, self._site)
        if requests:
            self._registry.check_quota(user)
        model = (await self._directory.held(user)).get(name, name)
        if (former := self._started.get(name)) is not None:
            is_outdated = await self._directory.is_outdated(name, user, former.fingerprint)
            if (is_outdated or former.is_outdated) and self._started.get(name) is former:
                del self._started[name]
        start = self._starting[name]
        start.requests += 1
        try:
            with trio.move_on_after(PLAN_S):
                job = await self._in_turn(name, model, caller, requests)
                # A request waits at the job, which checks it first.
                while not requests and job.waiting and job.state == JobState.LOADING:
                    await job.changed()
                return job.id
        finally:
            start.requests -= 1
            if not start.requests:
                del self._starting[name]
        raise DeadlineExceeded(f"{name} has no plan after {PLAN_S:.0f} s: see in `mesh ps` what is busy, and try again")

    async def _check(self, start: _Start, model: str, user: User, requests: Sequence[mesh_pb2.GenerateRequest]) -> None:
        """Raise what a request would get after its wait: see `Prospects.of` and `Prospects.check`."""
        async with start.inspecting:
            start.prospect = start.prospect or await self._prospects.of(model, user)
        if start.prospect is not None:
            await self._prospects.check(start.prospect, user, requests)

    async def _in_turn(
        self, name: str, model: str, caller: Caller, requests: Sequence[mesh_pb2.GenerateRequest]
    ) -> OwnedJob:
        """Submit a model, after those that came first if it needs their memory."""
        start = self._starting[name]
        check_request = partial(self._check, start, model, user_of(caller, self._site), requests)
        if start.placing.locked() and (start.prospect or start.inspecting.locked()):  # the first request is waiting
            await check_request()
        async with start.placing:
            if job := await self._place(name, model, caller, has_turn=False):
                return job
            await check_request()
            if job := await self._place(name, model, caller, has_turn=False):  # its prospect may show that it fits
                return job
            async with self._turns:
                while True:
                    awaited = self._prospects.loading_elsewhere()
                    if job := await self._place(name, model, caller, has_turn=True):
                        return job
                    if self.loading:
                        await self._loaded.wait()
                        continue
                    while awaited and awaited <= self._prospects.loading_elsewhere():  # noqa: ASYNC110
                        await trio.sleep(_POLL_S)

    async def _place(self, name: str, model: str, caller: Caller, *, has_turn: bool) -> OwnedJob | None:
        """Submit a model. Returns None if it needs others' memory, and models that came first have yet to load."""
        async with self._placing:
            if job := self.share(name, caller):
                return self._registry.get(job).job
            is_first = not self.loading and (has_turn or not self._turns.locked())
            prospect = self._starting[name].prospect
            if not is_first and (prospect is None or await self._prospects.needs_turn(prospect)):
                return None
            before = self._prospects.priorities()
            try:
                return await self._submit(name, model, caller)
            except PlanError:
                if prospect is not None and prospect.plan is None:
                    raise
                # Peers do not share their turns, and a plan is made on a view that is a moment old.
                if self.loading or self._prospects.loading_elsewhere() or self._prospects.priorities() != before:
                    return None
                raise

    async def _submit(self, name: str, model: str, caller: Caller) -> OwnedJob:
        spec = mesh_pb2.JobSpec(model=model, strategy="auto", foreground=True)
        status = await self._service.submit(spec, caller, is_requested=True)
        job = self._registry.get(status.job).job
        if not status.shared:
            self.loading[job.id] = self.keep_alive_s
            job.rights.is_on_request = not job.rights.granted
        if job.is_requested:  # perhaps under another name of the same files
            self._started[name] = job
        self._nursery.start_soon(self._hold_until_ready, job, user_of(caller, self._site))
        return job

    async def _hold_until_ready(self, job: OwnedJob, user: User) -> None:
        """A job that nobody holds may be evicted, so the submission is taken back only when it has its memory.

        A job that stays asleep has lost its request, and must not hold up other models.
        """
        with trio.move_on_after(LOAD_S), trio.CancelScope() as unasked:
            while not (job.is_ready or job.ended):
                soon = min(unasked.deadline, trio.current_time() + MIN_KEEP_ALIVE_S)
                unasked.deadline = soon if job.is_asleep else math.inf
                await job.changed()
        keep_alive_s = self.loading.pop(job.id, job.keep_alive_s or self.keep_alive_s)
        self._loaded.set()
        self._loaded = trio.Event()
        if not job.ended:
            with suppress(MeshError):
                self._registry.take_back(user, job.id, keep_alive_s=keep_alive_s)
