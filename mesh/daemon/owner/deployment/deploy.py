"""Deploys a plan: loads the weights, then opens the channels and resumes the waiting requests.

The owner subscribes to the peers' events at the same time, because the subscription keeps the workers alive. When every
shard has its weights, all channels open at once, because each end waits for the other. That takes two calls to each
peer, or one if the workers have already reported their state (`mesh.daemon.owner.deployment.holdings`).
"""

from __future__ import annotations

import math
import secrets
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol

import trio

from mesh.common.codec import encode
from mesh.daemon.jobs.deadlines import CONNECT_DEADLINE_S
from mesh.daemon.jobs.peers import ClusterView, LoadedShard, load_shard, ring_protocol
from mesh.daemon.jobs.progress import LoadProgress, LoadStep, weight_sizes
from mesh.daemon.owner.deployment.detours import Move
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.deployment.outcomes import ShardFailed
from mesh.daemon.owner.deployment.resumption import resume
from mesh.daemon.owner.deployment.routes import Route, Routes, carries
from mesh.daemon.owner.ring_state import wire_epoch
from mesh.errors import DeadlineExceeded, MeshError
from mesh.protocol.assignment import Assignment, assignments
from mesh.weights.locate import shown
from mesh.wire.v1 import peer_pb2
from topology.model import PREFILL_CHUNK
from topology.network.encodings import coded_bytes
from topology.placement import disk_sites
from topology.plan import Plan, Shard, Standby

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

    #: The plan to deploy; None if the planner is to make one.
    plan: Plan | None = None
    #: The change of paths that the epoch tries.
    move: Move | None = None
    #: The reported state of all workers of `plan`, by worker. If set, the workers are not queried, and one call to each
    #: peer deploys the plan: a fast failover.
    holdings: Mapping[str, LoadedShard] | None = None
    #: Whether channels that are still open are used again.
    reuse_channels: bool = False
    #: The counter of the epoch before, if that had the same workers and failed to begin: see `resume`.
    refused_counter: int = 0
    #: A worker (`site/device`) that is ended and started anew, even if the plan keeps it.
    restart_worker: str = ""


class OpenChannels:
    """The channels between stages that are still open from earlier epochs, as reported by the workers at both ends.

    Relayed channels are never reused, because the relay may be what was lost. Nor are those over a former link or
    transport.
    """

    def __init__(self, reported: Mapping[str, Iterable[bytes]] = MappingProxyType({})) -> None:
        """`reported` are the names of each worker's open channels."""
        self._names = {
            key: {name for name in names if not name.startswith(_RELAYED)} for key, names in reported.items()
        }

    def take(self, channel: ShardChannel, mark: bytes = b"") -> bytes:
        """Claim an open channel between the two workers of `channel`, and return its name; empty if there is none."""
        one, other = (self._names.get(end.key, set()) for end in (channel.connector, channel.acceptor))
        names = {name for name in one & other if b"".join(name.partition(_LINKED)[1:]) == mark}
        if channel.connector_role == "shard" or not names:
            return b""
        name = min(names)
        one.remove(name)
        other.remove(name)
        return name


class Deployment(NamedTuple):
    """The result of starting a ring's workers: their addresses, and where cached requests resume."""

    #: Where each shard's worker listens, by worker and transport backend.
    addresses: Mapping[str, Mapping[str, bytes]]
    #: For each request that was still cached, the positions from which the stages resume it.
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
    """A channel between two workers: `connector` opens it and `acceptor` listens.

    The roles say how each end sees the other.
    """

    connector: WorkerLocation
    acceptor: WorkerLocation
    connector_role: str
    acceptor_role: str
    connector_rank: int = 0
    acceptor_rank: int = 0


def shard_channels(plan: Plan) -> tuple[ShardChannel, ...]:
    """Every channel of a plan: between rank 0 of consecutive stages, and between all shards within each stage."""
    found = []
    stages = plan.stages
    if len(stages) > 1:
        for stage, following in zip(stages, (*stages[1:], stages[0]), strict=True):
            found.append(ShardChannel(stage.rank0, following.rank0, "next", "previous"))
    for stage in stages:
        for i, lower in enumerate(stage.shards):
            for j, higher in enumerate(stage.shards[i + 1 :], start=i + 1):
                found.append(ShardChannel(lower, higher, "shard", "shard", connector_rank=j, acceptor_rank=i))
    return tuple(found)


