"""Turns a plan into a running ring, by calling the peers of the plan's sites.

`rings.runner` calls `deploy` once in each epoch. It makes two calls for every shard, to all shards at once:

1. *Prepare* gives the shard's peer an `Assignment`. The peer starts a worker, which loads its weights. The reply has
   the worker's *holdings*: its addresses, its open channels, and the requests in its KV cache.
2. *Connect* tells the worker its neighbours, and from which position to resume each request. It comes after all shards
   have loaded, because each end of a channel waits for the other. The ring's server says those positions, since only it
   has the texts.

A *fast failover* skips Prepare, since the workers have reported their holdings in advance (`holdings`).

`mesh.daemon.host.service` receives these calls. Meanwhile `live_epoch`, the module to read next, subscribes to the same
peers' events. That subscription keeps the workers in use, so they become idle by themselves if the owner vanishes.
`release` lets them go sooner.
"""

from __future__ import annotations

import math
import secrets
import zlib
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol

import trio

from mesh.common.codec import encode
from mesh.daemon.jobs.deadlines import CONNECT_DEADLINE_S
from mesh.daemon.jobs.peers import LoadedShard, load_shard
from mesh.daemon.jobs.progress import LoadProgress, LoadStep, weight_sizes
from mesh.daemon.owner.crashes import Crash
from mesh.daemon.owner.deployment.detours import Move
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.deployment.outcomes import ShardFailed
from mesh.daemon.owner.deployment.routes import Route, Routes
from mesh.daemon.owner.ring_state import wire_epoch
from mesh.errors import DeadlineExceeded, MeshError
from mesh.protocol.assignment import Assignment, assignments
from mesh.weights.locate import shown
from mesh.wire.v1 import peer_pb2
from topology.model import PREFILL_CHUNK
from topology.network.encodings import coded_bytes
from topology.network.paths import carries
from topology.placement import disk_sites
from topology.plan import Plan, Shard

#: The name prefix of relayed channels.
_RELAYED = b"~"
#: In a channel's name, this precedes a checksum of the interfaces that its sites had chosen.
_LINKED = b"%"
#: The timeout for opening channels over another path. The existing ones worked, so requests should not wait long for
#: one that does not. Twenty round trips of 0.25 s.
MOVE_DEADLINE_S = 5.0
#: The rate at which entries of the prefix cache are assumed to move between the stages of one site.
_LOCAL_BYTES_PER_S = 200e6


@dataclass(frozen=True, slots=True)
class EpochSpec:
    """The parameters of a new epoch: what it reuses from the previous one. The default reuses nothing."""

    #: The change of paths that the epoch tries.
    move: Move | None = None
    #: The reported state of its plan's workers, by worker. If set, the workers are not queried, and one call to each
    #: peer deploys the plan: a fast failover.
    holdings: Mapping[str, LoadedShard] | None = None
    #: Whether channels that are still open are used again.
    reuse_channels: bool = False
    #: The number of the previous epoch, if that had the same workers and failed to begin; otherwise 0. See `resume`.
    refused_counter: int = 0
    #: A worker (`site/device`) that is ended and started anew, even if the plan keeps it.
    restart_worker: str = ""
    #: How a GPU group has failed that the job does without from now on. Its worker ends, and its site is told.
    failed_group: Crash | None = None
    #: Whether all former workers end, because they were loaded with the suspect of a crash.
    ends_workers: bool = False

    @property
    def suspect(self) -> str:
        """The worker (`site/device`) that ends in any case; empty if there is none."""
        return self.failed_group.worker if self.failed_group else self.restart_worker


class OpenChannels:
    """The channels between stages that are still open from earlier epochs, as reported by the workers at both ends.

    Relayed channels are never reused, because the relay may be what was lost. Nor are those over a former link or
    transport.
    """

    def __init__(self, reported: Mapping[str, Iterable[bytes]] = MappingProxyType({})) -> None:
        """Take the names of the open channels that each worker has reported, by `site/device`."""
        self._names = {
            key: {name for name in names if not name.startswith(_RELAYED)} for key, names in reported.items()
        }

    def take(self, channel: ShardChannel, mark: bytes = b"") -> bytes:
        """Claim an open channel between the two workers of `channel`, and return its name; empty if there is none.

        The name must end in `mark`, which stands for the wanted link and transport (`_link_mark`).
        """
        at_connector = self._names.get(channel.connector.key, set())
        at_acceptor = self._names.get(channel.acceptor.key, set())
        names = {name for name in at_connector & at_acceptor if b"".join(name.partition(_LINKED)[1:]) == mark}
        if channel.connector_role == "shard" or not names:
            return b""
        name = min(names)
        at_connector.remove(name)
        at_acceptor.remove(name)
        return name


