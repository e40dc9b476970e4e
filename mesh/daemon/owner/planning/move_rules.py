"""When a serving ring moves for speed. Pure.

A *change* is a new slowdown of a device (`mesh.daemon.host.slowdown`), a new round trip, or new capacity. A move's
*gain* is the share by which the present plan is predicted worse. A ring's *pace* is the measured time between a
stream's tokens, and its *noise* is how much that varies.

1. Requests go to faster replicas at once, because that costs nothing (`mesh.daemon.owner.requests.router`).
2. The ring is planned again once a change has lasted `STEADY_S`, so a slow half minute moves nothing. From the second
   move in an hour on, each move doubles that time.
3. Of the plans that are nearly the best, the one that moves the fewest weights is taken (`topology.replan.keep`). So
   shares and layers shift where that is enough, and otherwise the ring leaves the device.
4. The gain must exceed a *margin* of twice the noise, or a quarter while no pace is known. It must also make up for the
   move's pause within `LASTS_S`. For its transfer see `topology.weights.rules`.
5. A move is a *trial*. If the pace after it is worse by more than the margin, the ring moves back.
6. Devices that lost a trial get no other for `SHUNNED_S`, unless the ring becomes slower than it was on them.
7. A link counts with the time that the ring's frames take on it, if that is far more than its probes took.
8. `rebalance=false` prevents every move but that off a drained site.

Example: a ring takes 100 ms a token, with a noise of 6 %. A move would pause it for 12 s, so it must gain 12 + 2 %. The
planner predicts 80 ms, and the ring moves. There it takes 130 ms, so it moves back, and stays for half an hour.
"""

from __future__ import annotations

from typing import Final

from mesh.daemon.owner.requests.pace import Pace
from topology.replan.keep import STAY, TOLERANCE

#: How long a change must last, and how long a move is remembered.
STEADY_S, REMEMBERED_S = 60.0, 3600.0
#: How long a slow device stays slow on average (Greyhound, USENIX ATC 2025).
LASTS_S: Final = 600.0
#: A trial without enough tokens in this time ends, and the move stands.
TRIAL_S: Final = 240.0
SHUNNED_S: Final = 1800.0
#: The objectives that the pace measures. A plan for throughput or cost may rightly make each stream slower.
PACED_OBJECTIVES: Final = ("latency", "fewest_sites")
#: What a busy machine may add to a frame's time.
_SCHEDULING_S: Final = 0.02


def steady_s(recent_moves: int) -> float:
    """How long a change must last after so many moves within `REMEMBERED_S`."""
    return STEADY_S * 2.0 ** max(recent_moves - 1, 0)


def margin(pace: Pace | None) -> float:
    """The share by which two speeds must differ to be told apart. It is at least the error of calibration."""
    return STAY if pace is None else min(max(2 * pace.noise, TOLERANCE), 2 * STAY)


def pays(gain: float, pace: Pace | None, pause_s: float) -> bool:
    """Whether a move with this gain is worth a pause of the ring's answers."""
    return gain > margin(pace) + pause_s / LASTS_S


def is_slower(pace: Pace, other: Pace) -> bool:
    """Whether a pace is worse than another by more than noise and further streams explain."""
    crowding = max(pace.streams / other.streams, 1.0)
    return pace.token_s > other.token_s * crowding * (1 + max(margin(pace), margin(other)))


def is_link_slow(frame_s: float, expected_s: float) -> bool:
    """Whether frames take far longer on a link than its probes let expect."""
    return frame_s > 2 * expected_s + _SCHEDULING_S