async def deploy(
    live: LiveEpoch, spec: EpochSpec, routes: Routes, *, draft: Assignment | None, downloaded: LoadProgress | None
) -> Deployment:
    """Start every shard of an epoch's plan, open the channels over `routes`, and resume the live requests.

    `draft` is the draft model beside the first stage. `downloaded` is the progress of a download that came before,
    which loading continues. Raises ShardFailed for the first shard that cannot be brought up.
    """
    ring, plan, view = live.ring, live.plan, live.view
    parts = _ring_assignments(live, spec, draft)
    shards = {shard.key: shard for stage in plan.stages for shard in stage.shards}
    loaded = dict(spec.holdings or {})
    progress = downloaded or LoadProgress(ring.owner, weight_sizes(plan), trio.current_time)

    def publish() -> None:
        ring.set_progress(progress.snapshot())
        ring.set_waiting(progress.waiting_for)

    def report(key: str, done: int, total: int, step: LoadStep = LoadStep.LOADING) -> None:
        progress.report(key, done, total, step)
        publish()

    async def prepare(key: str) -> None:
        request = peer_pb2.PrepareRequest(
            job=ring.id, epoch=wire_epoch(live.epoch), device=shards[key].device, assignment=pack(parts[key])
        )
        loaded[key] = await load_shard(view, shards[key].site, request, parts[key], partial(report, key))
        progress.finish(key)
        publish()

    async def connect(key: str) -> None:
        request = peer_pb2.ConnectRequest(
            job=ring.id,
            epoch=wire_epoch(live.epoch),
            device=shards[key].device,
            neighbours=neighbours[key],
            resumed=resumed,
            requests=starts if key == plan.stages[0].rank0.key else (),
            shard=pack(parts[key]) if spec.holdings else b"",
        )
        await view.peer(shards[key].site).connect(request)

    if not spec.holdings:
        try:
            await on_all(shards, prepare, math.inf, "loading its weights")  # progress renews each shard's deadline
        finally:
            if ring.waiting:
                ring.set_waiting("")
        await live.listening.wait()
    ring.recovery_log.step("loaded", trio.current_time())
    addresses = {key: each.addresses for key, each in loaded.items()}
    still_open = OpenChannels({key: each.channels for key, each in loaded.items()} if spec.reuse_channels else {})
    neighbours = await neighbours_of(
        shard_channels(plan), ring.id, live.epoch, addresses, routes, still_open=still_open
    )
    texts = live.serving.texts()
    resumed = resume(plan, {key: each.held for key, each in loaded.items()}, texts, spec.refused_counter)
    positions = [len(text) * len(plan.stages) for text in texts.values()]
    ring.recovery_log.replays(positions, sum(sum(each.starts) for each in resumed))
    starts = live.begin_requests()
    connect_s = CONNECT_DEADLINE_S if spec.move is None else MOVE_DEADLINE_S
    await on_all(shards, connect, connect_s, "connecting to its neighbours")
    ring.recovery_log.step("connected", trio.current_time())
    return Deployment(addresses, resumed)


def _ring_assignments(live: LiveEpoch, spec: EpochSpec, draft: Assignment | None) -> dict[str, Assignment]:
    """Build the `Assignment` (what to load and compute) of each shard in an epoch's ring, keyed by worker."""
    ring, plan, view = live.ring, live.plan, live.view
    constraints, protocol = ring.wanted, ring_protocol(view, plan)
    parts = assignments(plan, job=ring.id, epoch=live.epoch, model=shown(ring.model), content=ring.content)
    parts = {key: replace(part, tells_held=constraints.mirror, protocol=protocol) for key, part in parts.items()}
    on_disk = disk_sites(plan.sites, constraints, ring.owner)
    for shard in plan.shards:
        parts[shard.key] = parts[shard.key].changed(disk_tier=shard.site in on_disk)
    snapshot = view.recent() if spec.holdings else view.snapshot()
    slowest_bytes_per_s = _LOCAL_BYTES_PER_S
    for stage, following in zip(plan.stages, (*plan.stages[1:], plan.stages[0]), strict=True):
        key = stage.rank0.key
        bytes_per_s, onward_s = carries(snapshot, stage.rank0.site, following.rank0.site)
        slowest_bytes_per_s = min(slowest_bytes_per_s, bytes_per_s or _LOCAL_BYTES_PER_S)
        if following is plan.stages[0]:
            bytes_per_s = 0.0  # the last one sends only tokens
        parts[key] = parts[key].changed(onward_bytes_per_s=bytes_per_s, onward_s=onward_s)
    first = plan.stages[0].rank0.key
    row_bytes = slowest_bytes_per_s * plan.predicted.first_token_ms / 1000 / PREFILL_CHUNK
    parts[first] = parts[first].changed(fetch_bytes_per_row=row_bytes, draft=draft, drafts=constraints.draft != "off")
    rows_s = (
        coded_bytes(plan.model, a.link.code) / a.link.onward_bytes_per_s
        for a in parts.values()
        if a.link.onward_bytes_per_s
    )
    parts[first] = parts[first].changed(link_row_s=max(rows_s, default=0.0))
    return parts


