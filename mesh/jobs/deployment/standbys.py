"""Standbys of a plan: workers that hold a copy of a shard's weights, so that nothing must be loaded if the shard is
lost.

A standby is loaded like a shard and not connected. The next plan may move the shard there, and the worker keeps its
slices. Nothing waits for a standby, and losing one is no loss to the job; it is started again later.

With the constraint `mirror` a standby also follows its stage: it is sent the same inputs, and fills its own KV caches
(`mesh.runtime.ring.mirror`).
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import trio

from mesh.errors import MeshError, WorkerError
from mesh.jobs.deployment.deploy import (
    CONNECT_DEADLINE_S,
    PREPARE_DEADLINE_S,
    End,
    ShardChannel,
    both_ends,
    on_all,
    pack,
    shard_channels,
)
from mesh.jobs.deployment.routes import Pair, Routes
from mesh.jobs.job import Job, wire_epoch
from mesh.jobs.peers import View, load_shard, unheard
from mesh.runtime.assignment import assignments
from mesh.weights.locate import shown
from mesh.wire.v1 import peer_pb2
from topology.constraints import Constraints
from topology.plan import Plan, Standby

logger = logging.getLogger(__name__)

#: A standby that could not be kept is tried again after so long.
RETRY_S = 10.0
#: A standby has caught up with its stage when it says so, or if so many reports, half a second apart, tell of no layer
#: more: there is nothing to follow. One that is slower than its stage is waited for no longer than this.
IDLE_REPORTS = 3
CATCH_UP_S = 60.0
#: What arrives earlier was said before it began.
SAID_S = 0.1


#: Where each shard's worker listens, by transport backend.
Addresses = Mapping[str, Mapping[str, bytes]]


class Standbys:
    """Those of `plan`, under the job's present epoch. `addresses` are the ring's.

    `dials` learns which site connects where a standby takes over (`Routes`), so that nobody has to try that then.
    """

    def __init__(
        self, view: View, plan: Plan, job: Job, addresses: Addresses, dials: dict[Pair, str] | None = None
    ) -> None:
        self.view = view
        self.plan = plan
        self.job = job
        self.addresses = addresses
        self._dials = dials
        self._mirror = Constraints.parse(job.constraints).mirror
        self._meeting = trio.Lock()  # a worker meets one standby at a time

    def of(self, plan: Plan) -> Standbys:
        """The same for another plan, whose workers do not listen yet."""
        return Standbys(self.view, plan, self.job, {})

    async def keep(self) -> None:
        """Keep every standby running. Runs until cancelled."""
        self.job.update(failed_standbys=self.job.failed_standbys & {each.key for each in self.plan.standbys})
        async with trio.open_nursery() as nursery:
            for standby in self.plan.standbys:
                nursery.start_soon(self._keep, standby)

    async def _keep(self, standby: Standby) -> None:
        while True:
            try:
                follow = self._mirror and standby == self.plan.follower(standby.stage)
                await self.hold(standby, follow=follow, task_status=_StandsBy(self.job, standby.key))
            except (MeshError, trio.TooSlowError) as error:
                logger.warning("job %s: no standby on %s for now: %s", self.job.id, standby.key, error)
                self.job.update(failed_standbys=self.job.failed_standbys | {standby.key})
            finally:
                self.job.update(standing_by=self.job.standing_by - {standby.key})
            await trio.sleep(RETRY_S)

    async def hold(
        self, standby: Standby, *, follow: bool = False, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Load the weights and keep the worker alive. Returns when something failed there.

        With `follow` it follows its stage, which it must be able to compute alone. It is started once it stands by and
        has caught up. Raises MeshError before that only.
        """
        peer, epoch = self.view.peer(standby.site), wire_epoch(self.job.epoch)
        async with peer.events(peer_pb2.EventsRequest(job=self.job.id, epoch=epoch)) as events:
            with trio.fail_after(PREPARE_DEADLINE_S):
                offered = await self._load(standby)
            await self._look_ahead(standby, offered)
            if follow:
                async with self._meeting:
                    await self._follow(standby, offered)
                await _caught_up(events, standby.device)
            task_status.started()
            with suppress(MeshError):
                async for event in events:
                    if event.device == standby.device and event.HasField("failure"):
                        return

    async def _load(self, standby: Standby) -> Mapping[str, bytes]:
        job, then = self.job, self.plan.taken_over_by(standby)
        parts = assignments(then, job=job.id, epoch=job.epoch, model=shown(job.model), content=job.content)
        part = replace(parts[standby.key], memory_bytes=standby.memory_bytes)
        request = peer_pb2.PrepareRequest(
            job=job.id, epoch=wire_epoch(job.epoch), device=standby.device, assignment=pack(part)
        )
        return (await load_shard(self.view, standby.site, request, part, unheard)).addresses

    async def _look_ahead(self, standby: Standby, offered: Mapping[str, bytes]) -> None:
        if self._dials is None:
            return
        addresses = {**self.addresses, standby.key: offered}
        ends = [(each.connector, each.acceptor) for each in self._future(standby, addresses)]
        await Routes(self.view, dials=self._dials).look_ahead(
            (one.site, other.site, addresses[one.key], addresses[other.key]) for one, other in ends
        )

    def _future(self, standby: Standby, addresses: Addresses) -> list[ShardChannel]:
        """The channels that a standby will have if it takes over, to workers whose `addresses` are known."""
        return [
            each
            for each in shard_channels(self.plan.taken_over_by(standby))
            if standby.key in (ends := {each.connector.key, each.acceptor.key}) and ends <= addresses.keys()
        ]

    async def _follow(self, standby: Standby, offered: Mapping[str, bytes]) -> None:
        """Connect a standby to who has its stage's inputs: the stage before, or the first stage itself. Also to those
        that it would be next to, so that no channel has to be opened when it takes over.
        """
        source = self.plan.stages[max(0, standby.stage - 1)].rank0
        addresses = {**self.addresses, standby.key: offered}
        channels = [ShardChannel(source, standby, "shadow", "previous", connector_rank=standby.stage)]
        channels += (
            replace(each, connector_role="spare", acceptor_role="spare")
            for each in self._future(standby, addresses)
            if each.connector.key != source.key  # the first one will do for that
        )
        await self.meet(channels, addresses, standby.key)

    async def meet(self, channels: Sequence[ShardChannel], addresses: Addresses, name: str) -> None:
        """Open channels beside those of the ring, which turns on. `name` tells them from others. Raises MeshError."""
        job, routes = self.job, Routes(self.view, dials=self._dials)
        told: dict[str, list[peer_pb2.Neighbour]] = {}
        ends: dict[str, End] = {}
        for number, channel in enumerate(channels):
            one, other = channel.connector, channel.acceptor
            route = await routes.find(one.site, other.site, addresses[one.key], addresses[other.key])
            hello = f"{job.id}/{job.epoch[0]}/{name}/{number}"
            for end, neighbour in zip((one, other), both_ends(channel, route, hello), strict=True):
                ends[end.key] = end
                told.setdefault(end.key, []).append(neighbour)

        async def connect(key: str) -> None:
            request = peer_pb2.ConnectRequest(
                job=job.id, epoch=wire_epoch(job.epoch), device=ends[key].device, neighbours=told[key]
            )
            await self.view.peer(ends[key].site).connect(request)

        await on_all(ends, connect, CONNECT_DEADLINE_S, "connecting beside the ring")


@dataclass(frozen=True, slots=True)
class _StandsBy:
    """Tells a job's user once a worker stands by."""

    job: Job
    worker: str

    def started(self, value: object = None) -> None:
        """See `trio.TaskStatus`."""
        job = self.job
        job.update(standing_by=job.standing_by | {self.worker}, failed_standbys=job.failed_standbys - {self.worker})


async def _caught_up(events: AsyncIterator[peer_pb2.WorkerEvent], device: str) -> None:
    """Return when a worker says that it follows its stage closely, or had nothing to compute in some reports. Raises
    WorkerError if something failed there.
    """
    layers, idle, since = -1, 0, trio.current_time() + SAID_S
    with trio.move_on_after(CATCH_UP_S):
        async for event in events:
            if event.device != device:
                continue
            if event.HasField("failure"):
                raise WorkerError(f"{device}: {event.failure.reason}")
            if event.HasField("alive") and trio.current_time() > since:
                idle += event.alive.layers == layers
                layers = event.alive.layers
                if event.alive.caught_up or idle >= IDLE_REPORTS:
                    return