class Deployment(NamedTuple):
    """The result of starting a ring's workers: their addresses, and where cached requests resume."""

    #: Where each shard's worker listens, by worker and transport backend.
    addresses: Mapping[str, Mapping[str, bytes]]
    #: For each request and prefix that was still cached, the positions from which the stages resume it.
    resumed: Sequence[peer_pb2.Resumed]


class WorkerLocation(Protocol):
    """Anything that names a worker's site and device: a `Shard`, a `Standby`, or the worker of another workload."""

    @property
    def site(self) -> str: ...
    @property
    def device(self) -> str: ...
    @property
    def key(self) -> str: ...


@dataclass(frozen=True, slots=True)
class ShardChannel:
    """A channel between two workers: `connector` opens it and `acceptor` listens, unless the route is reversed."""

    connector: WorkerLocation
    acceptor: WorkerLocation
    #: What the other end is to the connector, and to the acceptor: for example "next", "previous" or "shard".
    connector_role: str
    acceptor_role: str
    #: Within a stage: the rank of the other end, as the connector is told it, and as the acceptor is.
    connector_rank: int = 0
    acceptor_rank: int = 0


def shard_channels(plan: Plan) -> tuple[ShardChannel, ...]:
    """List a plan's channels: from each stage's rank 0 to that of the next, and between all shards of a stage."""
    channels = []
    stages = plan.stages
    if len(stages) > 1:
        for stage, following in zip(stages, (*stages[1:], stages[0]), strict=True):
            channels.append(ShardChannel(stage.rank0, following.rank0, connector_role="next", acceptor_role="previous"))
    for stage in stages:
        for lower_rank, lower in enumerate(stage.workers):
            for higher_rank, higher in enumerate(stage.workers[lower_rank + 1 :], start=lower_rank + 1):
                channel = ShardChannel(
                    connector=lower,
                    acceptor=higher,
                    connector_role="shard",
                    acceptor_role="shard",
                    connector_rank=higher_rank,
                    acceptor_rank=lower_rank,
                )
                channels.append(channel)
    return tuple(channels)


async def deploy(
    live: LiveEpoch, spec: EpochSpec, routes: Routes, *, draft: Assignment | None, downloaded: LoadProgress | None
) -> Deployment:
    """Start every shard of an epoch's plan, open the channels between them, and resume the live requests.

    Args:
        live: The epoch, with its ring and its plan. Its `listen` must have been started.
        spec: What the epoch reuses from the previous one.
        routes: Finds the network path for each channel.
        draft: The assignment of the draft model that runs beside the first stage, if there is one.
        downloaded: The progress of a download that came before, which the loading continues.

    Raises:
        ShardFailed: A shard could not load or connect. The calls to the other shards are then cancelled.
    """
    assigned = _ring_assignments(live, spec, draft)
    if spec.holdings:
        loaded = spec.holdings
    else:
        loaded = await _prepare_shards(live, assigned, downloaded)
        await live.listening.wait()
    live.ring.recovery_log.step("loaded", trio.current_time())
    deployment = await _connect_shards(live, spec, routes, assigned=assigned, loaded=loaded)
    live.ring.recovery_log.step("connected", trio.current_time())
    return deployment


async def _prepare_shards(
    live: LiveEpoch, assigned: Mapping[str, Assignment], downloaded: LoadProgress | None
) -> dict[str, LoadedShard]:
    """Have every worker load its shard, and show the progress in the ring's status. Returns each worker's holdings."""
    ring = live.ring
    shards = _shards_by_worker(live.plan)
    progress = downloaded or LoadProgress(ring.owner, weight_sizes(live.plan), trio.current_time)
    loaded: dict[str, LoadedShard] = {}

    def publish() -> None:
        ring.set_progress(progress.snapshot())
        ring.set_waiting(progress.waiting_for)

    def report(worker: str, done: int, total: int, step: LoadStep = LoadStep.LOADING) -> None:
        progress.report(worker, done, total, step)
        publish()

    async def prepare(worker: str) -> None:
        shard = shards[worker]
        request = peer_pb2.PrepareRequest(
            job=ring.id, epoch=wire_epoch(ring), device=shard.device, assignment=pack(assigned[worker])
        )
        loaded[worker] = await load_shard(live.view, shard.site, request, assigned[worker], partial(report, worker))
        progress.finish(worker)
        publish()

    try:
        # `load_shard` has a deadline of its own, which every report of progress renews.
        await on_all(shards, prepare, deadline_s=math.inf, doing="loading its weights")
    finally:
        if ring.waiting:
            ring.set_waiting("")
    return loaded


