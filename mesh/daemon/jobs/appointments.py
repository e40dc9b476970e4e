"""Signed delegations that say which sites may take a job over from its owner.

An owner signs the list of its successors. A successor that takes over presents this appointment in its calls to
hosts, and publishes it with the job. So every peer can verify the new owner, whether or not the former
owner is reachable. If the job changes hands again, the next owner presents a chain of appointments.

Peers on loopback without an identity sign nothing and trust each other, as they do elsewhere.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

from mesh.common.codec import decode, encode
from mesh.daemon.jobs.ids import id_is_of

#: The longest chain of appointments that is checked. A job that changes its owner more often has no provable owner.
MAX_APPOINTMENTS: Final = 8
#: A certificate has some 500 bytes, a signature 72.
MAX_APPOINTMENT_BYTES: Final = 2048


class AppointmentSigner(Protocol):
    """The signing and verifying methods that appointments of successors need from a site's `SiteProver`."""

    def sign(self, message: bytes) -> bytes: ...
    def verify_statement(self, site: str, der: bytes, message: bytes, proof: bytes) -> bool: ...
    def is_revoked(self, der: bytes) -> bool: ...


class Appointment(NamedTuple):
    """A signed statement in which `owner` names the `successors` of one job.

    `proof` is the signature. `certificate` is the owner's, for peers that have never seen it.
    """

    owner: str
    successors: tuple[str, ...]
    proof: bytes
    certificate: bytes

    def packed(self) -> bytes:
        """Serialise the appointment as bytes for the wire."""
        return encode(self)

    @classmethod
    def read(cls, data: Any) -> Appointment:
        """Parse an appointment from the bytes that `packed` returns. Raises ValueError."""
        if type(data) is not bytes or len(data) > MAX_APPOINTMENT_BYTES:
            raise ValueError("not the size of an appointment")
        return decode(data, cls)


@dataclass(frozen=True)
class Appointments:
    """Signs and verifies, for one site, the statements by which a job's owner appoints its successors.

    Without a `prover`, signatures are neither made nor checked. `certificate` returns this site's current certificate,
    which is renewed at times.
    """

    site: str
    cluster: str = ""
    prover: AppointmentSigner | None = None
    certificate: Callable[[], bytes] = bytes
    #: See `Cluster.is_shut_out`.
    is_shut_out: Callable[[], bool] = bool

    def make(self, job: str, successors: Sequence[str]) -> bytes:
        """Sign and pack an appointment of `successors` for a job that this site owns."""
        named = tuple(successors)
        proof = b"" if self.prover is None else self.prover.sign(_message(self.cluster, job, self.site, named))
        return Appointment(self.site, named, proof, self.certificate()).packed()

    def prove(self, job: str, site: str, chain: Any) -> bool:
        """Whether `site` may own the job: it created the job's id, or a signed `chain` of appointments leads to it.

        The chain must begin with the job's first owner.
        """
        if id_is_of(job, site):
            return True
        try:
            origin = Appointment.read(chain[0]).owner if isinstance(chain, Sequence) and chain else ""
        except ValueError:
            return False
        return bool(origin) and id_is_of(job, origin) and self.leads(job, origin, site, chain)

    def leads(self, job: str, origin: str, site: str, chain: Sequence[bytes]) -> bool:
        """Whether `site` is a job's `origin`, or a signed `chain` of appointments leads from the origin to it."""
        if site == origin or len(chain) > MAX_APPOINTMENTS:
            return site == origin
        owners: Sequence[str] = (origin,)
        for packed in chain:
            try:
                found = Appointment.read(packed)
            except ValueError:
                return False
            if found.owner not in owners or not self._signed(job, found):
                return False
            owners = found.successors
        return site in owners

    def revoked_signer(self, job: str, chain: Sequence[bytes]) -> str:
        """The revoked site, maybe this one, on which this site's ownership of another's job rests; else empty."""
        if self.prover is not None and not id_is_of(job, self.site):
            if self.is_shut_out() or self.prover.is_revoked(self.certificate()):
                return self.site
            with suppress(ValueError):
                for found in map(Appointment.read, chain):
                    if self.prover.is_revoked(found.certificate):
                        return found.owner
        return ""

    def _signed(self, job: str, found: Appointment) -> bool:
        if self.prover is None:
            return True
        message = _message(self.cluster, job, found.owner, found.successors)
        return self.prover.verify_statement(found.owner, found.certificate, message, found.proof)


def shortened(chain: Sequence[bytes], site: str) -> tuple[bytes, ...]:
    """Cut a chain of appointments after the first one that names `site` as a successor.

    An earlier owner of the job may have appointed the site already.
    """
    for length, packed in enumerate(chain, start=1):
        if site in Appointment.read(packed).successors:
            return tuple(chain[:length])
    return tuple(chain)


def _message(cluster: str, job: str, owner: str, successors: Sequence[str]) -> bytes:
    return encode(["isthmus appointment", cluster, job, owner, list(successors)])
