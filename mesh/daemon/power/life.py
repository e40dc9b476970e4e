"""The life of a machine that a waker has started: when it is charged, and when it is stopped. Pure, and stored.

A *waker* starts other sites' machines. It cannot see a machine. It knows how its own commands ended, and what the
machine's peer says in gossip, which is a `Sighting`. A *lease* is the time up to which the waker's budget pays for a
machine (`mesh.daemon.power.budget`). The peer hears of its lease, and stops its machine before the lease ends.

| phase    | what happens                                      | next phase                             |
|----------|---------------------------------------------------|----------------------------------------|
| any      | work needs the machine                            | starting                               |
| any      | its peer leaves, and says that it sleeps          | off                                    |
| any      | its peer turns up after a person has started it   | released                               |
| starting | its peer answers                                  | running                                |
| starting | its start fails, times out, or outlasts its lease | stopping                               |
| running  | its lease ends                                    | stopping                               |
| stopping | the stop command succeeds                         | stopped                                |
| stopping | the waker gives up (rule 7)                       | off                                    |
| stopped  | its peer is silent                                | off                                    |
| stopped  | its peer still answers after `SHUTDOWN_S`         | stopping                               |
| off      | its peer turns up, and has run all the time       | stopping, or running if nothing failed |

1. A life is saved before its first start command runs, so that a waker which restarts still knows the machine.
2. A machine is charged while it may be running, also past the budget: until it is off, but after a stop command has
   succeeded only for as long as its peer answers. Its price is the one that its peer stated last.
3. A machine is stopped when its lease has ended, whether or not its peer answers. One that has failed to sleep is
   stopped at once, because it is idle. Without a price, only a machine whose peer does not come is stopped.
4. A stop that fails is repeated, and is a problem until the machine is off. A stop after which the peer goes on
   answering has failed too. If the machine has failed to sleep before, the problem outlasts its next sleep by
   `RETURN_S`, or an alert would end each time that it tries.
5. A person has started a machine if its peer began after the machine was off, or has slept since the waker's start.
   Such a machine is neither charged nor stopped. A peer that merely restarts stays the waker's.
6. A waker that was away assumes that a machine has kept to its lease, unless a stop has failed. Otherwise a laptop
   that is closed for a night would lose the next day's budget. When the peer is heard again, the charge is corrected.
7. A waker gives up a silent machine that it has no command to stop, because nothing would ever end the charge. It
   does the same after `GIVE_UP_S` of failed stops if no start command succeeded: `ssh pc poweroff` fails for as long
   as a PC that missed its magic packet is off.

For example, a second costs 1 and the budget is 45. The machine is started at 0 s with a lease until 45 s. Its peer
leaves at 25 s and says that it sleeps, so 25 are spent. But its `sleep_command` fails, and at 32 s the same peer is
back. The 7 s between are charged, and the stop command runs. That fails too, and `mesh status` has a problem. The next
try, at 42 s, succeeds, and the peer is silent from 47 s on. The machine has cost 47.

Times are Unix times, and amounts are in the currency of the prices.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final, NamedTuple

from msgspec import Struct

from mesh.daemon.power.entry import Money, Seconds

DAY_S: Final = 86400.0
#: A machine may take this long to go off after a command has told it to.
SHUTDOWN_S: Final = 120.0
#: Within this time a peer is back whose machine has failed to sleep.
RETURN_S: Final = SHUTDOWN_S + 60.0
#: A peer has left this long after it has decided to sleep, with the default `move_s`.
LEAVING_S: Final = 30.0
#: The first and the longest pause after a stop that has failed.
FIRST_RETRY_S: Final = 10.0
LONGEST_RETRY_S: Final = 300.0
#: See rule 7.
GIVE_UP_S: Final = 900.0
#: A waker whose account has stood still for longer was away (rule 6). It saves the account twice as often.
AWAY_S: Final = 60.0
NO_STOP_COMMAND: Final = "it has no stop_command"


class Phase(StrEnum):
    """Where a machine is in its life. The table at the top of this file has the transitions."""

    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"
    STOPPED = "stopped"
    OFF = "off"
    RELEASED = "released"


class Sighting(NamedTuple):
    """What a waker sees of a machine's peer. The default is a peer that is silent."""

    is_up: bool = False
    #: Whether the peer has left, and its last word was that it sleeps. That may be from before the machine's start.
    is_asleep: bool = False
    has_failed_to_sleep: bool = False
    price_per_hour: float | None = None
    #: See `PowerEntry`.
    awake_since: float | None = None
    slept_at: float | None = None


