"""Validates every number, name and list in requests to the gRPC service `Peer`, before they are used.

One table holds the bounds by field name, because a name means the same in every message. A field missing from the table
is rejected, so that a new one cannot be forgotten (`tests/host/test_requests.py`).
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from mesh.common.codec import convert, decode
from mesh.daemon.host.prefixes import MAX_ENTRY_BYTES, MAX_PATHS
from mesh.daemon.host.weights.sharing import KEY_BYTES
from mesh.daemon.jobs.appointments import MAX_APPOINTMENT_BYTES, MAX_APPOINTMENTS
from mesh.errors import NotAllowed, RequestError
from mesh.gossip.config import MAX_COUNTER, MAX_STREAM_BYTES
from mesh.models.head_files import MAX_LAYERS, MAX_TAPS
from mesh.protocol.assignment import Assignment, grouped
from mesh.protocol.limits import MAX_DELAY_S, MAX_PROGRAM_BYTES, MAX_TOKENS
from mesh.protocol.samples import MAX_SAMPLE_BYTES
from mesh.version import PROTOCOL, THIS_RELEASE
from topology.constraints import PRIORITIES
from topology.model import MAX_ADAPTERS

#: The prefix of the service's full method names.
PEER = "/mesh.wire.v1.Peer/"
#: Names of jobs, sites, devices and so on. Without "/", which joins two of them.
_WORD = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:#-]*")


class FieldBounds(NamedTuple):
    """The allowed range of a request field: of a number's value, or of the length of a string or bytes."""

    minimum: float
    maximum: float
    #: The most entries that a list or a map may have.
    max_items: int = 1
    #: Whether a string may be any printable text, and not only a name.
    free: bool = False


#: The highest sequence id: `mesh.worker.ring.frames` stores ids in 63 bits.
MAX_SEQ_ID: Final = 2**63 - 1
_NAME = FieldBounds(1, 63)
#: Field -> its bounds.
FIELDS: Mapping[str, FieldBounds] = MappingProxyType(
    {
        # names
        "job": FieldBounds(1, 64),
        "by": FieldBounds(1, 64),
        "device": FieldBounds(1, 64),
        "sites": FieldBounds(1, 63, max_items=256),
        "users": FieldBounds(1, 128, free=True, max_items=256),
        "guests": FieldBounds(1, 128, free=True, max_items=256),
        "keep": FieldBounds(1, 64, max_items=1024),
        "suspect": FieldBounds(0, 64),
        "failed_group": FieldBounds(0, 64),
        "group_failure": FieldBounds(0, 1024, free=True),
        "request": FieldBounds(1, 128),
        "content": FieldBounds(1, 64),
        "id": FieldBounds(1, 64),
        "session": FieldBounds(1, 64),
        "server": FieldBounds(0, 63),
        "lost": FieldBounds(0, 63),
        "holder": _NAME,
        "owner": _NAME,
        "site": _NAME,
        "other": _NAME,
        "via": FieldBounds(0, 63),
        "predecessor": FieldBounds(0, 63),
        "appointments": FieldBounds(1, MAX_APPOINTMENT_BYTES, max_items=MAX_APPOINTMENTS),
        "only_idle": FieldBounds(0, 1),
        "all_rings": FieldBounds(0, 1),
        "ends": FieldBounds(0, 1),
        "is_ready": FieldBounds(0, 1),
        "is_mirrored": FieldBounds(0, 1),
        "wants_weights": FieldBounds(0, 1),
        "preparing": FieldBounds(0, 1),
        "workload": FieldBounds(0, 16),
        "user": FieldBounds(0, 256, free=True),
        "role": FieldBounds(1, 16),
        "backend": FieldBounds(1, 16),
        "backends": FieldBounds(1, 16, max_items=8),
        "name": FieldBounds(1, 1024, free=True),  # `site/device`, or a model's
        "path": FieldBounds(1, 256, free=True),
        "paths": FieldBounds(1, 256, max_items=MAX_PATHS, free=True),
        # bytes
        "address": FieldBounds(0, 1024),
        "addresses": FieldBounds(0, 1024, max_items=8),
        "assignment": FieldBounds(1, 16 << 10),
        "shard": FieldBounds(0, 16 << 10),
        "data": FieldBounds(0, 2 * MAX_STREAM_BYTES),  # gossip has the exact bound
        "hello": FieldBounds(0, 256),
        "key": FieldBounds(32, 32),
        "job_key": FieldBounds(0, KEY_BYTES),
        "root": FieldBounds(32, 32),
        "weights": FieldBounds(0, 64 << 10),
        "draft_weights": FieldBounds(0, 64 << 10),
        "adapter_weights": FieldBounds(0, 64 << 10, max_items=MAX_ADAPTERS),
        "listing": FieldBounds(1, 512 << 10),
        "blocks": FieldBounds(0, 2 << 20),  # a bit for each MiB of a model
        "config": FieldBounds(1, 8 << 20),
        "program": FieldBounds(0, MAX_PROGRAM_BYTES),
        "sample": FieldBounds(0, MAX_SAMPLE_BYTES),
        # numbers
        "counter": FieldBounds(0, MAX_COUNTER),
        "term": FieldBounds(0, MAX_COUNTER),
        "version": FieldBounds(0, MAX_COUNTER),
        "offset": FieldBounds(0, MAX_ENTRY_BYTES),
        "rank": FieldBounds(0, 1023),
        "delay_s": FieldBounds(0, MAX_DELAY_S),
        "priority": FieldBounds(*PRIORITIES),
        "number": FieldBounds(0, MAX_SEQ_ID),
        "starts": FieldBounds(0, MAX_TOKENS, max_items=4096),
        "partial": FieldBounds(0, MAX_TOKENS, max_items=4096),
        "end": FieldBounds(1, MAX_TOKENS),
        "seal": FieldBounds(0, 1),
        "late": FieldBounds(0, 1),
        "spare": FieldBounds(0, 1),
        "grows": FieldBounds(0, 1),
        "switched": FieldBounds(0, 1),
        "open": FieldBounds(0, 1),
        "state": FieldBounds(0, 1),
        "held_only": FieldBounds(0, 1),
        "download": FieldBounds(0, 1),
        "files": FieldBounds(0, 4095, max_items=4096),
        # nested messages
        "epoch": FieldBounds(0, 0),
        "title": FieldBounds(0, 0),
        "training": FieldBounds(0, 0),
        "neighbours": FieldBounds(0, 0, max_items=1024),
        "resumed": FieldBounds(0, 0, max_items=1024),
        "rings": FieldBounds(0, 0, max_items=1024),
    }
)
#: Fields that name the caller: they must contain the authenticated name.
CALLER_FIELDS = frozenset(
    {"Epoch.owner", "DisplaceRequest.owner", "RerouteRequest.owner", "ReportsRequest.owner", "WeightsRequest.site"}
)


