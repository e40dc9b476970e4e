"""When this site goes to sleep, which means that it leaves the mesh and stops its own machine.

Terms:

- The *idle time* is the setting `sleep_after_s`. A site without one follows only rule 6.
- A *waker* is another site that starts this one. If this site has a price, the waker gives it a *lease*: the time up to
  which the waker's budget pays for it (`mesh.daemon.power.budget`).
- The *owner* is the person whose machine this is.

Rules:

1. The site sleeps once nothing has kept it awake for its idle time. A loaded model without requests does not keep it
   awake, because the next request can wake it.
2. Work keeps the site awake: requests, loading, tasks, a training, and a job that waits for further sites to wake.
3. The site also stays awake while its owner uses the machine, or other sites need it. These do not count if sleeping
   only releases an engine's nodes, because the machine then stays on (`mesh.daemon.power.service`).
4. A site with a price leaves before its lease ends, whatever keeps it awake, because nobody pays after that. It begins
   `move_s` plus 5 s ahead, so that its jobs can move. But it stays for the first 20 s after its start, in which its
   waker may extend the lease.
5. A site with a price that has heard none of its wakers since its start cannot know its lease. So it leaves one idle
   time after that start even if it has work, unless its owner uses it.
6. After its provider's notice of preemption the site leaves at once. Its jobs get all but 5 s of the time to move.

Example: a rented site has an idle time of 300 s, a `move_s` of 15 s, and a lease until 900 s that is not extended. If
its last request ends at 100 s, it sleeps at 400 s (rule 1). If requests go on, it begins to leave at 880 s (rule 4).
"""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

import trio
from msgspec import Struct

from mesh.common import codec
from mesh.config import PeerConfig
from mesh.daemon.power.entry import PowerEntry, Seconds
from mesh.daemon.power.machine import ASK_S, Machine

logger = logging.getLogger(__name__)

#: The wakers that this site has heard of.
FILE: Final = "wakers"
#: This site's `SleepTimes`.
TIMES_FILE: Final = "sleep"
#: A timer that has missed this much of the wall clock was suspended.
MISSED_S: Final = 30.0
#: How often to ask whether the machine is in use.
USE_S: Final = 10.0
#: How often to ask for a notice of preemption, as AWS recommends.
NOTICE_S: Final = 5.0
#: The time left after a notice that names none: that of GCP and Azure.
USUAL_NOTICE_S: Final = 30.0
#: Leaving takes this long after the jobs have had their time to move.
LEAVING_S: Final = 5.0
#: After its start a site waits this long for its waker to extend a lease that has ended.
STARTED_S: Final = 20.0
IN_USE: Final = "its owner uses it"


class Departure(NamedTuple):
    """Why a site leaves, how long its work has to move away, and the command that then stops its machine."""

    why: str
    move_s: float
    command: tuple[str, ...]
    #: After a notice of preemption, the Unix time at which its machine is taken away.
    taken_at: float = 0.0

    @property
    def is_preempted(self) -> bool:
        """Whether the site leaves after a notice."""
        return self.taken_at > 0


class SleepTimes(Struct):
    """By these Unix times a waker tells its own start of a machine from a person's: see `PowerEntry.awake_since`."""

    awake_since: Seconds
    slept_at: Seconds = 0.0
    #: When the site began a sleep that may still fail; else 0.
    left_at: Seconds = 0.0

    @property
    def last_sleep_at(self) -> float:
        """When the site last went to sleep, or is going to."""
        return self.left_at or self.slept_at


