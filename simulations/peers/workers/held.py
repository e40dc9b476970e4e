"""What simulated workers truly hold, in terms that do not depend on how the product manages them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from mesh.daemon.jobs.ids import job_of_ring
from mesh.protocol.assignment import Assignment
from simulations.peers.stand_ins import named
from simulations.peers.workers.process import SimulatedWorker, WorkerWorld
from simulations.peers.workers.serving import ServingLoop
from simulations.peers.workers.timing import stage_of
from topology.model import ModelSpec
from topology.plan import Stage


class HeldShard(NamedTuple):
    """The weights that a `worker` has loaded for the job with the id `job`, or is loading."""

    worker: SimulatedWorker
    job: str
    model: ModelSpec
    #: Its layers, with only its own shards: one, or one for each GPU of a group.
    own: Stage
    #: Its stage with all shards; None while it has not met the workers of the other shards.
    stage: Stage | None
    #: The longest text that its KV cache has room for.
    context: int
    #: The memory that it takes, by `site/device`.
    memory_bytes: dict[str, int]
    #: Whether it is part of a ring that is connected, and has not broken.
    is_connected: bool


def job_of(name: str) -> str:
    """The id of the job whose workers run under this name."""
    return job_of_ring(name.partition("/")[2])


def assignments(floor: WorkerWorld) -> Iterator[tuple[SimulatedWorker, Assignment]]:
    """Yield each worker that has loaded a shard or is loading one, with that shard."""
    for worker in floor.workers:
        if isinstance(worker.loop, ServingLoop) and worker.loop.assignment is not None:
            yield worker, worker.loop.assignment


def bytes_by_device(worker: SimulatedWorker, assignment: Assignment) -> dict[str, int]:
    """The memory that a worker's shard takes, by `site/device`."""
    members = {f"{worker.site}/{name}": assignment.member_bytes for name in assignment.members}
    return {worker.device: assignment.memory_bytes, **members}


def held_shards(floor: WorkerWorld) -> Iterator[HeldShard]:
    """Yield the shard of each worker that serves a model, or is about to."""
    for worker, assignment in assignments(floor):
        assert isinstance(worker.loop, ServingLoop)
        model = named(floor.models, assignment.model)
        own, is_connected = stage_of(model, {worker: assignment}), worker.loop.shard is not None
        stage = own if assignment.size == 1 else worker.loop.group_stage if is_connected else None
        memory_bytes = bytes_by_device(worker, assignment)
        yield HeldShard(worker, job_of(worker.job), model, own, stage, assignment.context, memory_bytes, is_connected)
