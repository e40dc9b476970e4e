"""How long a suspect may be silent before it is declared dead (Lifeguard, Dadgar et al., section IV-B)."""

from __future__ import annotations

import math

from mesh.gossip.protocol.timers import Timer


class Suspicion:
    """A suspicion timeout that starts long and shortens with every independent accuser.

    timeout = max(min, max - (max - min) * ln(C + 1) / ln(k + 1)), with C confirmations after the first accuser and k
    expected. memberlist disables this below six members, which is the typical size of a mesh of sites. Here k is capped
    at the number of members that could confirm: with three sites, one confirmation gives the minimum timeout.
    """

    def __init__(self, now: float, *, accuser: str, wanted: int, min_s: float, max_s: float, lone_s: float) -> None:
        """Start the suspicion timeout at `max_s` seconds; `wanted` confirmations shorten it to `min_s`.

        If `wanted` is 0, the timeout is `lone_s`.
        """
        self.started_s = now
        #: The timer at which `Suspects` next decides whether the suspect is dead.
        self.timer: Timer | None = None
        #: Whether we have probed the suspect in vain. Accusations by others are never enough for a death.
        self.own_probe_failed = False
        #: Whether a helper of such a probe did not reach the suspect either.
        self.witnessed = False
        #: Whether we have gossiped our own accusation.
        self.is_announced = False
        #: The other members that have already declared the suspect dead.
        self.declared_dead_by: set[str] = set()
        #: The first accuser and those that have confirmed it. Each site counts once.
        self._accusers = {accuser}
        self._wanted = wanted
        self.min_s = min_s
        self._max_s = max_s
        self._lone_s = lone_s

    @property
    def accusers(self) -> frozenset[str]:
        """The sites that have accused the suspect."""
        return frozenset(self._accusers)

    def confirm(self, accuser: str) -> bool:
        """Record that another site suspects the member too. Returns True if that is new and shortens the timeout."""
        if not accuser or accuser in self._accusers or len(self._accusers) > self._wanted:
            return False
        self._accusers.add(accuser)
        return True

    @property
    def deadline_s(self) -> float:
        """The time at which the suspicion times out and the suspect counts as dead."""
        if self._wanted <= 0:
            return self.started_s + self._lone_s
        share = math.log(len(self._accusers)) / math.log(self._wanted + 1)
        return self.started_s + max(self.min_s, self._max_s - (self._max_s - self.min_s) * share)
