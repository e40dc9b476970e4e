"""Wakes sleeping sites for a training: those with its data, and those without which it has no place."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection

from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.rights import User
from mesh.daemon.jobs.sleepers import awaited, cheapest
from mesh.daemon.owner.workload_job import WorkloadJob
from mesh.errors import MeshError
from topology import Snapshot
from topology.placement import placement

logger = logging.getLogger(__name__)


class TrainingWaker:
    """Wakes sites for one training, on behalf of its submitter. `on_change` publishes what the job waits for."""

    def __init__(self, job: WorkloadJob, view: ClusterView, on_change: Callable[[], None]) -> None:
        self._job, self._view, self._on_change = job, view, on_change

    async def wake_named(self, named: Collection[str]) -> None:
        """Wake those of the `named` sites that sleep and that the constraints allow. Raises their refusal."""
        sleepers = {each.name for each in self._view.sleepers.known() if not each.obstacle}.intersection(named)
        if sleepers:
            snapshot = self._view.sleepers.added(self._view.snapshot(), sleepers)
            wanted = sleepers & placement(snapshot, self._job.wanted).weights

            async def has_all(snapshot: Snapshot) -> bool:
                return wanted <= {site.name for site in snapshot.sites if not site.drained}

            await self.wake(has_all)

    async def wake(self, holds: Callable[[Snapshot], Awaitable[bool]]) -> bool:
        """Wake the cheapest sites with which the mesh `holds` the training. Returns whether any have come.

        Raises their refusal, unless the training has begun: it then waits as it does for a lost site.
        """
        view, users, failed = self._view, [User(self._job.rights.submitter)], set[str]()

        async def fits(names: frozenset[str]) -> bool:
            return await holds(view.sleepers.added(view.snapshot().without_workers([self._job.id]), names))

        while True:
            try:
                chosen = await cheapest(
                    [each for each in view.sleepers.known() if each.name not in failed], users, fits
                )
            except MeshError as refused:
                if not self._job.counter:
                    raise
                self._job.set_waiting(f"a site: {refused}")
                return False
            if not chosen:
                return False
            self._job.set_waking(awaited(chosen), tuple(each.name for each in chosen))
            self._on_change()
            try:
                await view.sleepers.wake(chosen, users)
                return True
            except MeshError as error:
                logger.warning("job %s: %s", self._job.id, error)
                failed.update(each.name for each in chosen)
            finally:
                self._job.set_waiting("")
                self._on_change()