async def _connect_shards(
    live: LiveEpoch,
    spec: EpochSpec,
    routes: Routes,
    *,
    assigned: Mapping[str, Assignment],
    loaded: Mapping[str, LoadedShard],
) -> Deployment:
    """Have the loaded workers open their channels. The ring's server then starts the live requests."""
    ring = live.ring
    plan = live.plan
    shards = _shards_by_worker(plan)
    addresses = {worker: holdings.addresses for worker, holdings in loaded.items()}
    reusable = {worker: holdings.channels for worker, holdings in loaded.items()} if spec.reuse_channels else {}
    neighbours = await neighbours_of(
        shard_channels(plan),
        job=ring.id,
        epoch=live.epoch,
        addresses=addresses,
        routes=routes,
        still_open=OpenChannels(reusable),
    )

    requests, prefixes, lengths, _ = await live.resume_requests(loaded, spec.refused_counter)
    needed_positions = [length * len(plan.stages) for length in lengths]
    ring.recovery_log.replays(needed_positions, sum(sum(request.starts) for request in requests))
    resumed = requests + prefixes

    async def connect(worker: str) -> None:
        request = peer_pb2.ConnectRequest(
            job=ring.id,
            epoch=wire_epoch(ring),
            device=shards[worker].device,
            neighbours=neighbours[worker],
            resumed=resumed,
            shard=pack(assigned[worker]) if spec.holdings else b"",  # a fast failover has sent no Prepare
        )
        await live.view.peer(shards[worker].site).connect(request)

    deadline_s = CONNECT_DEADLINE_S if spec.move is None else MOVE_DEADLINE_S
    await on_all(shards, connect, deadline_s=deadline_s, doing="connecting to its neighbours")
    return Deployment(addresses, resumed)


def _shards_by_worker(plan: Plan) -> dict[str, Shard]:
    return {shard.key: shard for shard in plan.workers}


def _ring_assignments(live: LiveEpoch, spec: EpochSpec, draft: Assignment | None) -> dict[str, Assignment]:
    """Build the `Assignment` (what to load and compute) of each shard in an epoch's ring, keyed by worker."""
    ring = live.ring
    plan = live.plan
    view = live.view
    constraints = ring.wanted
    assigned = assignments(plan, job=ring.id, epoch=live.epoch, model=shown(ring.model), content=ring.content)
    assigned = {worker: replace(assignment, tells_held=constraints.mirror) for worker, assignment in assigned.items()}
    on_disk = disk_sites(plan.sites, constraints, ring.owner)
    for shard in plan.workers:
        assigned[shard.key] = assigned[shard.key].changed(disk_tier=shard.site in on_disk)

    # Each stage is told the bandwidth and the delay of its link to the next one.
    snapshot = view.recent() if spec.holdings else view.snapshot()
    slowest_bytes_per_s = _LOCAL_BYTES_PER_S
    for stage, following in zip(plan.stages, (*plan.stages[1:], plan.stages[0]), strict=True):
        worker = stage.rank0.key
        bytes_per_s, onward_s = carries(snapshot, stage.rank0.site, following.rank0.site)
        slowest_bytes_per_s = min(slowest_bytes_per_s, bytes_per_s or _LOCAL_BYTES_PER_S)
        if following is plan.stages[0]:
            bytes_per_s = 0.0  # the last stage sends only tokens
        assigned[worker] = assigned[worker].changed(onward_bytes_per_s=bytes_per_s, onward_s=onward_s)

    # The first stage schedules the ring's work, so it is also told two figures of the slowest link: the bytes that
    # it carries while the ring computes one token of a prompt, and its time for one token's hidden state.
    first = plan.stages[0].rank0.key
    row_bytes = slowest_bytes_per_s * plan.predicted.first_token_ms / 1000 / PREFILL_CHUNK
    assigned[first] = assigned[first].changed(
        fetch_bytes_per_row=row_bytes, draft=draft, drafts=constraints.draft != "off"
    )
    row_times_s = (
        coded_bytes(plan.model, assignment.link.code) / assignment.link.onward_bytes_per_s
        for assignment in assigned.values()
        if assignment.link.onward_bytes_per_s
    )
    assigned[first] = assigned[first].changed(link_row_s=max(row_times_s, default=0.0))
    return assigned


