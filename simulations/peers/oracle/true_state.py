"""What truly works in a simulated mesh, whatever its peers believe."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cache
from itertools import islice, pairwise
from typing import Final

from simulations.peers.peer import SimulatedSite
from simulations.peers.simulated_mesh import SimulatedMesh
from simulations.peers.workers.held import HeldShard
from topology.plan import Stage

Ring = tuple[Stage, ...]

#: Replicas with equal cuts make many rings, which are much alike.
_MAX_RINGS: Final = 16


def site_of(device: str) -> str:
    """The site of a `site/device`."""
    return device.partition("/")[0]


def devices_of(ring: Ring) -> set[str]:
    """The devices of a ring, as `site/device`."""
    return {shard.key for stage in ring for shard in stage.shards}


def is_loaded(shard: HeldShard) -> bool:
    """Whether a worker could compute now."""
    return shard.worker.runs and not shard.worker.reading_s


def rings_of(shards: Sequence[HeldShard]) -> list[Ring]:
    """The rings that the stages of one job's `shards` can form."""
    devices = {shard.key for held in shards for shard in held.own.shards}
    stages = dict.fromkeys(held.stage for held in shards if held.stage and devices_of((held.stage,)) <= devices)

    def after(start: int) -> Iterator[Ring]:
        if start == shards[0].model.layers:
            yield ()
        for stage in (stage for stage in stages if stage.start == start < stage.end):
            yield from ((stage, *rest) for rest in after(stage.end))

    return list(islice(after(0), _MAX_RINGS)) if shards else []


class TrueState:
    """The mesh at one moment, as one job could use it.

    Args:
        mesh: The simulated sites.
        own: The job's shards.
        others: The shards of other jobs.
        doubtful: The sites that may or may not work.
        claimed: The sites whose devices another job is about to load.
    """

    def __init__(
        self,
        mesh: SimulatedMesh,
        own: Iterable[HeldShard],
        others: Iterable[HeldShard] = (),
        *,
        doubtful: Collection[str] = (),
        claimed: Collection[str] = (),
    ) -> None:
        self.mesh = mesh
        #: The sites whose peers are awake, and are not leaving.
        self.sites = [name for name, site in mesh.sites.items() if _is_awake(site) and name not in doubtful]
        taken_bytes = sum((Counter(shard.memory_bytes) for shard in others), Counter[str]())
        described = (mesh.floor.sites[name] for name in self.sites)
        #: By working device, the memory that other jobs leave.
        self.free_bytes = {
            key: device.memory_bytes - taken_bytes[key]
            for site in described
            for device in site.devices
            if (key := f"{site.name}/{device.name}") not in mesh.floor.broken
        }
        #: The sites that take no new shard: drained ones, and the `claimed`.
        self.drained = {name for name in self.sites if mesh.sites[name].is_drained}
        self.closed = self.drained.union(claimed)
        #: By device, the job's own parts of stages that are loaded there.
        self.loaded: dict[str, list[Stage]] = {}
        for held in own:
            for shard in held.own.shards:
                self.loaded.setdefault(shard.key, []).append(held.own)
        self.route = cache(self._route)

    def entries(self, client: str) -> list[str]:
        """The peers that a client at a site can call: its own, or else those that it can dial."""
        if client in self.sites:
            return [client]
        network = self.mesh.network
        return [name for name in self.sites if name not in network.routers and self._is_open(client, name)]

    def _route(self, one: str, other: str) -> tuple[str, ...]:
        """The sites from `one` to `other`, directly or over a relay; empty if no bytes can travel between them."""
        network = self.mesh.network
        if not network.needs_relay(one, other) and self._is_open(one, other):
            return one, other
        if network.routers and not self._is_open(one, other):  # the simulator's tunnels take no detours
            return ()
        usable = (name for name in self.relays if self._is_open(one, name) and self._is_open(name, other))
        return next(((one, relay, other) for relay in usable), ())

    @property
    def relays(self) -> list[str]:
        """The working sites that carry the traffic of others."""
        routers, described = self.mesh.network.routers, self.mesh.floor.sites
        return [name for name in self.sites if (name not in routers if routers else described[name].relays)]

    def _is_open(self, one: str, other: str) -> bool:
        network = self.mesh.network
        return not (network.direct_path(one, other).blocked or network.direct_path(other, one).blocked)

    def travel_s(self, one: str, other: str, size_bytes: float) -> float:
        """The seconds in which so many bytes get from one site to another that it has a route to."""
        paths = (self.mesh.network.direct_path(*hop) for hop in pairwise(self.route(one, other)))
        return sum(path.delay_s + size_bytes / path.bytes_per_s for path in paths)


def _is_awake(site: SimulatedSite) -> bool:
    return site.stays and site.process is not None and not site.process.stopped
