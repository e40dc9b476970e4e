"""Converts a failed RPC to the error class that the peer raised, or to one that says why there was no answer."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Any

import grpc

from mesh.errors import (
    BY_ADDRESS,
    BY_CODE,
    ConfigError,
    DeadlineExceeded,
    IdentityError,
    MeshError,
    PeerBusy,
    PeerUnreachable,
    RequestError,
)
from mesh.rpc.proxy import shown_address, split_ticket
from mesh.version import VERSION
from mesh.wire.errors import METADATA_KEY, one_line, read_details
from mesh.wire.release import with_release

#: gRPC has one status for a refusal, a reset and a silence. These words of its own and of the system mean the last.
_SILENCE = re.compile("timeout|timed out|deadline|unreachable|no route", re.IGNORECASE)


class ConnectionLost(PeerUnreachable):
    """The peer is gone or unreachable. The request can be retried at another peer."""


class Unanswered(ConnectionLost):
    """A call got no answer, for a reason that is not known yet. `mesh.rpc.diagnosis` finds the reason."""


class BrokenOff(Unanswered):
    """The peer is there, and yet its connection ended before the call was answered."""


class Silence(PeerUnreachable):
    """Nothing came back, not even a refusal. The peer may be well, and only the line to it down."""


class ConnectionSilent(ConnectionLost, Silence):
    """A connection timed out."""


class UnansweredSilence(Unanswered, ConnectionSilent):
    """A connection timed out before its call had any answer."""


class RpcFailure(grpc.RpcError, grpc.Call):
    """A failed call in gRPC's own form: an exception that also implements `grpc.Call`."""

    def __init__(self, status: grpc.StatusCode, details: str, metadata: Iterable[tuple[str, str]] = ()) -> None:
        super().__init__(f"{status.name}: {details}")
        self._details = status, details, tuple(metadata)

    def code(self) -> grpc.StatusCode:
        return self._details[0]

    def details(self) -> str:
        return self._details[1]

    def trailing_metadata(self) -> Any:
        return self._details[2]

    def initial_metadata(self) -> Any:
        return ()

    def add_callback(self, callback: Callable[[], None]) -> bool:
        return False

    def is_active(self) -> bool:
        return False

    def time_remaining(self) -> float:
        return 0.0

    def cancel(self) -> bool:
        return False


def unreachable(address: str) -> PeerUnreachable:
    """Build the error for an address where nothing listens."""
    if split_ticket(address)[0]:
        return Unanswered(f"nobody answers at {shown_address(address)}: is that site up and connected?")
    return Unanswered(
        f"nobody answers at {address}: start a peer there with `mesh up -d`, or name another {BY_ADDRESS}"
    )


def silent(address: str, what: str, deadline_s: float) -> DeadlineExceeded:
    """Build the error for a peer that is reachable but did not answer the call `what` in time."""
    return DeadlineExceeded(f"the peer at {address} did not answer {what} within {deadline_s:g} s")


def from_rpc(error: grpc.RpcError, address: str, what: str, deadline_s: float, *, begun: bool = False) -> MeshError:
    """Convert the gRPC error of a call to `address` to a `MeshError`. `what` names the call in the message.

    An error that the peer raised itself keeps its class and message. `begun` means that the call had already delivered
    a reply, so a failure is reported as a broken connection rather than an absent peer.
    """
    status, details, code = _parts(error)
    called, address = address, shown_address(address)
    if code is not None:
        kind = BY_CODE.get(code, MeshError)
        # These errors may be due to a version mismatch, so mention the peer's release if it differs.
        doubtful = kind in (RequestError, ConfigError, IdentityError, MeshError) and isinstance(error, grpc.Call)
        raised = kind(with_release(details, error.trailing_metadata()) if doubtful else details)
        if isinstance(error, grpc.Call):
            read_details(raised, error.trailing_metadata())
        return raised
    if status is grpc.StatusCode.UNAVAILABLE:
        if "too many pings" in details.lower().replace("_", " "):  # peers allow any number
            return ConnectionLost(f"what answers at {address} refuses the pings of Isthmus: it is a proxy, not a peer")
        is_silence = bool(_SILENCE.search(details))
        if begun:
            lost = ConnectionSilent if is_silence else ConnectionLost
            return lost(f"the connection to the peer at {address} broke during {what}: is it still running?")
        return UnansweredSilence(str(unreachable(called))) if is_silence else unreachable(called)
    if status is grpc.StatusCode.DEADLINE_EXCEEDED:
        return silent(address, what, deadline_s)
    if status is grpc.StatusCode.CANCELLED:  # gRPC's answer to calls that still wait for a handler when a server stops
        return ConnectionLost(f"the peer at {address} dropped {what}: is it still running?")
    if status is grpc.StatusCode.RESOURCE_EXHAUSTED:
        if "larger than max" in details:  # gRPC's message when the receiver's size limit is exceeded
            return RequestError(f"{what} is larger than what the peer at {address} takes: {details}")
        return PeerBusy(f"the peer at {address} cannot take {what}: it serves as many as it can; try again later")
    if status is grpc.StatusCode.UNIMPLEMENTED:
        return MeshError(
            f"what answers at {address} does not know {what}: it is not a peer, or has another version than {VERSION}"
        )
    name = status.name if status is not None else "UNKNOWN"
    return MeshError(f"{what} failed in the peer at {address}: {details or name} ({name})")


def _parts(error: grpc.RpcError) -> tuple[grpc.StatusCode | None, str, str | None]:
    """Extract the status, one-line details and mesh error code from a gRPC error, which is usually a `grpc.Call`."""
    if not isinstance(error, grpc.Call):
        return None, one_line(error), None
    code = next((value for key, value in error.trailing_metadata() or () if key == METADATA_KEY), None)
    if isinstance(code, bytes):
        code = code.decode(errors="replace")
    return error.code(), one_line(error.details() or ""), code
