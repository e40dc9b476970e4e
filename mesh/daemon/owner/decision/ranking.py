"""Which of a job's planned changes goes first. Pure.

Terms:

- A *ring* is one pipeline that serves the model. All rings of a job are equal, and each changes by itself.
- A ring is *placed* while it has devices: it serves, or it loads a plan. After a loss it has to be placed again.
- A *change* gives a ring other devices or other KV caches. It is *stuck* while no plan fits.

Changes have four ranks:

1. **Serve again.** If no ring is placed, the ring with the most layers left comes first, because it loads the least.
   It alone may wake sites, and its wait for capacity is the job's: the deadline of requests runs, and the job fails if
   this ring does.
2. **Forced moves.** A ring leaves a drained site, or gets a longer context.
3. **Restore redundancy.** Any other ring that is down is placed again. No request depends on it, so it waits for
   capacity without a deadline, outlasts errors, and wakes no site.
4. **Speed.** A ring moves to faster or cheaper devices, or a ring is added because requests queue.

Rules:

1. Changes choose their devices one at a time and by rank, and of equals the oldest ring's first. So two changes never
   count on the same memory. A stuck change holds up no other.
2. No change takes the devices of a ring that is placed. Only a ring that leaves a drained site may share them, if their
   free memory holds it. The devices of a ring that is not placed are taken last.
3. A ring moves for speed only while no other ring loads or moves, so that some ring answers meanwhile.
4. A silent site may only be cut off, and still serve its own side of the partition. So a ring rents no device to
   restore redundancy until that site has been away for five minutes, and never while the job's owner reaches nobody.
5. A new job that does not fit fails, so that its user hears of it. A ring has the *patience* to wait for capacity if
   its job has served, if an outage has interrupted its first transfer, or if another ring covers it. It also outlasts
   evictions and repeated errors if it is covered, or if its job has served and a submission holds it without a
   `recovery_timeout`. A ring that follows load ends instead, unless it has served and no listed ring does.

Example: a job has the rings A and B, on two devices each, and each ring loses one device. A comes first (rank 1). It
finds no free device, and takes the device that B has left (rule 2). B waits until a lost site is back (rank 3).
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum, auto
from typing import NamedTuple

from mesh.daemon.owner.timing import PARTITION_S


class Change(IntEnum):
    """The rank of a change. The lowest value goes first."""

    SERVE_AGAIN = auto()
    FORCED_MOVE = auto()
    RESTORE = auto()
    SPEED = auto()


class Patience(IntEnum):
    """What a ring waits for instead of failing (rule 5). No ring has `ENDLESS` patience."""

    NONE = 0
    FOR_CAPACITY = auto()
    FOR_ERRORS = auto()
    ENDLESS = auto()


class RingFacts(NamedTuple):
    """One ring of a job."""

    id: str
    is_ready: bool = False
    is_placed: bool = False
    #: Whether it was added because requests queue.
    is_scaled: bool = False
    #: For a ring that is not placed: the share of its layers whose sites are still there.
    intact_share: float = 0.0
    #: For a ring that serves: the move that it plans or makes.
    move: Change | None = None
    has_served: bool = False
    #: Whether an outage has interrupted a load that had fetched weights.
    is_interrupted: bool = False


def ranked(rings: Sequence[RingFacts]) -> dict[str, Change]:
    """The changes of a job's `rings`, which come oldest first. The result is by ring id, the most urgent first."""
    down = [ring for ring in rings if not ring.is_scaled]
    is_job_down = not any(ring.is_placed for ring in rings)
    first = max(down, key=lambda ring: ring.intact_share, default=None) if is_job_down else None

    def change_of(ring: RingFacts) -> Change | None:
        if ring.is_ready:
            return ring.move
        if ring.is_scaled:
            return Change.SPEED
        return Change.SERVE_AGAIN if ring is first else Change.RESTORE

    changes = [(ring.id, change) for ring in rings if (change := change_of(ring)) is not None]
    return dict(sorted(changes, key=lambda item: item[1]))


def is_covered(ring: str, rings: Sequence[RingFacts]) -> bool:
    """Whether the job goes on without a ring: another ring is placed, or comes first to serve again."""
    first_to_serve = [other for other, change in ranked(rings).items() if change is Change.SERVE_AGAIN]
    return any(other.id != ring and (other.is_placed or other.id in first_to_serve) for other in rings)


def patience(ring: RingFacts, rings: Sequence[RingFacts], *, has_served: bool, outlasts_errors: bool) -> Patience:
    """The patience of one of the `rings` of a job that `has_served` or `outlasts_errors`, or does not (rule 5)."""
    covered = is_covered(ring.id, rings)
    if not ring.is_scaled and (outlasts_errors or covered):
        return Patience.FOR_ERRORS
    if ring.is_scaled and (not ring.has_served or any(other.is_ready and not other.is_scaled for other in rings)):
        return Patience.NONE
    return Patience.FOR_CAPACITY if has_served or ring.is_interrupted or covered else Patience.NONE


def may_move_for_speed(ring: str, rings: Sequence[RingFacts]) -> bool:
    """Whether a ring may begin a move that it could do without (rule 3)."""
    changes = ranked(rings)
    return not any(other.id != ring and other.is_placed and other.id in changes for other in rings)


def may_rent_to_restore(*, silent_s: float | None, is_provisional: bool) -> bool:
    """Whether a ring may take priced devices while another ring covers it (rule 4).

    `silent_s` is the time since a site of the ring fell silent; None if none did.
    """
    return not is_provisional and (silent_s is None or silent_s >= PARTITION_S)
