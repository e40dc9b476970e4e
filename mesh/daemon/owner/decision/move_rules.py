"""When a serving ring moves to become faster. Pure.

Terms
-----

A *ring* is one copy of a job's model on its devices. A *move* gives it other devices, layers or shares while it serves.

A device's *slowdown* is how many times as long as usual it computes. Its site measures and publishes that figure
(`mesh.daemon.host.slowdown`), and noise of a fifth does not show in it.

A ring's *pace* is the measured time between two tokens of a stream. Its *noise* is the standard error of that
measurement, as a share of the pace. Some six seconds of answers, or four separate answers, give a pace.

A move's *gain* is the share by which the planner expects the present plan to be worse than the new one, by the figure
of `topology.search.rings.objective`. From 100 ms a token to 80 ms is a gain of 25 %.
A move's *pause* is the longest time for which it may stop the answers.

A ring goes through these states:

    steady --change--> waiting --it lasts, and a move pays--> fetching --> on trial --not slower--> steady
                          |                                      |             |
               it passes, or nothing pays                    it passes      slower: move back
                          v                                      v             v
                       steady                                 steady        steady

Noticing
--------

1. A *change* is any new slowdown or its end, a slow link or its end, a new site, or a missing standby. It is also a
   round trip, a device's free memory, or the job's first measured steps, if they are off by a factor of 1.5.
   So is a typical request whose prompt, answer or whole text has doubled or halved, or a third of whose entries are
   elsewhere.
2. A link is *slow* if the ring's frames take 1.5 times as long on it as its probes promised, and that makes a token
   take a tenth longer. Frames are the judge because probes are small and rare: they miss jitter, loss and a narrowed
   line. Plans use the frames' time until half an hour after the last slow frame.
3. New requests prefer a faster replica at once, because that costs nothing (`mesh.daemon.serving.shares`).
4. The ring is planned again once a change has lasted a minute, so a slow half minute moves nothing. After two moves
   within an hour the wait is two minutes, after three it is four, and so on, because moves have not helped for long.

Choosing
--------

5. Plans are compared under as many streams as the ring has. Of those that are nearly the best, the one that moves the
   fewest weights is taken. So shares and layers shift where that is enough, and otherwise the ring leaves the device.
   If the best plan's weights take over ten minutes to arrive, a remedy at hand comes first (`topology.replan.keep`).
   A job that asks for throughput is planned for a full load instead, unless one of its devices or links is slow.
6. The gain must exceed a *margin* of twice the noise, because a smaller gain could not be measured. The margin is at
   least 10 %, which is the error of predictions, and at most 50 %. It is 25 % for a ring that has never had a pace.
7. Beyond the margin, the gain must make up for the pause within ten minutes, which is how long a device stays slow on
   average. So the pause's share of ten minutes is added to the margin. A change that is older than ten minutes is
   expected to last as long again, so a ring that has stayed is planned again and again. A transfer is no pause, because
   the ring serves meanwhile (`topology.weights.rules`).
   Predictions for several devices have more ways to be wrong than those for one. So a ring with one stream also
   compares its pace with what the best of its devices would give alone. If that gain still pays a minute later, it
   tries that device. Unless one of its former devices was slow, they count as having lost a trial (rule 10).

Checking
--------

8. A move is a *trial*, because predictions can be wrong. If the pace after it is worse than before by more than the
   margin and than further streams explain, the ring moves back. The former weights are still on disk then
   (`mesh.weights.eviction`). Without a pace before the move, or within ten minutes after it, the move stands.
   It also stands if a device of the former plan has slowed since. So does a move out of a slow GPU group, because it
   may have taken the one slow GPU: the next move then takes another.
   No ring moves for speed onto a device where another ring of the job has an idle worker. That is the other's way back.
9. A trial judges only what the job asks for. Under the objective latency, that is the pace. Under cost, it is the pace
   multiplied by the price. Under throughput, balanced and cost, a move stands unless there is a stream for each stage.
   Under first_token, a move always stands. By default, a move that was predicted to decode more slowly, for the sake
   of prompts or trips, may be that much slower.
10. Devices that have lost a trial get no other for half an hour, and for twice as long after each further loss. They
    get one sooner if the ring becomes slower than it was on them.
    A GPU on which workers have failed to start is *doubted* for ten minutes, and twice as long each further time. It
    joins no GPU group at the ring's sites then, because a group may load only after the ring's workers have ended.

Exceptions
----------

11. A ring without requests needs no wait to follow a new calibration, or to compress the frames on a link that has
    turned out narrow. A busy ring does neither, because that would change the last bits of its answers.
12. A ring on rented devices looks for free ones a minute after its start, and after each change. It takes free devices
    that are as good without any gain, once it has no request.
13. `rebalance=false` prevents all of these moves. Rule 3 still holds, and a ring still leaves a drained or lost site.

Example
-------

A ring at ams takes 50 ms a token. At 12:00 a game doubles that, and the noise is 6 %. At 12:01 the planner predicts
80 ms at fra, which is a gain of 25 %. The margin is 12 %, and a pause of 12 s is 2 % of ten minutes. 25 % is more than
14 %, so the ring moves. At fra it takes 130 ms, which is over 112 ms, so it moves back. It may try a third site, but
fra only from 12:31 on, or once ams is clearly slower than 130 ms.
"""

from __future__ import annotations

from typing import Final

