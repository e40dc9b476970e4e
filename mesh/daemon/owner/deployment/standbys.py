"""Standbys: workers that hold a copy of a shard's weights, so that nothing must be loaded if the shard is lost.

A standby is loaded like a shard but is not part of the ring. The next plan may move the shard there, and the worker
keeps its weights. Nothing waits for a standby, and its failure is no loss to the job: it is restarted later.

With the constraint `mirror` a standby also follows its stage: it receives the same inputs and fills its own KV caches
(`mesh.worker.ring.mirror`), which it keeps from one epoch to the next. So do the new stages of a ring that moves
(`mesh.daemon.owner.deployment.migration`), and so does a prefiller, which takes nothing over.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple, replace
from functools import partial

import trio

from mesh.daemon.jobs.deadlines import CONNECT_DEADLINE_S
from mesh.daemon.jobs.peers import ClusterView, LoadedShard, load_shard
from mesh.daemon.owner.crashes import Crash
from mesh.daemon.owner.deployment.deploy import ShardChannel, WorkerLocation, both_ends, on_all, pack, shard_channels
from mesh.daemon.owner.deployment.holdings import Holdings
from mesh.daemon.owner.deployment.routes import Pair, Routes, pair_of
from mesh.daemon.owner.ring_state import RingState, wire_epoch
from mesh.daemon.owner.timing import CALL_S, STEADY_S
from mesh.daemon.serving.resumption import followed
from mesh.errors import MeshError, WorkerError
from mesh.protocol.assignment import Assignment, assignments
from mesh.weights.locate import shown
from mesh.wire.v1 import peer_pb2
from topology.placement import disk_sites
from topology.plan import Plan, Prefiller, Shard, Stage, Standby
from topology.weights.estimate import replay_s

#: A mirror has caught up when it reports so, or when this many reports in a row, half a second apart, show no newly
#: computed layer. A mirror that is slower than its stage gets `CATCH_UP_S` more than a prefill of full KV caches takes.
IDLE_REPORTS = 3
CATCH_UP_S = STEADY_S
#: Reports that arrive within this time were sent before the mirror began to follow.
STALE_REPORT_S = 0.1
#: A mirror whose inputs stop still counts as ready for this long: it may be the first to notice that its stage is lost.
SOURCE_LOST_S = CALL_S / 2


#: Where each shard's worker listens, by transport backend.
Addresses = Mapping[str, Mapping[str, bytes]]


class Standbys:
    """Loads and connects standbys of `plan` in the ring's current epoch.

    `addresses` are those of the ring's workers, and `resumed` the positions from which the ring resumed. The standbys'
    reports go into `holdings`. The connection directions that a takeover needs are probed in advance and stored in
    `dials` (see `Routes`).
    """

    def __init__(
        self,
        view: ClusterView,
        plan: Plan,
        ring: RingState,
        addresses: Addresses,
        dials: dict[Pair, str] | None = None,
        *,
        resumed: Sequence[peer_pb2.Resumed] = (),
        holdings: Holdings | None = None,
    ) -> None:
        self.view = view
        self.plan = plan
        self.ring = ring
        self.addresses = addresses
        #: Is called when a standby's site asks that the ring drop its prefixes.
        self.drop_prefixes: Callable[[], None] = lambda: None
        self._dials = dials
        self._resumed = resumed
        self._holdings = holdings or Holdings(plan)
        self._mirror = ring.wanted.mirror
        self._connecting = trio.Lock()  # a worker obeys one Connect at a time

    def of(self, plan: Plan) -> Standbys:
        """The same ring's `Standbys` for another plan, whose workers have no addresses yet."""
        return Standbys(self.view, plan, self.ring, {})

    async def hold(
        self,
        standby: Standby,
        *,
        follow: bool = False,
        task_status: trio.TaskStatus[Mapping[str, bytes]] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Load a standby's weights and keep its worker alive. Returns when something has failed there.

        With `follow` the standby mirrors its stage, which it must be able to compute alone. Once it is loaded and has
        caught up, `task_status.started` gets its addresses. Raises MeshError only before that point.
        """
        peer, epoch = self.view.peer(standby.site), wire_epoch(self.ring)
        async with peer.events(peer_pb2.EventsRequest(job=self.ring.id, epoch=epoch)) as events:
            loaded = await self._load(standby)
            self._holdings.addresses[standby.key] = loaded.addresses
            await self._probe_routes(standby, loaded.addresses)
            if follow:
                await self._follow(standby, loaded)
                await self._caught_up(events, standby)
            task_status.started(loaded.addresses)
            with suppress(MeshError):
                async for event in events:
                    if event.device == standby.device and event.failure.neighbour:
                        await trio.sleep(SOURCE_LOST_S)
                    self._on_event(event, standby)

    async def prefill(self, prefiller: Prefiller, on_ready: Callable[[], None]) -> None:
        """Load a prefiller, connect it to the first stage and keep it alive, until its site is lost. Raises MeshError.

        `on_ready` is called for each of its reports once the first stage has checked it.
        """
        ring, shard, first = self.ring, prefiller.shard, self.plan.stages[0]
        stages = Stage(0, prefiller.end, (shard,)), replace(first, start=prefiller.end)
        then = replace(self.plan, stages=stages, standbys=())
        part = assignments(then, job=ring.id, epoch=ring.epoch, model=shown(ring.model), content=ring.content)[
            shard.key
        ]
        part = part.changed(images=False, prefill_rows=0, prefill_times=astuple(prefiller.times))
        request = peer_pb2.EventsRequest(job=ring.id, epoch=wire_epoch(ring))
        async with self.view.peer(shard.site).events(request) as events:
            try:
                loaded = await self._prepare(shard.site, part, then)
            except MeshError as error:
                ring.feedback.note_refusal(shard.key, error)
                raise
            kept = followed(loaded.held, self._resumed, ring.counter)
            for each in kept:
                each.starts[:] = each.starts[:1] * len(stages)
            channel = ShardChannel(first.rank0, shard, "prefiller", "previous")
            await self.open_channels([channel], {**self.addresses, shard.key: loaded.addresses}, shard.key, kept)
            async for event in events:
                if event.device == shard.device and event.failure.neighbour:
                    await trio.sleep(SOURCE_LOST_S)
                if self._on_event(event, shard) and event.alive.caught_up:
                    on_ready()

    async def preload(self, standby: Standby, *, task_status: trio.TaskStatus[Mapping[str, bytes]]) -> None:
        """Load a worker for a move, and keep it alive even if its channels fail. Returns if its site is lost.

        `task_status.started` gets its addresses. Raises MeshError only before that point.
        """
        request = peer_pb2.EventsRequest(job=self.ring.id, epoch=wire_epoch(self.ring))
        async with self.view.peer(standby.site).events(request) as events:
            task_status.started((await self._load(standby)).addresses)
            with suppress(MeshError):
                async for event in events:
                    with suppress(WorkerError):  # the inventory tells whether it has died
                        self._on_event(event, standby)

    def _on_event(self, event: peer_pb2.WorkerEvent, standby: Standby | Shard) -> bool:
        """Handle a worker's event, and return whether the standby sent it. Raises WorkerError if the standby has
        failed.
        """
        if event.HasField("reclaim"):
            self.ring.feedback.note_reclaim(standby.site, event, trio.current_time())
        if event.drop_prefixes:
            self.drop_prefixes()
        if event.device != standby.device:
            return False
        if event.HasField("failure"):
            raise WorkerError(f"{standby.device}: {event.failure.reason}")
        if event.HasField("holds") and (event.epoch.counter, event.epoch.owner) == self.ring.epoch:
            self._holdings.take(standby.key, event.holds)
        return True

    async def catch_up(self, standby: Standby) -> bool:
        """Wait for a standby that `preload` keeps alive and that is being fed: see `_caught_up`. Raises MeshError."""
        request = peer_pb2.EventsRequest(job=self.ring.id, epoch=wire_epoch(self.ring))
        async with self.view.peer(standby.site).events(request) as events:
            return await self._caught_up(events, standby)

    async def _caught_up(self, events: AsyncIterator[peer_pb2.WorkerEvent], standby: Standby) -> bool:
        """Wait until a mirror has caught up with its stage or is idle. Returns False if that takes too long."""
        layers, idle, since = -1, 0, trio.current_time() + STALE_REPORT_S
        with trio.move_on_after(CATCH_UP_S + replay_s(self.plan, self.plan.context * self.plan.concurrency)):
            async for event in events:
                if self._on_event(event, standby) and event.HasField("alive") and trio.current_time() > since:
                    idle = idle + 1 if event.alive.layers == layers else 0
                    layers = event.alive.layers
                    if event.alive.caught_up or idle >= IDLE_REPORTS:
                        return True
        return False

    async def _load(self, standby: Standby) -> LoadedShard:
        ring, then = self.ring, self.plan.taken_over_by(standby)
        parts = assignments(then, job=ring.id, epoch=ring.epoch, model=shown(ring.model), content=ring.content)
        part = replace(parts[standby.key], memory_bytes=standby.memory_bytes, tells_held=self._mirror)
        spare_bytes = max(part.spare_bytes, standby.spare_bytes)
        has_disk_tier = bool(disk_sites([standby.site], ring.wanted, ring.owner))
        part = part.changed(spare_bytes=spare_bytes, disk_tier=has_disk_tier)
        try:
            return await self._prepare(standby.site, part, then)
        except MeshError as error:
            if not part.members:
                ring.feedback.note_refusal(standby.key, error)
            elif isinstance(error, WorkerError) and not (ring.plan and any(each.is_group for each in ring.plan.stages)):
                ring.crashes.leave_groups(Crash.of_group(standby.key, str(error)))
            raise

    async def _prepare(self, site: str, part: Assignment, plan: Plan) -> LoadedShard:
        """Have a site load a shard of `plan`, for which the ring does not wait."""
        ring = self.ring
        request = peer_pb2.PrepareRequest(
            job=ring.id, epoch=wire_epoch(ring), device=part.device, assignment=pack(part)
        )
        with ring.in_background(plan) as report:
            return await load_shard(self.view, site, request, part, partial(report, f"{site}/{part.device}"))

    async def _probe_routes(self, standby: Standby, offered: Mapping[str, bytes]) -> None:
        if self._dials is None:
            return
        addresses = {**self.addresses, standby.key: offered}
        ends = [(each.connector, each.acceptor) for each in self._future_channels(standby, addresses)]
        await Routes(self.view, dials=self._dials).look_ahead(
            (one.site, other.site, addresses[one.key], addresses[other.key]) for one, other in ends
        )

    def _future_channels(self, standby: Standby, addresses: Addresses) -> list[ShardChannel]:
        """The channels that a standby will have if it takes over, to workers whose `addresses` are known."""
        return [
            each
            for each in shard_channels(self.plan.taken_over_by(standby))
            if standby.key in (ends := {each.connector.key, each.acceptor.key}) and ends <= addresses.keys()
        ]

    async def _follow(self, standby: Standby, loaded: LoadedShard) -> None:
        """Connect a mirror to the source of its stage's inputs: the previous stage, or the first stage itself.

        Also connect it to its future neighbours, so that a takeover opens no channel.
        """
        source = self.plan.stages[max(0, standby.stage - 1)].rank0
        addresses = {**self.addresses, standby.key: loaded.addresses}
        channels = [ShardChannel(source, standby, "shadow", "previous", connector_rank=standby.stage)]
        # The mirroring channel doubles as the future channel from the source.
        channels += (
            spare(each) for each in self._future_channels(standby, addresses) if each.connector.key != source.key
        )
        await self.open_channels(
            channels, addresses, standby.key, followed(loaded.held, self._resumed, self.ring.counter)
        )

    async def bypass(self) -> None:
        """Connect the two neighbours of each stage that has no standby, if they are known to reach each other.

        They become adjacent if that stage is lost, and a new channel would take two round trips. Raises MeshError.
        """
        ends = [stage.rank0 for stage in self.plan.stages]
        around = [(ends[i - 1], ends[(i + 1) % len(ends)]) for i in range(len(ends)) if self.plan.follower(i) is None]
        channels = [
            ShardChannel(one, other, "spare", "spare")
            for one, other in around
            if pair_of(one.site, other.site) in (self._dials or ()) and not self.view.via(one.site, other.site)
        ]
        await self.open_channels(channels, self.addresses, "bypass")

    async def open_channels(
        self, channels: Sequence[ShardChannel], addresses: Addresses, name: str, kept: Sequence[peer_pb2.Resumed] = ()
    ) -> None:
        """Open extra channels while the ring keeps serving. Raises MeshError.

        `name` distinguishes them from other channels. `kept` has the positions from which a mirror resumes.
        """
        ring, routes = self.ring, Routes(self.view, dials=self._dials)
        neighbours: dict[str, list[peer_pb2.Neighbour]] = {}
        ends: dict[str, WorkerLocation] = {}
        for number, channel in enumerate(channels):
            one, other = channel.connector, channel.acceptor
            route = await routes.find(one.site, other.site, addresses[one.key], addresses[other.key])
            hello = f"{ring.id}/{ring.epoch[0]}/{name}/{number}"
            for end, neighbour in zip((one, other), both_ends(channel, route, hello), strict=True):
                ends[end.key] = end
                neighbours.setdefault(end.key, []).append(neighbour)

        async def connect(key: str) -> None:
            request = peer_pb2.ConnectRequest(
                job=ring.id,
                epoch=wire_epoch(ring),
                device=ends[key].device,
                neighbours=neighbours[key],
                resumed=kept,
            )
            await self.view.peer(ends[key].site).connect(request)

        async with self._connecting:
            await on_all(ends, connect, CONNECT_DEADLINE_S, "connecting beside the ring")


def spare(channel: ShardChannel) -> ShardChannel:
    """Return a copy of the channel with the role "spare" at both ends: opened now, for use in a later epoch."""
    return replace(channel, connector_role="spare", acceptor_role="spare")