class SleepTimer:
    """Decides when this site sleeps. Run `ask_owner` and `watch_notices` as tasks, and call `look` each second.

    `has_failed` says that the peer is back because its machine did not stop.
    """

    def __init__(
        self, config: PeerConfig, machine: Machine, wall: Callable[[], float], *, has_failed: bool = False
    ) -> None:
        self._config = config
        self._machine = machine
        self._wall = wall
        #: That its owner uses the machine, and where; empty if nobody does.
        self.use = ""
        self._saved_times = SleepTimes(wall())
        with suppress(OSError, codec.Malformed):
            self._saved_times = codec.decode(machine.read(TIMES_FILE) or b"", SleepTimes)
        if has_failed:
            # If the departure was not saved, this peer's start is unknown, and counts as long ago.
            awake_since = self._saved_times.awake_since if self._saved_times.left_at else 0.0
            self.times = SleepTimes(awake_since, self._saved_times.slept_at)
        else:
            self.times = SleepTimes(wall(), self._saved_times.last_sleep_at)
        self._looked_at = wall()
        self._notice: Departure | None = None
        #: Until when each waker pays, on trio's clock.
        self._leases: dict[str, float] = {}
        #: The wakers that this site has, and those of them that it has not heard since its start.
        self._wakers: set[str] = set()
        if config.sleeps_after_s:
            with suppress(OSError, codec.Malformed):
                self._wakers = codec.decode(machine.read(FILE) or codec.encode([]), set[str])
        self._unheard = set(self._wakers)
        self._began_at = trio.current_time()
        self._needed_at = self._began_at

    def restart(self) -> None:
        """Begin anew, because the site has woken without a restart of its peer."""
        self._began_at = trio.current_time()
        self._needed_at = self._began_at
        self._leases.clear()
        self.times = SleepTimes(self._wall(), self.times.last_sleep_at)

    def note_departure(self) -> None:
        """Record that the site goes to sleep, or is taken away."""
        self.times = SleepTimes(self.times.awake_since, self.times.slept_at, left_at=self._wall())

    def note_time(self) -> None:
        """Notice that the machine has resumed after something else had suspended it. Call it before publishing."""
        if self._wall() > self._looked_at + MISSED_S and not self.times.left_at:
            self.times = SleepTimes(self._wall(), self.times.slept_at)
            self._began_at = trio.current_time()
        self._looked_at = self._wall()

    async def save_times(self) -> None:
        """Save the `times` if a sleep has begun or ended."""
        if (times := self.times).left_at != self._saved_times.left_at:
            with suppress(OSError):
                await self._machine.write(TIMES_FILE, codec.encode(times))
                self._saved_times = times

    @property
    def sleeps_at(self) -> float:
        """The Unix time at which the site sleeps if it stays idle."""
        return self._wall() + self._needed_at + self._config.sleeps_after_s - trio.current_time()

    async def hear(self, live: Mapping[str, PowerEntry], present: Collection[str]) -> None:
        """Take the leases from the `live` entries. The `present` sites have published all their entries."""
        site = self._config.site
        former_wakers = set(self._wakers)
        for waker in self._wakers.intersection(present).union(live):
            state = live[waker].wakes.get(site) if waker in live else None
            self._unheard.discard(waker)
            self._leases.pop(waker, None)
            if state is None:
                self._wakers.discard(waker)
                continue
            self._wakers.add(waker)
            if state.lease_until is not None:
                self._leases[waker] = trio.current_time() + state.lease_until - self._wall()
        if self._wakers != former_wakers:
            with suppress(OSError):
                await self._machine.write(FILE, codec.encode(sorted(self._wakers)))

    def look(self, awake_for: str, *, has_price: bool) -> Departure | None:
        """The site's departure if it is due. `awake_for` is what keeps the site awake, or empty."""
        config = self._config
        now = trio.current_time()
        if self._notice is not None or not config.sleeps_after_s:
            return self._notice
        if awake_for:
            self._needed_at = now
        if now >= self._needed_at + config.sleeps_after_s:
            return Departure(f"it has been idle for {config.sleeps_after_s:g} s", 0.0, config.sleep_command)
        if not has_price or now < self._began_at + STARTED_S:
            return None
        for waker, until in self._leases.items():
            if now >= until - config.move_s - LEAVING_S:
                return Departure(f"{waker} pays for it no longer", config.move_s, config.sleep_command)
        is_unheard = self._unheard and self._unheard == self._wakers
        if is_unheard and now >= self._began_at + config.sleeps_after_s and not self.use:
            return Departure(f"its waker {min(self._unheard)} does not answer", config.move_s, config.sleep_command)
        return None

    async def ask_owner(self) -> None:
        """Keep `use` current, until cancelled."""
        while True:
            if command := self._config.in_use_command:
                result = await self._machine.run(command, ASK_S)
                if not result.has_answered and not self.use:
                    logger.warning("this site stays awake, because its in_use_command %s", result.failure)
                self.use = "" if result.failure and result.has_answered else IN_USE
            elif (place := await self._machine.use()) is None:
                self.use = ""
            else:
                self.use = f"{IN_USE} ({place:.80})" if place else IN_USE
            await trio.sleep(min(USE_S, self._config.sleeps_after_s / 2))

    async def watch_notices(self) -> None:
        """Run the `notice_command` until it succeeds, which makes `look` return a departure."""
        logged = ""
        while (result := await self._machine.run(self._config.notice_command, ASK_S)).failure:
            if not result.has_answered and result.failure != logged:
                logged = result.failure
                logger.warning("this site would miss a notice of preemption: its notice_command %s", result.failure)
            await trio.sleep(NOTICE_S)
        left_s = float(result.output) if re.fullmatch(r"\d{1,5}(\.\d+)?", result.output) else USUAL_NOTICE_S
        why = f"its machine is taken away in {math.ceil(left_s)} s"
        self._notice = Departure(why, max(0.0, left_s - LEAVING_S), (), taken_at=math.ceil(self._wall() + left_s))