from mesh.daemon.owner.timing import MEMORY_S, OUTAGE_S, STEADY_S
from mesh.daemon.serving.pace import Pace
from topology.plan import Plan
from topology.replan.keep import STAY, TOLERANCE
from topology.typical_request import TypicalRequest

#: Rules 1 and 2. On a shared host, identical runs differed by a fifth.
FACTOR: Final = 1.5
#: Rule 1.
_LENGTH_FACTOR: Final = 2
_MOVED_SHARE: Final = 1 / 3
#: Rule 2. Congestion lasts 24 minutes on average (Greyhound, USENIX ATC 2025).
LINK_REMEMBERED_S: Final = 1800.0
#: Rules 5 and 9: the objectives that may rightly make a lone stream slower.
_FOR_FULL_LOAD: Final = ("throughput", "balanced", "cost")
#: Rule 6.
_MAX_MARGIN: Final = 0.5
#: Rules 8 and 10.
TRIAL_S: Final = OUTAGE_S
SHUNNED_S: Final = MEMORY_S / 2


def is_link_slow(met_s: float, promised_s: float, pass_s: float) -> bool:
    """Rule 2: whether links are slow on which a pass of `pass_s` around the ring has spent `met_s`."""
    added_s = met_s - promised_s
    return met_s > FACTOR * promised_s and added_s > TOLERANCE * (pass_s - added_s)


def has_changed(typical: TypicalRequest, former: TypicalRequest, owner: str) -> bool:
    """Rule 1: whether a job's typical request differs enough from the `former` one to plan again."""
    lengths = zip(
        *((each.prompt_tokens, each.answer_tokens, each.text_tokens) for each in (typical, former)), strict=True
    )
    now, before = (
        {site or owner: share for site, share in request.entries} or {owner: 1.0} for request in (typical, former)
    )
    moved = sum(max(share - before.get(site, 0.0), 0.0) for site, share in now.items())
    return moved >= _MOVED_SHARE or any(max(pair) >= _LENGTH_FACTOR * min(pair) for pair in lengths)


def steady_s(recent_moves: int) -> float:
    """Rule 4: how long a change must last after so many moves within `MEMORY_S`."""
    return STEADY_S * 2.0 ** max(recent_moves - 1, 0)


def planned_streams(objective: str, pace: Pace | None, *, is_slow: bool) -> int:
    """Rule 5: under how many streams plans are compared; 0 for as many as they can take."""
    if objective in _FOR_FULL_LOAD and not is_slow:
        return 0
    return round(pace.streams) if pace else 1


def margin(pace: Pace | None) -> float:
    """Rule 6: the share by which two speeds must differ to be told apart."""
    return STAY if pace is None else min(max(2 * pace.noise, TOLERANCE), _MAX_MARGIN)


def pays(gain: float, pace: Pace | None, pause_s: float, stayed_s: float = 0.0) -> bool:
    """Rules 6 and 7: whether a gain is worth a pause, for a ring that has put up with a change for `stayed_s`."""
    return gain > margin(pace) + pause_s / max(OUTAGE_S, stayed_s)


def compares_with_one_device(plan: Plan, pace: Pace | None) -> bool:
    """Rule 7: whether a ring with this pace finds out what the best of its devices would give alone."""
    is_for_one_stream = plan.objective in ("latency", "fewest_sites")
    return is_for_one_stream and len(plan.shards) > 1 and pace is not None and round(pace.streams) == 1


def gain_alone(plan: Plan, pace: Pace, alone: Plan, *, counts_request: bool) -> float:
    """Rule 7: the share by which a ring's pace is worse than a plan on one device, or else its typical request."""

    def seconds(own: Plan, token_s: float) -> float:
        if not (counts_request and plan.predicted.request_ms):
            return token_s
        return (own.predicted.trip_ms + own.predicted.prefill_ms) / 1e3 + (own.typical.answer_tokens - 1) * token_s

    return seconds(plan, pace.token_s) / seconds(alone, 1 / alone.planned_tokens_per_s) - 1


def replan_in_s(stayed_s: float) -> float:
    """Rule 7: the time until the next plan of a ring that has put up with a change for `stayed_s`."""
    return min(max(stayed_s, STEADY_S / 2), OUTAGE_S)


def is_slower(pace: Pace, other: Pace) -> bool:
    """Rule 8: whether a pace is worse than another by more than noise and further streams explain."""
    return pace.lag_behind(other) > 1 + max(margin(pace), margin(other))


def has_lost(plan: Plan, pace: Pace, former: Plan, former_pace: Pace, planned_slowdown: float = 1.0) -> bool:
    """Rules 8 and 9: whether the move from the plan `former` to `plan` has lost its trial.

    A token was predicted to take `planned_slowdown` times as long as before the move.
    """
    if plan.objective == "first_token":
        return False
    if plan.objective in _FOR_FULL_LOAD and round(pace.streams) < len(plan.stages):
        return False
    if plan.objective == "cost" and former.predicted.price_per_hour > 0:
        price_ratio = plan.predicted.price_per_hour / former.predicted.price_per_hour
        pace = pace._replace(token_s=pace.token_s * price_ratio)
    if plan.objective == "fewest_sites":
        pace = pace._replace(token_s=pace.token_s / max(planned_slowdown, 1.0))
    return is_slower(pace, former_pace)


def shunned_s(lost_trials: int) -> float:
    """Rule 10: for how long devices get no trial after they have lost so many in a row."""
    return SHUNNED_S * 2.0 ** (lost_trials - 1)
