"""Requests to this package's processes, in the format of `mesh.processes.pipe_calls`, and a link probe's messages."""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta, Struct

from transport.place import BindAddress

_Seconds = Annotated[float, Meta(gt=0, le=60)]


class LinkRequest(Struct, tag=True):
    """The arguments of one operation."""

    def message(self) -> dict[str, Any]:
        """The request without its id."""
        return {"op": type(self).__name__, "body": self}


class ListenForProbe(LinkRequest):
    """Listen over those of `backends` that work here, and report the addresses."""

    backends: list[str]
    place: BindAddress


class RunProbe(LinkRequest):
    """Connect to `addresses`, and accept one channel at each listener. One end `measures`, and the other answers."""

    key: bytes
    limit_s: _Seconds
    measures: bool
    addresses: dict[str, bytes] = {}


class Figures(Struct, frozen=True):
    """The measurement of one backend over one link: a ping's median round trip, and a burst's bytes and seconds."""

    rtt_s: _Seconds
    size_bytes: Annotated[int, Meta(ge=0)]
    seconds: Annotated[float, Meta(ge=0, le=60)]


class ProbeReport(Struct):
    """The reply to both requests: what the process has so far, by backend."""

    addresses: dict[str, bytes] = {}
    figures: dict[str, Figures] = {}
    failures: dict[str, str] = {}
