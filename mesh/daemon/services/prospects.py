"""What a model that waits for its turn can expect, so that a request which would be refused then is refused now."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from mesh.daemon.jobs.helpers import Helpers
from mesh.daemon.jobs.memory import LOWEST
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.published import Elsewhere
from mesh.daemon.jobs.quotas import check_jobs, check_memory
from mesh.daemon.jobs.rights import User
from mesh.daemon.network.view import MeshView
from mesh.daemon.owner.registry import Registry
from mesh.daemon.services.mesh_service import MeshServicer
from mesh.errors import PlanError
from mesh.wire.v1 import mesh_pb2
from topology import Plan
from topology.explain.eviction import held_by


class Prospect(NamedTuple):
    """An inspected model, and its plan once all models of requests have yielded; None if it needs a sleeping site."""

    model: str
    info: ModelInfo
    plan: Plan | None


class Prospects:
    """Plans the models that requests name, without starting them."""

    def __init__(
        self, service: MeshServicer, registry: Registry, view: MeshView, elsewhere: Elsewhere, helpers: Helpers
    ) -> None:
        self._service = service
        self._registry = registry
        self._view = view
        self._elsewhere = elsewhere
        self._helpers = helpers

    def loading_elsewhere(self) -> set[str]:
        """The ids of the jobs that requests are loading at other peers. Nothing evicts them before they are ready."""
        return {job for job, (_, entry) in self._elsewhere().items() if entry.requested}

    def priorities(self) -> dict[str, int]:
        """The priority of each job that has memory, by its id. A plan that was refused may fit after a change."""
        return {job.id: job.priority for _, job in self._view.running().values() if job.held_bytes}

    async def of(self, model: str, user: User) -> Prospect | None:
        """Inspect and plan a model. Returns None if only sleeping sites have it. Raises as `MeshServicer.plan`."""
        model = await self._service.located(model, user)
        if (sources := self._registry.sources) is not None and await sources.only_asleep(model):
            return None
        with self._service.suggesting(model):
            info = await self._registry.inspect(model)
            try:
                return Prospect(model, info, await self._registry.plan_awake(model, info, self._yielding_bytes))
            except PlanError:
                if not self._view.sleepers.known():
                    raise
        return Prospect(model, info, None)

    async def needs_turn(self, prospect: Prospect) -> bool:
        """Whether a model needs memory that other models have now."""
        if prospect.plan is None:
            return False
        try:
            return bool((await self._registry.plan_awake(prospect.model, prospect.info)).displaces)
        except PlanError:
            return True

    def _yielding_bytes(self) -> dict[str, int]:
        """The used memory that no submitted job has, by `site/device`. Some may be of jobs that have just ended."""
        loading = self.loading_elsewhere() | {run.job.id for run in self._registry if run.job.loads_on_request}
        running = (job for _, job in self._view.running().values())
        staying = held_by(job for job in running if job.priority > LOWEST and job.id not in loading)
        freed = {}
        for site in self._view.snapshot().sites:
            for device in site.devices:
                key = f"{site.name}/{device.name}"
                freed[key] = max(0, device.memory_bytes - device.free_bytes - staying[key])
        return freed

    async def check(self, prospect: Prospect, user: User, requests: Sequence[mesh_pb2.GenerateRequest]) -> None:
        """Raise QuotaExceeded if the user's submitted jobs leave no room, and RequestError for an invalid prompt."""
        own = (run.job for run in self._registry if run.job.rights.submitter == user.name and not run.job.ended)
        staying = [job for job in own if job.held and not job.loads_on_request]
        check_jobs(user, len(staying))
        if prospect.plan is not None:
            check_memory(user, sum(job.charged_bytes for job in staying), sum(prospect.plan.needed_bytes.values()))
        for request in requests:
            prepare = self._helpers.prepare_inputs if request.HasField("inputs") else self._helpers.prepare
            await prepare(prospect.info.tokenizer, request, prospect.info.spec.context)