class Life(Struct, kw_only=True):
    """One machine, from a waker's start until a person's. Its methods return the amounts that they charge."""

    phase: Phase = Phase.OFF
    #: When the phase began.
    since: Seconds = 0.0
    price_per_hour: Money = 0.0
    lease_until: Seconds = 0.0
    #: When the lease was last set, and the end of the longest lease that the peer may still believe in.
    leased_at: Seconds = 0.0
    promised_until: Seconds = 0.0

    #: Until when the peer may take to come, and whether it has come.
    expected_by: Seconds = 0.0
    has_come: bool = False
    #: Whether a start command has succeeded, or may have.
    is_confirmed: bool = False
    #: The peer's last `Sighting.awake_since`. A sleep after `awake_at`, on the peer's clock, is one of this life.
    awake_since: Seconds | None = None
    awake_at: Seconds = 0.0

    #: When the peer last answered or the machine was started, and how many of today's seconds were charged since.
    heard_at: Seconds = 0.0
    unheard_s: Seconds = 0.0
    #: For how long the machine had counted as off when it was started.
    off_s: Seconds = 0.0

    #: When the stop command runs next, the pause before that, and why the last stop has failed.
    stops_at: Seconds = 0.0
    retry_s: Seconds = 0.0
    stop_failure: str = ""
    #: When a stop command first succeeded; 0 if none has.
    stopped_at: Seconds = 0.0
    #: Why the machine counts as off, unless a stop command is the reason.
    has_said_sleep: bool = False
    is_given_up: bool = False

    @property
    def may_run(self) -> bool:
        """Whether the machine may be running at the waker's cost."""
        return self.phase not in (Phase.OFF, Phase.RELEASED)

    def is_stop_due(self, now: float) -> bool:
        """Whether the stop command has to run now."""
        return self.phase is Phase.STOPPING and now >= self.stops_at

    # -- the waker's commands

    def start(self, now: float, seen: Sighting, timeout_s: float) -> None:
        """Begin a start, whose peer has `timeout_s` to come."""
        if not self.may_run:
            self.is_confirmed = False
            self.stop_failure = ""
        if seen.price_per_hour is not None:
            self.price_per_hour = seen.price_per_hour
        self.expected_by = now + timeout_s
        self.has_come = False
        self.awake_at = max(now, seen.slept_at or 0.0)
        self.off_s = max(0.0, self._silence_s(now) - self.unheard_s)
        self.heard_at = now
        self.unheard_s = 0.0
        self.retry_s = 0.0
        self.stopped_at = 0.0
        self._enter(Phase.STARTING, now)

    def note_failed_start(self, now: float) -> None:
        """Record that the start is given up. A command that has failed may still have started the machine."""
        if self.phase is Phase.STARTING:
            self._enter(Phase.STOPPING, now)

    def note_stop(self, now: float, failure: str) -> None:
        """Record the end of a stop command. `failure` is empty if it has succeeded."""
        if self.phase is not Phase.STOPPING:
            return
        if failure:
            self.stop_failure = failure
            self.retry_s = min(max(2 * self.retry_s, FIRST_RETRY_S), LONGEST_RETRY_S)
            self.stops_at = now + self.retry_s
        else:
            self.expected_by = min(self.expected_by, now)
            self.stopped_at = self.stopped_at or now
            self._enter(Phase.STOPPED, now)

    # -- what the peer says

    def observe(self, now: float, seen: Sighting, *, can_stop: bool) -> float:
        """Follow a sighting. Returns the correction of today's charges, which is negative for a refund."""
        if not seen.is_up:
            is_news = self.has_come if seen.slept_at is None else self._has_slept(seen)
            if self.may_run and seen.is_asleep and is_news:
                self._enter(Phase.OFF, now)
                self.has_said_sleep = True
                self.stop_failure = self.stop_failure if seen.has_failed_to_sleep else ""
            return 0.0
        if self._is_started_by_person(seen):
            self._enter(Phase.RELEASED, now)
            return -self._refund(now, seen)
        correction = self._arrears(now, seen)
        if self.phase is Phase.STARTING:
            self._enter(Phase.RUNNING, now)
        elif self.phase is Phase.OFF:
            must_stop = seen.has_failed_to_sleep and can_stop and self.price_per_hour > 0
            self._enter(Phase.STOPPING if must_stop else Phase.RUNNING, now)
        self.has_come = True
        self.awake_since = seen.awake_since
        self.awake_at = seen.awake_since or self.awake_at
        self.heard_at = now
        self.unheard_s = 0.0
        self.off_s = 0.0
        return correction

    def _has_slept(self, seen: Sighting) -> bool:
        return seen.slept_at is not None and seen.slept_at > self.awake_at

    def _is_started_by_person(self, seen: Sighting) -> bool:
        """Rule 5, for a peer that is up."""
        if seen.awake_since is None:
            return self.phase is Phase.OFF and not seen.has_failed_to_sleep
        if seen.awake_since == self.awake_since:
            return False
        if self._has_slept(seen):
            return True
        # A peer that said that it sleeps, and knows of no such sleep now, has failed to.
        if self.has_said_sleep or (not self.has_come and seen.awake_since <= self.expected_by):
            return False
        is_doubted = self.phase is Phase.STOPPING and not (self.has_come or self.is_confirmed)
        return is_doubted or (self.phase in (Phase.STOPPED, Phase.OFF) and seen.awake_since > self.since)

    def _arrears(self, now: float, seen: Sighting) -> float:
        """Adopt the price of a peer that is up, and return what its silence has cost beyond what was charged."""
        ran_s = self._silence_s(now)
        if seen.awake_since is None:  # it may have slept meanwhile
            ran_s = min(ran_s, GIVE_UP_S)
        elif seen.awake_since == self.awake_since:
            ran_s = min(ran_s + self.off_s, now % DAY_S)
        elif self.has_come or seen.awake_since > self.expected_by:
            ran_s = min(ran_s, self.unheard_s + now - seen.awake_since)
        former_price = self.price_per_hour
        if seen.price_per_hour is not None:
            self.price_per_hour = seen.price_per_hour
        # Nobody knows when in its silence a running machine's price has changed.
        price = max(former_price, self.price_per_hour) if self.has_come else self.price_per_hour
        return (price * max(ran_s, self.unheard_s) - former_price * self.unheard_s) / 3600

    def _refund(self, now: float, seen: Sighting) -> float:
        """What was charged for the time after a sleep that the waker had missed."""
        if seen.slept_at is None or not self._has_slept(seen):
            return 0.0
        ran_s = max(0.0, self._silence_s(now) - (now - seen.slept_at - LEAVING_S))
        return self.price_per_hour * max(0.0, self.unheard_s - ran_s) / 3600

    def _silence_s(self, now: float) -> float:
        """Today's part of the time since `heard_at`."""
        return min(now - self.heard_at, now % DAY_S)

    # -- time

    def charge(self, since: float, now: float) -> float:
        """Charge the time from `since`, when the account was last settled, up to `now`. Only today's part counts."""
        midnight = now - now % DAY_S
        if since < midnight:
            self.unheard_s = 0.0
        if not self.may_run or self.phase is Phase.STOPPED:  # `observe` charges that for as long as its peer answers
            return 0.0
        is_unstoppable = bool(self.stop_failure) and self.is_confirmed and self.phase is Phase.STOPPING
        until = now if is_unstoppable else min(now, max(self.promised_until, since + AWAY_S))
        charged_s = max(0.0, until - max(since, midnight))
        self.unheard_s += charged_s
        return self.price_per_hour * charged_s / 3600

    def expire(self, now: float, *, is_up: bool, can_stop: bool) -> None:
        """Make the transitions that are due by the clock."""
        is_late = self.phase is Phase.STARTING and now >= self.expected_by
        is_unpaid = self.price_per_hour > 0 and now >= self.lease_until
        if self.phase in (Phase.STARTING, Phase.RUNNING) and (is_late or is_unpaid):
            self._enter(Phase.STOPPING, now)
        if is_up and self.stopped_at and now >= self.stopped_at + SHUTDOWN_S:
            self.stop_failure = f"its peer still answered {SHUTDOWN_S:g} s after its stop command"
            self.stopped_at = 0.0
            self._enter(Phase.STOPPING, now)
        elif self.phase is Phase.STOPPED and not is_up:
            self._end(self.since)
        elif self.phase is Phase.RUNNING or (self.has_said_sleep and now >= self.since + RETURN_S):
            self.stop_failure = ""
        if self.phase is Phase.STOPPING:
            self._give_up_if_due(now, is_up=is_up, can_stop=can_stop)

    def _give_up_if_due(self, now: float, *, is_up: bool, can_stop: bool) -> None:
        """Rule 7."""
        if not self.price_per_hour and (self.stop_failure or not can_stop):
            self._end(now)
            return
        if can_stop:
            is_due = not self.is_confirmed and now >= max(self.since, self.heard_at) + GIVE_UP_S
        else:
            self.stop_failure = NO_STOP_COMMAND
            is_due = not (self.has_come and now < self.promised_until)
        if is_due and self.stop_failure and not is_up:
            self._enter(Phase.OFF, now)
            self.is_given_up = True

    def set_back(self, seconds: float) -> None:
        """Follow the waker's clock, which was set back by so much."""
        for name in ("since", "lease_until", "leased_at", "promised_until", "expected_by", "heard_at", "stops_at"):
            setattr(self, name, max(0.0, getattr(self, name) - seconds))

    def _end(self, at: float) -> None:
        self.stop_failure = ""
        self._enter(Phase.OFF, at)

    def _enter(self, phase: Phase, now: float) -> None:
        self.phase = phase
        self.since = now
        self.has_said_sleep = False
        self.is_given_up = False
        if phase not in (Phase.STARTING, Phase.RUNNING):
            self.lease_until = min(self.lease_until, now)
        if phase is Phase.STOPPING:
            self.stops_at = now
        if phase in (Phase.STOPPED, Phase.OFF):
            self.promised_until = self.lease_until
