"""How an error of `mesh.errors` crosses gRPC: its code in the trailing metadata, its message in the details.

The gRPC status code beside it serves foreign clients, proxies and metrics; our own client reads the metadata only, so
two errors may share a status code and stay two classes.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import grpc

from mesh import errors
from mesh.errors import one_line
from mesh.wire.release import RELEASE_HEADER

__all__ = ["ending", "one_line", "read_details", "status_of"]

#: Key of the trailing metadata that carries `MeshError.code`.
METADATA_KEY = "mesh-error"
#: The metadata key of each attribute of an error that crosses gRPC.
DETAIL_KEYS = {"field": "mesh-error-field", "reason": "mesh-error-reason", "retry_after_s": "mesh-error-retry-after"}

#: Longest message sent. gRPC refuses trailers over 8 KiB, and percent encoding can triple a byte.
MAX_MESSAGE_BYTES = 2048

STATUS: dict[type[errors.MeshError], grpc.StatusCode] = {
    errors.ConfigError: grpc.StatusCode.INVALID_ARGUMENT,
    errors.RequestError: grpc.StatusCode.INVALID_ARGUMENT,
    errors.ModelError: grpc.StatusCode.INVALID_ARGUMENT,
    errors.PlanError: grpc.StatusCode.FAILED_PRECONDITION,
    errors.JobNotFound: grpc.StatusCode.NOT_FOUND,
    errors.JobFailed: grpc.StatusCode.ABORTED,
    errors.JobCancelled: grpc.StatusCode.CANCELLED,
    errors.WorkerError: grpc.StatusCode.ABORTED,
    errors.PeerUnreachable: grpc.StatusCode.UNAVAILABLE,
    errors.DeadlineExceeded: grpc.StatusCode.DEADLINE_EXCEEDED,
    errors.IdentityRequired: grpc.StatusCode.PERMISSION_DENIED,
    errors.IdentityError: grpc.StatusCode.UNAUTHENTICATED,
    errors.NotAllowed: grpc.StatusCode.PERMISSION_DENIED,
    errors.PeerBusy: grpc.StatusCode.RESOURCE_EXHAUSTED,
    errors.QuotaExceeded: grpc.StatusCode.RESOURCE_EXHAUSTED,
}


def status_of(error: errors.MeshError) -> grpc.StatusCode:
    """The gRPC status code that comes nearest to `error`; UNKNOWN where none does."""
    return next((STATUS[cls] for cls in type(error).__mro__ if cls in STATUS), grpc.StatusCode.UNKNOWN)


def ending(error: errors.MeshError) -> tuple[grpc.StatusCode, str, tuple[tuple[str, str], ...]]:
    """Status, details and trailing metadata of an RPC that ends with `error`: the arguments of gRPC's `abort`.

    The client raises the same class with the same message (cut at `MAX_MESSAGE_BYTES`).
    """
    message = one_line(error).encode()[:MAX_MESSAGE_BYTES].decode(errors="ignore")
    details = [(key, str(getattr(error, name, "") or "")) for name, key in DETAIL_KEYS.items()]
    plain = [(key, value) for key, value in details if value.isascii() and (value.isidentifier() or value.isdecimal())]
    return status_of(error), message, ((METADATA_KEY, error.code), RELEASE_HEADER, *plain)


def read_details(error: errors.MeshError, metadata: Iterable[Any] | None) -> None:
    """Set the attributes of `error` that `ending` put into the trailing metadata. Absent ones keep their defaults."""
    sent = {key: str(value) for key, value in metadata or ()}
    details = {name: sent.get(key, "") for name, key in DETAIL_KEYS.items()}
    if isinstance(error, errors.RequestError):
        error.field, error.reason = details["field"], details["reason"]
    elif isinstance(error, errors.WorkerError | errors.JobCancelled | errors.ModelError):
        error.reason = details["reason"]
    elif (
        isinstance(error, errors.QuotaExceeded | errors.PeerBusy) and (seconds := details["retry_after_s"]).isdecimal()
    ):
        error.retry_after_s = int(seconds[:9])
