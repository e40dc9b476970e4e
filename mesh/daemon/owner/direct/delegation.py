"""The owner's side: lets a site that has a whole ring of a job start requests on that ring.

That is for the rings of a job with replicas, and for a lone ring whose requests enter at its site, far from the owner.
The site gets the job's record with its rights, and the hashes of the prefixes that each ring has cached. It reports its
load back among the ring's events. A delegation ends with the ring's epoch.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Final

import trio

from mesh.daemon.jobs.peers import ClusterView, unheard
from mesh.daemon.owner.coordinator import Coordinator
from mesh.daemon.owner.job_record import JobRecord
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.ring_state import RingState, wire_epoch
from mesh.daemon.owner.succession.record import pack_record
from mesh.errors import MeshError
from mesh.wire.v1 import peer_pb2
from topology.network.relays import round_trip_s
from topology.plan import Plan

logger = logging.getLogger(__name__)

#: Changes are batched for this long. The next turn of a conversation comes later.
BATCH_S: Final = 0.25
#: The pause after a site has not taken a delegation.
AGAIN_S: Final = 5.0
#: The round trip from which a lone ring is delegated. The owner does not measure the pace of delegated requests.
_FAR_S: Final = 0.01

#: Calls a site: `mesh.daemon.network.calls.RemotePeer.delegate`.
Delegate = Callable[[str, peer_pb2.DelegateRequest], Awaitable[None]]


class Delegator:
    """Delegates the rings of the jobs in `registry`."""

    def __init__(self, registry: Registry, view: ClusterView, delegate: Delegate) -> None:
        self._registry = registry
        self._view = view
        self._delegate = delegate
        self._changed = trio.Event()
        #: The epochs that are delegated, by the id of their ring.
        self._delegated: set[tuple[str, int]] = set()

    def notify(self) -> None:
        """Report that a job of this peer has changed."""
        self._changed.set()

    async def run(self) -> None:
        """Delegate each ring as it becomes ready. Runs until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._changed.wait()
                self._changed = trio.Event()
                for coordinator, ring in self._rings():
                    if (ring.id, ring.counter) not in self._delegated:
                        self._delegated.add((ring.id, ring.counter))
                        nursery.start_soon(self._keep, coordinator, ring, ring.counter)

    def _rings(self) -> Iterator[tuple[Coordinator, RingState]]:
        """The ready rings that lie wholly at one other site, and that are worth delegating."""
        for coordinator in (owned for owned in self._registry if isinstance(owned, Coordinator)):
            for ring in coordinator.job.rings:
                plan = ring.plan
                is_elsewhere = (
                    plan is not None and ring.is_ready and len(plan.sites) == 1 and plan.sites[0] != ring.owner
                )
                if plan and is_elsewhere and (len(coordinator.job.rings) > 1 or self._saves_trip(plan, ring.owner)):
                    yield coordinator, ring

    def _saves_trip(self, plan: Plan, owner: str) -> bool:
        """Whether requests enter at the site of a plan, and would travel far to the owner."""
        (site,) = plan.sites
        is_entry = any(entry == site for entry, _ in plan.typical.entries)
        return is_entry and round_trip_s(self._view.recent(), (owner, site)) >= _FAR_S

    async def _keep(self, coordinator: Coordinator, ring: RingState, counter: int) -> None:
        """Send a ring's site every change of the job's rights and prefixes, until the epoch `counter` ends."""
        job, prefixes = coordinator.job, coordinator.requests.prefixes
        serving = next((runner.serving for runner in coordinator.rings if runner.ring is ring), None)
        offer, version = job.offer, 0
        granted: frozenset[str] | None = None
        if not offer:
            with suppress(MeshError):  # the site may see the same files
                offer = await self._view.offer(job.model, job.content, unheard, job.id)
        while serving is not None and ring.is_ready and ring.counter == counter and ring.plan is not None:
            sending = frozenset(job.rights.granted), prefixes.version
            if sending != (granted, version):
                site = ring.plan.sites[0]
                request = peer_pb2.DelegateRequest(job=ring.id, epoch=wire_epoch(ring))
                request.prefixes.extend(prefixes.since(version, here=serving.cache_id))
                if sending[0] != granted:
                    record = JobRecord.running(job, coordinator.info)
                    record = replace(record, id=ring.id, counter=counter, plan=ring.plan, rings=())
                    record = replace(record, constraints=ring.constraints)
                    request.record = pack_record(record, b"", offer)
                try:
                    await self._delegate(site, request)
                    granted, version = sending
                except MeshError as error:
                    logger.info("job %s is not delegated to %s: %s", ring.id, site, error)
                    granted = None  # the site may have dropped the delegation
                    await trio.sleep(AGAIN_S)
            await trio.sleep(BATCH_S)
        self._delegated.discard((ring.id, counter))