async def on_all(
    shards: Mapping[str, WorkerLocation], step: Callable[[str], Awaitable[object]], deadline_s: float, doing: str
) -> None:
    """Run `step(key)` for all shards at once, and give each of them `deadline_s`.

    The first failure cancels the others, and is raised as ShardFailed. `doing` names the step in the message of a
    timeout, as in "loading its weights".
    """
    failures: list[ShardFailed] = []

    async def run_step(key: str, scope: trio.CancelScope) -> None:
        try:
            with trio.move_on_after(deadline_s) as deadline:
                await step(key)
            if deadline.cancelled_caught:
                raise DeadlineExceeded(f"{key} spent more than {deadline_s:.0f} s {doing}")
        except MeshError as error:
            failures.append(ShardFailed(shards[key].site, error, key))
            scope.cancel()

    async with trio.open_nursery() as nursery:
        for key in shards:
            nursery.start_soon(run_step, key, nursery.cancel_scope)
    if failures:
        raise failures[0]


async def neighbours_of(
    channels: Sequence[ShardChannel],
    job: str,
    epoch: tuple[int, str],
    addresses: Mapping[str, Mapping[str, bytes]],
    routes: Routes,
    *,
    still_open: OpenChannels | None = None,
) -> dict[str, list[peer_pb2.Neighbour]]:
    """List, for each worker, the `Neighbour` messages that say which channels it must open.

    Channels that are `still_open` are reused unless a better network path exists. Raises ShardFailed if two workers
    cannot connect.
    """
    still_open = still_open or OpenChannels()
    neighbours: dict[str, list[peer_pb2.Neighbour]] = {key: [] for key in addresses}
    try:
        await routes.look_ahead(
            (
                channel.connector.site,
                channel.acceptor.site,
                addresses[channel.connector.key],
                addresses[channel.acceptor.key],
            )
            for channel in channels
        )
    except MeshError as error:
        raise ShardFailed("", error) from error
    for index, channel in enumerate(channels):
        try:
            route = await routes.find(
                channel.connector.site,
                channel.acceptor.site,
                addresses[channel.connector.key],
                addresses[channel.acceptor.key],
            )
        except MeshError as error:
            raise ShardFailed(channel.acceptor.site, error) from error
        reused_name = b"" if route.via else still_open.take(channel, _link_mark(route))
        connector, acceptor = both_ends(channel, route, name=f"{job}/{epoch[0]}/{index}", still_open=reused_name)
        neighbours[channel.connector.key].append(connector)
        neighbours[channel.acceptor.key].append(acceptor)
    return neighbours


def _link_mark(route: Route) -> bytes:
    """Return the suffix of a channel's name that stands for its link and transport; empty for TCP on the usual link."""
    traits = sorted({*route.interfaces, route.backend} - {"tcp"})
    return _LINKED + b"%x" % zlib.crc32(" ".join(traits).encode()) if traits else b""


def both_ends(
    channel: ShardChannel, route: Route, name: str, still_open: bytes = b""
) -> tuple[peer_pb2.Neighbour, peer_pb2.Neighbour]:
    """Build the `Neighbour` messages for a channel's connector and acceptor.

    `name` names a new channel. `still_open` is the name of an open channel to reuse instead.
    """
    if still_open:
        route = Route(route.backend, b"")
    common: dict[str, Any] = {
        "backend": route.backend,
        "key": secrets.token_bytes(32),
        "hello": still_open or (_RELAYED if route.via else b"") + name.encode() + _link_mark(route),
        "seal": True,
        "via": route.via,
        "switched": route.switched,
        "delay_s": route.delay_s,
        "open": bool(still_open),
    }
    connector = peer_pb2.Neighbour(
        role=channel.connector_role,
        rank=channel.connector_rank,
        name=channel.acceptor.key,
        address=b"" if route.reversed else route.address,
        **common,
    )
    acceptor = peer_pb2.Neighbour(
        role=channel.acceptor_role,
        rank=channel.acceptor_rank,
        name=channel.connector.key,
        address=route.address if route.reversed else b"",
        **common,
    )
    return connector, acceptor


def pack(assignment: Assignment) -> bytes:
    """Serialise a shard's assignment with msgpack, for the Prepare request."""
    return encode(assignment.to_dict())
