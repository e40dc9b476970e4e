"""The rules by which a call moves to another peer when its own is lost. Pure: the clients make the calls.

Terms:

- The *candidates* of a call are the peer at which it began, and then the other peers that replies have named.
- A *failover* tries the candidates in turn. A *round* is one try of each.
- A call *follows a job* if it watches the job or streams its tokens.
- A *submission* is a call that starts a job or a training.

Rules:

1. A failover begins when the connection is lost. An error that the peer itself raised goes to the caller, because
   another peer would give the same answer.
2. A call that follows a job also fails over if its peer does not know the job, because a peer that has just restarted
   or handed the job over may be the only one not to know it. But the job may have ended, so each other candidate is
   asked only once.
3. A failover skips a candidate that is unreachable, is busy or does not know the user, because the next may serve. If
   the call follows a job, it also skips one that does not know the job or does not allow the call, because that peer
   may not have heard of the job's new owner yet. Any other error goes to the caller.
4. The client pauses only before it returns to the first candidate: for 0.1 s, and then twice as long in each round, up
   to 0.8 s. A site may be lost with thousands of streams, which must not flood the others.
5. A failover gives up after 15 s, which is enough for a job to get a new owner. The caller gets the error that began
   it, because that names the peer which the caller knows.
6. A message from a peer ends the failover. So a long stream has the full 15 s after each loss.
7. If another candidate refuses a submission for lack of a plan or of the model, the failover goes on for its 15 s,
   with pauses of 3 s. The lost peer may have started the job, and the other may lack only that peer's memory or files.
   The caller then gets the refusal, with a note that the job may exist.
8. While every attempt meets silence, the client's own line may be down. The 15 s of rule 5 then begin anew with each
   attempt, up to 60 s in all. That needs a peer which has answered before, so a wrong address fails at once.
9. A call without another candidate returns to its peer, and gives up as soon as that refuses or fails in any other way
   than by silence. It waits longer for pings, as it has nowhere else to go (`mesh.rpc.patience`).
10. A prompt goes only to the peer that the user named, the job's owner, and the peers that compute for the job. Any
    other candidate is first asked, without the prompt, which peers those are now, and the attempt goes to one of them.
    If a job's constraints leave only its owner, there is no other candidate.
11. Outside a failover, a call waits for room at a busy peer (`mesh.client.backoff`), until its own deadline.
12. After a failover, a submission or a plan goes to the peer that the user named if that peer answers again, because
    the model's path and the job's constraints may suit no other.

Example: a stream's candidates are a, b and c, and a, which owns the job, loses its power. The client tries b at once
(rule 1), which does not know the job yet, and then c, which is busy (rule 3). It pauses for 0.1 s, and tries a, b and
c again (rule 4). After three seconds b owns the job and sends the next token (rule 6). Had nobody taken the job over,
the caller would have got "the connection to the peer at a broke" after 15 s (rule 5).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from itertools import count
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
from mesh.rpc.errors import ConnectionLost, Silence
from mesh.rpc.patience import STEADY, Patience, Pings

#: How long a failover lasts at most. A job whose owner is lost has a new owner after three seconds, or after eight if
#: its first successor is lost as well.
FAILOVER_S: Final = 15.0
#: How long a failover lasts at most while the line is silent.
SILENCE_S: Final = 60.0
#: The first and the longest pause between two rounds.
FIRST_PAUSE_S: Final = 0.1
LONGEST_PAUSE_S: Final = 0.8
#: The pause between rounds once a peer has refused a submission. It is long because each try makes that peer plan.
PAUSE_AFTER_REFUSAL_S: Final = 3.0

#: How many peers a client remembers: twice as many as one peer names (`mesh.daemon.network.view.MAX_OTHERS`).
MAX_KNOWN: Final = 16

#: The errors for which rule 3 skips a candidate.
_SKIPPED: Final = (PeerUnreachable, IdentityError, PeerBusy)
_SKIPPED_FOR_A_JOB: Final = (*_SKIPPED, JobNotFound, NotAllowed)


class PeerCandidates:
    """The failover state of one call.

    Args:
        address: The peer at which the call begins.
        others: The other candidates.
        follows_job: Whether the call follows a job.
        only: If this names peers, they replace `others` and all that replies name.
        has_answered: Whether any peer has answered this client before.
        repeats: Whether the call may be repeated at all.
    """

    def __init__(
        self,
        address: str,
        others: Iterable[str] = (),
        *,
        follows_job: bool = True,
        only: tuple[str, ...] = (),
        has_answered: bool = False,
        repeats: bool = True,
    ) -> None:
        self._has_answered = has_answered
        self._repeats = repeats
        self._patience = Patience()
        self._only = only
        self._follows_job = follows_job
        self._skipped = _SKIPPED_FOR_A_JOB if follows_job else _SKIPPED
        self._addresses = tuple(dict.fromkeys((address, *(only or others))))
        self._tries = 0
        self._referrals = count()
        #: When the failover gives up, and the error that began it. Both are None unless one is under way.
        self._deadline: float | None = None
        self._first_error: MeshError | None = None
        #: Until when silence prolongs the failover. It is in the past once an attempt has met anything else.
        self._silence_ends = -math.inf

    @property
    def pings(self) -> Pings:
        """The pings for the next attempt (rule 9)."""
        return self._patience.pings if self._repeats and len(self._addresses) > 1 else STEADY

    def learn(self, address: str, others: Iterable[str]) -> tuple[str, ...]:
        """Note that the peer at `address` serves the call and has named `others`. Returns all candidates.

        Earlier candidates stay at the end: a peer that is down now may be back when the current one is lost.
        """
        self._addresses = tuple(dict.fromkeys((address, *(self._only or others), *self._addresses)))[:MAX_KNOWN]
        return self._addresses

    def for_prompt(self, address: str, allowed: Sequence[str]) -> str:
        """The peer that gets a prompt, if the candidate at `address` has named the `allowed` ones (rule 10).

        They take turns, because the client may not reach them all. Raises ConnectionLost if there is none.
        """
        if not allowed:
            raise ConnectionLost("your peer was lost, and no other that computes for the job takes connections")
        return address if address in allowed else allowed[next(self._referrals) % len(allowed)]

    def note_contact(self) -> None:
        """Note that a peer has shown its certificate, which counts as an answer for rule 8."""
        self._has_answered = True

    def end_failover(self) -> None:
        """Note that a message has arrived (rule 6)."""
        self._deadline = None
        self._first_error = None
        self._has_answered = True
        self._patience.note_answer()

    def waits_after(self, error: MeshError) -> bool:
        """Whether the call should ask the same peer again after a pause (rule 11)."""
        return isinstance(error, PeerBusy) and self._deadline is None

    def should_retry(self, error: MeshError, now: float) -> bool:
        """Decide whether the call tries again after `error`. `now` is in seconds of any clock."""
        other_peers = len(self._addresses) - 1
        self._patience.note_failure(error)
        is_silence = isinstance(error, Silence) and self._has_answered
        if self._deadline is None:
            is_job_unknown = self._follows_job and isinstance(error, JobNotFound) and other_peers > 0
            is_lost = is_silence or (isinstance(error, ConnectionLost) and (self._has_answered or other_peers > 0))
            if not self._repeats or not (is_lost or is_job_unknown):  # rules 1 and 2
                return False
            self._deadline = now + FAILOVER_S
            self._silence_ends = now + SILENCE_S
            self._first_error = error
            self._tries = 0
        elif not other_peers and not is_silence:  # rule 9
            return False
        if is_silence:  # rule 8
            self._deadline = max(self._deadline, min(now + FAILOVER_S, self._silence_ends))
        elif other_peers:
            self._silence_ends = -math.inf
        if isinstance(self._first_error, JobNotFound) and self._tries >= other_peers:  # rule 2
            return False
        return isinstance(error, self._skipped) and now < self._deadline  # rules 3 and 5

    def next_peer(self) -> tuple[str, float]:
        """Advance to the next candidate. Returns its address, and the seconds to pause before trying it (rule 4)."""
        self._tries += 1
        rounds, index = divmod(self._tries, len(self._addresses))
        pause_s = min(FIRST_PAUSE_S * 2 ** (rounds - 1), LONGEST_PAUSE_S) if index == 0 else 0.0
        return self._addresses[index], pause_s

    def final_error(self, last_error: MeshError) -> MeshError:
        """Return the error for the caller, once `should_retry` has said no (rules 3 and 5)."""
        if self._first_error is not None and isinstance(last_error, self._skipped):
            return self._first_error
        return last_error


class SubmissionCandidates(PeerCandidates):
    """The failover state of a submission, which adds rule 7."""

    _was_refused = False

    def should_retry(self, error: MeshError, now: float) -> bool:
        """See `PeerCandidates.should_retry`."""
        if self._deadline is not None and self._is_refusal_of_another_peer(error):
            self._was_refused = True
            return now < self._deadline
        # After a refusal the last round may run over the deadline, so that the client ends at a peer that answers.
        return super().should_retry(error, now - FAILOVER_S if self._was_refused else now)

    def next_peer(self) -> tuple[str, float]:
        """See `PeerCandidates.next_peer`."""
        address, pause_s = super().next_peer()
        if pause_s and self._was_refused:
            pause_s = PAUSE_AFTER_REFUSAL_S
        return address, pause_s

    def final_error(self, last_error: MeshError) -> MeshError:
        """See `PeerCandidates.final_error`."""
        if not self._is_refusal_of_another_peer(last_error):
            return super().final_error(last_error)
        lost_peer = self._addresses[0]
        return last_error.within(f"{lost_peer} was lost, and may have started the job (see `mesh ps` once it is back)")

    def _is_refusal_of_another_peer(self, error: MeshError) -> bool:
        is_from_another_peer = self._tries % len(self._addresses) > 0
        return is_from_another_peer and isinstance(error, PlanError | ModelError)
