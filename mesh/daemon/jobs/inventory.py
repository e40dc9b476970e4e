"""A host's inventory of workers, in the form that its entry "load" has in gossip and in its replies. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Any, Final

from msgspec import Meta, Struct
from msgspec.structs import asdict, astuple

from mesh.common.codec import Natural, convert
from mesh.protocol.limits import MAX_BYTES
from topology.model import MAX_GROUP
from topology.workers import Worker, WorkerState

#: So many workers fit into a gossip entry, beside the figures of as many devices. Replies list all workers.
MAX_GOSSIPED: Final = 192

_Name = Annotated[str, Meta(max_length=64)]
_Sizes = Annotated[dict[_Name, Annotated[int, Meta(ge=0, le=MAX_BYTES)]], Meta(max_length=MAX_GROUP + 1)]
_Span = tuple[Natural, Natural]


class _Row(Struct, array_like=True):
    """The fields of a `Worker`, with their bounds."""

    ring: _Name
    device: _Name
    state: WorkerState
    memory_bytes: _Sizes
    spare_bytes: _Sizes
    start: Natural
    end: Natural
    held: _Name
    kv_heads: _Span
    columns: _Span
    heads: _Span | None
    members: Annotated[tuple[_Name, ...], Meta(max_length=MAX_GROUP)]


def worker_rows(workers: Iterable[Worker]) -> list[tuple[Any, ...]]:
    """The value of the key "workers". Idle workers come last, so that a list which is cut short lacks those first."""
    ordered = sorted(workers, key=lambda worker: (worker.state is WorkerState.IDLE, worker.ring, worker.device))
    return [astuple(_Row(*(getattr(worker, name) for name in _Row.__struct_fields__))) for worker in ordered]


def read_workers(rows: Any) -> tuple[Worker, ...]:
    """The inverse of `worker_rows`. Raises Malformed."""
    return tuple(Worker(**asdict(row)) for row in convert(rows, list[_Row]))
