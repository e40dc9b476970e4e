"""Chooses the next peer to try when a client's peer is lost. Pure: the clients make the calls."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from mesh.errors import (
    IdentityError,
    JobNotFound,
    MeshError,
    ModelError,
    NotAllowed,
    PeerBusy,
    PeerUnreachable,
    PlanError,
)
from mesh.rpc.errors import ConnectionLost

#: How long a client tries to find a peer that answers or resumes its stream. A job whose owner is lost has a new owner
#: after three seconds, or after eight if its first successor is lost as well.
LOOK_S: Final = 15.0
#: The back-off after all peers were tried. It doubles each round: a site may be lost with thousands of streams.
ROUND_S, LONGEST_ROUND_S = 0.1, 0.8
#: The pause between rounds once a peer has refused a submission: each attempt makes it plan.
REFUSED_ROUND_S: Final = 3.0

#: How many peers a client remembers: twice as many as one peer names (`mesh.daemon.network.view.MAX_OTHERS`).
MAX_KNOWN: Final = 16

#: Errors after which the next peer is tried: this one is unreachable too, busy, or does not know the user.
_NOT_THERE: Final = (PeerUnreachable, IdentityError, PeerBusy)
#: The same for a call that follows a job, whose new owner a peer may not know yet.
_NOT_YET: Final = (*_NOT_THERE, JobNotFound, NotAllowed)


class PeerCandidates:
    """The failover state of one call: the peers to try, the current one first. `now` is in seconds of any clock."""

    def __init__(
        self, address: str, others: Iterable[str] = (), *, follows: bool = True, only: tuple[str, ...] = ()
    ) -> None:
        """Start at the peer at `address`, with `others` as fallbacks.

        `follows` means that the call concerns a job, which may have moved to another peer. If `only` names peers,
        they are the fallbacks, whichever others become known.
        """
        self._only = only
        self._not_there = _NOT_YET if follows else _NOT_THERE
        self._known = tuple(dict.fromkeys((address, *(only or others))))
        self._next = 0
        self._until: float | None = None
        self._first: MeshError | None = None

    def learn(self, address: str, others: Iterable[str]) -> tuple[str, ...]:
        """Record that the peer at `address` serves the stream and listed `others`, nearest first. Returns all known
        peers.

        Previously known peers are kept at the end: a peer that is down now may be back when the current one is lost.
        """
        self._known = tuple(dict.fromkeys((address, *(self._only or others), *self._known)))[:MAX_KNOWN]
        return self._known

    def arrived(self) -> None:
        """Reset the failover deadline and the stored error, because a message has arrived."""
        self._until = self._first = None

    def may_go_on(self, error: MeshError, now: float) -> bool:
        """Whether the call should fail over to another peer after `error`. Stores the first error for `why`."""
        if self._until is None:
            unknown_job = isinstance(error, JobNotFound) and isinstance(error, self._not_there)
            if not (isinstance(error, ConnectionLost) or unknown_job) or len(self._known) < 2:
                return False
            self._until, self._first, self._next = now + LOOK_S, error, 0
        # A peer that has just handed the job over, or has just restarted, may be the only one not to know it. But the
        # job may also have ended, so each other peer is asked once.
        if isinstance(self._first, JobNotFound) and self._next >= len(self._known) - 1:
            return False
        return isinstance(error, self._not_there) and now < self._until

    def following(self) -> tuple[str, float]:
        """Advance to the next peer. Returns its address and the seconds to wait before trying it."""
        self._next += 1
        rounds, place = divmod(self._next, len(self._known))
        return self._known[place], 0.0 if place else min(ROUND_S * 2 ** (rounds - 1), LONGEST_ROUND_S)

    def why(self, error: MeshError) -> MeshError:
        """The error to raise when failover gives up: the original loss rather than the last candidate's refusal."""
        return self._first if self._first is not None and isinstance(error, self._not_there) else error


class SubmissionCandidates(PeerCandidates):
    """The failover state of a call that starts a job.

    The lost peer may have started the job. Another peer may be cut off from it, and refuse for lack of its memory or
    its files. So such a refusal stands only after `LOOK_S`, in which the lost peer may answer, or the two may meet.
    """

    _refusal: MeshError | None = None

    def may_go_on(self, error: MeshError, now: float) -> bool:
        """See `PeerCandidates.may_go_on`."""
        if self._until is not None and self._is_doubtful(error):
            self._refusal = error
            return now < self._until
        # After a refusal the last round is finished, so that the client stays with a peer that answers.
        return super().may_go_on(error, now if self._refusal is None else now - LOOK_S)

    def following(self) -> tuple[str, float]:
        """See `PeerCandidates.following`."""
        address, pause_s = super().following()
        return address, REFUSED_ROUND_S if pause_s and self._refusal is not None else pause_s

    def why(self, error: MeshError) -> MeshError:
        """See `PeerCandidates.why`. Another peer's refusal also says that the job may exist."""
        if not self._is_doubtful(error):
            return super().why(error)
        return error.within(f"{self._known[0]} was lost, and may have started the job (see `mesh ps` once it is back)")

    def _is_doubtful(self, error: MeshError) -> bool:
        is_from_another_peer = self._next % len(self._known) > 0
        return is_from_another_peer and isinstance(error, PlanError | ModelError)
