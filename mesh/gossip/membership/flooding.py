"""Floods a suspicion to its suspect, and the refutation back, along any chain of paths that work in one direction.

An indirect probe needs a cycle of at most three paths. Where paths work one way only, the shortest cycle through two
healthy sites may be longer. Rumours do not bridge that: they go to a few random members, and a site without a witness
keeps its suspicions to itself.

A flooded suspicion accuses nobody: only its suspect acts on it. So a site that hears nothing still cannot make the
healthy ones suspect each other. The refutation is signed and has a higher incarnation, so no member can fake it.
"""

from __future__ import annotations

import math
from typing import Final

from mesh.gossip.config import MAX_COUNTER
from mesh.gossip.membership.local_node import LocalNode
from mesh.gossip.protocol.members import SUSPECT, Claim
from mesh.gossip.protocol.messages import Flood

#: A flood takes a datagram for each pair of sites. In a larger mesh, there are enough short cycles to do without.
MAX_OTHERS: Final = 15
#: A site starts no flood for this long after it has passed one on for the same claim, which serves it as well.
GAP_S: Final = 0.45
#: How many floods are remembered, so that each is passed on once.
REMEMBERED: Final = 1024


class Flooder:
    """Starts floods, and passes each on once to every live member."""

    def __init__(self, local: LocalNode) -> None:
        self._local = local
        #: The highest attempt of each (site, incarnation, is_suspected), and when it was passed on. The oldest first.
        self._passed: dict[tuple[str, int, bool], tuple[int, float]] = {}

    def start(self, claim: Claim, now: float) -> None:
        """Flood a suspicion or this site's own claim, unless such a flood has just passed."""
        key = claim.site, claim.incarnation, claim.state == SUSPECT
        attempt, passed_s = self._passed.get(key, (0, -math.inf))
        if now - passed_s >= GAP_S and attempt < MAX_COUNTER:
            self.pass_on(Flood(*key, attempt + 1, claim.address, claim.proof), now)

    def pass_on(self, flood: Flood, now: float, source: str = "") -> None:
        """Send a flood to the live members but `source`, if it is new here."""
        local = self._local
        key = flood[:3]
        others = local.roster.live()
        attempt, passed_s = self._passed.get(key, (0, -math.inf))
        # The gap bounds what a member can make the others send.
        if local.has_stopped or len(others) > MAX_OTHERS or flood.attempt <= attempt or now - passed_s < GAP_S / 2:
            return
        self._passed[key] = flood.attempt, now
        if len(self._passed) > REMEMBERED:
            del self._passed[next(iter(self._passed))]
        for peer in others:
            if peer.site != source:
                local.network.send(peer.address, flood)
