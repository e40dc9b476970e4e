"""Has sites fetch the spare copies of a job's fallback plans: rules 5 and 6 of `topology.weights.rules`.

One shard is copied at a time, for the cheapest plan first. `survival` calls this module.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import trio

from mesh.common.backoff import Backoff
from mesh.common.memo import LastResult
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.deployment.prefetch import changed_shards, prefetch
from mesh.daemon.owner.planning.drafting import assigned
from mesh.daemon.owner.rings.runner import RingRunner
from mesh.daemon.owner.timing import OUTAGE_S, RETRY_S
from mesh.errors import MeshError
from topology.plan import Plan, Shard
from topology.snapshot import Snapshot
from topology.weights.disks import Disks, with_layers

logger = logging.getLogger(__name__)


class _Copy(NamedTuple):
    """Layers `[start, end)` at a site."""

    site: str
    start: int
    end: int


class SpareCopies:
    """The spare copies of one job. Their transfers run in `nursery`."""

    def __init__(self, view: ClusterView, nursery: trio.Nursery) -> None:
        self._view = view
        self._nursery = nursery
        #: The copies that sites have confirmed, and the layers that gossip listed at the last look.
        self._done: set[_Copy] = set()
        self._announced: dict[str, frozenset[int]] = {}
        #: The copies that are still to be made, each with the shard of a fallback plan that it is for.
        self._missing: dict[_Copy, tuple[Plan, Shard]] = {}
        self._running: tuple[_Copy, trio.CancelScope] | None = None
        #: By site: when to ask it again after a failure.
        self._retry_at: dict[str, float] = {}
        self._backoffs: dict[str, Backoff] = defaultdict(lambda: Backoff(RETRY_S, OUTAGE_S))
        self._total_bytes = 0
        self._announced_disks = LastResult(Disks)
        self._disks = LastResult(Disks)

    def begin_anew(self) -> None:
        """Count the progress from now on, because the job has other fallback plans."""
        self._total_bytes = 0

    def with_finished(self, snapshot: Snapshot, plan: Plan) -> Snapshot:
        """The snapshot with the finished copies on disk, unless their sites have since announced fewer layers."""
        before, self._announced = self._announced, self._announced_disks(snapshot, plan.model).layers
        shrunk = {site for site, layers in before.items() if not layers <= self._announced.get(site, frozenset())}
        self._done = {copy for copy in self._done if copy.site not in shrunk}
        return with_layers(snapshot, plan.model, _layers(self._done))

    def want(
        self, snapshot: Snapshot, ring: Plan, fallbacks: Sequence[tuple[Plan, frozenset[str]]]
    ) -> tuple[int, float]:
        """Set the `fallbacks` of a ring, each with the sites that take its copies.

        Returns the bytes that are still to be copied, and the share of all that is in place.
        """
        disks = self._disks(snapshot, ring.model)
        found: dict[_Copy, tuple[Plan, Shard]] = {}
        for fallback, takers in sorted(fallbacks, key=lambda pair: disks.transfer(pair[0].stages).seconds):
            changed = changed_shards(fallback, ring, takers)
            for stage in fallback.stages:
                shards = (shard for shard in stage.shards if shard in changed)
                found |= {_Copy(shard.site, stage.start, stage.end): (fallback, shard) for shard in shards}
        # Gossip cannot tell which are finished: it lists no embedding and no draft model.
        self._missing = {copy: part for copy, part in found.items() if copy not in self._done}
        left_bytes = round(sum(disks.lacking_bytes(site, own) for site, own in _layers(self._missing).items()))
        self._total_bytes = max(self._total_bytes, left_bytes)
        if not self._missing:
            return left_bytes, float(bool(fallbacks))
        return left_bytes, round(min(0.99, 1 - left_bytes / max(1, self._total_bytes)), 2)

    def pause(self) -> None:
        """End the running transfer."""
        if self._running is not None:
            self._running[1].cancel()

    def go_on(self, runner: RingRunner) -> None:
        """End the running transfer unless it is still wanted. If none runs, begin the next for the runner's ring."""
        if self._running is not None:
            if self._running[0] not in self._missing:
                self.pause()
        elif due := [copy for copy in self._missing if trio.current_time() >= self._retry_at.get(copy.site, 0.0)]:
            self._running = due[0], trio.CancelScope()
            self._nursery.start_soon(self._fetch, runner, *self._running, self._missing[due[0]])

    async def _fetch(self, runner: RingRunner, copy: _Copy, scope: trio.CancelScope, part: tuple[Plan, Shard]) -> None:
        ring, info = runner.ring, runner.model
        fallback, shard = part
        is_free = info.draft is not None and not (info.draft.is_gated or info.draft.is_withheld)
        draft = assigned(info, fallback, ring) if is_free else None
        try:
            with scope, ring.in_background(fallback) as report:
                await prefetch(self._view, ring, fallback, [shard], report, draft=draft, spare=True)
                self._done.add(copy)
                self._backoffs.pop(copy.site, None)
        except MeshError as error:
            logger.info("job %s has no spare copy at %s yet: %s", ring.id, copy.site, error)
            self._retry_at[copy.site] = trio.current_time() + self._backoffs[copy.site].next_s()
        finally:
            self._running = None


def _layers(copies: Iterable[_Copy]) -> Mapping[str, set[int]]:
    found: dict[str, set[int]] = {}
    for site, start, end in copies:
        found.setdefault(site, set()).update(range(start, end))
    return found
