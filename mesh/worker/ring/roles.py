"""Derives a worker's role from the neighbours in a `Connect`: shard of the ring, standby, or neither yet. Pure."""

from __future__ import annotations

from mesh.errors import WorkerError
from mesh.protocol.assignment import Assignment
from mesh.protocol.worker import BACKGROUND_ROLES, Connect
from mesh.worker.ring.links import Follower


def is_background(command: Connect) -> bool:
    """Whether the command opens only background channels, such as to standbys, so that the ring keeps running."""
    return any(command.neighbours) and all(each.role in BACKGROUND_ROLES for each in command.neighbours)


def followers(command: Connect) -> list[Follower]:
    """Return the neighbours in the command that mirror a stage."""
    return [Follower(each.rank, each.name) for each in command.neighbours if each.role == "shadow"]


def has_prefiller(command: Connect) -> bool:
    """Whether the command connects a first stage to its prefiller."""
    return any(each.role == "prefiller" for each in command.neighbours)


def stands_by(command: Connect) -> bool:
    """Whether the worker is to be a hot standby: it gets the mirrored stage's inputs, and has no next stage."""
    return [each.role for each in command.neighbours if each.role not in {*BACKGROUND_ROLES, "shard"}] == ["previous"]


def check_roles(assignment: Assignment, command: Connect) -> None:
    """Raise WorkerError unless the command lists exactly the neighbours that this shard, or a standby, needs."""
    ring = {"next", "previous"} if assignment.rank0 and assignment.stages > 1 else set()
    neighbours = command.neighbours
    if stands_by(command) and assignment.rank0:
        ring, neighbours = {"previous"}, tuple(each for each in neighbours if each.role not in BACKGROUND_ROLES)
    others = (rank for rank in range(assignment.size) if rank != assignment.rank)
    wanted = {(role, 0) for role in ring} | {("shard", rank) for rank in others}
    given = {(each.role, each.rank if each.role == "shard" else 0) for each in neighbours}
    if given != wanted or len(given) != len(neighbours):
        raise WorkerError(
            f"stage {assignment.stage} rank {assignment.rank} needs the neighbours {sorted(wanted)}, "
            f"was given {sorted(given)}"
        )