def check(request: Message, caller: str) -> None:
    """Validate a request. `caller` is the authenticated site that sent it.

    Raises RequestError if a field is out of bounds, NotAllowed if the request claims to be from another site.
    """
    for field in request.DESCRIPTOR.fields:
        value = getattr(request, field.name)
        bounds = FIELDS.get(field.name)
        if bounds is None:
            raise RequestError(f"{field.full_name} has no bounds here")
        if field.is_repeated and len(value) > bounds.max_items:
            raise RequestError(f"{field.name} has {len(value)} entries: the most is {bounds.max_items}")
        for each in _entries(field, value):
            if isinstance(each, Message):
                check(each, caller)
            else:
                _within(field.name, each, bounds)
        if f"{request.DESCRIPTOR.name}.{field.name}" in CALLER_FIELDS and value != caller:
            raise NotAllowed(f"{caller} asks in the name of {value}: a site may only speak for itself")


def _entries(field: Any, value: Any) -> Iterable[Any]:
    """The values to validate in a protobuf field: its single value, a list's items, or a map's keys and values."""
    if not field.is_repeated:
        return (value,)
    return (*value.keys(), *value.values()) if isinstance(value, Mapping) else value


def _within(name: str, value: Any, bounds: FieldBounds) -> None:
    size = len(value) if isinstance(value, str | bytes) else value
    if not bounds.minimum <= size <= bounds.maximum:  # also rejects NaN
        what = f"the length of {name}" if isinstance(value, str | bytes) else name
        raise RequestError(f"{what} is {size}: it must lie between {bounds.minimum:g} and {bounds.maximum:g}")
    if isinstance(value, str) and value and not (value.isprintable() if bounds.free else _WORD.fullmatch(value)):
        raise RequestError(f"{name} has characters that names cannot have: {value!r:.80}")


def read_assignment(packed: bytes, job: str, epoch: tuple[int, str]) -> Assignment:
    """Parse and validate the assignment in a `PrepareRequest`, using the request's own `job` and `epoch`.

    The device, the threads and `prefix_folder` are left for this peer to fill in. Raises RequestError.
    """
    try:
        document = decode(packed, dict[str, Any])
        found = _assignment(document, job, epoch)
        if document.get("draft") is not None:
            found = replace(found, draft=_assignment(document["draft"], job, (0, "")))
        if found.draft is not None and (found.drafting.head_model or found.draft.drafting.head_model):
            raise ValueError("it has both a draft model and a head's file")
    except (ValueError, TypeError) as error:
        raise RequestError(f"the assignment is invalid: {error}") from None
    if document.get("protocol") != PROTOCOL:
        raise RequestError(f"the ring speaks protocol {document.get('protocol')}, and this site runs {THIS_RELEASE}")
    return found


def _assignment(document: Mapping[str, Any], job: str, epoch: tuple[int, str]) -> Assignment:
    """Parse and validate one worker's shard assignment, ignoring the draft model's assignment nested in it."""
    local = {"device": "", "ggml_device": "", "threads": 0, "prefix_folder": (), "whole_models": False}
    local |= {"ggml_members": ()}
    found = convert(grouped({**document, "job": job, "epoch": epoch, "draft": None, **local}), Assignment)
    spans = (
        (found.start, found.end),
        found.shard.kv_heads,
        found.shard.columns,
        found.shard.vocabulary,
        found.shard.heads or (0, 0),
    )
    if any(start > stop for start, stop in spans) or found.stage >= found.stages or found.rank >= found.size:
        raise ValueError("its layers, stage or rank lie outside the plan")
    if len(found.drafting.taps) > MAX_TAPS or not all(1 <= layer <= MAX_LAYERS for layer in found.drafting.taps):
        raise ValueError("its taps lie outside the model")
    names = (
        found.model,
        found.content,
        found.drafting.head_model,
        found.drafting.head_content,
        *map("".join, found.adapters),
    )
    if not all(text.isprintable() for text in names):
        raise ValueError("its model has characters that names cannot have")
    return found
