"""How a request has ended: its outcome and the cause. Both are labels of a metric, so their values are few. Pure."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from mesh import errors
from mesh.errors import CONTEXT_EXCEEDED, MeshError, RequestError


class Outcome(StrEnum):
    """The ways in which a request ends."""

    ANSWERED = "answered"
    REFUSED = "refused"  # a status of 400 to 499
    FAILED = "failed"
    ABANDONED = "abandoned"  # its client has gone


HANG_UP: Final = "hang-up"
#: The cause of an answer to a request that asks for no result, such as one that only loads a model.
EMPTY: Final = "empty"
_REFUSALS: Final = (
    errors.RequestError,
    errors.ModelError,
    errors.IdentityError,
    errors.NotAllowed,
    errors.JobNotFound,
    errors.PeerBusy,
    errors.QuotaExceeded,
)


def outcome_of(error: Exception) -> tuple[Outcome, str]:
    """The outcome and the cause of a request that has ended with `error`."""
    if not isinstance(error, MeshError):
        return Outcome.FAILED, "internal"
    if isinstance(error, RequestError) and error.reason == CONTEXT_EXCEEDED:
        return Outcome.REFUSED, CONTEXT_EXCEEDED
    return Outcome.REFUSED if isinstance(error, _REFUSALS) else Outcome.FAILED, error.code
