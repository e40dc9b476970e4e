"""What a request takes along to another server, so that its prompt stays the same, and its timings and its
quarantine go on there.

A server adds a `History` to a few of the request's events, and the entry peer presents the last one. The entry peer
adds what only it knows after a loss: when the tokens came.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct

from mesh.common.codec import Malformed, decode, encode
from mesh.daemon.serving.numeric_class import Numerics
from mesh.daemon.serving.timeline import MAX_PAUSES, Seconds
from mesh.wire.v1 import mesh_pb2

if TYPE_CHECKING:
    from mesh.daemon.serving.request import Request

_Count = Annotated[int, Meta(ge=0, le=1 << 32)]


class History(Struct, array_like=True):
    """The fields are those of `Request` and of its `Timeline`."""

    tokenised_for: _Count = 0
    context: _Count = 0
    recoveries: Annotated[int, Meta(ge=0, le=900)] = 0
    breaks: _Count = 0
    acquitted: bool = False
    inexact: str = ""
    numerics: Numerics | None = None
    queued_s: Seconds = 0.0
    counted: dict[str, _Count] = {}
    pauses: Annotated[list[tuple[Seconds, Seconds, str]], Meta(max_length=MAX_PAUSES)] = []
    paused_by: str | None = None
    longest_gap_s: Seconds = 0.0
    gap_after_s: Seconds = 0.0


_OF_REQUEST = History.__struct_fields__[:7]
_OF_TIMELINE = History.__struct_fields__[7:]


def history_of(request: Request) -> bytes:
    """Serialise the history of a request."""
    own = (getattr(request, name) for name in _OF_REQUEST)
    return encode(History(*own, *(getattr(request.timeline, name) for name in _OF_TIMELINE)))


def read_history(attempt: mesh_pb2.Attempt) -> History | None:
    """The history of a request that another server has prepared; None for any other."""
    try:
        return decode(attempt.history, History) if attempt.history else None
    except Malformed:
        return None


def restore(request: Request, history: History, cause: str) -> None:
    """Give a request its past. `cause` names the loss that it has been through, if any."""
    attempt, timeline = request.message.attempt, request.timeline
    for target, names in ((request, _OF_REQUEST), (timeline, _OF_TIMELINE)):
        for name in names:
            setattr(target, name, getattr(history, name))
    timeline.counted = Counter(history.counted)
    now = timeline.started
    timeline.started = now - attempt.age_ms / 1e3
    if request.tokens and attempt.HasField("silent_ms"):
        timeline.last = max(timeline.started, now - attempt.silent_ms / 1e3)
        timeline.first = min(timeline.last, timeline.started + attempt.first_token_ms / 1e3)
    if attempt.lost:
        request.recoveries += 1
        timeline.lost(cause or f"the loss of {attempt.lost}")
