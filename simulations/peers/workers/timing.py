"""The time that a simulated stage takes, by the planner's cost model on the true devices and links.

Real collectives block, which a simulated worker cannot. So each shard spends the time of its stage's all-reduces, and
rank 0 begins no step while another shard could not take part in it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import permutations

from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import BatchSlice
from simulations.peers.stand_ins import named
from simulations.peers.virtual.network import VirtualPath
from simulations.peers.workers.fabric import VirtualPipe
from simulations.peers.workers.habits import DOZES_AFTER_S, GpuHabits
from simulations.peers.workers.process import SimulatedWorker
from topology.cost.weights import spanned_bytes
from topology.model import ModelSpec
from topology.network.paths import MAX_LINK_BANDWIDTH
from topology.plan import Shard, Stage
from topology.snapshot import Link, Snapshot
from topology.step_cost import StageCost, StepTime, stage_cost


def stage_of(model: ModelSpec, shards: Mapping[SimulatedWorker, Assignment]) -> Stage:
    """The stage of a plan from which these workers have their assignments."""
    ranked = sorted(shards.items(), key=lambda item: item[1].rank)
    first = ranked[0][1]
    layers = model.layers_between(0, first.start), model.layers_between(0, first.end)
    own = tuple(_shard(model, worker, assignment) for worker, assignment in ranked)
    if first.members:
        names = (own[0].device, *first.members)
        own = tuple(replace(own[0], device=name, group_size=len(names)) for name in names)
    return Stage(*layers, own)


def _shard(model: ModelSpec, worker: SimulatedWorker, assignment: Assignment) -> Shard:
    own_format = next((form.name for form in model.formats if form.own and form.backend == assignment.backend), "")
    name = worker.device.partition("/")[2]
    device = next(device for device in worker.world.sites[worker.site].devices if device.name == name)
    return Shard(
        site=worker.site,
        device=name,
        kv_heads=assignment.shard.kv_heads,
        columns=assignment.shard.columns,
        vocabulary=assignment.shard.vocabulary,
        memory_bytes=assignment.memory_bytes,
        dtype=assignment.dtype,
        heads=assignment.shard.heads,
        backend=assignment.backend,
        format=assignment.format or own_format,
        host_experts=model.layers_between(assignment.start, assignment.start + assignment.host_experts),
        host=device.host,
    )


class SimulatedGroup:
    """The `shards` of a stage as one of them, the `worker`, sees them. It stands in for `TimedGroup`.

    `pipes` lead to the other shards. A stage on one device is a group of one.
    """

    def __init__(
        self,
        worker: SimulatedWorker,
        shards: Mapping[SimulatedWorker, Assignment],
        pipes: Mapping[SimulatedWorker, VirtualPipe],
    ) -> None:
        #: The seconds spent in collectives, which include the wait for slower shards.
        self.spent_s = 0.0
        self._worker = worker
        self._pipes = pipes
        own = next(d for d in worker.world.sites[worker.site].devices if f"{worker.site}/{d.name}" == worker.device)
        self.habits = GpuHabits() if own.kind == "cpu" else worker.world.habits
        self._computed_at_s = -math.inf
        #: Whether the stage waits for other stages between its steps.
        self._waits = shards[worker].stages > 1
        self._model = named(worker.world.models, shards[worker].model)
        self.stage = stage_of(self._model, shards)
        sizes = {shard.key: spanned_bytes(self._model, shard.spans(self._model)) for shard in self.stage.shards}
        speeds = {f"{s.site}/{d.name}": d.memory_bandwidth for s in shards for d in worker.world.sites[s.site].devices}
        times_s = {device: size / speeds[device] for device, size in sizes.items()}
        #: The share of the stage's computing time in which each device computes while all are healthy.
        self._busy = {device: seconds / max(times_s.values()) for device, seconds in times_s.items()}
        self._sites = sorted({shard.site for shard in shards})
        self._pairs = list(permutations(self._sites, 2))
        #: The stage's cost for each state that its links have been in.
        self._costs: dict[tuple[VirtualPath, ...], StageCost] = {}

    def compute(self, parts: Sequence[BatchSlice], cells: int = 0) -> None:
        """Have the worker spend the time of one step. Each row's attention reads at least `cells`."""
        rows = [(part.num_tokens, max(part.position, cells)) for part in parts]
        cost = self._cost()
        step = cost.step(rows, sum(part.num_logits for part in parts))
        slowdowns = self._worker.world.slowdowns
        slowest = max(busy * slowdowns.get(device, 1.0) for device, busy in self._busy.items())
        own = self._busy[self._worker.device] * slowdowns.get(self._worker.device, 1.0)
        if self.stage.is_group:  # its worker cannot tell its sums from computing
            step, own = StepTime(step.compute_s * slowest + step.all_reduce_s, 0.0), 1.0
        has_dozed = self._worker.now_s() - self._computed_at_s >= DOZES_AFTER_S
        waking_s = (cost.waking_s if self._waits else 0.0) + has_dozed * self.habits.waking_s
        self._worker.compute(step.compute_s * own + waking_s)
        self._computed_at_s = self._worker.now_s()
        if self._waits:
            self._worker.spend(self._worker.world.overheads.hop_s)
        if self._pipes:
            waiting_s = step.all_reduce_s + step.compute_s * (slowest - own)
            self._worker.spend(waiting_s)
            self.spent_s += waiting_s

    def _cost(self) -> StageCost:
        world = self._worker.world
        paths = tuple(world.network.path(*pair) for pair in self._pairs)
        if paths not in self._costs:
            links = tuple(_link(*pair, path) for pair, path in zip(self._pairs, paths, strict=True))
            snapshot = Snapshot(tuple(world.sites[name] for name in self._sites), links)
            self._costs[paths] = stage_cost(snapshot, self._model, self.stage)
        return self._costs[paths]

    def would_hang(self) -> bool:
        """Whether an all-reduce would wait for a silent shard. The pipe to that shard then begins to time out."""
        if not all(pipe.is_open for pipe in self._pipes.values()):
            return False  # it would fail at once, and the ring has to notice that
        network, site = self._worker.world.network, self._worker.site
        for other, pipe in self._pipes.items():
            if not (other.runs and network.reaches(site, other.site) and network.reaches(other.site, site)):
                pipe.keep_alive()
                return True
        return False

    def meet(self) -> None:
        """Do nothing: simulated shards need no library for their collectives."""

    def close(self) -> None:
        """Forget the other shards."""
        self._pipes = {}


def _link(source: str, target: str, path: VirtualPath) -> Link:
    bandwidth = min(path.bytes_per_s, MAX_LINK_BANDWIDTH)
    return Link(source, target, 2 * path.delay_s, loss=path.loss, bandwidth=bandwidth, directed=True)
