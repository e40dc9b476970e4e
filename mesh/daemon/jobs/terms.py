"""A job's term, by which hosts tell its owner from a former one. Pure.

A job begins in term 0. A successor takes it over in a higher term, and proves its right with the chain of appointments
from the job's *origin*, the site that created it. An owner with the best claim raises its term above any that a host
obeys, as after a partition or a restart. So no host ever has to go back to a lower term.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from mesh.daemon.jobs.appointments import Appointment
from mesh.errors import RequestError
from mesh.gossip.config import MAX_COUNTER
from mesh.wire.v1 import peer_pb2

#: No honest host is further ahead of an owner. Following a liar to the largest number would end all succession.
MAX_LEAD: Final = 1 << 20


class Term(NamedTuple):
    """A term's number and its `holder`, the site that owns the job in it. The name orders equal numbers."""

    number: Annotated[int, Meta(ge=0, le=MAX_COUNTER)]
    holder: str


def term_of(epoch: peer_pb2.Epoch) -> Term:
    """The term in which a call is made."""
    return Term(epoch.term, epoch.owner)


def origin_of(epoch: peer_pb2.Epoch) -> str:
    """The origin that a call names for its job, without checking the signatures. Raises RequestError."""
    try:
        return Appointment.read(epoch.appointments[0]).owner if epoch.appointments else epoch.owner
    except ValueError as error:
        raise RequestError(f"the appointment is {error}") from None


def raised(own: Term, obeyed: Iterable[Term]) -> int:
    """The lowest number from `own` on whose term is below none of those that hosts have reported."""
    ahead = (term for term in obeyed if own < term and term.number - own.number <= MAX_LEAD)
    return max((term.number + (term.holder != own.holder) for term in ahead), default=own.number)
