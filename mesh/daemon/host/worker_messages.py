"""Converts between the peers' protobuf messages (`peer_pb2`) and the worker's pipe messages (`mesh.protocol.worker`).

Pure.
"""

from __future__ import annotations

from mesh.common import codec
from mesh.errors import RequestError
from mesh.protocol.images import read_images
from mesh.protocol.worker import (
    AliveEvent,
    CachedRequest,
    FailureEvent,
    FetchEvent,
    HoldsEvent,
    Neighbour,
    ReportEvent,
    ResumeRequest,
    TokenEvent,
    WorkerRequest,
)
from mesh.wire.v1 import peer_pb2

#: A worker's events, other than replies to commands.
WorkerEvent = TokenEvent | FailureEvent | AliveEvent | HoldsEvent | ReportEvent | FetchEvent


def to_request(request: peer_pb2.StartRequest) -> WorkerRequest:
    """Convert a protobuf `StartRequest` into the worker's request type. Raises RequestError."""
    try:
        images = read_images(
            (
                each.start,
                each.end,
                each.columns,
                each.bidirectional,
                tuple(each.tiles),
                each.digest,
                each.image_file,
                tuple(each.tile_ends),
            )
            for each in request.images
        )
    except ValueError as error:
        raise RequestError(f"request {request.request} has {error}") from None
    return WorkerRequest(
        request=request.request,
        tokens=tuple(request.tokens),
        prompt_tokens=request.prompt_tokens,
        max_tokens=request.max_tokens,
        sampling=request.sampling,
        stop_tokens=tuple(request.stop_tokens),
        user=request.user,
        priority=request.priority,
        undrafted=request.undrafted,
        images=images,
        cache_key=request.cache_key,
    )


def to_resumed(each: peer_pb2.Resumed) -> ResumeRequest:
    """Convert a protobuf `Resumed`, which names the cache to keep from an earlier epoch, into the worker's type."""
    return ResumeRequest(each.request, each.number, tuple(each.starts), tuple(each.partial))


def to_neighbour(value: Neighbour | peer_pb2.Neighbour, *, beside: bool) -> Neighbour:
    """Convert a protobuf `Neighbour`, which describes a channel to open, into the worker's type."""
    if isinstance(value, Neighbour):
        return value
    return Neighbour(
        role=value.role,
        rank=value.rank,
        name=value.name,
        backend=value.backend,
        address=value.address,
        key=value.key,
        hello=value.hello,
        seal=value.seal,
        delay_s=value.delay_s,
        beside=beside,
        open=value.open,
    )


def from_held(each: CachedRequest) -> peer_pb2.Held:
    """Convert a worker's report of a request's cached state into protobuf, for the job's owner."""
    return peer_pb2.Held(
        request=each.request,
        number=each.seq_id,
        positions=each.positions,
        drafted=each.drafted,
        outputs=each.outputs,
        epoch=each.epoch,
        partial=each.partial,
    )


def from_event(device: str, event: WorkerEvent) -> peer_pb2.WorkerEvent:
    """Convert a worker's event into protobuf, for the job's owner. A `FetchEvent` is local, and gets no payload."""
    epoch = peer_pb2.Epoch(counter=event.epoch[0], owner=event.epoch[1])
    message = peer_pb2.WorkerEvent(device=device, epoch=epoch)
    match event:
        case TokenEvent():
            message.token.CopyFrom(
                peer_pb2.TokenEvent(
                    request=event.request,
                    index=event.index,
                    token=event.token,
                    finish_reason=event.finish_reason,
                    timings=codec.encode(event.timings),
                    logprobs=[peer_pb2.TokenLogprob(token=int(each), logprob=value) for each, value in event.logprobs],
                    prompt_logprobs=event.prompt_logprobs,
                    output=event.output,
                )
            )
        case FailureEvent():
            message.failure.CopyFrom(
                peer_pb2.FailureEvent(
                    neighbour=event.neighbour, reason=event.reason, fatal=event.fatal, request=event.request
                )
            )
        case AliveEvent():
            message.alive.CopyFrom(
                peer_pb2.AliveEvent(steps=event.steps, layers=event.layers, caught_up=event.caught_up)
            )
        case HoldsEvent():
            message.holds.CopyFrom(peer_pb2.HoldsEvent(held=map(from_held, event.held), channels=event.channels))
        case ReportEvent():
            message.report.CopyFrom(peer_pb2.ReportEvent(data=codec.encode(event.report)))
    return message
