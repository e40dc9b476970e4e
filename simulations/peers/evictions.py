"""Watches a peer's evictions, against a second statement of the rules in `mesh.daemon.jobs.memory`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.workload import Workload
from mesh.wire.v1 import peer_pb2
from topology.constraints import PRIORITIES


def watch_evictions(registry: Registry, report: Callable[[str], None]) -> None:
    """Call `report` for each job that the registry evicts against the rules."""
    evict = registry.evict

    async def watched(request: peer_pb2.DisplaceRequest) -> None:
        objection = _objection(registry.get(request.job), request) if request.job in registry else ""
        await evict(request)
        if objection:
            report(f"job {request.by} has evicted {request.job}, {objection}")

    cast("Any", registry).evict = watched


def _objection(victim: Workload, request: peer_pb2.DisplaceRequest) -> str:
    job, lowest = victim.job, PRIORITIES[0]
    priority = job.wanted.priority if job.held else lowest
    if priority >= request.priority or (priority >= 0 and request.owner != job.owner):
        return f"whose priority is {priority}"
    if victim.requests.running and (request.only_idle or request.priority == lowest + 1):
        return "which had requests"
    return ""
