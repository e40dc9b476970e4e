"""Lets gossip rest while the mesh has no job and nobody uses this peer, which saves most of an idle site's traffic."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

from mesh.gossip import Gossip

#: How long gossip stays alert after a member or a job has changed, and after a user's call. The second is enough to
#: detect a loss.
AFTER_CHANGE_S: Final = 30.0
AFTER_CALL_S: Final = 5.0


class GossipPacer:
    """Decides when gossip rests. `has_jobs()` is about the whole mesh, and `has_users()` about this peer."""

    def __init__(self, gossip: Gossip, *, has_jobs: Callable[[], bool], has_users: Callable[[], bool]) -> None:
        self._gossip = gossip
        self._has_jobs = has_jobs
        self._has_users = has_users
        self._alert_until_s = trio.current_time() + AFTER_CHANGE_S
        self._woken = trio.Event()

    def wake(self, for_s: float = AFTER_CALL_S) -> None:
        """Make gossip alert at once, and keep it so for at least `for_s` seconds."""
        self._alert_until_s = max(self._alert_until_s, trio.current_time() + for_s)
        if self._gossip.is_resting:
            self._gossip.rest(False)
            self._woken.set()

    async def run(self) -> None:
        """Follow the members and the jobs, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._rest_when_idle)
            with self._gossip.events("jobs") as events:
                async for _ in events:
                    self.wake(AFTER_CHANGE_S)

    async def _rest_when_idle(self) -> None:
        while True:
            await trio.sleep(AFTER_CALL_S)
            has_jobs = self._has_jobs()
            self._gossip.refresh_bandwidths(has_jobs)
            if not (has_jobs or self._has_users() or trio.current_time() < self._alert_until_s):
                self._woken = trio.Event()
                self._gossip.rest(True)
                await self._woken.wait()