async def release(
    view: ClusterView,
    former: Plan,
    following: Plan | None,
    *,
    job: str,
    epoch: tuple[int, str],
    lost: Collection[str],
    restart: str = "",
) -> None:
    """End the workers of the plan `former` that the plan `following` does not use, and the worker named by `restart`.

    Best effort: the workers' leases expire anyway. Sites that are `lost` or have no worker to end are not called.
    """
    kept = {} if following is None else {each.key: each for each in _workers(following)}
    kept.pop(restart, None)
    ended = {each.site for each in _workers(former) if each.key not in kept}
    await _keep_only(view, kept.values(), ended - set(lost), job, epoch)


async def release_unused(view: ClusterView, plan: Plan, *, job: str, epoch: tuple[int, str]) -> None:
    """End the job's unused workers at the sites of `plan`, such as those of an abandoned migration. Best effort.

    Their leases do not expire, because the owner is subscribed to those sites.
    """
    await _keep_only(view, _workers(plan), {each.site for each in _workers(plan)}, job, epoch)


async def _keep_only(
    view: ClusterView, kept: Collection[WorkerLocation], sites: Iterable[str], job: str, epoch: tuple[int, str]
) -> None:
    async def one(site: str) -> None:
        keep = [each.device for each in kept if each.site == site]
        try:
            await view.peer(site).release(peer_pb2.ReleaseRequest(job=job, epoch=wire_epoch(epoch), keep=keep))
        except MeshError:
            pass  # gone or leaving: its workers end because nobody subscribes to them

    async with trio.open_nursery() as nursery:
        for site in sites:
            nursery.start_soon(one, site)


def _workers(plan: Plan) -> list[Shard | Standby]:
    return [*plan.shards, *plan.standbys]


async def on_all(
    shards: Mapping[str, WorkerLocation], step: Callable[[str], object], deadline_s: float, doing: str
) -> None:
    """Run `step` for every shard at once; the first failure cancels the rest and is raised as ShardFailed."""
    failures: list[ShardFailed] = []

    async def one(key: str, scope: trio.CancelScope) -> None:
        try:
            with trio.move_on_after(deadline_s) as deadline:
                await step(key)  # type: ignore[misc]
            if deadline.cancelled_caught:
                raise DeadlineExceeded(f"{key} spent more than {deadline_s:.0f} s {doing}")
        except MeshError as error:
            failures.append(ShardFailed(shards[key].site, error, key))
            scope.cancel()

    async with trio.open_nursery() as nursery:
        for key in shards:
            nursery.start_soon(one, key, nursery.cancel_scope)
    if failures:
        raise failures[0]


async def neighbours_of(
    every: Sequence[ShardChannel],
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
    ends: dict[str, list[peer_pb2.Neighbour]] = {key: [] for key in addresses}
    try:
        await routes.look_ahead(
            (
                channel.connector.site,
                channel.acceptor.site,
                addresses[channel.connector.key],
                addresses[channel.acceptor.key],
            )
            for channel in every
        )
    except MeshError as error:
        raise ShardFailed("", error) from error
    for index, channel in enumerate(every):
        try:
            route = await routes.find(
                channel.connector.site,
                channel.acceptor.site,
                addresses[channel.connector.key],
                addresses[channel.acceptor.key],
            )
        except MeshError as error:
            raise ShardFailed(channel.acceptor.site, error) from error
        name = b"" if route.via else still_open.take(channel, _link_mark(route))
        connector, acceptor = both_ends(channel, route, f"{job}/{epoch[0]}/{index}", name)
        ends[channel.connector.key].append(connector)
        ends[channel.acceptor.key].append(acceptor)
    return ends


def _link_mark(route: Route) -> bytes:
    """The end of a channel's name, which tells its link and its transport. Empty for TCP on the usual link."""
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
